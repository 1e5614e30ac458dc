"""Draws the charts of ``fl.report.render.charts`` with matplotlib, and saves figures as PNG, SVG or PDF.

A chart is already laid out, so a file shows the same lines, bars and ticks as the HTML page.
"""

from __future__ import annotations

import io
import re
import textwrap
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from fl.config.names import printable
from fl.report import trackers
from fl.report.render import charts

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure
    from matplotlib.path import Path

SETTINGS: Any = {
    "text.parse_math": False,  # labels come from a run's data, and may contain a dollar sign
    "axes.spines.top": False,
    "axes.spines.right": False,
    "font.size": 8,
    "pdf.fonttype": 42,  # journals refuse Type 3 fonts
    "svg.fonttype": "none",  # text stays editable
    "svg.hashsalt": "fedfleet",  # the same figure gives the same file
}
_UNDATED: Mapping[str, Mapping[str, None]] = {"svg": {"Date": None}, "pdf": {"CreationDate": None}}
_UNCLIPPED: Any = {"clip_on": False, "in_layout": False}
"""Keeps a line or a dot whole at the edge of the axes."""


def require_matplotlib() -> None:
    """Raise ``ConfigError``, with the install command as its hint, if matplotlib is not installed."""
    trackers.require("matplotlib")


def render(fill: Callable[[Figure], None], kind: str, *, title: str, dpi: int = 150) -> bytes:
    """Return the file of the figure that ``fill`` draws. ``kind`` is its extension, and ``title`` is metadata.

    Raises:
        ConfigError: If matplotlib is not installed.
    """
    require_matplotlib()
    import matplotlib
    from matplotlib.figure import Figure

    content = io.BytesIO()
    with matplotlib.rc_context(SETTINGS):
        figure = Figure(dpi=dpi)
        fill(figure)
        figure.savefig(content, format=kind, metadata={"Title": printable(title), **_UNDATED.get(kind, {})})
    return content.getvalue()


def draw_chart(axes: Axes, chart: charts.Chart, colours: Mapping[str, str], x_label: str = "") -> None:
    """Draw a chart in its own coordinates, with a colour for each key. Its lines and bars are labelled for a legend."""
    from matplotlib.patches import PathPatch

    names = dict(chart.legend)
    for shape in chart.shapes:
        colour = colours[shape.key]
        path = _parse_path(shape.path)
        if shape.kind == "line":
            axes.add_patch(PathPatch(path, edgecolor=colour, fill=False, linewidth=1.5, **_UNCLIPPED))
            axes.plot([x for x, _ in shape.dots], [y for _, y in shape.dots], ".", color=colour, **_UNCLIPPED)
            axes.plot([], [], color=colour, label=names[shape.key])
        elif shape.kind == "band":
            axes.add_patch(PathPatch(path, facecolor=colour, alpha=0.15, linewidth=0))
        else:
            axes.add_patch(PathPatch(path, facecolor=colour, linewidth=0, label=names[shape.key]))
    axes.set_xticks([tick.at for tick in chart.x_ticks], [tick.label for tick in chart.x_ticks])
    axes.set_yticks([tick.at for tick in chart.y_ticks], [tick.label for tick in chart.y_ticks])
    axes.set(xlim=(charts.LEFT, charts.WIDTH - charts.RIGHT), ylim=(charts.HEIGHT - charts.BOTTOM, charts.TOP))
    axes.set_axisbelow(True)
    axes.grid(axis="y", alpha=0.3)
    axes.set_title(chart.title, loc="left")
    axes.set_xlabel(textwrap.fill("; ".join(filter(None, [x_label, chart.note])), 60))


def _parse_path(data: str) -> Path:
    """Convert SVG path data that has only the commands which ``charts`` writes."""
    from matplotlib.path import Path

    x = y = 0.0
    points = [(x, y)]  # matplotlib refuses an empty path
    codes = [Path.MOVETO]
    for command, numbers in re.findall(r"([MLVhz])([^MLVhz]*)", data):
        if command in "ML":
            x, y = map(float, numbers.split())
        elif command == "V":
            y = float(numbers)
        elif command == "h":
            x += float(numbers)
        points.append((x, y))
        codes.append({"M": Path.MOVETO, "z": Path.CLOSEPOLY}.get(command, Path.LINETO))
    return Path(points, codes)
