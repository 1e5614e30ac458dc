"""Finds a row that holds the sums of the other rows.

Shape letters: N rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from pathlib import Path

import numpy as np

from fl.arrays import F64
from fl.data import data_warnings

_TOLERANCE = 1e-3
"""Exports round their sums."""


def find(columns: Iterable[F64]) -> int | None:
    """Return the index of a row that holds the sums of the others. Only the first and last three rows are tested."""
    evidence = Counter[int]()
    for values_N in columns:
        size = len(values_N)
        for row in {0, size - 3, size - 2, size - 1} if size > 2 else ():
            others = values_N[:row] if row else values_N[1:]
            total = abs(values_N[row])
            if not total > np.nan_to_num(np.abs(others[:1000])).max(initial=0):  # rules out nearly all clean columns
                continue
            terms = np.count_nonzero(np.nan_to_num(others))
            if terms > 1 and abs(values_N[row] - np.nansum(others)) <= _TOLERANCE * total:
                # Few terms, or terms that cancel, can match by chance and need a second column.
                evidence[row] += 2 if terms >= 5 and not (others * values_N[row] < 0).any() else 1
    return next((row for row, weight in evidence.most_common(1) if weight >= 2), None)


def report(path: Path, row: int, *, is_proven: bool) -> None:
    """Refuse a table because of the totals in a row, by its number in the file, or warn of them."""
    finding = f"{path}: row {row} holds the sums of the other rows"
    fix = 'set task.totals_row = "skip", or "keep" if it is a real record, in the run file or the site\'s site.toml'
    if is_proven:
        data_warnings.refuse(finding, public="the table has a totals row", hint=fix, key="task.totals_row")
    else:
        data_warnings.warn(f"{finding}; {fix}", public=f"the table seems to have a totals row; {fix}")


def is_certain(columns: Iterable[F64], row: int) -> bool:
    """Whether a row from ``find`` cannot be a record. In a short or a wide table, one sum can match by chance."""
    num_terms: list[int] = []
    num_ordinary = 0
    for values_N in columns:
        others_N = np.delete(values_N, row)
        others_N = others_N[~np.isnan(others_N)]
        if np.isnan(values_N[row]) or not others_N.any():
            continue
        if np.isclose(others_N.sum(), values_N[row], rtol=_TOLERANCE, atol=0):
            num_terms.append(int(np.count_nonzero(others_N)))
        elif not np.isclose(others_N.mean(), values_N[row], rtol=0.01, atol=0):  # a totals row may have averages
            num_ordinary += 1
    if max(num_terms, default=0) >= 30:
        return num_ordinary <= 5 * len(num_terms)
    needed = 5 if len(num_terms) > 1 else 10
    return max(num_terms, default=0) >= needed and num_ordinary <= len(num_terms)
