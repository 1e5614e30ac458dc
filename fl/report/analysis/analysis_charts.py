"""Lay out the figures of an analysis: a forest plot, survival curves, and the importance of columns.

``analysis.html`` draws them as SVG, and ``plot`` as files. Text is returned unescaped. In the figures with one row per
term or column, positions are percentages of the plot's width.
"""

from __future__ import annotations

import bisect
import dataclasses
import math
from collections.abc import Sequence

from fl.protocol.tags import Tag, has_tag
from fl.report import formatting
from fl.report.analysis.analysis_tables import (
    INTERCEPT,
    RATIO_COLUMNS,
    Row,
    built_in_rows,
    by_group,
    estimate,
    interval_heading,
    standard_rows,
    subgroup_rows,
    time_text,
)
from fl.report.analysis.labels import Names
from fl.report.formatting import p_value
from fl.report.render import charts
from fl.report.render.charts import Axis, Chart, Shape, Tick

GROUP_KEYS = ("training", "centre", "sites", "folding", "late", "failed")
"""The colour keys of survival curves. Further groups are drawn in further charts."""

OUTPUT_CONTROL = "analysis.min_cell"
"""Occurs in the notes of a survival curve whose times were merged into periods."""

MAX_GROUPS = 24
MAX_BARS = 30

MAX_LOG_RATIO = math.log(1000)
"""A forest plot's axis extends to ratios of at most 1,000 and 1/1,000."""

MAX_INTERVAL_FACTOR = 3.0
"""The axis covers intervals up to this multiple of the largest estimate or of the median interval."""

RESOLUTION = 0.5
"""Survival times that are closer than this, in SVG units, are drawn as one step."""

MARGIN = 4.0
"""The space for tick labels on either side of a plot with rows, in per cent."""

_POINT_SPACING = 4.0
"""At most one end of a merged period is drawn in each stretch of this many SVG units."""

_MAX_POINTS = 12
"""Merged curves with more periods than this are drawn as lines with bands."""

_SLOPES_NOTE = "Times with few events are merged into periods, and lines join the exact values at their ends."

_MERGED_NOTE = (
    "Times are merged into periods, so survival and its interval are exact only at the points. Dashed lines only join "
    "them: between two points, survival can have any value between theirs."
)


@dataclasses.dataclass(frozen=True, slots=True)
class PlotRow:
    """A term of a forest plot, or a bar.

    Attributes:
        label: Its name.
        text: Its value and interval.
        at: The position of the estimate; ``None`` if there is none, or it lies outside the axis.
        span: The ends of the interval or the bar.
        arrows: ``-1`` and ``1`` for the ends of the axis beyond which the estimate or its interval continues.
        is_reference: Whether it is the reference level of a category.
        counts: Its events and rows.
        p: Its p-value.
        is_heading: Whether it only names the rows below it.
    """

    label: str
    text: str
    at: float | None = None
    span: tuple[float, float] | None = None
    arrows: tuple[int, ...] = ()
    is_reference: bool = False
    _: dataclasses.KW_ONLY
    counts: str = ""
    p: str = ""
    is_heading: bool = False


@dataclasses.dataclass(frozen=True, slots=True)
class RowPlot:
    """A forest plot if it has a ``reference`` line, and otherwise a bar chart."""

    title: str
    summary: str
    rows: tuple[PlotRow, ...]
    ticks: tuple[Tick, ...]
    reference: float | None = None
    note: str = ""
    _: dataclasses.KW_ONLY
    headings: tuple[str, str, str] = ("", "", "")
    """The headings of the rows' labels, counts and p-values; empty for a column that is not shown."""
    subject: str = ""
    """The term that all rows estimate, if there is one."""


@dataclasses.dataclass(frozen=True, slots=True)
class SurvivalPlot:
    """Survival curves, with each group's colour key, name, and numbers at risk at the ticks of the time axis."""

    chart: Chart
    at_risk: tuple[tuple[str, str, tuple[str, ...]], ...]
    times: tuple[float, ...]
    end: float
    _: dataclasses.KW_ONLY
    time_label: str = "Time"
    test: str = ""


