"""``python -m fl.serving``: the model server without the ``fl`` command's dependencies, for sites and the image."""

from __future__ import annotations

import argparse
import dataclasses
import gc
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import get_args

from fl.config import field_docs, type_hints
from fl.errors import FLError
from fl.serving.settings import Settings


def parse_arguments(argv: Sequence[str]) -> Settings:
    """Parse a command line, which has one option per field of ``Settings``."""
    docs = field_docs(Settings) if {"-h", "--help"} & set(argv) else {}
    parser = argparse.ArgumentParser(
        prog="python -m fl.serving",
        description="Serve exported models with the Open Inference Protocol.",
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
        allow_abbrev=False,
    )
    for field in dataclasses.fields(Settings):
        option, hint = f"--{field.name.replace('_', '-')}", type_hints(Settings)[field.name]
        doc = docs.get(field.name, "").replace("``", "")
        if field.name == "file":
            parser.add_argument("file", nargs="?", type=Path, help=doc)
        elif hint is bool:
            parser.add_argument(option, action="store_true", help=doc)
        else:
            names = [option, "--client-tokens"] if field.name == "token_file" else [option]  # as fl model serve has it
            parser.add_argument(*names, type=(get_args(hint) or [hint])[0], default=field.default, help=doc)
    return Settings(**vars(parser.parse_args(argv)))


def main(argv: Sequence[str]) -> int:
    """Serve until a signal arrives, and return the exit status."""
    try:
        settings = parse_arguments(argv)
        gc.disable()  # imports create no garbage, but trigger many collections
        from fl.serving import server

        gc.freeze()
        gc.enable()
        server.serve(settings)
    except FLError as error:
        sys.stderr.write(f"fl: error: {error.message}\n" + (f"fl: hint: {error.hint}\n" if error.hint else ""))
        return error.exit_status
    except KeyboardInterrupt:
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
