"""Chart data for ``page`` and ``plot``: one curve per variant with bands over seeds, and the spread across sites."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial

import numpy as np

from fl.arrays import F64
from fl.metrics import direction_of
from fl.report import formatting
from fl.report.facts import Place
from fl.report.render.charts import ROUNDS, Band, Chart, Series, XAxis, lines
from simulations.report.trial import Point, badness, directions_of
from simulations.report.variants import Stat, Variant

MAX_CURVES = 8
"""Number of distinguishable colours. Further variants appear only in the tables."""

DIVERGENCE_FACTOR = 5.0
"""A loss above this multiple of the variants' median initial loss counts as diverged and is not plotted."""

GRID_POINTS = 60
"""Number of points on a time or traffic axis at which a variant's seeds are aggregated."""

QUANTILES = (0.0, 0.1, 0.25, 0.5, 0.75, 0.9, 1.0)

SECONDS = (1.0, 60.0, 3600.0)
BYTES = tuple(1024.0**power for power in range(6))

SIMULATED_TIME_AXIS = XAxis(
    "simulated time", formatting.seconds, lambda at_s: f"after {formatting.seconds(at_s)}", formatting.seconds, SECONDS
)
TRAFFIC_AXIS = XAxis("traffic", formatting.size, lambda size: f"after {formatting.size(size)}", formatting.size, BYTES)


@dataclasses.dataclass(frozen=True, slots=True)
class Panel:
    """The data of one chart.

    Attributes:
        metric: The plotted metric.
        place: Where it was measured: in training, in evaluation at the sites, or at the centre.
        along: The x-axis.
        columns: The x values, ascending.
        series: One curve per variant.
        note: Describes omitted values.
    """

    metric: str
    place: Place
    along: XAxis
    columns: Sequence[float]
    series: Sequence[Series]
    note: str = ""

    @property
    def title(self) -> str:
        """The chart's title, including the unit."""
        unit = " (per cent of examples)" if formatting.is_share(self.metric) and self.along is ROUNDS else ""
        return f"{self.metric}{unit} by {self.along.name}"

    def chart(self) -> Chart:
        """Return the chart for the HTML page."""
        text = partial(formatting.metric, self.metric)
        chart = lines(self.title, self.columns, self.series, text, along=self.along)
        return dataclasses.replace(chart, note="; ".join(filter(None, [chart.note, self.note])))

    def without_diverged(self, *, directions: Mapping[str, str] | None = None) -> Panel:
        """Return the panel without diverged loss values, which would flatten all other curves."""
        initial_values = [next(value for value in curve.values if value is not None) for curve in self.series]
        limit = DIVERGENCE_FACTOR * float(np.median(initial_values))
        if direction_of(self.metric, directions) != "lower" or limit <= 0:
            return self
        kept = [_below(curve, limit) for curve in self.series]
        truncated = [curve.name for curve, clipped in zip(self.series, kept, strict=True) if curve != clipped]
        if not truncated:
            return self
        names = formatting.names(truncated, MAX_CURVES)
        note = f"values above {formatting.metric(self.metric, limit)} are not plotted: {names}"
        return dataclasses.replace(
            self, series=[curve for curve in kept if any(v is not None for v in curve.values)], note=note
        )


PlottedVariants = Sequence[tuple[str, Variant]]
"""Variants, each with the key of its colour."""


def panels(drawn: PlottedVariants, place: Place, metric: str) -> tuple[Panel, ...]:
    """Return charts of a metric by round, by simulated time if there is any, and by traffic."""
    present = [
        (key, candidate) for key, candidate in drawn if any(trial.measures(place, metric) for trial in candidate.trials)
    ]
    if not present:
        return ()
    found = [Panel(metric, place, ROUNDS, *_by_round(present, place, metric))]
    if all(trial.is_timed for _, variant in present for trial in variant.trials):
        found.append(
            Panel(metric, place, SIMULATED_TIME_AXIS, *_interpolated(present, place, metric, lambda point: point.at_s))
        )
    found.append(
        Panel(metric, place, TRAFFIC_AXIS, *_interpolated(present, place, metric, lambda point: point.size_bytes))
    )
    directions = directions_of(trial for _, variant in present for trial in variant.trials)
    return tuple(panel.without_diverged(directions=directions) for panel in found)


def plotted_variants(variants: Sequence[Variant], place: Place, metric: str) -> PlottedVariants:
    """Assign colours to variants, consistently across charts. If there are too many, only the best are plotted.

    Without a known direction, those are the first.
    """
    measured = [candidate for candidate in variants if any(trial.measures(place, metric) for trial in candidate.trials)]
    if len(measured) > MAX_CURVES:

        def rank(variant: Variant) -> float:
            last = Stat.of(trial.final(place, metric) for trial in variant.trials)
            directions = directions_of(variant.trials)
            if not (last and direction_of(metric, directions)):
                return math.inf
            return badness(metric, last.mean, directions=directions)

        best = sorted(measured, key=rank)[:MAX_CURVES]
        measured = [candidate for candidate in measured if candidate in best]
    return [(f"v{number}", candidate) for number, candidate in enumerate(measured)]