def forest(found: Row) -> RowPlot | None:
    """Lay out the terms other than the intercept: ratios on a logarithmic axis, and other coefficients on a linear."""
    rows = [row for row in standard_rows(found, "coefficients") if row["term"] != INTERCEPT]
    counts = {row["term"]: row for row in built_in_rows(found, "levels")}
    shown = [{**counts.get(row["term"], {}), **row} for row in rows if row["term"] not in found.get("basis_terms", ())]
    note = "The terms of splines and polynomials are only in the table." * (len(shown) < len(rows))
    return _forest(found, shown, "Variable", "p", note=note)


def row_plots(found: Row) -> dict[str, RowPlot]:
    """Lay out all figures with rows: the main one under the empty name, and the others under that of their table."""
    plots = {"": forest(found) or importance(found)}
    for name, first, last in (("subgroups", "Subgroup", "p for interaction"), ("site_estimates", "Site", "p")):
        rows = [row for row in built_in_rows(found, name) if row.get("note") != "reference"]
        subject = rows[0]["term"] if len({row["term"] for row in rows}) == 1 else ""
        if name == "subgroups":
            rows = subgroup_rows(found)
        else:
            rows = [{**row, "term": row["site"] + f", {row['term']}" * (not subject)} for row in rows]
        note = "Counts include all levels of the treatment." * (name == "subgroups" and not subject)
        plots[name] = _forest(found, rows, first, last, note, subject)
    return {name: plot for name, plot in plots.items() if plot}


def _forest(
    found: Row, rows: Sequence[Row], first: str, last: str, note: str = "", subject: str = ""
) -> RowPlot | None:
    fitted = [row for row in rows if row["coefficient"] is not None]
    if not fitted:
        return None
    is_log = bool(found["ratio"])
    low, high = _extent(fitted, is_log=is_log)
    x = Axis(low, high, MARGIN, 100 - MARGIN)
    drawn = []
    for row in rows:
        value, interval = estimate(row, as_ratio=is_log)
        if is_log and interval and all(0.1 <= (row[key] or 0) < 10 for key in RATIO_COLUMNS):
            short = [f"{row[key]:.2f}" for key in RATIO_COLUMNS]  # equal decimals, unless they hide a difference
            if row["ratio_upper"] - row["ratio_lower"] >= 0.1 and "1.00" not in short[1:]:
                value, interval = short[0], " to ".join(short[1:])
        name, text, point = str(row["term"]), value + (f" ({interval})" if interval else ""), row["coefficient"]
        if point is None:
            is_reference = row.get("note") == "reference"
            drawn.append(PlotRow(name, text, x(0) if is_reference else None, is_reference=is_reference))
            continue
        lower, upper = (row["lower"], row["upper"]) if interval else (point, point)
        span = x(min(max(lower, low), high)), x(min(max(upper, low), high))
        arrows = (-1,) * (lower < low) + (1,) * (upper > high)
        drawn.append(PlotRow(name, text, x(point) if low <= point <= high else None, span, arrows))
    keys = [key for key in ("events", "rows") if any(row.get(key) is not None for row in rows)]
    keys = keys[-1:] if "trials" in found["summary"] else keys  # its events are not out of the rows
    drawn = [
        dataclasses.replace(
            it,
            text="" if "is_heading" in row else it.text,
            counts="/".join(formatting.count(row.get(key)) for key in keys) if "rows" in row else "",
            p=row.get("p", "" if row.get("p_value") is None else p_value(row["p_value"])),
            is_heading="is_heading" in row,
        )
        for it, row in zip(drawn, rows, strict=True)
    ]
    quantity = found["ratio"] or "coefficient"
    has_intervals = any(row["lower"] is not None for row in fitted)
    title = f"{quantity[0].upper()}{quantity[1:]}" + (f" ({interval_heading(found)})" if has_intervals else "")
    notes = ["The axis is logarithmic."] * is_log
    notes += ["An arrow marks a value or interval that extends beyond the axis."] * any(row.arrows for row in drawn)
    return RowPlot(
        title=title,
        summary=f"Forest plot of {formatting.plural(len(rows), 'term')}: {title}. The table has the values.",
        rows=tuple(drawn),
        ticks=_log_ticks(x) if is_log else linear_ticks(x),
        reference=x(0),
        note=" ".join([*notes, note]).strip(),
        headings=(first, "Events/n" if "events" in keys else "n" * len(keys), last * any(row.p for row in drawn)),
        subject=subject,
    )


