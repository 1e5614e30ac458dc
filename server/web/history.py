"""Formats the fleet's history for the dashboard: tiles, charts with a time axis, and the same values as a table."""

from __future__ import annotations

import dataclasses
import datetime
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

from fl.errors import InputError
from fl.report import formatting
from fl.report.render import charts
from server.store.buckets import DAY_S, HOUR_S, MINUTE_S
from server.views.site import time_range
from server.views.site.condition import span
from server.views.site.history import History, Period, SiteHistory, SitePeriod
from server.views.site.time_range import TimeRange
from server.web.page import when

PARAMETERS = ("range", "from", "to")
MAX_TICKS = 5
TICK_STEPS_S = (
    *(minutes * MINUTE_S for minutes in (1, 2, 5, 15, 30)),
    *(hours * HOUR_S for hours in (1, 2, 3, 6, 12)),
    *(days * DAY_S for days in (1, 2, 7, 14)),
)
DURATION_UNITS_S = (0.001, 1, MINUTE_S, HOUR_S)
NO_DATA = "no data"


@dataclasses.dataclass(frozen=True, slots=True)
class Selection:
    """The time range in a page's URL.

    Attributes:
        span: The range to show; the default range if the parameters are invalid.
        parameters: The query parameters that links must keep; empty if they are invalid.
        error: Why the parameters are invalid.
    """

    span: TimeRange
    parameters: Mapping[str, str]
    error: InputError | None = None

    @property
    def presets(self) -> dict[str, bool]:
        """Whether each preset is the selected one."""
        is_custom = "from" in self.parameters or "to" in self.parameters
        selected = "" if is_custom else self.parameters.get("range", time_range.DEFAULT_PRESET)
        return {name: name == selected for name in time_range.PRESETS_S}

    def field_value(self, name: str) -> str:
        """Return the value of the ``from`` or ``to`` field. An empty ``to`` follows the current time."""
        if name == "to" and name not in self.parameters:
            return ""
        return f"{_utc(self.span.from_s if name == 'from' else self.span.to_s):%Y-%m-%dT%H:%M}"


@dataclasses.dataclass(frozen=True, slots=True)
class Panel:
    """A headline value with its chart.

    Attributes:
        title: The quantity.
        value: Its value over the whole range.
        detail: Further values over the whole range.
        chart: ``None`` if there is nothing to draw.
        note: What is measured, or why there is no chart.
    """

    title: str
    value: str
    detail: str
    chart: charts.Chart | None
    note: str


@dataclasses.dataclass(frozen=True, slots=True)
class Section:
    """The history section of a page. The table has the periods with data, newest first."""

    caption: str
    panels: Sequence[Panel]
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]


def select_range(query: Mapping[str, str], now_s: float) -> Selection:
    """Read the time range from a page's query parameters."""
    parameters = {name: query[name] for name in PARAMETERS if query.get(name)}
    try:
        return Selection(time_range.parse(now_s, *(parameters.get(name, "") for name in PARAMETERS)), parameters)
    except InputError as err:
        return Selection(time_range.parse(now_s), {}, err)


def fleet_section(history: History) -> Section:
    """Lay out the fleet's history."""
    columns: dict[str, Callable[[Period], str]] = {
        "sites online": lambda point: percent(point.availability),
        "lowest": lambda point: percent(point.lowest_availability),
        "rounds": lambda point: formatting.count(point.rounds),
        "median": lambda point: formatting.seconds(point.round_median_s),
        "95th percentile": lambda point: formatting.seconds(point.round_p95_s),
        "longest": lambda point: formatting.seconds(point.round_max_s),
        "GPUs training": lambda point: _mean(point.gpus_busy),
    }
    measured = [point for point in history.points if point.observed_s or point.rounds or point.gpu_s]
    return Section(
        _caption(history.points, history.step_s),
        [_availability(history), _round_duration(history), _gpu_use(history)],
        list(columns),
        [[_moment(point.start_s), *(cell(point) for cell in columns.values())] for point in reversed(measured)],
    )


def site_section(history: SiteHistory) -> Section:
    """Lay out a site's availability."""
    total, points = history.total, history.points
    if total.availability is None:
        panels = [Panel("Online", formatting.NOTHING, "", None, "No samples of this site in this range.")]
    else:
        series = [charts.Series("answered", "share of the time online", _values(points, "availability"))]
        chart = _chart("Availability", points, history.step_s, series, percent, (0.0, 1.0))
        observed = f"of {formatting.seconds(total.enrolled_s)} observed"
        note = "In a gap, the centre was down or the site was not enrolled."
        panels = [Panel("Online", percent(total.availability), observed, chart, note), _downtime(history)]
    rows = [
        [_moment(point.start_s), percent(point.availability), formatting.seconds(point.offline_s or None)]
        for point in reversed(points)
        if point.availability is not None
    ]
    return Section(_caption(points, history.step_s), panels, ["online", "offline for"], rows)