def spread(variant: Variant, metric: str) -> Chart | None:
    """Quantiles over the honest sites of all seeds, by round; ``None`` if none was measured at the sites."""
    rounds = sorted({number for trial in variant.trials for number in trial.at_sites})
    pooled = {
        number: [value for trial in variant.trials for value in trial.spread(number, metric).values()]
        for number in rounds
    }
    rounds = [number for number in rounds if pooled[number]]
    if not rounds:
        return None
    low, p10, p25, p50, p75, p90, high = (
        [float(value) for value in column]
        for column in np.array([np.quantile(pooled[number], QUANTILES) for number in rounds]).T
    )
    series = [
        Series("spread", "median site", p50, [
            Band(low, high, "at all sites"), Band(p10, p90, "at 80 % of the sites"), Band(p25, p75, "at 50 % of them"),
        ]),
    ]  # fmt: skip
    if direction := direction_of(metric, directions_of(variant.trials)):
        series.append(Series("worst", "boundary of the worst decile", p10 if direction == "higher" else p90))
    return lines(f"{variant.label}: {metric} across sites", rounds, series, partial(formatting.metric, metric))


def _by_round(drawn: PlottedVariants, place: Place, metric: str) -> tuple[list[int], list[Series]]:
    """Return the rounds that have a measurement, and one curve per variant aggregated over its seeds."""
    values = {
        trial.directory: {point.round: value for point, value in trial.curve(place, metric)}
        for _, variant in drawn
        for trial in variant.trials
    }
    rounds = sorted({number for found in values.values() for number in found})
    series = [
        _over_seeds(
            key, variant, [[values[trial.directory].get(number) for trial in variant.trials] for number in rounds]
        )
        for key, variant in drawn
    ]
    return rounds, series


def _interpolated(
    drawn: PlottedVariants, place: Place, metric: str, at: Callable[[Point], float]
) -> tuple[list[float], list[Series]]:
    """Return curves over time or traffic, interpolating linearly because the seeds' rounds do not coincide.

    A completed run keeps its final model, so its curve continues flat until the last seed ends.
    """
    curves = {
        trial.directory: np.array([(at(point), value) for point, value in trial.curve(place, metric)])
        for _, variant in drawn
        for trial in variant.trials
        if trial.measures(place, metric)
    }
    grids = []
    for _, variant in drawn:
        x_values = [curves[trial.directory][:, 0] for trial in variant.trials if trial.directory in curves]
        ends = np.array([end for at in x_values for end in (at[0], at[-1])])
        grids.append(
            x_values[0] if len(x_values) == 1 else np.union1d(np.linspace(ends.min(), ends.max(), GRID_POINTS), ends)
        )
    x_grid = np.unique(np.concatenate(grids))
    series: list[Series] = []
    for key, variant in drawn:
        measured_trials = [trial for trial in variant.trials if trial.directory in curves]
        if len(measured_trials) == 1:  # a single seed needs no interpolation
            measured = dict(curves[measured_trials[0].directory].tolist())
            series.append(_over_seeds(key, variant, [[measured.get(column)] for column in x_grid.tolist()]))
            continue
        last = max(curves[trial.directory][-1, 0] for trial in measured_trials)
        values = [
            _on_grid(curves[trial.directory], x_grid, until=last if trial.is_finished else None)
            for trial in measured_trials
        ]
        series.append(_over_seeds(key, variant, list(zip(*values, strict=True))))
    return x_grid.tolist(), series


def _on_grid(curve: F64, x_grid: F64, *, until: float | None) -> list[float | None]:
    last = curve[-1, 0] if until is None else until
    inside = (x_grid >= curve[0, 0]) & (x_grid <= last)
    values = np.interp(x_grid, curve[:, 0], curve[:, 1])
    return [float(value) if present else None for value, present in zip(values, inside, strict=True)]


def _below(series: Series, limit: float) -> Series:
    """Return a curve and its bands without the points at which it exceeds a limit."""
    is_kept = [value is not None and value <= limit for value in series.values]

    def drop_diverged(values: Sequence[float | None]) -> list[float | None]:
        return [value if kept else None for value, kept in zip(values, is_kept, strict=True)]

    if all(kept or value is None for kept, value in zip(is_kept, series.values, strict=True)):
        return series
    bands = [Band(drop_diverged(band.lowest), drop_diverged(band.highest), band.words) for band in series.bands]
    return dataclasses.replace(series, values=drop_diverged(series.values), bands=bands)


def _over_seeds(key: str, variant: Variant, values_by_x: Sequence[Sequence[float | None]]) -> Series:
    """Return the mean, standard deviation and range over seeds at each x value.

    Points that only some seeds have would make the curve jump where one seed ends, so only the points with the largest
    number of seeds are kept.
    """
    max_seeds = max((sum(value is not None for value in seed_values) for seed_values in values_by_x), default=0)
    stats = [
        Stat.of(seed_values) if sum(v is not None for v in seed_values) == max_seeds else None
        for seed_values in values_by_x
    ]
    mean = [stat.mean if stat else None for stat in stats]
    name = (
        variant.label
        if len(variant.trials) == 1
        else f"{variant.label} (mean of {formatting.plural(max_seeds, 'seed')})"
    )
    if max_seeds < 2:
        return Series(key, name, mean)
    ends = [(s.low, s.high, s.mean - s.std, s.mean + s.std) if s else (None,) * 4 for s in stats]
    low, high, below, above = zip(*ends, strict=True)
    return Series(key, name, mean, [Band(low, high, "over the seeds"), Band(below, above, "is ± std")])