def importance(found: Row) -> RowPlot | None:
    """Lay out the columns with the largest shares of the gain as bars."""
    rows = sorted(standard_rows(found, "importance"), key=lambda row: -(row["gain_share"] or 0))
    shares = [100 * max(row["gain_share"] or 0, 0) for row in rows[:MAX_BARS]]
    if not any(shares):
        return None
    x = Axis(0, shares[0], MARGIN, 100 - MARGIN)
    bars = [
        PlotRow(str(row["column"]), f"{share:.1f} %", span=(x(0), x(share)))
        for row, share in zip(rows, shares, strict=False)
    ]
    return RowPlot(
        title="Importance (share of the total gain)",
        summary=f"Bar chart of importance. The largest share is {bars[0].text}, for {bars[0].label}.",
        rows=tuple(bars),
        ticks=tuple(Tick(tick.at, f"{tick.label} %") for tick in linear_ticks(x)),
        note=f"The {MAX_BARS} most important of {len(rows):,} columns." if len(rows) > MAX_BARS else "",
    )


def survival_groups(found: Row) -> list[dict[str, list[Row]]]:
    """Return the rows of each survival curve in order of time, divided among as many charts as the colours need."""
    rows = [row for row in standard_rows(found, "survival") if None not in (row["time"], row["survival"])]
    groups = list(by_group(rows).items())[:MAX_GROUPS]
    return [
        {name: sorted(group, key=lambda row: row["time"]) for name, group in groups[start : start + len(GROUP_KEYS)]}
        for start in range(0, len(groups), len(GROUP_KEYS))
    ]


def survival(found: Row) -> list[SurvivalPlot]:
    """Lay out the survival curves as steps with bands, or as points with intervals if times are merged into periods."""
    parts = survival_groups(found)
    end = max((rows[-1]["time"] for groups in parts for rows in groups.values()), default=0)
    end = max([end, *(row["time"] for row in built_in_rows(found, "survival_at"))])
    plots = [_survival_plot(found, groups, end if end > 0 else 1) for groups in parts]
    if plots and (total := len(by_group(found["tables"]["survival"]))) > MAX_GROUPS:
        note = f"The first {MAX_GROUPS} of {total:,} groups are drawn. {plots[-1].chart.note}"
        chart = dataclasses.replace(plots[-1].chart, note=note.strip())
        plots[-1] = dataclasses.replace(plots[-1], chart=chart)
    return plots


def _is_merged(found: Row) -> bool:
    return any(has_tag(str(note), Tag.MERGED_TIMES) for note in found["notes"])


def is_drawn_as_points(found: Row, groups: dict[str, list[Row]]) -> bool:
    return _is_merged(found) and max(map(len, groups.values())) <= _MAX_POINTS


def curve_corners(found: Row, rows: Sequence[Row], key: str) -> list[tuple[float, float]]:
    """Return the corners of a curve that starts at 1: steps, or straight lines if times are merged."""
    corners, is_merged = [(0.0, 1.0)], _is_merged(found)
    for row in rows:
        if not is_merged:
            corners.append((row["time"], corners[-1][1]))
        corners.append((row["time"], min(max(row["survival"] if row[key] is None else row[key], 0), 1)))
    return corners


def _time_axis(end: float) -> Axis:
    return Axis(0, end, charts.LEFT + 6, charts.WIDTH - charts.RIGHT - 6)


def _period_ends(rows: Sequence[Row], end: float) -> list[Row]:
    """Return the rows of a merged curve that are drawn as points."""
    return _thin(rows, _time_axis(end), _POINT_SPACING)


