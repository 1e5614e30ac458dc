"""Compute chart geometry: the positions of lines, bars and ticks in a ``WIDTH`` × ``HEIGHT`` box.

The report and the dashboard draw the result as SVG with ``parts.html``. Text is returned unescaped; the template
escapes it.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import TypeGuard

from fl.report import formatting

WIDTH, HEIGHT = 400, 220
LEFT, RIGHT, TOP, BOTTOM = 62, 20, 10, 26
"""Margins for the axis labels."""

MAX_POINTS = 1000
"""A line with more points than this is downsampled to every n-th point."""

MAX_BARS = 160
"""With more rounds than this, each bar shows the mean of several rounds."""

MAX_DOTS = 40
"""A line with more points than this has dots only where a point lies between two gaps."""


@dataclasses.dataclass(frozen=True, slots=True)
class Tick:
    """A label on an axis."""

    at: float
    label: str


@dataclasses.dataclass(frozen=True, slots=True)
class Shape:
    """A line, band or group of bars.

    Attributes:
        kind: ``line``, ``band`` or ``bars``.
        key: One-word series key, which selects the colour.
        path: SVG path data.
        dots: Marker positions of a line with few points.
    """

    kind: str
    key: str
    path: str
    dots: tuple[tuple[float, float], ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class Band:
    """A shaded range around a line.

    Attributes:
        lowest: Lower bound for each column.
        highest: Upper bound for each column.
        words: Tooltip text that describes what the range covers.
    """

    lowest: Sequence[float | None]
    highest: Sequence[float | None]
    words: str = "at single sites"


@dataclasses.dataclass(frozen=True, slots=True)
class Series:
    """One value per column, ``None`` where it is missing.

    Attributes:
        key: One-word key, which selects the colour.
        name: Label in the legend.
        values: One value per column.
        bands: Ranges around the line, the widest first.
    """

    key: str
    name: str
    values: Sequence[float | None]
    bands: Sequence[Band] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class XAxis:
    """The horizontal axis of a line chart.

    Attributes:
        name: The quantity on the axis.
        head: Formats a position as a tooltip heading: ``round 5``.
        after: Formats a position within a sentence: ``in round 5``.
        tick: Formats a position as a tick label.
        units: As for ``bars``. Empty for rounds, where the axis starts at the first round instead of at zero.
    """

    name: str
    head: Callable[[float], str]
    after: Callable[[float], str]
    tick: Callable[[float], str]
    units: Sequence[float] = ()


ROUNDS = XAxis("round", lambda number: f"round {number:g}", lambda number: f"in round {number:g}", formatting.count)


@dataclasses.dataclass(frozen=True, slots=True)
class Chart:
    """A chart, ready to draw.

    Attributes:
        title: The quantity shown, with its unit.
        summary: A one-sentence description for screen readers.
        x_ticks: Ticks of the horizontal axis.
        y_ticks: Ticks of the vertical axis.
        shapes: In drawing order, from back to front.
        legend: Key and name of each series.
        hover: Tooltip data for ``page.js``: each column's ``x`` and ``head``, and ``rows`` of ``[key, name, texts]``.
        note: Explains any downsampling.
    """

    title: str
    summary: str
    x_ticks: tuple[Tick, ...]
    y_ticks: tuple[Tick, ...]
    shapes: tuple[Shape, ...]
    legend: tuple[tuple[str, str], ...]
    hover: dict[str, object]
    note: str = ""


@dataclasses.dataclass(frozen=True, slots=True)
class Axis:
    """Maps values between ``low`` and ``high`` to coordinates between ``start`` and ``stop``."""

    low: float
    high: float
    start: float
    stop: float

    def __call__(self, value: float) -> float:
        """Return the coordinate of a value."""
        share = (value - self.low) / (self.high - self.low) if self.high > self.low else 0.5
        return round(self.start + share * (self.stop - self.start), 1)


def lines(
    title: str,
    columns: Sequence[float],
    series: Sequence[Series],
    text: Callable[[float | None], str],
    *,
    along: XAxis = ROUNDS,
    limits: tuple[float, float] | None = None,
    y_units: Sequence[float] = (1.0,),
) -> Chart:
    """Lay out a line chart with bands, by round or along another axis.

    Args:
        title: The chart's title.
        columns: The x value of each column in ascending order, usually the round number.
        series: One line each. Non-finite values leave a gap.
        text: Formats a value for display.
        along: The horizontal axis.
        limits: The lowest and highest value of the vertical axis; by default it fits the values.
        y_units: As ``units`` of ``bars``.
    """
    stride = -(-len(columns) // MAX_POINTS)
    included = sorted({*range(0, len(columns), stride), len(columns) - 1}) if stride > 1 else list(range(len(columns)))
    columns = [columns[i] for i in included]
    series = [_select_columns(curve, included) for curve in series]
    low, high = limits or _range(series)
    unit = max((unit for unit in y_units if unit <= high), default=min(y_units))
    step = unit * tick_step((high - low) / unit)
    y = Axis(math.floor(low / step) * step, math.ceil(high / step) * step, HEIGHT - BOTTOM, TOP)
    x = Axis(0.0 if along.units else columns[0], columns[-1], LEFT + 6, WIDTH - RIGHT - 6)
    xs = [x(number) for number in columns]
    shapes = [Shape("band", curve.key, _band(xs, band, y)) for curve in series for band in curve.bands]
    for curve in series:
        shapes.append(Shape("line", curve.key, _line(xs, curve.values, y), _dots(xs, curve.values, y)))
    return Chart(
        title=title,
        summary=f"{title} by {along.name}. " + " ".join(_trend(curve, columns, text, along) for curve in series),
        x_ticks=_ticks(columns[-1], x, along) if along.units else _round_ticks(int(columns[0]), int(columns[-1]), x),
        y_ticks=tuple(Tick(y(v), _short(text(v))) for v in _steps(y.low, y.high, step)),
        shapes=tuple(shapes),
        legend=tuple((curve.key, curve.name) for curve in series),
        hover=_hover(xs, [along.head(number) for number in columns], series, text),
        note=f"every {stride}th round is drawn" if stride > 1 else "",
    )


def bars(
    title: str,
    rounds: Sequence[int],
    series: Sequence[Series],
    text: Callable[[float | None], str],
    *,
    units: Sequence[float] = (1.0,),
    whole: bool = False,
) -> Chart:
    """Lay out a bar chart by round, with the series stacked in the given order.

    Args:
        title: The chart's title.
        rounds: The round number of each column, in ascending order.
        series: The bar segments. ``None`` counts as zero.
        text: Formats a value for display.
        units: Sizes of the units that ``text`` switches between, so that ticks are round numbers in each unit.
        whole: Whether ticks must be integers.
    """
    width = -(-len(rounds) // MAX_BARS)
    groups = [range(i, min(i + width, len(rounds))) for i in range(0, len(rounds), width)]
    heads = [
        f"round {rounds[group[0]]}" if width == 1 else f"rounds {rounds[group[0]]}–{rounds[group[-1]]}, mean"
        for group in groups
    ]
    means = [[sum(entry.values[i] or 0.0 for i in group) / len(group) for group in groups] for entry in series]
    top = max((sum(column) for column in zip(*means, strict=True)), default=0.0) or 1.0
    unit = max((unit for unit in units if unit <= top), default=min(units))
    step = unit * tick_step(top / unit, at_least=1.0 if whole else 0.0)
    y = Axis(0.0, math.ceil(top / step - 1e-9) * step, HEIGHT - BOTTOM, TOP)
    slot = (WIDTH - LEFT - RIGHT) / len(groups)
    bar = min(0.8 * slot, 26.0) if slot > 4 else slot
    xs = [round(LEFT + (i + 0.5) * slot, 1) for i in range(len(groups))]
    shapes, bottoms = [], [0.0] * len(groups)
    for entry, values in zip(series, means, strict=True):
        path = []
        for i, value in enumerate(values):
            if value > 0:
                foot, head = y(bottoms[i]), y(bottoms[i] + value)
                path.append(f"M{xs[i] - bar / 2:.1f} {foot:g}V{head:g}h{bar:.1f}V{foot:g}z")
                bottoms[i] += value
        shapes.append(Shape("bars", entry.key, "".join(path)))
    first, last = rounds[0], rounds[-1]
    x = Axis(first, last, xs[0], xs[-1])
    averaged = [dataclasses.replace(entry, values=values) for entry, values in zip(series, means, strict=True)]
    return Chart(
        title=title,
        summary=f"{title} by round. " + " ".join(_trend(entry, rounds, text, ROUNDS) for entry in series),
        x_ticks=_round_ticks(first, last, x),
        y_ticks=tuple(Tick(y(v), _short(text(v)) if v else "0") for v in _steps(0.0, y.high, step)),
        shapes=tuple(shape for shape in shapes if shape.path),
        legend=tuple(
            (entry.key, entry.name)
            for entry, shape in zip(series, shapes, strict=True)
            if shape.path or len(series) == 1
        ),
        hover=_hover(xs, heads, [entry for entry, shape in zip(averaged, shapes, strict=True) if shape.path], text),
        note=f"each bar is the mean of {width} rounds" if width > 1 else "",
    )


def _select_columns(series: Series, columns: Sequence[int]) -> Series:
    def pick(values: Sequence[float | None]) -> list[float | None]:
        return [values[i] for i in columns]

    bands = [Band(pick(band.lowest), pick(band.highest), band.words) for band in series.bands]
    return dataclasses.replace(series, values=pick(series.values), bands=bands)


def _is_number(value: float | None) -> TypeGuard[float]:
    return value is not None and math.isfinite(value)


def _range(series: Sequence[Series]) -> tuple[float, float]:
    """Return the y range: all lines, and as much of the bands as fits without flattening the lines."""
    seen = [value for curve in series for value in curve.values if _is_number(value)] or [0.0, 1.0]
    low, high = min(seen), max(seen)
    extent = (high - low) or abs(low)
    bands = [band for curve in series for band in curve.bands]
    ends = [value for band in bands for value in (*band.lowest, *band.highest) if _is_number(value)]
    low, high = (
        min([low, *(max(value, low - extent) for value in ends)]),
        max([high, *(min(value, high + extent) for value in ends)]),
    )
    if high - low > 1e-12:
        return low, high
    margin = 0.05 * abs(low) or 0.5
    return low - margin, high + margin


def tick_step(span: float, *, at_least: float = 0.0) -> float:
    """Return the spacing for about four ticks: 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(span / 4))
    return max(at_least, next(factor * power for factor in (1, 2, 5, 10) if span / (factor * power) <= 4.5))


