"""Counts the people behind each spelling of a value that a column writes in several ways.

Digests ignore how a number is written, but a run can compare codes such as ``250.1`` and ``250.10`` as texts. A program
that saves a file writes each number in one way, so these counts are empty for most tables.

Shape letters: N rows, S pairs of a value and a spelling.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

MAX_SPELLINGS = 10_000
"""A column with more is a measurement, and not a code."""

Spellings = Mapping[str, Mapping[str, int]]
"""The number of people by column and digest, and then by the length of the text."""


def of_column(
    name: str, cells_N: npt.NDArray[np.uint32], lengths_N: npt.NDArray[np.uint8], ids_N: npt.NDArray[np.uint32] | None
) -> Spellings:
    """Return a column's counts. Without IDs, each row is a person."""
    written_N = cells_N.astype(np.int64) * 256 + lengths_N
    written_S, _ = np.unique(written_N, return_counts=True)
    is_repeated = np.diff(written_S // 256) == 0
    ambiguous = np.union1d(written_S[:-1][is_repeated], written_S[1:][is_repeated])
    if not 0 < len(ambiguous) <= MAX_SPELLINGS:
        return {}
    rows = np.flatnonzero(np.isin(written_N, ambiguous))
    people = rows if ids_N is None else ids_N[rows]
    places = np.searchsorted(ambiguous, written_N[rows])
    counts = np.bincount(np.unique(places << 32 | people) >> 32)
    found: dict[str, dict[str, int]] = {}
    for written, count in zip(ambiguous.tolist(), counts.tolist(), strict=True):
        cell, length = divmod(written, 256)
        found.setdefault(f"{name} {cell}", {})[str(length)] = count
    return found


def count_changed(old: Spellings, new: Spellings) -> int:
    """Return the fewest people whose spelling of a value has changed, between tables that are otherwise equal."""
    fewest = 0
    for value in old.keys() | new.keys():
        if value in old and value in new:
            lengths = old[value].keys() | new[value].keys()
            changed = max(abs(old[value].get(length, 0) - new[value].get(length, 0)) for length in lengths)
        else:
            counts = (old.get(value) or new[value]).values()
            changed = sum(counts) - max(counts)
        fewest = max(fewest, changed)
    return fewest