def _survival_plot(found: Row, groups: dict[str, list[Row]], end: float) -> SurvivalPlot:
    x = _time_axis(end)
    y = Axis(0, 1, charts.HEIGHT - charts.BOTTOM, charts.TOP)
    exact = {(row["group"], row["time"]): row["at_risk"] for row in built_in_rows(found, "survival_at")}
    times = [0.0] if exact else _round_values(0, end, density=1.5)
    for time in sorted({time for _, time in exact} | ({end} if exact else set())):
        times += [time] * (time - times[-1] >= end / 13)  # closer numbers would overlap
    has_points, names = is_drawn_as_points(found, groups), Names(found)
    everything = sorted((row for rows in groups.values() for row in rows), key=lambda row: row["time"])
    columns = [row["time"] for row in _thin(everything, x, 4 * RESOLUTION)]
    is_merged = _is_merged(found)
    notes = [str(note) for note in found["notes"] if has_tag(str(note), Tag.ROUNDED_TIMES)]
    bands, lines, at_risk, tooltips, sentences = [], [], [], [], []
    for key, (name, rows) in zip(GROUP_KEYS, groups.items(), strict=False):
        line, *band = (
            _as_points(key, _period_ends(rows, end), x, y)
            if has_points
            else _as_steps(found, key, _thin(rows, x, RESOLUTION), x, y)
        )
        lines.append(line)
        bands += band
        own = [row["time"] for row in rows]
        counts = tuple(
            formatting.count(exact.get((name, time)))
            if (name, time) in exact or found["summary"].get("late_entries")  # then no other row gives a bound
            else _at_risk(rows, time, is_merged=is_merged)
            for time in times
        )
        at_risk.append((key, name, counts))
        tooltips.append((key, name, [_survival_at(rows, time, is_merged=is_merged) for time in columns]))
        sentences.append(f"{name}: {_survival_text(rows[-1])} at time {time_text(own[-1])}.")
    title = "Survival probability" + (f" ({interval_heading(found)})" if bands else "") + " by time"
    if names.time():
        notes = [note.replace(f"Times ({names.task['time']})", "Times") for note in notes]
    if any(has_tag(str(note), Tag.ROUNDED_ENTRIES) for note in found["notes"]):
        notes.append("Entry times are rounded down, so survival may be overstated.")
    notes += [_MERGED_NOTE if has_points else _SLOPES_NOTE] * is_merged
    notes += ["≤ gives an earlier number at risk."] * any("≤" in text for _, _, row in at_risk for text in row)
    if found["summary"].get("late_entries") and not exact:
        notes.append("With entry times, the numbers at risk need task.times.")
    tests = [p_value(row["p_value"]) for row in built_in_rows(found, "tests")[:1] if row["p_value"] is not None]
    test = "".join(f"Log-rank p {p[0]} {p[1:]}" if p[0] in "<>" else f"Log-rank p = {p}" for p in tests)
    chart = Chart(
        title=title,
        summary=f"{title}. {' '.join(sentences)}",
        x_ticks=tuple(Tick(x(time), f"{time:g}") for time in times),
        y_ticks=tuple(Tick(y(quarter / 4), f"{quarter / 4:.2f}") for quarter in range(5)),
        shapes=(*bands, *lines),
        legend=tuple((key, name) for key, name, _ in at_risk),
        hover={"x": [x(t) for t in columns], "head": [f"time {time_text(t)}" for t in columns], "rows": tooltips},
        note=" ".join(notes),
    )
    return SurvivalPlot(chart, tuple(at_risk), tuple(times), end, time_label=names.time() or "Time", test=test)


def _as_steps(found: Row, key: str, rows: Sequence[Row], x: Axis, y: Axis) -> list[Shape]:
    """Return a curve, followed by its band if it has one."""
    curve, upper, lower = (
        [(x(time), y(value)) for time, value in curve_corners(found, rows, side)]
        for side in ("survival", "upper", "lower")
    )
    line, outline = Shape("line", key, _path(curve)), [*upper, *reversed(lower)]
    return [line, Shape("band", key, _path(outline) + "z")] if any(row["lower"] is not None for row in rows) else [line]


def _as_points(key: str, rows: Sequence[Row], x: Axis, y: Axis) -> list[Shape]:
    """Return joined points, followed by their intervals. Steps would be too high until the end of each period."""
    points = tuple((x(row["time"]), y(row["survival"])) for row in rows)
    line = Shape("line dashed", key, _path([(x(0), y(1)), *points]), points)
    known = [row for row in rows if None not in (row["lower"], row["upper"])]
    bars = "".join(_path([(x(row["time"]), y(row[side])) for side in ("lower", "upper")]) for row in known)
    return [line, Shape("line whiskers", key, bars)] if bars else [line]


