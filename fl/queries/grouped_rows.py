"""The sections of ``pooled_values`` for arrays in which a person has many values, such as visits or windows.

``Statistics`` counts each value as a share of its person, so that a bucket needs all the values of ``min_cell`` people.
A site with 20 machines would then have four buckets. These queries count the distinct people in a bucket instead.
The survey's groups are numbered from 0.

Shape letters: V values of a column, B buckets, P numbers of an answer.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence

import numpy as np

from fl.arrays import I64
from fl.protocol.contributors import Part
from fl.queries.log_histogram import Grid, LinearGrid
from fl.queries.statistics import Refinement, Statistics
from fl.tasks.data.survey import Survey


@dataclasses.dataclass(frozen=True, slots=True)
class Tails:
    """Lower bounds on the people who have a value in or beyond each bucket of a grid, shape ``(B,)``."""

    grid: LinearGrid
    below_B: I64
    above_B: I64

    def fewest_beyond(self, value: float) -> int:
        """Return the people on the side of a value that has fewer."""
        (bucket,) = self.grid.buckets(np.array([value]))
        return int(min(self.below_B[bucket], self.above_B[bucket]))


@dataclasses.dataclass(frozen=True, kw_only=True)
class GroupedStatistics(Statistics):
    """The first pass."""

    def _histogram(self, survey: Survey, name: str, grid: Grid, min_cell: int) -> I64:
        return _merged_counts(*_buckets_and_people(survey, name, grid), grid.size, min_cell)


@dataclasses.dataclass(frozen=True, kw_only=True)
class GroupedRefinement(Refinement):
    """Also counts the people in each column's tails, because one person may have all the values beyond a quantile.

    A site rounds these cumulative counts down to multiples of ``min_cell``, so no step between them is a small count.
    """

    @property
    def size(self) -> int:
        """The tails follow all histograms."""
        return super().size + 2 * LinearGrid.size * len(self.windows)

    @property
    def parts(self) -> Sequence[Part[int]]:
        """A column's tails are a second part, with the same contributors."""
        columns = super().parts
        starts = range(super().size, self.size, 2 * LinearGrid.size)
        tails = [
            Part(f"{column.name}.t", range(start, start + 2 * LinearGrid.size), column.groups)
            for column, start in zip(columns, starts, strict=True)
        ]
        return [*columns, *tails]

    def encode(self, survey: Survey, min_cell: int) -> I64:
        """See ``Refinement``."""
        numbers = [super().encode(survey, min_cell)]
        for window in self.windows:
            assert window.linear
            buckets_V, people_V = _buckets_and_people(survey, window.column, window.linear)
            numbers.append(_tail_steps(buckets_V, people_V, min_cell))
            numbers.append(_tail_steps(LinearGrid.size - 1 - buckets_V, people_V, min_cell))
        return np.concatenate(numbers)

    def tails(self, sum_P: I64) -> Iterator[tuple[str, Tails]]:
        """Yield each column's name and tails."""
        steps = sum_P[super().size :].reshape(-1, 2, LinearGrid.size)
        for window, (from_below_B, from_above_B) in zip(self.windows, steps, strict=True):
            assert window.linear
            yield window.column, Tails(window.linear, np.cumsum(from_below_B), np.cumsum(from_above_B)[::-1])

    def _histogram(self, survey: Survey, name: str, grid: Grid, min_cell: int) -> I64:
        return _merged_counts(*_buckets_and_people(survey, name, grid), grid.size, min_cell)


def _buckets_and_people(survey: Survey, name: str, grid: Grid) -> tuple[I64, I64]:
    """Return the bucket and the person, from 0, of each value that is not missing."""
    assert survey.groups is not None
    is_known = ~np.isnan(survey.values[name])
    return grid.buckets(survey.values[name][is_known]), survey.groups[is_known]


def _merged_counts(buckets_V: I64, people_V: I64, num_buckets: int, min_cell: int) -> I64:
    """As ``suppression.merge_buckets``, but until each bucket is empty or has ``min_cell`` distinct people."""
    counts_B = np.bincount(buckets_V, minlength=num_buckets)
    if min_cell <= 1 or not len(buckets_V):
        return counts_B
    num_people = int(people_V.max()) + 1
    pairs = np.sort(buckets_V * num_people + people_V)
    buckets, people = np.divmod(pairs[np.diff(pairs, prepend=-1) > 0], num_people)
    occupied, starts = np.unique(buckets, return_index=True)
    runs: list[list[int]] = []
    in_run: set[int] = set()
    for bucket, in_bucket in zip(occupied.tolist(), np.split(people, starts[1:]), strict=True):
        if not runs or len(in_run) >= min_cell:
            runs.append([])
            in_run = set()
        runs[-1].append(bucket)
        in_run.update(in_bucket[:min_cell].tolist())
    if len(in_run) < min_cell and len(runs) > 1:
        runs[-2:] = [runs[-2] + runs[-1]]
    merged_B = np.zeros_like(counts_B)
    for run in runs:
        cumulative = np.cumsum(counts_B[run])
        merged_B[run[int(np.searchsorted(cumulative, cumulative[-1] / 2))]] = cumulative[-1]
    return merged_B


def _tail_steps(buckets_V: I64, people_V: I64, min_cell: int) -> I64:
    """Return the people that each bucket adds to the tail that begins at bucket 0, shape ``(B,)``."""
    first_buckets = np.full(people_V.max(initial=-1) + 1, LinearGrid.size)  # remains for a person without a value
    np.minimum.at(first_buckets, people_V, buckets_V)
    cumulative_B = np.cumsum(np.bincount(first_buckets, minlength=LinearGrid.size)[: LinearGrid.size])
    return np.diff(cumulative_B // min_cell * min_cell, prepend=0)
