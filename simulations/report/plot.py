"""Plot a comparison with matplotlib for ``fl sim compare --plot``: learning curves, and bars of the final values."""

from __future__ import annotations

import io
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl import __version__
from fl.errors import ConfigError
from fl.report import formatting
from fl.report.facts import Place
from fl.report.render.charts import MAX_DOTS, ROUNDS
from fl.report.render.plot import SETTINGS, require_matplotlib
from fl.system.files import write_atomic
from simulations.report.comparison import Comparison
from simulations.report.curves import Panel, panels, plotted_variants

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

COLOURS = ("#2f6fde", "#c8501a", "#0c8a79", "#8a4fd0", "#b98a00", "#c2327e", "#5f7d1a", "#5a6675")
"""The colours of the HTML report's light theme, indexed by the number in a curve's key."""

EXTENSIONS = ("svg", "png", "html")
"""Supported file extensions; ``html`` writes the full report."""


def write(comparison: Comparison, path: Path | str, *, title: str) -> None:
    """Write the plot or the HTML report, depending on the file extension.

    Raises:
        ConfigError: If the extension is unknown, there is nothing to plot, or matplotlib is not installed.
        StorageError: If the file cannot be written.
    """
    path = Path(path)
    ending = check(path)
    if ending == "html":
        from simulations.report.page import render

        write_atomic(path, render(comparison, title=title))
        return
    write_atomic(path, draw(comparison, ending))


def check(path: Path | str) -> str:
    """Validate a plot's path before any work is done.

    Returns:
        The file extension.

    Raises:
        ConfigError: If the extension is unknown, or matplotlib is needed and not installed.
    """
    path = Path(path)
    ending = path.suffix[1:].lower()
    if ending not in EXTENSIONS:
        raise ConfigError(f"cannot plot to {path}", hint=f"use one of: {', '.join('.' + e for e in EXTENSIONS)}")
    if ending != "html":
        require_matplotlib()
    return ending


def draw(comparison: Comparison, ending: str, *, dpi: int = 150) -> bytes:
    """Render the plot.

    Args:
        comparison: The comparison to plot.
        ending: ``svg`` or ``png``.
        dpi: The resolution of a PNG.

    Returns:
        The content of a file.

    Raises:
        ConfigError: If there is nothing to plot, or matplotlib is not installed.
    """
    require_matplotlib()
    import matplotlib

    if comparison.metric is None or comparison.place is None:
        raise ConfigError("the runs have no comparable metric to plot", hint="fl sim report shows what was measured")
    settings = SETTINGS | {"svg.hashsalt": "fedfleet"}  # a fixed salt makes the SVG reproducible
    content = io.BytesIO()
    metadata = {"Date": None, "Creator": f"fedfleet {__version__}"} if ending == "svg" else {"Software": "fedfleet"}
    with matplotlib.rc_context(settings):
        _figure(comparison, comparison.place, comparison.metric).savefig(
            content, format=ending, dpi=dpi, metadata=metadata
        )
    return content.getvalue()


def _figure(comparison: Comparison, place: Place, metric: str) -> Figure:
    from matplotlib.figure import Figure

    variants = plotted_variants(comparison.variants, place, metric)
    drawn = panels(variants, place, metric)
    figure = Figure(figsize=(4.2 * (len(drawn) + 1), 4.0), layout="constrained")
    axes = figure.subplots(1, len(drawn) + 1)
    for panel_axes, panel in zip(axes, drawn, strict=False):
        _lines(panel_axes, panel)
    _final_bars(axes[-1], comparison, {variant.label: key for key, variant in variants}, metric)
    handles, names = axes[0].get_legend_handles_labels()
    figure.legend(handles, names, loc="outside lower center", ncols=min(4, len(names)), frameon=False)
    return figure


def _lines(axes: Axes, panel: Panel) -> None:
    for curve in panel.series:
        colour = COLOURS[int(curve.key[1:])]
        points = [(i, value) for i, value in enumerate(curve.values) if value is not None]
        columns, values = [panel.columns[i] for i, _ in points], [value for _, value in points]
        marker = "." if len(points) <= MAX_DOTS else ""
        axes.plot(columns, values, color=colour, label=curve.name, marker=marker, markersize=4)
        for band in curve.bands[-1:]:  # standard deviation only; the range would hide other curves
            low, high = [band.lowest[i] for i, _ in points], [band.highest[i] for i, _ in points]
            axes.fill_between(columns, low, high, color=colour, alpha=0.15, linewidth=0)  # type: ignore[arg-type]
    axes.set_title(f"{panel.metric} by {panel.along.name}", loc="left")
    axes.grid(axis="y", alpha=0.3)
    axes.set_xlabel(panel.note, fontsize=7)
    _format_axis(axes, panel.metric)
    if panel.along is ROUNDS:
        from matplotlib.ticker import MaxNLocator

        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    else:
        _ticks(axes, panel)


def _ticks(axes: Axes, panel: Panel) -> None:
    """Place x ticks at round numbers of a suitable unit, as in the HTML report."""
    from matplotlib.ticker import FuncFormatter, MultipleLocator

    unit = max((unit for unit in panel.along.units if unit <= panel.columns[-1]), default=1.0)
    step = max(1, round(panel.columns[-1] / unit / 4))
    axes.xaxis.set_major_locator(MultipleLocator(step * unit))
    axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: panel.along.tick(value) if value else "0"))


def _final_bars(axes: Axes, comparison: Comparison, keys: Mapping[str, str], metric: str) -> None:
    """Draw bars for the final metric and for its worst decile of sites."""
    lines = [line for line in comparison.lines if line.variant.label in keys and metric in line.final]
    colours = [COLOURS[int(keys[line.variant.label][1:])] for line in lines]
    _bars(axes, [line.final[metric] for line in lines], colours, offset=0.2)
    if any(line.worst_decile for line in lines):
        _bars(axes, [line.worst_decile for line in lines], colours, offset=-0.2, alpha=0.45)
        axes.set_title(f"final {metric}; lighter: worst decile of sites", loc="left")
    else:
        axes.set_title(f"final {metric}", loc="left")
    axes.set_yticks(range(len(lines)), [line.variant.label for line in lines])
    axes.invert_yaxis()
    axes.grid(axis="x", alpha=0.3)
    _format_axis(axes, metric, on_x=True)


def _bars(axes: Axes, stats: Sequence[Any], colours: Sequence[str], *, offset: float, alpha: float = 1.0) -> None:
    for i, (stat, colour) in enumerate(zip(stats, colours, strict=True)):
        if stat is not None and math.isfinite(stat.mean):
            error = stat.std if stat.count > 1 else None
            axes.barh(i - offset, stat.mean, height=0.38, color=colour, alpha=alpha, xerr=error, ecolor="#556273")


def _format_axis(axes: Axes, metric: str, *, on_x: bool = False) -> None:
    from matplotlib.ticker import FuncFormatter

    if formatting.is_share(metric):
        text = partial(formatting.metric, metric)
        axis = axes.xaxis if on_x else axes.yaxis
        axis.set_major_formatter(FuncFormatter(lambda value, _: text(value).replace(".0 ", " ")))