def percent(share: float | None) -> str:
    """Format a share. Only exactly 1 is shown as 100 %, so that a short outage stays visible.

    Example:
        >>> percent(1.0), percent(0.99999), percent(0.9871), percent(0.5)
        ('100 %', '99.9 %', '98.7 %', '50 %')
    """
    if share is None:
        return formatting.NOTHING
    return f"{min(round(100 * share, 1), 99.9) if share < 1 else 100:g} %"


def _downtime(history: SiteHistory) -> Panel:
    if not history.total.offline_s:
        return Panel("Offline", "Never", "", None, "The site was online in every sample of this range.")
    values = [math.nan if point.availability is None else point.offline_s for point in history.points]
    series = [charts.Series("failed", "time offline", values)]
    limits = (0.0, max(point.offline_s for point in history.points))
    chart = _chart("Time offline", history.points, history.step_s, series, _duration, limits, DURATION_UNITS_S)
    return Panel("Offline", formatting.seconds(history.total.offline_s), "in total", chart, "Sampled every 15 seconds.")


def _availability(history: History) -> Panel:
    total, points = history.total, history.points
    if total.availability is None or total.lowest_availability is None:
        note = "No samples in this range. The centre samples its enrolled sites every 15 seconds while it is up."
        return Panel("Availability", formatting.NOTHING, "", None, note)
    series = [
        charts.Series("late", "lowest", _values(points, "lowest_availability")),
        charts.Series("answered", "mean", _values(points, "availability")),
    ]
    floor = next(low for low in (0.8, 0.6, 0.0) if total.lowest_availability >= low)
    return Panel(
        "Availability",
        percent(total.availability),
        f"{_mean(total.sites_online)} of {_mean(total.sites_enrolled)} sites online on average",
        _chart("Availability", points, history.step_s, series, percent, (floor, 1.0)),
        "The share of enrolled sites that were online. In a gap, the centre was down or had no sites.",
    )


def _round_duration(history: History) -> Panel:
    total, points = history.total, history.points
    if not total.rounds:
        return Panel("Round duration", formatting.NOTHING, "", None, "No round was committed in this range.")
    series = [
        charts.Series("folding", "95th percentile", _values(points, "round_p95_s")),
        charts.Series("training", "median", _values(points, "round_median_s")),
    ]
    limits = (0.0, max(point.round_p95_s or 0.0 for point in points))
    return Panel(
        "Round duration",
        formatting.seconds(total.round_median_s),
        f"median of {formatting.plural(total.rounds, 'round')}; longest {formatting.seconds(total.round_max_s)}",
        _chart("Round duration", points, history.step_s, series, _duration, limits, DURATION_UNITS_S),
        "From opening a round to committing it, including retries and waiting for sites.",
    )


def _gpu_use(history: History) -> Panel:
    total, points = history.total, history.points
    online = f"{_mean(total.gpus_online)} GPU{'' if total.gpus_online == 1 else 's'} online on average"
    online = online if total.gpus_online else ""
    unmeasured = (
        f" {formatting.count(total.unmeasured_updates)} of {formatting.plural(total.updates, 'update')} had no resource"
        " report, as with secure aggregation, so their GPU time is unknown."
        if total.unmeasured_updates
        else ""
    )
    if not total.gpu_s:
        if total.sites_online and not total.gpus_online:
            return Panel("GPU use", "No GPUs", "", None, "No online site reported a GPU in this range.")
        return Panel(
            "GPU use", formatting.NOTHING, online, None, f"No GPU training was reported in this range.{unmeasured}"
        )
    hours = total.gpu_s / HOUR_S
    series = [charts.Series("sites", "GPUs training, mean", _values(points, "gpus_busy"))]
    return Panel(
        "GPU use",
        f"{_mean(hours)} GPU-hours" if hours > 1 else f"{formatting.seconds(total.gpu_s)} on GPUs",
        online,
        _chart("GPU use", points, history.step_s, series, _mean, (0.0, max(it.gpus_busy or 0.0 for it in points))),
        f"Training time on GPUs that sites reported in committed rounds; not the GPUs' load.{unmeasured}",
    )


