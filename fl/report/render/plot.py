"""Plot a run report's charts as a PNG image with matplotlib, for ``fl report --format png``."""

from __future__ import annotations

import io
import textwrap
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from fl import __version__
from fl.config.names import printable
from fl.report import formatting, trackers
from fl.report.analysis import analysis_charts
from fl.report.analysis.analysis_tables import Row
from fl.report.facts import Facts, Round
from fl.report.render import view

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

MAX_METRICS = 3
"""Maximum number of metrics plotted."""

COLOURS = {
    "training": "#2f6fde",
    "sites": "#0f9d8a",
    "centre": "#b4501e",
    "folding": "#8a63d2",
    "answered": "#2b9d74",
    "spare": "#b3bfcc",
    "late": "#dba514",
    "silent": "#c26a17",
    "failed": "#d03a3a",
}
"""The colours of the HTML page's light theme."""

SETTINGS: Any = {"text.parse_math": False, "axes.spines.top": False, "axes.spines.right": False, "font.size": 9}
"""Labels come from run data, so a dollar sign must not start math mode."""

MAX_PLOT_ROWS = 300
"""Maximum number of terms in a forest plot, which bounds the image's size."""

Part = tuple[str, str, Callable[[Round], float | None]]
"""A bar segment: colour key, label, and a function that returns its value for a round."""


def require_matplotlib() -> None:
    """Check that matplotlib is installed.

    Raises:
        ConfigError: If it is not. The hint gives the install command.
    """
    trackers.require("matplotlib")


def draw(facts: Facts) -> bytes:
    """Plot the metrics in the top row, and participation, time and traffic in the bottom row.

    Returns:
        The content of a PNG file.

    Raises:
        ConfigError: If matplotlib is not installed.
    """
    require_matplotlib()
    import matplotlib
    from matplotlib.figure import Figure
    from matplotlib.ticker import FuncFormatter, MaxNLocator, PercentFormatter

    run, rounds = facts.run, facts.rounds
    names = view.metric_names(rounds)[:MAX_METRICS]
    num_rows = 2 if names else 1
    with matplotlib.rc_context(SETTINGS):
        figure = Figure(figsize=(12, 3.4 * num_rows), dpi=150, layout="constrained")
        done = formatting.progress(run.rounds_committed, run.rounds_planned)
        figure.suptitle(f"{run.name}: {facts.condition.label}, {done}", fontweight="bold")
        grid = figure.add_gridspec(num_rows, 6)
        for i, name in enumerate(names):
            width = 6 // len(names)
            axes = figure.add_subplot(grid[0, i * width : (i + 1) * width])
            _lines(axes, rounds, name)
            if formatting.is_share(name) and not run.app:  # an app may report a fraction or a percentage
                axes.yaxis.set_major_formatter(PercentFormatter(1.0))
        below = [figure.add_subplot(grid[-1, i : i + 2]) for i in (0, 2, 4)]
        for axes, (title, parts) in zip(below, _parts().items(), strict=True):
            _bars(axes, rounds, parts)
            axes.set_title(title, loc="left", pad=18)
        below[2].yaxis.set_major_formatter(FuncFormatter(lambda value, _: formatting.size(value)))
        for axes in figure.axes:
            axes.set_xlabel("round")
            axes.xaxis.set_major_locator(MaxNLocator(integer=True))
            if axes.get_legend_handles_labels()[0]:
                axes.legend(
                    loc="lower left", bbox_to_anchor=(0, 1.01), ncols=4, fontsize=7, frameon=False,
                    borderaxespad=0, handlelength=1, columnspacing=1,
                )  # fmt: skip
        return _png(figure)


def has_figure(found: Row) -> bool:
    """Return whether the result of an analysis has a table that can be plotted."""
    return bool(_row_plot_of(found) or analysis_charts.survival_groups(found))


def draw_analysis(facts: Facts) -> bytes:
    """Plot the forest plot, the importance of columns or the survival curves of a result that ``has_figure``."""
    import matplotlib
    from matplotlib.figure import Figure

    found = facts.result
    assert found
    with matplotlib.rc_context(SETTINGS):
        figure = Figure(dpi=200, layout="constrained")
        figure.suptitle(_shorten(found["title"], 90), fontweight="bold")
        if rows := _row_plot_of(found):
            _row_plot(figure, rows)
        else:
            _survival(figure, found)
        return _png(figure)


def _draw_figures(facts: Facts, figures: Mapping[str, float], limit: int = 40) -> bytes:
    """List the first numbers of a result that has no curves."""
    import matplotlib
    from matplotlib.figure import Figure

    lines = [f"{_shorten(name, 40):42}{value:.8g}" for name, value in figures.items()] or ["no result"]
    lines[limit:] = [f"and {len(lines) - limit} more"] if len(lines) > limit else []
    with matplotlib.rc_context(SETTINGS):
        figure = Figure(figsize=(7, 0.8 + 0.2 * len(lines)), dpi=150)
        figure.suptitle(f"{facts.run.name}: {facts.kind.name}, {facts.condition.label}", fontweight="bold")
        figure.text(0.1, 0.45, "\n".join(lines), family="monospace", va="center", parse_math=False)
        return _png(figure)


def _png(figure: Figure) -> bytes:
    content = io.BytesIO()
    figure.savefig(content, format="png", metadata={"Software": f"fedfleet {__version__}"})
    return content.getvalue()


def _shorten(text: str, limit: int) -> str:
    return printable(text, limit) + "…" * (len(text) > limit)


