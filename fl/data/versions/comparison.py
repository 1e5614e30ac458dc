"""Decides whether two versions of a dataset differ for only a few people.

A change to a table's form must not hide such a difference. Two tables are therefore compared in several ways, and one
small, non-zero count suffices: by ID and by content, because an export may renumber people; and on their common
columns, with the renamed ones, without those that were rewritten for most rows, and on the offered ones alone.

Shape letters: N rows, P people.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.data.identities import U64, combine
from fl.data.versions import spellings
from fl.data.versions.digests import CHUNK_ROWS, TableDigests

MAX_RENAMED = 1000
"""Bounds the search for renamed columns, which is quadratic."""

_Pairs = tuple[tuple[str, str], ...]
"""Columns, each by its old and its new name."""


def is_small_change(
    old: Sequence[TableDigests],
    new: Sequence[TableDigests],
    min_cell: int,
    *,
    offered: Collection[str] = (),
    beat: Callable[[], None] = lambda: None,
) -> bool:
    """Return whether any two tables differ for at least one person, and for fewer than ``min_cell``.

    Args:
        old: The tables of one version.
        new: Those of the other.
        min_cell: The smallest number of people that is not small.
        offered: The normalised names of the columns that the owner offers.
        beat: Called between the passes over a table.
    """
    for before, after in itertools.product(old, new):
        if max(before.num_people, after.num_people) < min_cell:  # such as a sheet with the date of the export
            continue
        has_same_unit = (before.id_column is None) == (after.id_column is None)
        if has_same_unit and abs(before.num_people - after.num_people) >= min_cell:
            continue
        num_respelled = spellings.count_changed(before.spellings, after.spellings)
        counts = _Comparison(before, after, offered, beat).counts(min_cell)
        if any(0 < (count or num_respelled) < min_cell for count in counts):
            return True
    return False


class People:
    """A table's rows, grouped by person. It borrows the other version's ID column if it has declared none."""

    def __init__(self, table: TableDigests, other: TableDigests) -> None:
        self.table = table
        name = table.id_column or other.id_column
        self.id_columns = [name] if name and name in table.columns else []
        if self.id_columns:
            ids_N = table.columns[self.id_columns[0]]
            self._order_N = np.argsort(ids_N).astype(np.uint32)
            sorted_N = ids_N[self._order_N]
            self._is_first_N = np.append(True, sorted_N[1:] != sorted_N[:-1])
            self.ids_P = sorted_N[self._is_first_N]

    def rows(self, names: Sequence[str], *, by_id: bool) -> U64:
        return self.table.rows([*self.id_columns, *names] if by_id else names)

    def sum_by_person(self, rows_N: U64) -> U64:
        if len(self.ids_P) == len(rows_N):
            return rows_N
        return np.add.reduceat(rows_N[self._order_N], np.flatnonzero(self._is_first_N))


class _Comparison:
    def __init__(
        self, old: TableDigests, new: TableDigests, offered: Collection[str], beat: Callable[[], None]
    ) -> None:
        self._old = People(old, new)
        self._new = People(new, old)
        self._offered = offered
        self._beat = beat
        self._has_ids = bool(self._old.id_columns and self._new.id_columns)
        old_names = old.columns.keys() - self._old.id_columns
        new_names = new.columns.keys() - self._new.id_columns
        renumbered = set(old.counters) & set(new.counters)
        self._common = tuple((name, name) for name in sorted((old_names & new_names) - renumbered))
        self._renamed = _pair_by_content(old, old_names - new_names, new, new_names - old_names)

    def counts(self, min_cell: int) -> Iterator[int]:
        """Yield the number of people who differ, for each way of comparing."""
        are_ids_stable = False
        if self._has_ids:
            num_joined = len(self._new.ids_P) - _count_common(self._old.ids_P, self._new.ids_P)
            for pairs in self._column_sets(by_id=True):
                only_old, _ = self._unmatched(pairs, by_id=True)
                are_ids_stable |= 2 * only_old < len(self._old.ids_P)
                yield only_old + num_joined
        has_match = are_ids_stable
        for pairs in self._column_sets(by_id=False):
            only_old, only_new = self._unmatched(pairs, by_id=False)
            has_match |= 2 * only_old < self._old.table.num_people
            # Without IDs, one who left and one who joined look like one correction.
            yield only_old + only_new if are_ids_stable else max(only_old, only_new)
        if not has_match:
            yield self._count_on_agreeing_columns(min_cell)

    def _count_on_agreeing_columns(self, min_cell: int) -> int:
        """Compare without the columns that differ for many people; return ``min_cell`` if too few columns remain.

        Without stable IDs, a rewritten column can look unchanged on its own, as when everyone is a year older. Columns
        are therefore added one at a time, starting with those that best tell people apart.
        """
        old, new = self._old.table, self._new.table
        pairs = sorted(self._common + self._renamed, key=lambda pair: -np.count_nonzero(_histogram(old, pair[0])))
        old_N, new_N = old.rows(()), new.rows(())
        counts = []
        for old_name, new_name in pairs:
            self._beat()
            next_old_N = combine(old_N, old.columns[old_name].astype(np.uint64))
            next_new_N = combine(new_N, new.columns[new_name].astype(np.uint64))
            count = max(self._unmatched_rows(next_old_N.copy(), next_new_N.copy()))
            if count < min_cell:
                old_N, new_N = next_old_N, next_new_N
                counts.append(count)
        return counts[-1] if 2 * len(counts) > len(pairs) else min_cell

    def _column_sets(self, *, by_id: bool) -> Iterator[_Pairs]:
        offered = tuple(pair for pair in self._common if pair[1] in self._offered)
        all_pairs = self._common + self._renamed
        candidates = list(filter(None, dict.fromkeys([self._common, all_pairs, offered])))
        yield from candidates
        rewritten = {pair for pair in all_pairs if self._is_rewritten(pair, by_id=by_id)}
        for pairs in candidates:
            unchanged = tuple(pair for pair in pairs if pair not in rewritten)
            num_matching = len(unchanged) + 1 if by_id else len(unchanged)
            if (
                unchanged and unchanged != pairs and num_matching > len(pairs) - len(unchanged)
            ):  # otherwise these are other people
                yield unchanged

    def _is_rewritten(self, pair: tuple[str, str], *, by_id: bool) -> bool:
        old_N, new_N = self._rows((pair,), by_id=by_id)
        return 2 * _count_common(old_N, new_N) < min(len(old_N), len(new_N))

    def _unmatched(self, pairs: _Pairs, *, by_id: bool) -> tuple[int, int]:
        return self._unmatched_rows(*self._rows(pairs, by_id=by_id))

    def _unmatched_rows(self, old_N: U64, new_N: U64) -> tuple[int, int]:
        old_P, new_P = old_N, new_N
        if self._has_ids:
            old_P = self._old.sum_by_person(old_P)
            new_P = self._new.sum_by_person(new_P)
        num_common = _count_common(old_P, new_P)
        return len(old_P) - num_common, len(new_P) - num_common

    def _rows(self, pairs: _Pairs, *, by_id: bool) -> tuple[U64, U64]:
        self._beat()
        old_names, new_names = zip(*pairs, strict=True)
        return self._old.rows(old_names, by_id=by_id), self._new.rows(new_names, by_id=by_id)


def _count_common(first: npt.NDArray[Any], second: npt.NDArray[Any]) -> int:
    """Return the size of the intersection of two multisets, which are sorted in place."""
    first.sort()
    second.sort()
    count = 0
    for start in range(0, len(first), CHUNK_ROWS):
        values = first[start : start + CHUNK_ROWS]
        earlier_copies = np.arange(start, start + len(values)) - np.searchsorted(first, values)
        places = np.searchsorted(second, values) + earlier_copies
        count += int(np.count_nonzero((places < len(second)) & (second.take(places, mode="clip") == values)))
    return count


def _pair_by_content(old: TableDigests, dropped: set[str], new: TableDigests, added: set[str]) -> _Pairs:
    """Pair dropped with added columns whose values are distributed most alike, and equal ones in the files' order."""
    if not (dropped and added):
        return ()
    old_names = [name for name in old.columns if name in dropped][:MAX_RENAMED]
    new_names = [name for name in new.columns if name in added][:MAX_RENAMED]
    histograms = np.array([_histogram(new, name) for name in new_names])
    distances = np.array([np.abs(histograms - _histogram(old, name)).sum(axis=1) for name in old_names], float)
    pairs = []
    for _ in range(min(distances.shape)):
        row, column = divmod(int(distances.argmin()), len(new_names))
        pairs.append((old_names[row], new_names[column]))
        distances[row, :] = np.inf
        distances[:, column] = np.inf
    return tuple(pairs)


def _histogram(table: TableDigests, name: str) -> npt.NDArray[np.intp]:
    return np.bincount(table.columns[name] % 1024, minlength=1024)
