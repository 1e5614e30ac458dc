"""Draw figures for a paper: 180 mm wide, legible in greyscale, and with editable text."""

from __future__ import annotations

import textwrap
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fl.config.names import printable
from fl.report.analysis import analysis_charts
from fl.report.analysis.labels import Names, Row
from fl.report.facts import Format
from fl.report.render import drawing

if TYPE_CHECKING:
    from matplotlib.figure import Figure

FORMATS: tuple[Format, ...] = ("png", "svg", "pdf")
MAX_ROWS = 300
WIDTH, LINE, GAP = 7.08, 0.2, 0.18
"""The width of a figure, the height of a row, and the space between columns, in inches."""

COLOURS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#000000")
"""From Okabe and Ito's palette for colour-blind readers."""

DASHES: Any = ("-", (0, (4, 1.2)), (0, (1, 1)), "-.", (0, (8, 1.5)), (0, (3, 1, 1, 1, 1, 1)))


def names(found: Row) -> list[str]:
    """Return the names of an analysis's figures. That of the main one is empty."""
    return list(analysis_charts.row_plots(found)) or [""] * bool(analysis_charts.survival_groups(found))


def draw(found: Row, name: str, kind: Format) -> bytes:
    """Return a figure of a labelled analysis."""

    def fill(figure: Figure, has_title: bool) -> None:
        if plot := analysis_charts.row_plots(found).get(name):
            row_plot(figure, plot, top=0.35 if has_title else 0.05)
        else:
            _survival(figure, found)

    return saved(fill, found["title"], kind)


def saved(fill: Callable[[Figure, bool], None], title: str, kind: Format) -> bytes:
    """Return the file of a figure. Only a PNG file has the title, which ``fill`` then leaves room for."""

    def fill_with_title(figure: Figure) -> None:
        fill(figure, kind == "png")
        if kind == "png":
            figure.suptitle(shorten(title, 85), fontweight="bold")

    return drawing.render(fill_with_title, kind, title=title, dpi=200)


def shorten(text: str, limit: int) -> str:
    """Return printable text of a limited length."""
    return printable(text, limit) + "…" * (len(text) > limit)


def row_plot(figure: Figure, plot: analysis_charts.RowPlot, top: float) -> None:
    """Draw columns of text on both sides of the plot. Long labels widen the figure."""
    rows, axes = plot.rows[:MAX_ROWS], figure.add_axes((0, 0, 1, 1))
    note = plot.note + f" The first {len(rows)} of {len(plot.rows)} terms are shown." * (len(rows) < len(plot.rows))
    height = top + LINE * (len(rows) + 1.3) + (bottom := 0.65)
    columns, widths = [], []
    headings = (*plot.headings[:2], plot.title * bool(plot.headings[0]), plot.headings[2])
    for key, heading in zip(("label", "counts", "text", "p"), headings, strict=True):
        cells = [(-1.2, heading, True)]
        cells += [(y, getattr(row, key), row.is_heading and key == "label") for y, row in enumerate(rows)]
        texts = [
            figure.text(0, (bottom + LINE * (len(rows) - 0.7 - y)) / height, shorten(text, 80), weight=400 + 300 * bold)
            for y, text, bold in cells
            if text
        ]
        for text in texts:  # SVG ignores leading spaces
            text.set_text(text.get_text().replace("  ", "\N{NO-BREAK SPACE}" * 3))
        columns.append(texts)
        widths.append(max((text.get_window_extent().width / figure.dpi + GAP for text in texts), default=0))
    plain = [text.get_window_extent().width / figure.dpi + GAP for text in columns[0] if text.get_fontweight() == 400]
    widths[0] = max(widths[0] - widths[1], 0.8, *plain)  # a heading has no counts, so it may extend over them
    width, left = max(WIDTH, sum(widths) + 1.9), sum(widths[:2]) + 0.05
    for index, x in enumerate((0.05, left - GAP, width - widths[3] - 0.05, width - 0.05)):
        for text in columns[index]:
            text.set(x=x / width, horizontalalignment="right" if index else "left")
    figure.set_size_inches(width, height)
    axes.set_position((left / width, bottom / height, 1 - (sum(widths) + 0.1) / width, LINE * len(rows) / height))
    axes.plot([0.005, 0.995], [axes.get_position().y1] * 2, "k", lw=0.6, transform=figure.transFigure, clip_on=False)
    for y, row in enumerate(rows):
        if row.span:
            axes.hlines(y, *row.span, color="black", linewidth=8 if plot.reference is None else 1)
            for side in row.arrows:
                axes.plot(row.span[side > 0], y, "k>" if side > 0 else "k<", markersize=4)
        if row.at is not None:
            axes.plot(row.at, y, "ks", markersize=4, mew=0.7, mfc="white" if row.is_reference else "black")
    if plot.reference is not None:
        axes.axvline(plot.reference, color="grey", linestyle="--", linewidth=0.7, zorder=1)
    label = plot.title + f" for {plot.subject}" * bool(plot.subject)
    axes.set(xlim=(0, 100), ylim=(len(rows) - 0.5, -0.5), yticks=[], xlabel=shorten(label, 90))
    axes.set_xticks([tick.at for tick in plot.ticks], [tick.label for tick in plot.ticks], fontsize=7)
    axes.spines["left"].set_visible(False)
    figure.text(0.05 / width, 0.05 / height, note, fontsize=6, color="dimgrey")


