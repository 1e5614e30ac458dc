"""Finds rows that hold the sums of other rows: a total, or the subtotals of consecutive blocks.

Shape letters: N rows, T terms (values other than 0 and NaN).
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import numpy as np

from fl.arrays import F64
from fl.data import data_warnings

_TOLERANCE = 1e-3
"""Exports round their sums."""

_MANY_TERMS = 30
"""So many terms do not add up to another value by chance."""


@dataclasses.dataclass(frozen=True)
class Totals:
    """The indices of the rows with sums, in ascending order."""

    places: tuple[int, ...]
    is_proven: bool
    """Whether they cannot be records. In a short or a wide table, one sum can match by chance."""


def find(columns: Sequence[F64]) -> Totals | None:
    """Return a table's rows of sums, given its numeric columns."""
    if places := max(map(_subtotals, columns), key=len, default=()):
        return Totals(places, is_proven=True)
    if (row := _find_at_ends(columns)) is not None:
        return Totals((row,), _is_certain(columns, row, min_terms=0))
    for row in sorted({row for values_N in columns if (row := _find_anywhere(values_N)) is not None}):
        if _is_certain(columns, row, min_terms=_MANY_TERMS):
            return Totals((row,), is_proven=True)
    return None


def report(path: Path, row: int, *, is_proven: bool) -> None:
    """Refuse a table because of the totals in a row, by its number in the file, or warn of them."""
    finding = f"{path}: row {row} holds the sums of the other rows"
    fix = 'set task.totals_row = "skip", or "keep" if it is a real record, in the run file or the site\'s site.toml'
    if is_proven:
        data_warnings.refuse(finding, public="the table has a totals row", hint=fix, key="task.totals_row")
    else:
        data_warnings.warn(f"{finding}; {fix}", public=f"the table seems to have a totals row; {fix}")


def _is_sum(value: float, total: float) -> bool:
    return abs(value - total) <= _TOLERANCE * abs(value)


def _summed(values_N: F64, row: int) -> F64:
    """Return the values that a row would add up. Near the end, further statistics may follow it."""
    return values_N[:row] if row and row >= len(values_N) - 3 else np.delete(values_N, row)


def _find_at_ends(columns: Sequence[F64]) -> int | None:
    """Test the first and the last three rows."""
    evidence = Counter[int]()
    for values_N in columns:
        size = len(values_N)
        for row in {0, size - 3, size - 2, size - 1} if size > 2 else ():
            others = values_N[:row] if row else values_N[1:]
            total = abs(values_N[row])
            if not total > np.fmax.reduce(np.abs(others[:1000]), initial=0):  # rules out nearly all clean columns
                continue
            terms = np.count_nonzero(np.nan_to_num(others))
            if terms > 1 and _is_sum(values_N[row], np.nansum(others)):
                # Few terms, or terms that cancel, can match by chance and need a second column.
                evidence[row] += 2 if terms >= 5 and not (others * values_N[row] < 0).any() else 1
    return next((row for row, weight in evidence.most_common(1) if weight >= 2), None)


def _find_anywhere(values_N: F64) -> int | None:
    """Test the largest value of a column without negative ones, because sorting a table moves its total."""
    if len(values_N) <= _MANY_TERMS or not np.fmin.reduce(values_N) >= 0:
        return None
    largest = np.fmax.reduce(values_N)
    return int(np.nanargmax(values_N)) if largest and _is_sum(largest, np.nansum(values_N) - largest) else None


def _subtotals(values_N: F64) -> tuple[int, ...]:
    """Return the rows of sums if a whole column consists of blocks that each end with their sum, and a grand total."""
    if len(values_N) <= _MANY_TERMS or not np.fmin.reduce(values_N) >= 0:
        return ()
    last_values = values_N[-1000:][values_N[-1000:] > 0]
    if len(last_values) < 2 or last_values[-1] < last_values[-2]:
        return ()
    rows_T = np.flatnonzero(values_N > 0)
    values_T = values_N[rows_T]
    before_T = np.cumsum(values_T) - values_T
    has_grand_total = _is_sum(values_T[-1], before_T[-1] / 2)
    for first_end in (len(values_T) - 2, len(values_T) - 1)[not has_grand_total :]:
        ends = _block_ends(values_T, before_T, first_end)
        # A repeated block is no further evidence: the visits 1, 2 and 3 of each patient also add up.
        with_sums = np.split(values_T, [end + 1 for end in ends])[:-1]
        blocks = {np.sort(block).tobytes(): len(block) - 1 for block in with_sums}
        # Blocks of one row also arise where every row is written twice.
        if len(ends) > 1 and sum(blocks.values()) >= max(_MANY_TERMS, 2 * len(blocks)):
            return tuple(rows_T[[*ends, *range(first_end + 1, len(values_T))]].tolist())
    return ()


def _block_ends(values_T: F64, before_T: F64, end: int) -> list[int]:
    """Follow the blocks back from the subtotal at ``end``; return their ends, or none unless they reach the start."""
    ends: list[int] = []
    while end > 0:
        wanted = before_T[end] - values_T[end]
        start = min(int(np.searchsorted(before_T, wanted)), end - 1)
        if start and wanted - before_T[start - 1] < abs(before_T[start] - wanted):
            start -= 1
        if not _is_sum(values_T[end], before_T[end] - before_T[start]):
            return []
        ends.append(end)
        end = start - 1
    return ends[::-1] if end < 0 else []


def _is_certain(columns: Sequence[F64], row: int, *, min_terms: int) -> bool:
    num_terms: list[int] = []
    num_ordinary = 0
    for values_N in columns:
        others_N = _summed(values_N, row)
        others_N = others_N[~np.isnan(others_N)]
        if np.isnan(values_N[row]) or not others_N.any():
            continue
        if _is_sum(values_N[row], others_N.sum()):
            num_terms.append(int(np.count_nonzero(others_N)))
        elif not np.isclose(others_N.mean(), values_N[row], rtol=0.01, atol=0):  # a totals row may have averages
            num_ordinary += 1
    most_terms = max(num_terms, default=0)
    if most_terms >= _MANY_TERMS:
        return num_ordinary <= 5 * len(num_terms)
    needed = 5 if len(num_terms) > 1 else 10
    return most_terms >= max(needed, min_terms) and num_ordinary <= len(num_terms)
