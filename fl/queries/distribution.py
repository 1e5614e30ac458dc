"""The distribution of one numeric column over all sites, as the centre estimates it from sums and histograms.

Every estimate of a quantile carries a bound on its error. A quantile is reported only if that bound is within a tenth
of the standard deviation; otherwise ``finer_grids`` names the grids for a second pass.

Shape letters: B buckets.
"""

from __future__ import annotations

import dataclasses
import datetime
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import I64
from fl.errors import RunError
from fl.queries import moments
from fl.queries.log_histogram import Grid, LinearGrid, LogGrid
from fl.tasks.data.survey import Column

QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
BINS, RANGE_QUANTILES = 10, (0.01, 0.99)
"""Bins of the displayed histogram, and the quantiles between which they lie. The outer bins include the tails."""
TOLERANCE = 0.1
"""Largest error of a reported quantile, in standard deviations."""
OCTAVES_BELOW = 100
"""How far the logarithmic grid of a second pass extends towards 0: 30 orders of magnitude."""

Bin = tuple[float, float, int]
"""Lower edge, upper edge and count."""


@dataclasses.dataclass(slots=True)
class Distribution:
    """A column with at least one value.

    Attributes:
        column: Its name and kind.
        count: Number of values.
        total: Their sum, as in ``fl.queries.moments``.
        mean: Their mean.
        deviation: Their sample standard deviation.
        histograms: Cumulative counts, shape ``(B,)``, by grid.
    """

    column: Column
    count: int
    total: int
    mean: float
    deviation: float
    histograms: dict[Grid, I64] = dataclasses.field(default_factory=dict)

    @classmethod
    def from_sums(cls, column: Column, count: int, total: int, squares: int) -> Distribution:
        """A distribution without histograms.

        Raises:
            RunError: If the standard deviation is beyond the range of float64.
        """
        try:
            return cls(column, count, total, *moments.mean_and_deviation(count, total, squares))
        except OverflowError as err:
            raise RunError(
                f"overflow: the standard deviation of column {column.name} is beyond the range of float64",
                hint="express the column in a larger unit",
            ) from err

    def add_histogram(self, grid: Grid, counts_B: I64) -> None:
        """Add the counts of all sites on a grid.

        Raises:
            RunError: If they do not add up to the number of values, as when secure aggregation has clipped a count.
        """
        tolerance = self.count >> 20  # float32 rounds large counts
        if counts_B.min() < 0 or abs(int(counts_B.sum()) - self.count) > tolerance:
            raise RunError(
                f"the histogram of column {self.column.name} does not add up to its {self.count} values: "
                "a count has overflowed, or a site's answer is invalid",
                hint="a masked count is limited to 2**31 / (number of sites) per site; ask fewer sites",
            )
        self.histograms[grid] = np.cumsum(counts_B)

    def finer_grids(self) -> tuple[LinearGrid | None, LogGrid | None]:
        """The grids for a second pass; neither if the default grid was accurate enough.

        The linear grid bounds the error relative to the standard deviation. The logarithmic grid bounds it relative to
        the value, which matters where outliers or a heavy tail inflate the standard deviation.
        """
        if not self.deviation:
            return None, None
        default = LogGrid()
        estimates = [self.value_at(rank) for share in (*RANGE_QUANTILES, *QUANTILES) for rank in self._ranks(share)]
        is_above = any(math.isinf(error) for _, error in estimates)
        is_below = any(error and not value for value, error in estimates)
        linear = None if self._is_accurate() else LinearGrid.around(self.mean, self.deviation)
        if not (is_above or is_below):
            return linear, None
        high = math.frexp(min(abs(self.mean) + 10 * self.deviation, 2.0**1022))[1]
        high = max(high, default.high + 1) if is_above else min(high, default.low)
        low = max(min(high, default.low) - OCTAVES_BELOW, -1074) if is_below else default.high
        return linear, LogGrid(low=low, high=max(high, low + 1))

    def facts(self, omitted: str) -> dict[str, Any]:
        """Mean and standard deviation as plain data, with quantiles and a histogram, or else the reason ``omitted``."""
        if not omitted:  # only the moments were asked for
            return {"mean": self.mean, "deviation": self.deviation}
        if not (self.histograms and self._is_accurate()):
            return as_facts(self.column, mean=self.mean, deviation=self.deviation) | {"omitted": omitted}
        quantiles = {share: self._quantile(share)[0] for share in QUANTILES}
        return as_facts(self.column, mean=self.mean, deviation=self.deviation, quantiles=quantiles, bins=self._bins())

    def _is_accurate(self) -> bool:
        return all(self._quantile(share)[1] <= TOLERANCE * self.deviation for share in (*RANGE_QUANTILES, *QUANTILES))

    def _ranks(self, share: float) -> tuple[int, int]:
        rank = share * (self.count - 1)
        return math.floor(rank), math.ceil(rank)

    def _quantile(self, share: float) -> tuple[float, float]:
        """A quantile with linear interpolation, as in pandas, and its largest error."""
        (low, low_error), (high, high_error) = map(self.value_at, self._ranks(share))
        weight = share * (self.count - 1) % 1
        return low if low == high else low * (1 - weight) + high * weight, max(low_error, high_error)

    def value_at(self, rank: int) -> tuple[float, float]:
        """The most accurate estimate of the value with this rank, and its largest error."""
        if not self.deviation:
            return self.mean, 0.0
        return min((self._on_grid(grid, rank) for grid in self.histograms), key=lambda estimate: estimate[1])

    def _on_grid(self, grid: Grid, rank: int) -> tuple[float, float]:
        cumulative_B = self.histograms[grid]
        return grid.estimate(int(np.searchsorted(cumulative_B, min(rank, cumulative_B[-1] - 1), side="right")))

    def _bins(self) -> list[Bin]:
        low, high = (self._quantile(share)[0] for share in RANGE_QUANTILES)
        if not low < high:
            return [(low, high, self.count)]
        ranks = [rank for share in RANGE_QUANTILES for rank in self._ranks(share)]
        grid = min(self.histograms, key=lambda grid: max(self._on_grid(grid, rank)[1] for rank in ranks))
        counts_B = np.diff(self.histograms[grid], prepend=0)
        buckets = np.flatnonzero(counts_B)
        edges = [low * (1 - place / BINS) + high * (place / BINS) for place in range(BINS + 1)]
        places = np.searchsorted(edges[1:-1], [grid.estimate(bucket)[0] for bucket in buckets.tolist()], side="right")
        counts = np.bincount(places, weights=counts_B[buckets], minlength=BINS)
        return [(edges[place], edges[place + 1], int(counts[place])) for place in range(BINS)]


