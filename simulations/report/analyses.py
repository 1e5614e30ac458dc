"""Compare the results of simulated analyses side by side, for ``fl sim compare`` and ``fl sim sweep``."""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Sequence
from typing import Any

from fl.config.names import printable
from fl.errors import ConfigError
from fl.report.analysis import AnalysisResult, analysis_tables
from fl.report.export import stacked_csv
from simulations.report.trial import Trial
from simulations.report.variants import variants


@dataclasses.dataclass(frozen=True, slots=True)
class Fitted:
    """A completed analysis, with the label of its variant."""

    variant: str
    trial: Trial
    result: AnalysisResult


def are_analyses(trials: Sequence[Trial]) -> bool:
    """Return whether the runs are analyses.

    Raises:
        ConfigError: If only some of them are.
    """
    analyses = [trial for trial in trials if trial.facts.kind.has_estimates]
    if analyses and len(analyses) < len(trials):
        raise ConfigError(
            f"{analyses[0].directory} is an analysis, which has no rounds to compare with those of the other runs",
            hint="compare analyses separately, or compare the models with fl model evaluate",
        )
    return bool(analyses)


def fitted(trials: Sequence[Trial]) -> list[Fitted]:
    """Return the analyses that have a result, by variant and seed.

    Raises:
        ConfigError: If none has.
    """
    found = [
        Fitted(variant.label, trial, AnalysisResult(trial.facts.result))
        for variant in variants(trials)
        for trial in variant.trials
        if trial.facts.result
    ]
    if not found:
        raise ConfigError(
            "none of the analyses has a result", hint=f"fl run show {shlex.quote(str(trials[0].directory))}"
        )
    return found


def as_text(runs: Sequence[Fitted], width: int) -> str:
    """Return a table with one column per run. The headings are numbers, because the variants' labels are long."""
    table = analysis_tables.side_by_side({f"({i})": run.result.data for i, run in enumerate(runs, 1)})
    has_seeds = len({run.trial.seed for run in runs}) > 1
    legend = [
        printable(f"({i}) {run.trial.directory.name}: {run.variant}") + f", seed {run.trial.seed}" * has_seeds
        for i, run in enumerate(runs, 1)
    ]
    return "\n".join([*legend, "", *analysis_tables.text_table(table, width)])


def as_csv(runs: Sequence[Fitted]) -> str:
    """Return the main tables as CSV, with the columns ``variant`` and ``seed`` first."""
    return stacked_csv([({"variant": run.variant, "seed": run.trial.seed}, run.result) for run in runs])


def as_dict(runs: Sequence[Fitted]) -> dict[str, Any]:
    """Return the results as JSON-compatible data."""
    return {
        "analyses": [
            {"variant": run.variant, "seed": run.trial.seed, "run": str(run.trial.directory), "result": run.result.data}
            for run in runs
        ]
    }
