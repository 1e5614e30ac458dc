"""Keeps NaN and infinity out of checkpoints. Each update is finite, but a sum or a square of updates can overflow."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from fl.arrays import BLOCK, F32, ArrayFile
from fl.journal import spool
from fl.strategies.base import Update


def is_finite(file: ArrayFile) -> bool:
    """Return whether all values in a file are finite."""
    return all(np.isfinite(block).all() for block in _blocks(file.vector_P, file.release))


def describe_largest(updates: Sequence[Update]) -> str:
    """Name the update with the largest absolute value, which is the likely cause of an overflow."""
    magnitudes = {
        update.site: max(float(np.abs(block).max()) for block in _blocks(update.vector_P, update.release))
        for update in updates
    }
    site = max(magnitudes, key=magnitudes.__getitem__)
    subject = "the aggregated update" if site == spool.SUM else f"the largest update, from {site},"
    return f"{subject} has values up to {magnitudes[site]:.2g}"


def _blocks(vector_P: F32, release: Callable[[], None]) -> Iterator[F32]:
    for start in range(0, len(vector_P), BLOCK):
        yield vector_P[start : start + BLOCK]
        release()
