"""The last step of a run with ``evaluation.intervals`` or ``[baseline]``. It describes the run's chosen model.

It waits for every site that trained (``all_sites``). Whatever a site refuses, or the run continues without, is only
missing from the result, with its cause, because the model is valid without it.
"""

from __future__ import annotations

import dataclasses
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from fl.aggregation import masked_metrics
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.errors import TooFewSitesError
from fl.journal import checkpoint, events
from fl.journal.best_round import chosen_round, described_round
from fl.journal.state import RunState
from fl.metrics import APPROXIMATE_AUROC, pooled, ranking
from fl.metrics.estimates import Evidence, Intervals, MetricEstimate
from fl.runfile import RunConfig
from fl.workflows import analytics, baseline_step, interval_step, threshold_step
from fl.workflows.workflow import Runner

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

MAX_ROC_POINTS = 200

PRIVATE = "with [privacy], only each owner sees the site's own comparison"

_LAST_EVALUATION = "evaluation"
"""The name under which the journal has the last model's masked evaluation, which needs no repeating."""


def is_pending(config: RunConfig, state: RunState) -> bool:
    """Whether a run has this step, and has not finished it."""
    return state.evidence is None and bool(config.evaluation.intervals or config.baseline)


def run(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> None:
    """Do what is left of the step, and journal its result."""
    state = exchange.journal.state
    number = described_round(state, config.to_dict())
    if (threshold_for := config.evaluation.threshold_for) and state.threshold is None:
        queries = queries_for(exchange, config, credentials, "threshold", is_test=False)
        answers = _participants(queries, number, "the threshold")
        exchange.journal.append(threshold_step.choose(queries, answers, _file(exchange, config), number, threshold_for))
    if state.threshold and state.threshold.cause:
        exchange.warn(f"the model has no threshold: {state.threshold.cause}")
    if config.baseline:
        baseline_step.train_and_compare(exchange, config, number)
    if config.privacy:
        evidence = _without_sums(config, state, number, PRIVATE)
    else:
        evidence = _from_sums(exchange, config, credentials, number)
        if evidence.intervals.cause:
            lacking = "the metrics have no intervals" if evidence.sites else "the run has no table"
            exchange.warn(f"{lacking}: {evidence.intervals.cause}")
        if evidence.baseline and evidence.baseline.cause not in ("", evidence.intervals.cause):
            exchange.warn(f"the centre has no comparison with the local baselines: {evidence.baseline.cause}")
    if evidence.baseline:
        baseline = dataclasses.replace(evidence.baseline, without=baseline_step.lacking_sites(config, state))
        evidence = dataclasses.replace(evidence, baseline=baseline)
    chosen = chosen_round(state, config.to_dict())
    evidence = dataclasses.replace(
        evidence,
        is_test=config.evaluation.final_test or None,
        chosen_by=chosen.metric if chosen and chosen.at == "sites" else None,
        operating_point=state.threshold.operating_point if state.threshold else None,
    )
    exchange.journal.append(events.EvidenceComputed(evidence=evidence))


def queries_for(
    exchange: Exchange, config: RunConfig, credentials: Credentials | None, name: str, *, is_test: bool
) -> analytics.Analytics:
    """Return the queries about the chosen model, whose sums the journal has under this name."""
    queries = analytics.Analytics(exchange, config, credentials, linger_s=config.round.linger_s)
    queries.aggregator.label = "evidence" if name == _LAST_EVALUATION else name
    queries.runner = Runner(queries.aggregator, name)
    queries.is_test = is_test
    queries.threshold = baseline_step.threshold_of(exchange.journal.state)
    return queries


def measure(
    queries: analytics.Analytics, answers: analytics.Participation, credentials: Credentials | None
) -> tuple[interval_step.Evaluated, Intervals]:
    """Evaluate the chosen model, and return it with its intervals. ``answers`` then has the sites of both.

    Raises:
        TooFewSitesError: If it cannot be evaluated.
    """
    aggregator = queries.aggregator
    exchange, config = aggregator.exchange, aggregator.config
    classes = queries.count_classes(credentials)
    queries.evaluate(_file(exchange, config), mean_metrics(exchange, config), answers, classes=classes)
    queries.correct_aurocs(answers.sites)
    (model,) = queries.evaluated
    if refusal := interval_step.check_sites(aggregator, answers.sites):
        return model, Intervals(cause=refusal)
    return model, interval_step.estimate(aggregator, [model], answers.sites, queries.prepare_model, is_paired=False)


def with_values(intervals: Intervals, model: interval_step.Evaluated) -> Intervals:
    """Add the metrics themselves if they have no intervals."""
    if intervals.models:
        return intervals
    undefined = model.result.get("undefined", {})
    values = {
        name: MetricEstimate(value=value, cause=undefined.get(name, ""))
        for name, value in model.result["metrics"].items()
    }
    return dataclasses.replace(intervals, models=(values,))


def confusion_matrix(model: interval_step.Evaluated) -> tuple[tuple[int, ...], ...]:
    """Return an evaluation's matrix; empty if it has none."""
    return tuple(map(tuple, model.result.get("tables", {}).get("confusion_matrix", ())))


def _file(exchange: Exchange, config: RunConfig) -> Path:
    return checkpoint.model_path(exchange.journal.directory, described_round(exchange.journal.state, config.to_dict()))


def _participants(queries: analytics.Analytics, number: int, purpose: str) -> analytics.Participation:
    exchange = queries.aggregator.exchange
    state = exchange.journal.state
    # A secure run has this sum in its journal already, and another with different sites would reveal them.
    is_unmasked = queries.aggregator.masking and "sites" in state.round(number).evaluated and not queries.is_test
    sites = state.evaluating_sites(number) if is_unmasked else state.trained.union(exchange.online())
    return queries.at_all(sites, purpose, may_omit=not is_unmasked)


def _without_sums(config: RunConfig, state: RunState, number: int, cause: str) -> Evidence:
    baseline = baseline_step.without_sums(config, state, cause) if config.baseline else None
    return Evidence(round=number, intervals=Intervals(cause=cause), baseline=baseline)


def _from_sums(exchange: Exchange, config: RunConfig, credentials: Credentials | None, number: int) -> Evidence:
    state = exchange.journal.state
    is_test = bool(config.evaluation.final_test)
    is_new = is_test or number != state.committed_rounds or state.threshold is not None
    queries = queries_for(exchange, config, credentials, "table" if is_new else _LAST_EVALUATION, is_test=is_test)
    answers = _participants(queries, number, "the final test" if is_test else "the intervals")
    try:
        model, intervals = measure(queries, answers, credentials)
    except TooFewSitesError as err:
        what = "the final test has failed" if is_test else "the last model was not evaluated"
        return _without_sums(config, state, number, f"{what}: {err.message}")
    without = {site: reason for site, reason in sorted(answers.without.items()) if site in state.trained}
    evidence = _without_sums(config, state, number, intervals.cause)
    if not intervals.cause.startswith(interval_step.NOT_ALL):
        if answers.without:
            exchange.warn(f"the intervals omit some sites{list_reasons(answers.without)}")
        if config.baseline:
            baseline = baseline_step.summarise(queries.aggregator, config, model, answers.sites)
            evidence = dataclasses.replace(evidence, baseline=baseline)
    evidence = dataclasses.replace(
        evidence,
        sites=answers.sites,
        without=without,
        intervals=with_values(intervals, model) if is_new else intervals,
        confusion_matrix=(confusion_matrix(model) or None) if is_new else None,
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
