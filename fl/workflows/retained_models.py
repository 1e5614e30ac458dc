"""After the last round: corrects the AUROC of the models that a run keeps, and says what ``data.min_cell`` withheld."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from fl.aggregation.exchange import Exchange
from fl.errors import RunError
from fl.journal import checkpoint, events
from fl.metrics import APPROXIMATE_AUROC, pooled
from fl.runfile import RunConfig
from fl.workflows import analytics, corrected_auroc, evidence, interval_step
from fl.workflows.workflow import Runner

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

_ROUNDING = 1e-3
"""How far two evaluations of one model on the same examples may differ, as on another device."""


def warn_about_best_by(exchange: Exchange, config: RunConfig) -> None:
    """Warn if the best round was chosen without the rounds in which its metric was withheld."""
    metric = config.evaluation.best_by or ""
    rounds = exchange.journal.state.rounds.values()
    causes = [entry.evaluated["sites"].undefined.get(metric) for entry in rounds if "sites" in entry.evaluated]
    if withheld := [cause for cause in causes if cause in pooled.WITHHELD_CAUSES]:
        share = f"{len(withheld)} of {len(causes)}"
        exchange.warn(f"evaluation.best_by could not compare {share} evaluations by {metric}: {withheld[0]}")


def complete(
    exchange: Exchange, config: RunConfig, credentials: Credentials | None, number: int, sites: Sequence[str]
) -> None:
    """Complete the evaluation of a round's model at these sites. A failure is only a warning."""
    evaluated = exchange.journal.state.round(number).evaluated.get("sites")
    if evaluated is None:
        return
    for name, cause in evaluated.undefined.items():
        if cause in pooled.WITHHELD_CAUSES:
            exchange.warn(f"{name} has no value: {cause}")
    if evaluated.num_examples and any(
        evaluated.undefined[name] == pooled.FEW_SITES for name in pooled.of_classes(evaluated.undefined)
    ):
        exchange.warn(
            "a metric of classes needs three sites with enough test examples of each class; add sites, merge rare "
            "classes, or enlarge the test sets"
        )
    left_out = evaluated.tables.left_out if evaluated.tables else None
    for warning in corrected_auroc.coverage_warnings(left_out, evaluated.sites):
        exchange.warn(warning)
    if "auroc" in evaluated.metrics or not math.isfinite(evaluated.metrics.get(APPROXIMATE_AUROC, math.nan)):
        return
    queries = analytics.Analytics(exchange, config, credentials, linger_s=config.round.linger_s)
    queries.aggregator.label = f"kept model {number}"
    try:
        _evaluate_again(queries, config, credentials, evaluated, sites)
    except RunError as err:
        exchange.warn(corrected_auroc.not_corrected(err.message))
        return
    (model,) = queries.correct_aurocs(sites)
    if "auroc" in model["metrics"]:
        exchange.journal.append(events.AurocCorrected(round=number, auroc=model["metrics"]["auroc"]))


def _evaluate_again(
    queries: analytics.Analytics,
    config: RunConfig,
    credentials: Credentials | None,
    evaluated: events.Evaluated,
    sites: Sequence[str],
) -> None:
    """Get the histograms behind an evaluation, which a round does not keep.

    It needs all of the same sites, because the difference of the two sums would reveal the others'.
    """
    exchange = queries.aggregator.exchange
    state = exchange.journal.state
    if len(sites) != evaluated.sites:
        raise RunError(f"not all sites that evaluated round {evaluated.round} are available")
    if refusal := interval_step.check_sites(queries.aggregator, sites):
        raise RunError(refusal)
    if evaluated.round != state.committed_rounds:  # the journaled sum of the last model stays in place
        queries.runner = Runner(queries.aggregator, queries.aggregator.label)
    classes = queries.count_classes(credentials)
    answers = queries.at_all(sites, f"the evaluation of round {evaluated.round}", may_omit=False)
    file = checkpoint.model_path(exchange.journal.directory, evaluated.round)
    found = queries.evaluate(file, evidence.mean_metrics(exchange, config), answers, classes=classes)
    difference = (found["metrics"].get(APPROXIMATE_AUROC) or 0.0) - evaluated.metrics[APPROXIMATE_AUROC]
    if found["rows"] != evaluated.num_examples or abs(difference) > _ROUNDING:
        raise RunError(f"the sites' data or state has changed since the evaluation of round {evaluated.round}")
