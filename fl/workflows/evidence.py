"""The last step of a run with ``evaluation.intervals`` or ``[baseline]``. It describes the last round's model.

It waits for every site that trained (``all_sites``). Whatever a site refuses, or the run continues without, is only
missing from the result, with its cause, because the model is valid without it.
"""

from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING

import numpy as np

from fl.aggregation import masked_metrics
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.errors import TooFewSitesError
from fl.journal import checkpoint, events
from fl.journal.state import RunState
from fl.metrics import APPROXIMATE_AUROC, pooled, ranking
from fl.metrics.estimates import Baseline, Evidence, Intervals
from fl.runfile import RunConfig
from fl.workflows import analytics, baseline_step, interval_step

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

MAX_ROC_POINTS = 200

PRIVATE = "with [privacy], only each owner sees the site's own comparison"


def is_pending(config: RunConfig, state: RunState) -> bool:
    """Whether a run has this step, and has not finished it."""
    return state.evidence is None and bool(config.evaluation.intervals or config.baseline)


def run(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> None:
    """Do what is left of the step, and journal its result."""
    state = exchange.journal.state
    if config.baseline:
        baseline_step.train_and_compare(exchange, config)
    if config.privacy:
        evidence = _without_sums(config, state, PRIVATE)
    else:
        evidence = _from_sums(exchange, config, credentials)
        if evidence.intervals.cause:
            exchange.warn(f"the metrics have no intervals: {evidence.intervals.cause}")
        if evidence.baseline and evidence.baseline.cause not in ("", evidence.intervals.cause):
            exchange.warn(f"the centre has no comparison with the local baselines: {evidence.baseline.cause}")
    if evidence.baseline:
        baseline = dataclasses.replace(evidence.baseline, without=baseline_step.lacking_sites(config, state))
        evidence = dataclasses.replace(evidence, baseline=baseline)
    exchange.journal.append(events.EvidenceComputed(evidence=evidence))


def _without_sums(config: RunConfig, state: RunState, cause: str) -> Evidence:
    baseline = None
    if config.baseline:
        baseline = Baseline(rounds=baseline_step.num_rounds(config, state.committed_rounds), cause=cause)
    return Evidence(round=state.committed_rounds, intervals=Intervals(cause=cause), baseline=baseline)


def _from_sums(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> Evidence:
    state = exchange.journal.state
    file = checkpoint.model_path(exchange.journal.directory, state.committed_rounds)
    queries = analytics.Analytics(exchange, config, credentials, linger_s=config.round.linger_s)
    queries.aggregator.label = "evidence"
    # A secure run has this sum in its journal already, and another with different sites would reveal them.
    is_unmasked = config.secagg and "sites" in state.round(state.committed_rounds).evaluated
    sites = state.evaluating_sites(state.committed_rounds) if is_unmasked else state.trained.union(exchange.online())
    answers = queries.at_all(sites, "the intervals", may_omit=not is_unmasked)
    try:
        classes = queries.count_classes(credentials)
        queries.evaluate(file, mean_metrics(exchange, config), answers, classes=classes)
    except TooFewSitesError as err:
        return _without_sums(config, state, f"the last model was not evaluated: {err.message}")
    queries.correct_aurocs(answers.sites)
    (model,) = queries.evaluated
    without = {site: reason for site, reason in sorted(answers.without.items()) if site in state.trained}
    if refusal := interval_step.check_sites(queries.aggregator, answers.sites):
        evidence = dataclasses.replace(_without_sums(config, state, refusal), sites=answers.sites, without=without)
        return _with_curves(evidence, model)
    if answers.without:
        exchange.warn(f"the intervals omit some sites{list_reasons(answers.without)}")
    intervals = interval_step.estimate(
        queries.aggregator, [model], answers.sites, queries.prepare_model, is_paired=False
    )
    baseline = baseline_step.summarise(queries.aggregator, config, model, answers.sites) if config.baseline else None
    evidence = Evidence(
        round=state.committed_rounds, sites=answers.sites, without=without, intervals=intervals, baseline=baseline
    )
    return _with_curves(evidence, model)


def mean_metrics(exchange: Exchange, config: RunConfig) -> tuple[str, ...]:
    """Return the names of the task's own metrics, as far as the run shows them."""
    if config.secagg:
        return masked_metrics.for_query(config, exchange.metric_names)
    state = exchange.journal.state
    last = state.round(state.committed_rounds)
    reports = [event.metrics for event in (*last.evaluated.values(), last.committed) if event]
    names = dict.fromkeys(name for metrics in (pooled.MEAN_METRICS, *reports) for name in metrics)
    return tuple(name for name in names if name not in (APPROXIMATE_AUROC, *(config.evaluation.metrics or ())))


def _with_curves(evidence: Evidence, model: interval_step.Evaluated) -> Evidence:
    """Add what the pooled histograms of two classes show."""
    sums = model.sums
    curves, _ = pooled.risk_curves(sums)
    if len(curves) != 1 or sums.get(pooled.BAD) or not all(counts_K.any() for counts_K in curves[0]):
        return evidence
    if ranking.is_unresolved(model.result.get("undefined", {})):
        return evidence
    (ranked,) = pooled.histograms(model.finer_sums or sums).values()
    positives_K, negatives_K = (counts_K[::-1] for counts_K in ranked)
    steps = np.flatnonzero(positives_K + negatives_K)
    if len(steps) > MAX_ROC_POINTS:
        steps = steps[np.linspace(0, len(steps) - 1, MAX_ROC_POINTS).round().astype(np.int64)]
    false_rates = (np.cumsum(negatives_K) / negatives_K.sum())[steps].round(5).tolist()
    true_rates = (np.cumsum(positives_K) / positives_K.sum())[steps].round(5).tolist()
    return dataclasses.replace(
        evidence,
        intervals=dataclasses.replace(evidence.intervals, is_merged=model.is_merged),
        roc_curve=((0.0, 0.0), *zip(false_rates, true_rates, strict=True)),
        calibration_curve=pooled.calibration_curve(sums),
        curve_rows=round(positives_K.sum() + negatives_K.sum()),
    )
