"""How reports, comparisons and exports present each kind of run that has a result instead of rounds."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from pathlib import PurePath
from typing import Any

from fl.config.run_kinds import ANALYSIS, EVALUATION, QUERY, RunKind
from fl.report.analysis import AnalysisResult
from fl.report.analysis.analysis_tables import is_number


@dataclasses.dataclass(frozen=True, slots=True)
class ResultFormat:
    """The presentation of one kind of result, which is the content of ``measured.json``."""

    template: str
    """The report's page, which extends ``result_page.html``."""
    figures: Callable[[Mapping[str, Any]], dict[str, float]]
    """Returns the main numbers of a result, by name."""


def model_labels(config: Mapping[str, Any]) -> list[str]:
    """Name the models of an evaluation without the registry: ``RUN@ROUND`` for a checkpoint, else the file's name."""
    paths = map(PurePath, config.get("measure", {}).get("models", ()))
    return [
        f"{path.parts[-4]}@{path.parent.name.lstrip('0') or 0}" if path.match("*/rounds/*/*") else path.name
        for path in paths
    ]


def _query_figures(found: Mapping[str, Any]) -> dict[str, float]:
    figures = {"sites": len(found["sites"]), "rows": found.get("rows"), "yes_votes": found.get("yes")}
    for column in found.get("columns", ()):
        figures |= {f"{key}_{column['name']}": column.get(key) for key in ("mean", "deviation")}
    for position, model in enumerate(models := found.get("models", ()), 1):
        suffix = f"_{position}" if len(models) > 1 else ""
        figures |= {name + suffix: value for name, value in model["metrics"].items()}
    return {name: value for name, value in figures.items() if value is not None and is_number(value)}


RESULT_FORMATS: Mapping[RunKind, ResultFormat] = {
    ANALYSIS: ResultFormat("analysis_page.html", lambda found: AnalysisResult(found).figures),
    EVALUATION: ResultFormat("query_page.html", _query_figures),
    QUERY: ResultFormat("query_page.html", _query_figures),
}
