"""The global random generators of Python, NumPy and torch across a fork.

A fork copies every generator, so that all children of one process would draw the same numbers: the same batches in each
round, and privacy noise that cancels between two updates. Each forked process therefore starts with ``reseed``.

Nothing here imports NumPy or torch: a library that is imported after the fork seeds itself.
"""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

States = Mapping[str, Any]
"""Generator states by module name: ``random``, ``numpy.random``, ``torch``."""


def reseed(keep: States | None = None) -> None:
    """Seed the global generators from the operating system, as in a new process.

    Args:
        keep: States from ``capture`` to restore instead, for generators that an app seeded at import.
    """
    keep = keep or {}
    for name, restore in (("random", "setstate"), ("numpy.random", "set_state"), ("torch", "set_rng_state")):
        if name in keep:
            getattr(sys.modules[name], restore)(keep[name])
        elif module := sys.modules.get(name):
            module.seed()


def capture(*, with_torch: bool = True) -> dict[str, Any]:
    """Return the states of the global generators that are imported. A half-imported torch must be left out."""
    states: dict[str, Any] = {"random": random.getstate()}
    if numpy_random := sys.modules.get("numpy.random"):
        states["numpy.random"] = numpy_random.get_state()
    if with_torch and (torch := sys.modules.get("torch")):
        states["torch"] = torch.get_rng_state()
    return states


def module_generators(directory: Path) -> list[str]:
    """Name the generator objects at the top level of an app's modules, which ``reseed`` does not reach."""
    known = ("Generator", "RandomState", "Random")
    found = []
    for module in list(sys.modules.values()):
        if str(getattr(module, "__file__", None) or "").startswith(f"{directory}{os.sep}"):
            for name, value in list(vars(module).items()):
                kind = type(value)
                if kind.__name__ in known and kind.__module__.partition(".")[0] in ("numpy", "torch", "random"):
                    found.append(f"{module.__name__}.{name}")
    return found
