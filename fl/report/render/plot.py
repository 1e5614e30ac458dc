"""Plot a run report's charts as a PNG image with matplotlib, for ``fl run report --format png``."""

from __future__ import annotations

import io
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from fl import __version__
from fl.report import formatting, trackers
from fl.report.facts import Facts, Round
from fl.report.render import _figures, view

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


def _draw_figures(facts: Facts, figures: Mapping[str, float], limit: int = 40) -> bytes:
    """List the first numbers of a result that has no curves."""
    import matplotlib
    from matplotlib.figure import Figure

    lines = [f"{_figures.shorten(name, 40):42}{value:.8g}" for name, value in figures.items()] or ["no result"]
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
