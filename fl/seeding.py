"""Derives an independent seed for each random choice of a run from the run's seed and the choice's purpose.

``derive(seed, "cohort", 3)`` is the same in every process and on every machine and, being a SHA-256 hash, independent
of ``derive(seed, "cohort", 4)``. Nothing in the project draws from a global generator.
"""

from __future__ import annotations

import hashlib

import numpy as np


def derive(seed: int, *purpose: str | int) -> int:
    """Derive a 63-bit seed for one purpose.

    Args:
        seed: The run's seed.
        purpose: Strings and integers that identify the choice, e.g. ``("cohort", round, attempt)``.

    Example:
        >>> derive(7, "cohort", 1) == derive(7, "cohort", 1)
        True
        >>> derive(7, "cohort", 1) == derive(7, "cohort", 2)
        False
    """
    text = str(seed)
    for part in purpose:
        text += f"\x1f{type(part).__name__}:{part}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1


def generator(seed: int, *purpose: str | int) -> np.random.Generator:
    """Return a NumPy generator seeded for one purpose."""
    return np.random.default_rng(derive(seed, *purpose))
