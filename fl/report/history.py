"""A run's metrics by round, as rows of a table and as charts for a notebook."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from html import escape
from typing import TYPE_CHECKING

from fl.journal.state import RunState
from fl.protocol.port import EVALUATION
from fl.report import formatting
from fl.report.render import charts
from fl.report.trackers import require

if TYPE_CHECKING:
    import pandas as pd

COLOURS = {"training": "#2f6fde", "sites": "#0f9d8a", "centre": "#b4501e"}
MAX_CHARTS = 6


def curves(state: RunState) -> dict[str, dict[str, dict[int, float]]]:
    """Return the values by metric, place and round."""
    found: dict[str, dict[str, dict[int, float]]] = {}
    for number, entry in sorted(state.rounds.items()):
        measured = {place: event.metrics for place, event in entry.evaluated.items()}
        for place, metrics in (measured | {"training": entry.committed.metrics} if entry.committed else {}).items():
            for name, value in metrics.items():
                if not name.startswith(EVALUATION):  # repeats the previous round's evaluation
                    found.setdefault(name, {}).setdefault(place, {})[number] = value
    return found


def frame(values: dict[str, dict[str, dict[int, float]]], rounds: int) -> pd.DataFrame:
    """Return ``curves`` indexed by round. The centre's evaluation, or else the sites', has the plain name."""
    require("pandas")
    import pandas as pd

    columns = {
        name if name == "epsilon" or place == ("centre" if "centre" in places else "sites") else f"{place}_{name}": row
        for name, places in values.items()
        for place, row in places.items()
    }
    return pd.DataFrame(columns, index=pd.RangeIndex(1, rounds + 1, name="round"))


def svg_charts(state: RunState) -> Iterator[str]:
    """Yield a chart of each metric. It has no style sheet, which would apply to the whole notebook."""
    rounds = range(1, state.committed_rounds + 1)
    for name, places in list(curves(state).items())[:MAX_CHARTS]:
        if not any(math.isfinite(value) for row in places.values() for value in row.values()):
            continue
        series = [charts.Series(place, place, [row.get(it) for it in rounds]) for place, row in places.items()]
        chart = charts.lines(name, rounds, series, partial(formatting.metric, name))
        legend = "".join(f' <tspan fill="{COLOURS[place]}">● {place}</tspan>' for place in places)
        parts = [f'<text x="{charts.LEFT}" y="-4">{escape(name)} by round{legend}</text>']
        for tick in chart.y_ticks:
            parts.append(f'<path d="M{charts.LEFT} {tick.at}H{charts.WIDTH - charts.RIGHT}" stroke="#8884"/>')
            parts.append(f'<text x="{charts.LEFT - 6}" y="{tick.at + 4}" text-anchor="end">{escape(tick.label)}</text>')
        for tick in chart.x_ticks:
            parts.append(f'<text x="{tick.at}" y="{charts.HEIGHT - 8}" text-anchor="middle">{tick.label}</text>')
        for shape in chart.shapes:
            parts.append(f'<path d="{shape.path}" fill="none" stroke="{COLOURS[shape.key]}" stroke-width="2"/>')
            parts += [f'<circle cx="{x}" cy="{y}" r="2.5" fill="{COLOURS[shape.key]}"/>' for x, y in shape.dots]
        yield (
            f'<svg role="img" aria-label="{escape(chart.summary)}" width="{charts.WIDTH}" font-size="12" '
            f'viewBox="0 -20 {charts.WIDTH} {charts.HEIGHT + 20}" fill="currentColor">{"".join(parts)}</svg>'
        )
