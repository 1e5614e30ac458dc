"""Finds the names of a Flower app's metrics in its code, because a masked sum asks for them in advance."""

from __future__ import annotations

import contextlib
import functools
import sys
import traceback
from pathlib import Path

from fl.metrics import candidates
from fl.projects import imports


def of_caller() -> tuple[str, ...]:
    """Return the candidates in the directory of the module that has called into fedfleet, such as ``server_app.py``."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if not frame.f_globals.get("__name__", "").startswith("fl."):
            file = frame.f_globals.get("__file__")
            return _in_directory(Path(file).parent) if file else ()
    return ()


@functools.cache
def _in_directory(directory: Path) -> tuple[str, ...]:
    trees = []
    for path in sorted(directory.glob("*.py")):
        with contextlib.suppress(OSError):
            trees.append(imports.parse(path.read_bytes()))
    return candidates.in_source(trees)