def _row_plot_of(found: Row) -> analysis_charts.RowPlot | None:
    return analysis_charts.forest(found) or analysis_charts.importance(found)


def _row_plot(figure: Figure, plot: analysis_charts.RowPlot) -> None:
    rows, colour = plot.rows[:MAX_PLOT_ROWS], COLOURS["training"]
    figure.set_size_inches(8, 1.1 + 0.24 * len(rows))
    axes = figure.add_subplot()
    for y, row in enumerate(rows):
        if row.span:
            axes.hlines(y, *row.span, color=colour, linewidth=10 if plot.reference is None else 1.5)
            for side in row.arrows:
                axes.plot(row.span[side > 0], y, marker=">" if side > 0 else "<", color=colour, markersize=5)
        if row.at is not None:
            axes.plot(row.at, y, "o", color=colour, markersize=5, mfc="white" if row.is_reference else colour)
    if plot.reference is not None:
        axes.axvline(plot.reference, color="grey", linestyle="--", linewidth=0.8, zorder=1)
    omitted = f", first {len(rows)} of {len(plot.rows)} terms" if len(rows) < len(plot.rows) else ""
    axes.set(xlim=(0, 100), ylim=(len(rows) - 0.4, -0.6), xlabel=plot.title + omitted)
    axes.set_xticks([tick.at for tick in plot.ticks], [tick.label for tick in plot.ticks])
    values = axes.secondary_yaxis("right")
    axes.set_yticks(range(len(rows)), [_shorten(row.label, 36) for row in rows])
    values.set_yticks(range(len(rows)), [row.text for row in rows])
    for part in (axes, values):
        part.tick_params(axis="y", length=0)
        part.spines[["left", "right"]].set_visible(False)


def _survival(figure: Figure, found: Row) -> None:
    plots, is_merged = analysis_charts.survival(found), analysis_charts._is_merged(found)
    heights = [height for plot in plots for height in (3.6, 0.2 * len(plot.at_risk))]
    figure.set_size_inches(7, sum(heights) + 1.2 * len(plots))
    grid = figure.add_gridspec(len(heights), height_ratios=heights)
    for i, (plot, groups) in enumerate(zip(plots, analysis_charts.survival_groups(found), strict=True)):
        axes, table = figure.add_subplot(grid[2 * i]), figure.add_subplot(grid[2 * i + 1])
        lines, labels = [], [_shorten(name, 24) for name in groups]
        for y, (key, name, counts) in enumerate(plot.at_risk):
            rows = analysis_charts._period_ends(groups[name], plot.end) if is_merged else groups[name]
            times = [0, *(row["time"] for row in rows)]
            curve, lower, upper = (
                [1, *(row["survival"] if row[column] is None else row[column] for row in rows)]
                for column in ("survival", "lower", "upper")
            )
            if is_merged:
                lines += axes.plot(times, curve, "o--", color=COLOURS[key], lw=0.8, ms=3.5, markevery=slice(1, None))
                axes.vlines(times, lower, upper, color=COLOURS[key], alpha=0.45, linewidth=1)
            else:
                lines += axes.step(times, curve, where="post", color=COLOURS[key])
                axes.fill_between(times, lower, upper, step="post", color=COLOURS[key], alpha=0.13, linewidth=0)
            for time, count in zip(plot.times, counts, strict=True):
                table.text(time, y, count, ha="center", va="center")
        limits = (-0.04 * plot.end, 1.02 * plot.end)
        axes.set(xlim=limits, ylim=(0, 1.02), xticks=plot.times, xlabel="time")
        axes.set_ylabel(plot.chart.title.removesuffix(" by time"))
        axes.legend(lines, labels, frameon=False, loc="lower left")
        table.set(xlim=limits, ylim=(len(groups) - 0.5, -0.5), xticks=[], frame_on=False)
        table.set_yticks(range(len(groups)), labels)
        table.tick_params(length=0)
        table.set_xlabel(textwrap.fill(printable(plot.chart.note), 110), fontsize=7, color="dimgrey")
        table.set_title("Number at risk", loc="left", fontsize=9)


def _parts() -> dict[str, list[Part]]:
    others = ("spare", "late", "silent", "failed")
    return {
        "sites selected": [
            ("answered", "answered", attrgetter("survivors")),
            *((key, key, attrgetter(key)) for key in others),
        ],
        "time (s)": [
            ("training", "waiting for updates", attrgetter("training_s")),
            ("folding", "aggregation", attrgetter("folding_s")),
            ("sites", "evaluation", attrgetter("evaluation_s")),
        ],
        "traffic": [
            ("training", "sent to sites", attrgetter("sent_bytes")),
            ("sites", "received", attrgetter("received_bytes")),
        ],
    }


def _lines(axes: Axes, rounds: Sequence[Round], name: str) -> None:
    for place, label in formatting.PLACES.items():
        points = [(entry.number, value) for entry in rounds if (value := entry.metric(place, name)) is not None]
        if points:
            axes.plot(*zip(*points, strict=True), label=label, color=COLOURS[place], marker=".", markersize=4)
    axes.set_title(name, loc="left", pad=18)
    axes.grid(axis="y", alpha=0.3)


def _bars(axes: Axes, rounds: Sequence[Round], parts: Sequence[Part]) -> None:
    numbers, bottom = [entry.number for entry in rounds], [0.0] * len(rounds)
    for key, label, value in parts:
        values = [value(entry) or 0.0 for entry in rounds]
        if any(values):
            axes.bar(numbers, values, bottom=bottom, width=0.8, color=COLOURS[key], label=label)
            bottom = [a + b for a, b in zip(bottom, values, strict=True)]
