"""``fl version``: prints the installed versions, for bug reports."""

from __future__ import annotations

import importlib.metadata
import platform

from fl import __version__
from fl.commands._options import AsJson
from fl.commands._output import print_rows


def version(as_json: AsJson = False) -> None:
    """Show the installed versions and the training device."""
    facts = {
        "fedfleet": __version__,
        "python": platform.python_version(),
        "flwr": _installed("flwr"),
        "torch": _installed("torch"),
        "cuda": None,
        "device": None,
    }
    if facts["torch"]:
        import torch

        from fl.tasks.trainer.device import choose

        facts["cuda"] = torch.version.cuda
        facts["device"] = str(choose("auto"))
    rows = [(part, value or "not available") for part, value in facts.items()]
    print_rows(facts, ["component", "version"], rows, as_json=as_json)


def _installed(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None
