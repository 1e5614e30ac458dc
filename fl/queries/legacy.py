"""Version 1 of ``Statistics`` and ``Moments``, for centres and sites of 0.1.0.

Its sums are in units of ``2**-30``, and its grid ends at ``2**31``. A site refuses a column outside of that range,
because the centre would report wrong statistics. The constants are a wire format and must not change.

Shape letters: N values.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any, ClassVar

import numpy as np

from fl.arrays import F64, I64, Arrays
from fl.errors import RunError, TaskError
from fl.queries import moments, suppression
from fl.queries.base import VERSION
from fl.queries.distribution import Distribution
from fl.queries.limbs import FLOAT_UNIT, digits_of, number_of
from fl.queries.log_histogram import Grid
from fl.queries.statistics import Statistics
from fl.tasks.base import Site, Task
from fl.tasks.data.survey import Column
from fl.tasks.interface.training import TrainingConfig

UNIT, SUM, SQUARES = 30, 9, 14
GROWTH = 1.015 / 0.985
SMALLEST, LARGEST = 2.0**-30, 2.0**31
BUCKETS_PER_SIGN = math.ceil(math.log(LARGEST / SMALLEST) / math.log(GROWTH))
MIN_RESOLVED_VALUE = 2.0**-20
"""A column whose values are all smaller than this would keep fewer than three digits."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class StatisticsV1(Statistics):
    """Only the site's side: this release never asks for it."""

    version: int = 1

    grids: ClassVar[tuple[Grid, ...]] = ()
    buckets: ClassVar[int] = 2 * BUCKETS_PER_SIGN + 1
    has_follow_up: ClassVar[bool] = False

    def answer(self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None) -> I64:
        """See ``Query``."""
        suppression.refuse_old_format(site)
        return super().answer(task, site, training, model)

    def _numeric_size(self) -> int:
        return SUM + SQUARES + self.buckets

    def _encode_numeric(self, column: Column, values_N: F64) -> I64:
        size_N = np.abs(values_N)
        largest = size_N.max(initial=0.0)
        if largest > LARGEST or 0 < largest < MIN_RESOLVED_VALUE:
            raise TaskError(
                f"the values of column {column.name} are too large or too small for the centre's release of fedfleet",
                hint="upgrade fedfleet at the centre",
                public=True,
            )
        count, dropped = max(1, len(values_N)), FLOAT_UNIT - UNIT
        exact, squares = moments.sums(values_N)
        total = (exact + (1 << dropped - 1)) >> dropped
        # Built on the rounded total, so that rounding does not add to the variance.
        squares = ((squares - exact * exact // count) >> 2 * dropped) + total * total // count
        with np.errstate(divide="ignore"):
            steps_N = np.floor(np.log(size_N / SMALLEST) / math.log(GROWTH))
        place_N = np.where(size_N < SMALLEST, 0, 1 + np.clip(steps_N, 0, BUCKETS_PER_SIGN - 1)) * np.sign(values_N)
        counts = np.bincount(BUCKETS_PER_SIGN + place_N.astype(np.int64), minlength=2 * BUCKETS_PER_SIGN + 1)[
            : self.buckets
        ]
        return np.concatenate([digits_of(total, SUM), digits_of(squares, SQUARES), counts]).astype(np.int64)


@dataclasses.dataclass(frozen=True, kw_only=True)
class MomentsV1(StatisticsV1):
    """Without the grid. A centre asks for this instead of version 2 if a site of 0.1.0 takes part."""

    omitted: str = ""
    """At the centre: why there are no quantiles, if they were wanted."""

    kind: ClassVar[str] = "moments"
    buckets: ClassVar[int] = 0

    def to_options(self) -> dict[str, Any]:
        """Without the version, which is an unknown key to a site of 0.1.0."""
        return {key: value for key, value in super().to_options().items() if key not in (VERSION, "omitted")}

    def read(self, sum_P: I64) -> dict[str, Any]:
        """See ``Query``."""
        return self.decode(sum_P).as_dict(self.omitted)

    def _decode_numeric(self, column: Column, count: int, numbers: I64) -> Distribution:
        """A site of 0.1.0 saturates silently, so refuse any sums that a value out of range could have produced."""
        shift = FLOAT_UNIT - UNIT
        total, squares = number_of(numbers[:SUM]) << shift, number_of(numbers[SUM:]) << 2 * shift
        mean, deviation = moments.mean_and_deviation(count, total, squares)
        if abs(mean) + deviation * math.sqrt(count) >= LARGEST or 0 < abs(mean) + deviation < MIN_RESOLVED_VALUE:
            raise RunError(
                f"the values of column {column.name} may be too large or too small for sites with fedfleet 0.1.0",
                hint="upgrade every site",
            )
        return Distribution.from_sums(column, count, total, squares)
