"""Derives an independent seed for each random choice of a run from the run's seed and the choice's purpose.

``derive(seed, "cohort", 3)`` is the same in every process and on every machine and, being a SHA-256 hash, independent
of ``derive(seed, "cohort", 4)``. Nothing in the project draws from a global generator.

A seed that is derived from a ``SecretSeed`` is one too, so code that only passes seeds on treats both alike.
"""

from __future__ import annotations

import hashlib

import numpy as np

from fl.system.standalone.fedfleet_generators import subkey


class SecretSeed(int):
    """A seed of 256 bits that must fill a generator's whole state; see ``fl.system.standalone.fedfleet_generators``."""

    __slots__ = ()

    @classmethod
    def of(cls, key: bytes) -> SecretSeed:
        """Return the seed of 32 secret bytes."""
        return cls(int.from_bytes(key))

    @property
    def key(self) -> bytes:
        """The 32 bytes."""
        return self.to_bytes(32)


def derive(seed: int, *purpose: str | int) -> int:
    """Derive a 63-bit seed for one purpose, or a ``SecretSeed`` from another.

    Args:
        seed: The run's seed.
        purpose: Strings and integers that identify the choice, e.g. ``("cohort", round, attempt)``.

    Example:
        >>> derive(7, "cohort", 1) == derive(7, "cohort", 1)
        True
        >>> derive(7, "cohort", 1) == derive(7, "cohort", 2)
        False
    """
    if isinstance(seed, SecretSeed):
        return SecretSeed.of(subkey(seed.key, *purpose))
    text = str(seed)
    for part in purpose:
        text += f"\x1f{type(part).__name__}:{part}"
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big") >> 1


def generator(seed: int, *purpose: str | int) -> np.random.Generator:
    """Return a NumPy generator seeded for one purpose."""
    return np.random.default_rng(derive(seed, *purpose))