def _survival_at(rows: Sequence[Row], time: float, *, is_merged: bool) -> str:
    """Format the survival at a time; within a merged period, its range."""
    if time > rows[-1]["time"]:
        return ""
    after = bisect.bisect_right(rows, time, key=lambda row: row["time"])
    if is_merged and not (after and rows[after - 1]["time"] == time):
        return f"between {rows[after]['survival']:.3f} and {rows[after - 1]['survival'] if after else 1:.3f}"
    return _survival_text(rows[after - 1]) if after else ""


def _at_risk(rows: Sequence[Row], time: float, *, is_merged: bool) -> str:
    """Format the number at risk at a time. A row has the number at the start of its period, or withholds it."""
    index = bisect.bisect_left(rows, time * (1 - 1e-12), key=lambda row: row["time"])
    if index == len(rows):
        counts = rows[-1]["at_risk"], rows[-1]["events"], rows[-1]["censored"]
        has_ended = not is_merged and None not in counts and counts[0] <= counts[1] + counts[2]
        return "0" if has_ended else formatting.NOTHING
    known = next((row["at_risk"] for row in rows[index::-1] if row["at_risk"] is not None), None)
    return "≤" * (is_merged and time > 0 and known is not None) + formatting.count(known)


def _survival_text(row: Row) -> str:
    has_interval = None not in (row["lower"], row["upper"])
    return f"{row['survival']:.3f}" + (f" ({row['lower']:.3f} to {row['upper']:.3f})" if has_interval else "")


def _thin(rows: Sequence[Row], x: Axis, resolution: float) -> list[Row]:
    """Keep the last row of each stretch of the axis."""
    return list({x(row["time"]) // resolution: row for row in rows}.values())


def _path(corners: Sequence[tuple[float, float]]) -> str:
    return "M" + "L".join(f"{x:g} {y:g}" for x, y in corners)


def _extent(rows: Sequence[Row], *, is_log: bool) -> tuple[float, float]:
    """Return the range of the coefficients' axis. It includes zero, and one huge interval does not set its scale."""
    rows = [row for row in rows if not is_log or abs(row["coefficient"]) <= MAX_LOG_RATIO] or rows
    points = [row["coefficient"] for row in rows]
    ends = [row[key] for row in rows for key in ("lower", "upper") if row[key] is not None]
    typical = sorted(map(abs, ends))[(len(ends) - 1) // 2] if ends else 0.0
    limit = MAX_INTERVAL_FACTOR * max(typical, *map(abs, points))
    limit = limit if len(rows) > 1 else math.inf
    limit = min(limit, MAX_LOG_RATIO) if is_log else limit
    low, high = max(min(0, *points, *ends), -limit), min(max(0, *points, *ends), limit)
    margin = 0.03 * (high - low) or 0.5
    return low - margin, high + margin


def _round_values(low: float, high: float, density: float = 1.0) -> list[float]:
    step = charts.tick_step((high - low) / density)
    return [i * step for i in range(math.ceil(low / step), math.floor(high / step + 1e-9) + 1)]


def linear_ticks(x: Axis) -> tuple[Tick, ...]:
    return tuple(Tick(x(value), f"{value:g}") for value in _round_values(x.low, x.high))


def _log_ticks(x: Axis) -> tuple[Tick, ...]:
    """Return ticks at round ratios, on an axis of their logarithms."""
    if x.high - x.low < 1e-11:
        return (Tick(x(0), "1"),)
    if x.high - x.low < math.log(3):
        ratios = [value for value in _round_values(math.exp(x.low), math.exp(x.high)) if value > 0]
    else:
        width = math.exp(x.high - x.low)
        factors = (1, 1.5, 2, 3, 5, 7) if width < 12 else (1, 2, 5) if width < 150 else (1,)
        candidates = (factor * 10.0**power for power in range(-3, 4) for factor in factors)
        ratios = [value for value in candidates if x.low <= math.log(value) <= x.high]
    labels = {ratio: f"{ratio:.14g}" for ratio in ratios}
    if max(map(len, labels.values()), default=0) > 7:  # such labels would overlap
        labels = {ratio: f"1{ratio - 1:+.2g}".removesuffix("+0") for ratio in ratios}
    return tuple(Tick(x(math.log(ratio)), text) for ratio, text in labels.items())
