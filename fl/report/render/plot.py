"""Arranges a run report's charts in one PNG image, for ``fl run report --format png``."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from fl.report import formatting
from fl.report.facts import Facts
from fl.report.render import drawing, paper_figures, view

if TYPE_CHECKING:
    from matplotlib.figure import Figure

MAX_METRICS = 3
MAX_NUMBERS = 40

COLOURS = {
    **dict.fromkeys(("training", "sent"), "#2f6fde"),
    **dict.fromkeys(("sites", "received", "evaluation"), "#0f9d8a"),
    **dict.fromkeys(("centre", "batches"), "#b4501e"),
    **dict.fromkeys(("folding", "aggregation"), "#8a63d2"),
    **dict.fromkeys(("spare", "waiting"), "#b3bfcc"),
    **dict.fromkeys(("late", "loading"), "#dba514"),
    "answered": "#2b9d74",
    "silent": "#c26a17",
    "failed": "#d03a3a",
    "starting": "#97b7ee",
    "transfer": "#79c9b2",
    "undivided": "#234884",
    "secure_stages": "#c4b1e8",
    "other": "#556273",
}
"""By the key of a series, its colour in the light theme of ``page.css``."""


def draw(facts: Facts) -> bytes:
    """Return a PNG file with the metrics in the top row, and participation, time and traffic in the bottom row."""
    rows = [row for row in (view.curves(facts)[:MAX_METRICS], view.round_charts(facts)) if row]
    done = formatting.progress(facts.run.rounds_committed, facts.run.rounds_planned)
    title = f"{facts.run.name}: {facts.condition.label}, {done}"

    def fill(figure: Figure) -> None:
        figure.set_size_inches(12, 0.4 + 3.3 * len(rows))
        figure.set_layout_engine("constrained")
        figure.suptitle(title, fontweight="bold")
        for number, row in enumerate(rows):
            width = 6 // len(row)
            for column, chart in enumerate(row):
                first = 6 * number + width * column + 1
                axes = figure.add_subplot(len(rows), 6, (first, first + width - 1))
                drawing.draw_chart(axes, chart, COLOURS, "round")
                if chart.shapes:
                    axes.legend(loc="upper left", bbox_to_anchor=(0, -0.17), ncols=3, fontsize=7, frameon=False)

    return drawing.render(fill, "png", title=title)


def draw_numbers(facts: Facts, numbers: Mapping[str, float]) -> bytes:
    """Return a PNG file that lists the first numbers of a result that has no curves."""
    lines = [f"{paper_figures.shorten(name, 40):42}{value:.8g}" for name, value in numbers.items()] or ["no result"]
    if len(lines) > MAX_NUMBERS:
        lines[MAX_NUMBERS:] = [f"and {len(lines) - MAX_NUMBERS} more"]
    title = f"{facts.run.name}: {facts.kind.name}, {facts.condition.label}"

    def fill(figure: Figure) -> None:
        figure.set_size_inches(7, 0.8 + 0.2 * len(lines))
        figure.suptitle(title, fontweight="bold")
        figure.text(0.1, 0.45, "\n".join(lines), family="monospace", fontsize=9, va="center")

    return drawing.render(fill, "png", title=title)
