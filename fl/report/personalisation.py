"""Summarise a personalised run: which models its metrics describe, and how they compare with the global model."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from fl.report import formatting

if TYPE_CHECKING:
    from fl.journal.state import RunState

MAX_SITES, MAX_SITE_ROWS, MAX_METRICS = 500, 10, 8
"""The number of sites in a summary and in the terminal, and of metrics that are shown. The journal has all."""

METHODS = {"fedbn": "FedBN", "fedper": "FedPer", "ditto": "Ditto", "finetune": "fine-tuning", "local": "local layers"}

Metrics = Mapping[str, float | None]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Comparison:
    """The final metrics on the evaluation set of one site, or of all sites. One that is not finite is ``None``."""

    personalised: Metrics = dataclasses.field(default_factory=dict)
    global_model: Metrics = dataclasses.field(default_factory=dict)
    """Empty if the global model lacks local tensors."""

    def describe(self, name: str) -> str:
        """Format one metric of the personalised model, and of the global one if it has any."""
        own = formatting.metric(name, self.personalised.get(name))
        return (
            f"{own}; global model {formatting.metric(name, self.global_model[name])}"
            if name in self.global_model
            else own
        )


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Personalisation:
    """The personalised models of a run."""

    method: str
    """``personalisation.method``, or ``local`` if only the task's own roles keep tensors local."""
    has_global_model: bool
    """Whether the global model is complete. If not, the rounds' evaluations are of the personalised models."""
    num_models: int | None = None
    """The number of sites that have stored their model; ``None`` until the final step has finished."""
    overall: Comparison = dataclasses.field(default_factory=Comparison)
    sites: Mapping[str, Comparison] = dataclasses.field(default_factory=dict)
    """The first ``MAX_SITES`` sites; empty with secure aggregation."""

    @property
    def title(self) -> str:
        """The method's display name."""
        return METHODS.get(self.method, self.method)

    @property
    def evaluated_in_rounds(self) -> str:
        """The models that the evaluations of the rounds describe."""
        return "global model" if self.has_global_model else "personalised models"

    @property
    def note(self) -> str:
        """One sentence that says which models the run's other metrics describe."""
        if self.has_global_model:
            return "The metrics of the rounds are those of the global model."
        return "All metrics are those of the personalised models, because the global model lacks their local layers."

    @property
    def metrics(self) -> list[str]:
        """The names of the metrics to show."""
        return sorted(self.overall.personalised)[:MAX_METRICS]

    def rows(self) -> list[tuple[str, str]]:
        """Return rows for a table of results."""
        stored = "" if self.num_models is None else f", models stored at {formatting.plural(self.num_models, 'site')}"
        rows = [("personalisation", f"{self.title}{stored}. {self.note}")]
        rows += [(f"personalised {name}", self.overall.describe(name)) for name in self.metrics]
        for name in [name for name in ("auroc", "accuracy", "rmse", "loss") if name in self.overall.personalised][:1]:
            shown = list(self.sites.items())[:MAX_SITE_ROWS]
            rows += [(f"personalised {name} at {site}", found.describe(name)) for site, found in shown]
            if len(self.sites) > len(shown):
                rows.append(("other sites", "fl run report --format html shows them"))
        return rows


def personalisation(state: RunState, config: Mapping[str, Any]) -> Personalisation | None:
    """Return the summary of a run's personalised models; ``None`` if it has none."""
    has_local = bool(state.initialised and state.initialised.local_tensors)
    table = None if state.is_app else config.get("personalisation")
    if not state.initialised or not (table or has_local):
        return None
    found = Personalisation(method=table["method"] if table else "local", has_global_model=not has_local)
    if (event := state.personalised) is None:
        return found
    last = None if has_local else state.rounds.get(event.round)
    overall = last.evaluated.get("sites") if last else None
    by_site = last.evaluation.landed if last and last.evaluation else {}
    return dataclasses.replace(
        found,
        num_models=len(event.survivors),
        overall=_comparison(event.metrics, overall.metrics if overall else {}),
        sites={
            site: _comparison(metrics, by_site[site].metrics if site in by_site else {})
            for site, metrics in sorted(event.site_metrics.items())[:MAX_SITES]
        },
    )


def _comparison(personalised: Mapping[str, float], global_model: Mapping[str, float]) -> Comparison:
    def finite(metrics: Mapping[str, float]) -> Metrics:
        return {name: value if math.isfinite(value) else None for name, value in metrics.items()}

    return Comparison(personalised=finite(personalised), global_model=finite(global_model))