def _chart(
    title: str,
    points: Sequence[Period | SitePeriod],
    step_s: int,
    series: Sequence[charts.Series],
    text: Callable[[float | None], str],
    limits: tuple[float, float],
    units: Sequence[float] = (1.0,),
) -> charts.Chart:
    """Lay out lines over time, with ticks at round times."""
    periods = [_period_name(point, step_s) for point in points]
    axis = charts.XAxis("time", lambda i: periods[int(i)], lambda i: f"at {_moment(points[int(i)].start_s)}", str)
    chart = charts.lines(
        title,
        range(len(points)),
        series,
        lambda value: NO_DATA if value is None or math.isnan(value) else text(value),
        along=axis,
        limits=limits,
        y_units=units,
    )
    return with_time_ticks(chart, points[0].start_s, points[-1].start_s)


def with_time_ticks(chart: charts.Chart, first_s: float, last_s: float) -> charts.Chart:
    """Label the horizontal axis with round times, given the times of the first and last column."""
    xs = cast("list[float]", chart.hover["x"])
    scale = (xs[-1] - xs[0]) / (last_s - first_s or 1)
    times = list(_ticks(first_s, last_s)) or [(first_s, f"{_utc(first_s):%H:%M}")]
    ticks = (charts.Tick(round(xs[0] + (at_s - first_s) * scale, 1), label) for at_s, label in times)
    return dataclasses.replace(chart, x_ticks=tuple(ticks))


def _ticks(first_s: float, last_s: float) -> Iterator[tuple[float, str]]:
    """Yield about four round times with their labels: times of day, dates or months."""
    if step_s := next((step for step in TICK_STEPS_S if last_s - first_s < MAX_TICKS * step), 0):
        for at_s in range(math.ceil(first_s / step_s) * step_s, int(last_s) + 1, step_s):
            at = _utc(at_s)
            yield at_s, f"{at:%H:%M}" if at_s % DAY_S else f"{at.day} {at:%b}"
        return
    every = next((months for months in (1, 2, 3) if last_s - first_s < MAX_TICKS * months * 30 * DAY_S), 6)
    for year in range(_utc(first_s).year, _utc(last_s).year + 1):
        for month in range(1, 13, every):
            at = datetime.datetime(year, month, 1, tzinfo=datetime.UTC)
            if first_s <= at.timestamp() <= last_s:
                yield at.timestamp(), f"{at:%b %Y}" if every > 1 else f"1 {at:%b}"


def _values(points: Sequence[Any], name: str) -> list[float]:
    """Return a field of each point. Missing values become NaN, which a line does not bridge."""
    return [math.nan if (value := getattr(point, name)) is None else value for point in points]


def _caption(points: Sequence[Period | SitePeriod], step_s: int) -> str:
    step = span(step_s).removeprefix("1 ")
    return f"{_moment(points[0].start_s)} to {_moment(points[-1].end_s)}, one point per {step}"


def _period_name(point: Period | SitePeriod, step_s: int) -> str:
    start, end = _utc(point.start_s), _utc(point.end_s)
    if step_s < DAY_S or point.start_s % DAY_S:
        return f"{start.day} {start:%b %H:%M} to {end:%H:%M}"
    last = _utc(point.end_s - 1)
    return f"{f'{start.day} {start:%b} to ' if last.date() > start.date() else ''}{last.day} {last:%b %Y}"


def _moment(at_s: float) -> str:
    return when(at_s).removesuffix(" UTC")


def _utc(at_s: float) -> datetime.datetime:
    return datetime.datetime.fromtimestamp(at_s, datetime.UTC)


def _mean(value: float | None) -> str:
    """Format a mean count: three significant digits, or a whole number from 100."""
    if value is None or value >= 100:
        return formatting.count(value)
    return f"{value:.3g}" if value >= 0.001 else f"{value:.6f}".rstrip("0").rstrip(".")


def _duration(value_s: float | None) -> str:
    """Format a duration in one unit, because two do not fit an axis.

    Example:
        >>> _duration(0), _duration(0.25), _duration(90), _duration(150), _duration(9000)
        ('0', '250 ms', '90 s', '2.5 min', '2.5 h')
    """
    if not value_s:
        return "0"
    units = ((2 * HOUR_S, HOUR_S, "h"), (2 * MINUTE_S, MINUTE_S, "min"), (1, 1, "s"), (0, 0.001, "ms"))
    return next(f"{_mean(value_s / size_s)} {name}" for from_s, size_s, name in units if value_s >= from_s)
