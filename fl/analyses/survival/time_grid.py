"""The grid of times on which sites count events and censorings for a survival curve.

Shape letters: N rows, G groups, T grid times.
"""

from __future__ import annotations

import dataclasses
import math

import numpy as np

from fl.arrays import F64, I64
from fl.config import check_range
from fl.config.bounds import Positive, check_bounds
from fl.errors import ConfigError
from fl.system.text import counted

MAX_GROUPS, MAX_INTERVALS = 50, 100_000
"""``MAX_INTERVALS`` limits the intervals of all groups together."""

TOLERANCE = 1e-12
"""``until`` is a multiple of ``step`` within this relative distance, because 2.1 / 0.3 is above 7 in floating point."""

_TIED = 2.0**-26
"""Times within this relative distance, 1.5e-8 as in R, are equal. A computed duration has rounding errors."""


def merge_ties(time_N: F64) -> F64:
    """Replace times that differ only by rounding errors with the earliest of them."""
    times, places_N = np.unique(time_N, return_inverse=True)
    if len(times) < 2:
        return time_N
    scales = np.maximum(times[1:], times[len(times) // 2] / 1000)  # the error of a difference does not vanish at 0
    is_first = np.append(True, np.diff(times) > _TIED * scales)
    merged_N: F64 = times[is_first][np.cumsum(is_first) - 1][places_N]
    return merged_N


@dataclasses.dataclass(frozen=True, slots=True)
class TimeGrid:
    """The times 0, ``step``, ... ``until`` for each of a number of groups."""

    step: Positive
    until: float
    groups: int

    def __post_init__(self) -> None:
        check_bounds(self, "task.")
        check_range("task.until", self.until, at_least=self.step)
        if self.groups > MAX_GROUPS:
            raise ConfigError(
                f"task.by has {self.groups:,} categories, and the limit is {MAX_GROUPS}",
                hint="merge categories with task.value_map",
            )
        intervals = self.until / self.step
        if intervals > MAX_INTERVALS // self.groups + 0.5:
            raise ConfigError(
                f"task.until / task.step is {intervals:,.8g} intervals, and the limit is "
                f"{MAX_INTERVALS // self.groups:,}"
                + (f" for {counted(self.groups, 'group')}" if self.groups > 1 else ""),
                hint="raise task.step",
            )
        if not math.isclose(intervals, round(intervals), rel_tol=TOLERANCE):
            below, above = (self.time(round_(intervals)) for round_ in (math.floor, math.ceil))
            raise ConfigError(
                f"task.until is {self.until:.15g}, which is not a multiple of task.step, {self.step:.15g}",
                hint=f"set it to {below:.15g} or {above:.15g}",
            )

    @property
    def shape(self) -> tuple[int, int, int]:
        """``(2, G, T)``: the censorings, then the events."""
        return 2, self.groups, round(self.until / self.step) + 1

    @property
    def size(self) -> int:
        """The number of cells."""
        return math.prod(self.shape)

    def time(self, index: int) -> float:
        """Return a grid time, without the rounding error of the product."""
        return float(f"{index * self.step:.15g}")

    def indices(self, time_N: F64) -> I64:
        """Round times from 0 up to the grid. A time after ``until`` gets the index T."""
        return self.round(time_N, np.ceil)

    def round(self, time_N: F64, direction: np.ufunc) -> I64:
        with np.errstate(over="ignore"):
            steps_N = np.minimum(time_N / self.step, self.shape[2])
            nearest_N = np.rint(steps_N)
            is_float32 = time_N == (nearest_N * self.step).astype(np.float32)  # as Parquet and Stata files may store it
        is_on_grid = (np.abs(steps_N - nearest_N) <= _TIED * np.maximum(nearest_N, 0.001)) | is_float32
        indices_N: I64 = np.where(is_on_grid, nearest_N, direction(steps_N)).astype(np.int64)
        return indices_N

    def cells(self, time_N: F64, event_N: F64, group_N: F64) -> I64:
        """Return each row's cell as a flat index into ``shape``. Follow-up is censored at ``until``."""
        indices_N, last = self.indices(time_N), self.shape[2] - 1
        is_event = (event_N == 1) & (indices_N <= last)
        places = is_event.astype(np.int64), group_N.astype(np.int64), np.minimum(indices_N, last)
        return np.asarray(np.ravel_multi_index(places, self.shape), np.int64)
