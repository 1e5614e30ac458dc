"""Present the confusion matrix and the calibration curve of an evaluation, in the terminal and on pages."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from fl.metrics.diagnostic import RiskGroup, Tables
from fl.report import formatting
from fl.report.render import charts

RISK = charts.XAxis(
    "predicted risk",
    lambda risk: f"predicted {risk:.1f} %",
    lambda risk: f"where {risk:.1f} % is predicted",
    lambda risk: f"{risk:g} %",
    units=(1.0,),
)


@dataclasses.dataclass(frozen=True, slots=True)
class Panel:
    """The tables of one place, ready for the macro ``diagnostic_panels``."""

    place: str
    classes: Sequence[str]
    matrix: Sequence[Sequence[int]]
    curve: charts.Chart | None


def panels(tables: Mapping[str, Tables], config: Mapping[str, Any]) -> list[Panel]:
    """Return a panel for each place of evaluation, with the class names of the run file ``config`` if it has any."""
    found = []
    for place, at in tables.items():  # a Flower app has none, and its config has no [task] table
        if not (at.confusion_matrix or at.calibration_curve):
            continue
        listed = config.get("task", {}).get("classes")
        size = len(at.confusion_matrix)
        names = listed if isinstance(listed, list | tuple) and len(listed) == size else range(size)
        labels = [" / ".join(map(str, name)) if isinstance(name, list | tuple) else str(name) for name in names]
        found.append(Panel(place, labels, at.confusion_matrix, chart(place, at.calibration_curve)))
    return found


def chart(place: str, groups: Sequence[RiskGroup]) -> charts.Chart | None:
    if not groups:
        return None
    predicted = [100 * group.predicted for group in groups]
    series = [
        charts.Series("spare", "perfect calibration", predicted),
        charts.Series(place, "observed", [100 * group.observed for group in groups]),
    ]
    chart = charts.lines(
        f"Calibration at the {place}",
        predicted,
        series,
        lambda value: formatting.NOTHING if value is None else f"{value:.3g} %",
        along=RISK,
        limits=(0.0, 100.0),
    )
    counts = ", ".join(formatting.count(group.count) for group in groups)
    return dataclasses.replace(chart, note=f"Observed frequency by predicted risk. Predictions per point: {counts}.")
