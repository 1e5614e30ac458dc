"""Checks for optional dependencies. torch is an extra, because a server does not need it."""

from __future__ import annotations

import gc
import importlib.util

from fl.errors import TaskError
from fl.system.installation import installing


def require(*modules: str, extra: str = "torch") -> None:
    """Check that the modules of an extra are installed.

    Raises:
        TaskError: Naming the first missing module, with the pip command as the hint.
    """
    for module in modules:
        if importlib.util.find_spec(module) is None:
            raise TaskError(f"{module} is not installed here", hint=installing.command(extra), public=True)


def import_torch() -> None:
    """Import torch with garbage collection disabled, which is about 10 % faster.

    Raises:
        TaskError: If it is not installed.
    """
    require("torch")
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        import torch  # noqa: F401
    finally:
        if was_enabled:
            gc.enable()