def _steps(low: float, high: float, step: float) -> list[float]:
    return [round(low + i * step, 12) for i in range(round((high - low) / step) + 1)]


def _short(text: str) -> str:
    """``20.0 s`` → ``20 s``: ticks are round numbers."""
    return text.replace(".0 ", " ")


def _round_ticks(first: int, last: int, x: Axis) -> tuple[Tick, ...]:
    if first == last:
        return (Tick(x(first), str(first)),)
    step = max(1, round(tick_step(last - first)))
    inner = [n for n in range(-(-first // step) * step, last + 1, step) if 0.4 * step <= min(n - first, last - n)]
    return tuple(Tick(x(n), formatting.count(n)) for n in [first, *inner, last])


def _ticks(last: float, x: Axis, along: XAxis) -> tuple[Tick, ...]:
    """Return ticks from zero at round numbers in a suitable unit."""
    unit = max((unit for unit in along.units if unit <= last), default=min(along.units))
    step = unit * tick_step(last / unit if last > 0 else 1.0)
    return tuple(Tick(x(n), _short(along.tick(n)) if n else "0") for n in _steps(0.0, last // step * step, step))


def _line(xs: Sequence[float], values: Sequence[float | None], y: Axis) -> str:
    """Return a line's SVG path. It bridges missing values, because a metric may be computed only every few rounds."""
    path, is_down = [], False
    for at, value in zip(xs, values, strict=True):
        if _is_number(value):
            path.append(f"{'L' if is_down else 'M'}{at:g} {y(value):g}")
            is_down = True
        elif value is not None:
            is_down = False  # a non-finite value leaves a gap
    return "".join(path)


def _dots(xs: Sequence[float], values: Sequence[float | None], y: Axis) -> tuple[tuple[float, float], ...]:
    points = [(at, value) for at, value in zip(xs, values, strict=True) if value is not None]
    is_finite = [False, *(math.isfinite(value) for _, value in points), False]
    is_sparse = sum(is_finite) <= MAX_DOTS
    return tuple(
        (at, y(value))
        for i, (at, value) in enumerate(points, 1)
        if is_finite[i] and (is_sparse or not (is_finite[i - 1] or is_finite[i + 1]))
    )


def _band(xs: Sequence[float], band: Band, y: Axis) -> str:
    ends = [
        (at, y(min(max(a, y.low), y.high)), y(max(min(b, y.high), y.low)))
        for at, a, b in zip(xs, band.lowest, band.highest, strict=True)
        if _is_number(a) and _is_number(b)
    ]
    upper_path = "L".join(f"{at:g} {top:g}" for at, _, top in ends)
    back = "L".join(f"{at:g} {bottom:g}" for at, bottom, _ in reversed(ends))
    return f"M{upper_path}L{back}z" if len(ends) > 1 else ""


def _trend(series: Series, columns: Sequence[float], text: Callable[[float | None], str], along: XAxis) -> str:
    points = [(number, v) for number, v in zip(columns, series.values, strict=True) if v is not None]
    if not points:
        return f"{series.name}: no data."
    (first, start), (last, end) = points[0], points[-1]
    if first == last:
        return f"{series.name}: {text(start)} {along.after(first)}."
    return f"{series.name}: from {text(start)} {along.after(first)} to {text(end)} {along.after(last)}."


def _hover(
    xs: Sequence[float], heads: Sequence[str], series: Sequence[Series], text: Callable[[float | None], str]
) -> dict[str, object]:
    rows: list[tuple[str, str, list[str]]] = []
    for curve in series:
        texts = ["" if v is None else text(v) for v in curve.values]
        for band in curve.bands:
            texts = [
                f"{value} ({text(low)} to {text(high)} {band.words})" if low is not None and low != high else value
                for value, low, high in zip(texts, band.lowest, band.highest, strict=True)
            ]
        rows.append((curve.key, curve.name, texts))
    return {"x": list(xs), "head": list(heads), "rows": rows}
