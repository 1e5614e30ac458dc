"""Entry point of the control plane process, which ``fl server up`` starts and restarts."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from fl.errors import FLError
from server.control_plane.process import run
from server.home import Home


def main() -> int:
    """Run until SIGTERM, and return the exit status."""
    parser = argparse.ArgumentParser(prog="python -m server.control_plane", description=__doc__)
    parser.add_argument("--home", type=Path, required=True)
    try:
        run(Home(parser.parse_args().home))
    except FLError as err:
        sys.stderr.write(f"ERROR {err.message}\n" + (f"ERROR hint: {err.hint}\n" if err.hint else ""))
        return err.exit_status
    return 0


if __name__ == "__main__":
    sys.exit(main())
