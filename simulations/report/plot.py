"""Plot a comparison with matplotlib for ``fl sim compare --plot``: learning curves, and bars of the final values."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fl.errors import ConfigError
from fl.report import formatting
from fl.report.facts import Place
from fl.report.render import drawing
from fl.system.files import write_atomic
from simulations.report.comparison import Comparison
from simulations.report.curves import panels, plotted_variants

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_PALETTE = ("#2f6fde", "#c8501a", "#0c8a79", "#8a4fd0", "#b98a00", "#c2327e", "#5f7d1a", "#5a6675")
COLOURS = {f"v{number}": colour for number, colour in enumerate(_PALETTE)}
"""By the key of a curve, its colour in the light theme of ``page.css``."""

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
        drawing.require_matplotlib()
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
    if comparison.metric is None or comparison.place is None:
        raise ConfigError("the runs have no comparable metric to plot", hint="fl sim report shows what was measured")
    fill = partial(_fill, comparison, comparison.place, comparison.metric)
    return drawing.render(fill, ending, title=comparison.metric, dpi=dpi)


def _fill(comparison: Comparison, place: Place, metric: str, figure: Figure) -> None:
    variants = plotted_variants(comparison.variants, place, metric)
    drawn = panels(variants, place, metric)
    figure.set_size_inches(4.2 * (len(drawn) + 1), 4.0)
    figure.set_layout_engine("constrained")
    axes = figure.subplots(1, len(drawn) + 1)
    for panel_axes, panel in zip(axes, drawn, strict=False):
        # Only the standard deviation is shaded, because the range would hide other curves.
        series = [dataclasses.replace(curve, bands=curve.bands[-1:]) for curve in panel.series]
        drawing.draw_chart(panel_axes, dataclasses.replace(panel, series=series).chart(), COLOURS)
    _final_bars(axes[-1], comparison, {variant.label: key for key, variant in variants}, metric)
    handles, names = axes[0].get_legend_handles_labels()
    figure.legend(handles, names, loc="outside lower center", ncols=min(4, len(names)), frameon=False)


def _final_bars(axes: Axes, comparison: Comparison, keys: Mapping[str, str], metric: str) -> None:
    """Draw bars for the final metric and for its worst decile of sites."""
    lines = [line for line in comparison.lines if line.variant.label in keys and metric in line.final]
    colours = [COLOURS[keys[line.variant.label]] for line in lines]
    _bars(axes, [line.final[metric] for line in lines], colours, offset=0.2)
    if any(line.worst_decile for line in lines):
        _bars(axes, [line.worst_decile for line in lines], colours, offset=-0.2, alpha=0.45)
        axes.set_title(f"final {metric}; lighter: worst decile of sites", loc="left")
    else:
        axes.set_title(f"final {metric}", loc="left")
    axes.set_yticks(range(len(lines)), [line.variant.label for line in lines])
    axes.invert_yaxis()
    axes.grid(axis="x", alpha=0.3)
    if formatting.is_share(metric):
        axes.xaxis.set_major_formatter(lambda value, _: formatting.metric(metric, value).replace(".0 ", " "))


def _bars(axes: Axes, stats: Sequence[Any], colours: Sequence[str], *, offset: float, alpha: float = 1.0) -> None:
    for i, (stat, colour) in enumerate(zip(stats, colours, strict=True)):
        if stat is not None and math.isfinite(stat.mean):
            error = stat.std if stat.count > 1 else None
            axes.barh(i - offset, stat.mean, height=0.38, color=colour, alpha=alpha, xerr=error, ecolor="#556273")