def as_facts(
    column: Column,
    *,
    mean: float | None = None,
    deviation: float | None = None,
    quantiles: Mapping[float, float] | None = None,
    bins: Sequence[Bin] = (),
) -> dict[str, Any]:
    """The given statistics as plain data.

    Dates are ISO dates, rounded to a day. Their unrounded mean and quantiles are under ``days``.
    """
    located: dict[str, Any] = {} if mean is None else {"mean": mean}
    if quantiles:
        located["quantiles"] = {f"{share:g}": value for share, value in quantiles.items()}
    facts = {} if mean is None else {"mean": display_value(column, mean)}
    if deviation is not None:
        facts["deviation"] = deviation
    if quantiles:
        facts["quantiles"] = {share: display_value(column, value) for share, value in located["quantiles"].items()}
    if bins:
        facts["histogram"] = [
            [display_value(column, low), display_value(column, high), count] for low, high, count in bins
        ]
    return facts | ({"days": located} if located and column.kind == "date" else {})


def display_value(column: Column, value: float) -> Any:
    """A value as it appears in a result: a number, or an ISO date."""
    if column.kind != "date":
        return float(value)
    day = datetime.date.fromisoformat(column.since).toordinal() + round(value)
    return str(datetime.date.fromordinal(min(max(1, day), datetime.date.max.toordinal())))
