"""Histogram grids that all sites share, so that their counts add up under secure aggregation.

Shape letters: N values, B buckets.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Annotated, ClassVar

import numpy as np

from fl.arrays import F64, I64
from fl.config import check_range
from fl.config.bounds import Finite, Range, check_bounds

PER_OCTAVE = 24
GROWTH = 2 ** (1 / PER_OCTAVE)
ACCURACY = (GROWTH - 1) / (GROWTH + 1)
"""Largest relative error of a value in a bucket of a logarithmic grid: 1.44 %."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LogGrid:
    """Buckets of equal relative width for magnitudes from ``2**low`` to ``2**high``, of either sign.

    As in DDSketch (Masson et al. 2019), but dense, because masked vectors have a fixed length. Zero has its own bucket,
    and each sign has one bucket for smaller and one for larger magnitudes.
    """

    low: int = -16
    high: Annotated[int, Range(at_most=1023)] = 31

    def __post_init__(self) -> None:
        check_range("grid.low", self.low, at_least=-1074, below=self.high)
        check_bounds(self, "grid.")

    @property
    def size(self) -> int:
        """B."""
        return 2 * self._side + 1

    @property
    def _side(self) -> int:
        return (self.high - self.low) * PER_OCTAVE + 2

    def buckets(self, values_N: F64) -> I64:
        """The bucket of each value, shape ``(N,)``."""
        with np.errstate(divide="ignore"):
            steps_N = np.floor((np.log2(np.abs(values_N)) - self.low) * PER_OCTAVE)
        buckets_N: I64 = (self._side + np.sign(values_N) * np.clip(steps_N + 2, 1, self._side)).astype(np.int64)
        return buckets_N

    def counts(self, values_N: F64, *, weights_N: I64 | None = None) -> I64:
        """The number of values in each bucket, shape ``(B,)``."""
        return np.bincount(self.buckets(values_N), weights_N, self.size).astype(np.int64)

    def estimate(self, bucket: int) -> tuple[float, float]:
        """The value that represents a bucket, and its largest absolute error."""
        place = abs(bucket - self._side)
        if place <= 1:
            return 0.0, place * 2.0**self.low
        if place == self._side:
            return math.copysign(2.0**self.high, bucket - self._side), math.inf
        start = 2 ** (self.low + (place - 2) / PER_OCTAVE)
        return math.copysign(start * (1 + ACCURACY), bucket - self._side), start * GROWTH * ACCURACY


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LinearGrid:
    """Buckets of width ``10**exponent`` around ``centre``; the outermost two also count all values beyond them.

    Bucket centres are round decimal numbers, so that years, counts and rounded measurements are represented exactly.
    """

    centre: Finite
    exponent: Annotated[int, Range(at_least=-323, at_most=308)]

    side: ClassVar[int] = 1200
    size: ClassVar[int] = 2 * side + 1

    def __post_init__(self) -> None:
        check_bounds(self, "grid.")

    @classmethod
    def around(cls, mean: float, deviation: float) -> LinearGrid:
        """A grid with 10 to 100 buckets per standard deviation that covers the 1 % to 99 % quantiles of any data.

        By Cantelli's inequality, these lie within 10 standard deviations of the mean.
        """
        exponent = max(math.floor(math.log10(deviation)) - 1, -323)
        return cls(centre=_rounded(mean, exponent + 2), exponent=exponent)

    @classmethod
    def covering(cls, low: float, high: float) -> LinearGrid:
        """A grid with 100 to 1,000 buckets from ``low`` to ``high``, which must be larger."""
        exponent = max(math.ceil(math.log10(max(high / 2 - low / 2, 1e-320)) - math.log10(500)), -323)
        return cls(centre=_rounded(low / 2 + high / 2, exponent), exponent=exponent)

    def buckets(self, values_N: F64) -> I64:
        """The bucket of each value, shape ``(N,)``."""
        with np.errstate(over="ignore"):
            steps_N = np.rint((values_N - self.centre) / 10.0**self.exponent)
        buckets_N: I64 = (self.side + np.clip(steps_N, -self.side, self.side)).astype(np.int64)
        return buckets_N

    def counts(self, values_N: F64, *, weights_N: I64 | None = None) -> I64:
        """The number of values in each bucket, shape ``(B,)``."""
        return np.bincount(self.buckets(values_N), weights_N, self.size).astype(np.int64)

    def estimate(self, bucket: int) -> tuple[float, float]:
        """The value that represents a bucket, and its largest absolute error."""
        width, steps = 10.0**self.exponent, bucket - self.side
        value = _rounded(self.centre + steps * width, self.exponent)
        return value, width / 2 if abs(steps) < self.side and math.isfinite(value) else math.inf


Grid = LogGrid | LinearGrid


def _rounded(value: float, exponent: int) -> float:
    """The nearest multiple of ``10**exponent``, unless that is beyond the range of float64."""
    try:
        return round(value, -exponent) + 0.0  # turns -0.0 into 0.0
    except OverflowError:
        return value