def _survival(figure: Figure, found: Row) -> None:
    plots, labels = analysis_charts.survival(found), Names(found)
    heights = [height for plot in plots for height in (3.2, LINE * len(plot.at_risk))]
    figure.set_layout_engine("constrained")
    figure.set_size_inches(WIDTH, sum(heights) + 1.2 * len(plots))
    grid = figure.add_gridspec(len(heights), height_ratios=heights)
    for i, (plot, groups) in enumerate(zip(plots, analysis_charts.survival_groups(found), strict=True)):
        axes, table = figure.add_subplot(grid[2 * i]), figure.add_subplot(grid[2 * i + 1])
        lines, legend = [], [textwrap.fill(shorten(name, 48), 26) for name in groups]
        for y, (_, name, counts) in enumerate(plot.at_risk):
            (times, curve), (_, lower), (_, upper) = (
                zip(*analysis_charts.curve_corners(found, groups[name], key), strict=True)
                for key in ("survival", "lower", "upper")
            )
            if analysis_charts.is_drawn_as_points(found, groups):
                lines += axes.plot(times, curve, "os^Dvx"[y] + "--", color=COLOURS[y], lw=0.8, ms=3.5)
                axes.vlines(times, lower, upper, color=COLOURS[y], alpha=0.45, linewidth=1)
            else:
                lines += axes.plot(times, curve, color=COLOURS[y], linestyle=DASHES[y], linewidth=1.2)
                axes.fill_between(times, lower, upper, color=COLOURS[y], alpha=0.14, linewidth=0)
            for time, count in zip(plot.times, counts, strict=True):
                table.text(time, y, count, ha="center", va="center")
        limits = (0, 1.02 * plot.end)
        axes.set(xlim=limits, ylim=(0, 1.01), xticks=plot.times, xlabel=shorten(plot.time_label, 90))
        axes.set_ylabel(plot.chart.title.removesuffix(" by time"))
        if len(plots[0].at_risk) > 1:
            by = shorten(labels.column(str(labels.task.get("by", ""))), 48)
            axes.legend(lines, legend, title=by, alignment="left", frameon=False, loc="best", handlelength=3)
        axes.text(0.02, 0.04, plot.test, transform=axes.transAxes)
        table.set(xlim=limits, ylim=(len(groups) - 0.5, -0.5), xticks=[], frame_on=False)
        table.set_yticks(range(len(groups)), legend, va="center")
        table.tick_params(length=0, pad=22)
        table.set_xlabel(textwrap.fill(printable(plot.chart.note), 115), fontsize=6, color="dimgrey", loc="left")
        table.set_title("Number at risk", loc="left", x=-0.06, fontsize=8, fontweight="bold", pad=3)
