"""A site's two requests for a local baseline: train it, and compare the federated model with it.

Both store their results in the site's state, and reply with nothing. Under differential privacy they do so even if they
fail, because a failure may depend on a single record.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from fl import disclosure
from fl.arrays import Arrays, vector_of
from fl.config import load, to_dict
from fl.errors import ConfigError, TaskError
from fl.metrics import decisions, estimates, example_parts, pooled, reported_name, score_bins, selection, unit_influence
from fl.metrics.estimates import LocalComparison, MetricEstimate, Units, Variance, finite
from fl.metrics.operating_point import OperatingPoint
from fl.metrics.unit_influence import Influence
from fl.protocol.operations import CompareBaseline, Selection, TrainBaseline
from fl.queries import suppression
from fl.queries.baseline_comparison import Cells, SiteComparison
from fl.queries.evaluation import at_threshold
from fl.queries.observation import OTHER_EXAMPLES, Observation, StoredInfluences, observe, read_json, save_json
from fl.secagg.vectors import vector_digest
from fl.tasks.base import Site
from fl.tasks.interface import loaded_parts
from fl.tasks.interface.baseline_config import BaselineSection
from fl.tasks.interface.site import use_site
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.personalisation import local_baseline
from fl.tasks.personalisation.description import save_description
from fl.tasks.personalisation.site import RESULT, evaluate
from fl.tasks.trainer import rank_processes
from fl.tasks.trainer.selection import trainer_of
from fl.worker.job import Result, WorkerJob

log = logging.getLogger(__name__)

FAILURE = "fedfleet.baseline-failure"
"""The name of the result that says why the local training has failed."""

NO_LOCAL_MODEL = "the site's own training has not finished"
NO_EXAMPLES = "the site has no evaluation examples"

_MAIN_METRICS = ("auroc", "accuracy", "rmse", "mae", "loss")
_LOCAL = "local"
"""Stands for the digest of the local model."""


def train(job: WorkerJob, operation: TrainBaseline) -> Result:
    """Train the local model up to a round. After the last one, store and evaluate the chosen one."""
    section = load(BaselineSection, operation.settings, table="baseline")
    if section.rounds is None or not 1 <= operation.through <= section.rounds <= operation.schedule_rounds:
        raise ConfigError("the request for the baseline has invalid rounds", public=True)
    rank_processes.decline("it trains a local baseline")

    def remember(cause: str) -> None:
        save_json(job.site.state, FAILURE, {"cause": cause})

    return _unless_private(job, functools.partial(_train, job, operation, section), remember)


def compare(job: WorkerJob, operation: CompareBaseline) -> Result:
    """Evaluate the federated model, and store its comparison with the local one."""
    stored = SiteComparison(
        model=_digest(job.model), directions=dict(operation.directions), is_selected=operation.is_selected
    )

    def remember(cause: str) -> None:
        dataclasses.replace(stored, failure=cause).save(job.site.state)

    return _unless_private(job, functools.partial(_compare, job, operation, stored), remember)


def _unless_private(job: WorkerJob, work: Callable[[], int], remember: Callable[[str], None]) -> Result:
    """Do the work, whose rows are only for the egress log. A private run's failure goes to ``remember``."""
    try:
        return Result(rows=work())
    except (Exception, SystemExit) as err:  # a user's task may raise anything
        if not job.private:
            raise
        log.warning("the baseline of site %s has failed", job.site.id, exc_info=True)
        remember(disclosure.redact_error(err))
        return Result()


def _site(job: WorkerJob) -> Site:
    """Return the site with the split of the rounds. An invalid row that a private sum ignores is left out."""
    if not job.private:
        return job.site
    access = job.site.access
    if access.invalid_rows == "blank":
        access = dataclasses.replace(access, invalid_rows="skip")
    return dataclasses.replace(job.private.site, state=job.site.state, access=access)


def _train(job: WorkerJob, operation: TrainBaseline, section: BaselineSection) -> int:
    site = _site(job)
    training = section.apply(job.training)
    initial_model = _digest(job.model)
    rule = operation.selection
    inputs = [initial_model, to_dict(training), job.request.seed, *([to_dict(rule)] if rule else ())]
    key = hashlib.sha256(json.dumps(inputs).encode()).digest()
    progress = local_baseline.Progress.read(site.state, key)
    if progress is None or progress.round > (section.rounds or 0):
        progress = local_baseline.Progress(round=0, arrays=job.model, values={})
        _start_afresh(job)
    num_rounds = operation.schedule_rounds
    stored_round = progress.round
    while progress.round < operation.through and not _has_stopped(rule, progress):
        progress = local_baseline.train_round(
            job.task, site, training, progress, num_rounds=num_rounds, seed=job.request.seed
        )
        if rule and (progress.round % rule.every == 0 or progress.round == section.rounds):
            alone = local_baseline.alone(site, training, num_rounds, progress)
            progress = progress.with_value(_validate(job, progress.arrays, alone, training, rule))
    if progress.round != stored_round:
        progress.save(site.state, key)
    if section.rounds in (operation.through, progress.round):
        arrays = progress.best_arrays or progress.arrays
        site.state.save_result(RESULT, arrays)
        facts = {"initial_model": initial_model, "rounds": section.rounds, "chosen_round": progress.best_round or None}
        alone = local_baseline.alone(site, training, num_rounds, progress)
        point = _own_point(job, arrays, alone, training, operation.threshold_for) if operation.threshold_for else None
        threshold = point.threshold if point else None
        training = _for_threshold(training, threshold)
        save_description(job.task, site, training, is_baseline=True, point=point)
        _measure(job, operation, arrays, alone, training, {**facts, "threshold": threshold}).save(site.state)
    return progress.num_examples


def _has_stopped(rule: Selection | None, progress: local_baseline.Progress) -> bool:
    return bool(rule and rule.patience and selection.without_improvement(progress.history) >= rule.patience)


def _validate(job: WorkerJob, arrays: Arrays, site: Site, training: TrainingConfig, rule: Selection) -> float:
    """Return the value by which a local model is chosen, with the sign that makes higher better."""
    with use_site(site):
        metrics = evaluate(job.task, arrays, site, training).metrics
    value = metrics.get(reported_name(rule.metric, metrics), math.nan)
    return value if rule.direction == "higher" else -value


def _own_point(
    job: WorkerJob, arrays: Arrays, site: Site, training: TrainingConfig, threshold_for: Mapping[str, float]
) -> OperatingPoint | None:
    """Read a local model's threshold from the site's validation scores; ``None`` if they lack the class."""
    ((metric, target),) = threshold_for.items()
    with use_site(site), example_parts.collecting(wants_values=False) as examples:
        examples.wants_scores = True
        result = evaluate(job.task, arrays, site, dataclasses.replace(training, metrics=("auroc",)))
    if not examples.scores:
        return None
    scores_N = np.concatenate([decisions.binary_scores(scores_NC) for scores_NC, _ in examples.scores])
    labels_N = np.concatenate([labels_N for _, labels_N in examples.scores])
    threshold = decisions.from_scores(metric, target, scores_N[labels_N == decisions.class_of(metric)])
    if threshold is None:
        return None
    span = float(np.ptp(scores_N))
    return OperatingPoint.chosen(threshold, metric, target, span, is_log_odds=not result.has_own_scores)


def _measure(
    job: WorkerJob,
    operation: TrainBaseline,
    arrays: Arrays,
    site: Site,
    training: TrainingConfig,
    facts: Mapping[str, Any],
) -> StoredInfluences:
    """Evaluate the chosen local model as the federated one will be, but at its own threshold."""
    threshold = facts["threshold"]
    observation = _observe(job, arrays, site._for_final_test() if operation.has_test else site, training, threshold)
    facts = {**facts, **_facts(observation)}
    if operation.threshold_for and threshold is None:
        facts["metrics"] |= dict.fromkeys(("accuracy", *pooled.NEED_COUNTS))
    influences = _own_influences(observation, training.metrics or ())
    return StoredInfluences(model=_LOCAL, alignment=observation.alignment(), influences=influences, facts=facts)


def _for_threshold(training: TrainingConfig, threshold: float | None) -> TrainingConfig:
    if threshold is None:
        return training
    return dataclasses.replace(training, metrics=decisions.with_metrics(training.metrics or ()))


def _start_afresh(job: WorkerJob) -> None:
    """Drop what a loaded process holds of the other model's training."""
    trainer_of(job.task).restart()
    if run := loaded_parts.run_of(job.task):
        run.forget_data()


def _observe(
    job: WorkerJob, arrays: Arrays, site: Site, training: TrainingConfig, threshold: float | None
) -> Observation:
    with use_site(site):
        evaluation = functools.partial(
            at_threshold, threshold, functools.partial(evaluate, job.task, arrays, site, training)
        )
        observation = observe(job.task, site, training.metrics or (), evaluation)
        if not pooled.has_coarse_bins(observation.result.sums):
            return observation
        with score_bins.using_own():
            finer = observe(job.task, site, training.metrics or (), evaluation)
    # Calibration needs the default bins.
    result = dataclasses.replace(finer.result, metrics=observation.result.metrics)
    return dataclasses.replace(finer, result=result)


def _totals(observation: Observation, asked: Sequence[str]) -> pooled.Sums:
    result = observation.result
    return unit_influence.totals_of(result.metrics, result.sums, result.num_examples, asked)


def _own_influences(observation: Observation, asked: Sequence[str]) -> dict[str, Influence]:
    totals = _totals(observation, asked)
    names = [name for name, value in observation.result.metrics.items() if finite(value) is not None]
    names = [name for name in names if name not in observation.varying]
    found = {name: unit_influence.of_metric(name, asked, observation.rows, totals) for name in names}
    return {name: influence for name, influence in found.items() if influence}


def _facts(observation: Observation) -> dict[str, Any]:
    """Return a model's metrics, and its smallest counts as ``suppress_sums`` sees them."""
    sums = observation.result.sums
    confusion = {name: value for name, value in sums.items() if suppression.CONFUSION.fullmatch(name)}
    histograms = [counts_K.sum() for curve in pooled.histograms(sums).values() for counts_K in curve]
    classes = [*suppression.confusion_cells(confusion, is_masked=True), *histograms, *observation.people.classes]
    errors = [*suppression.confusion_cells(confusion, is_masked=False), *observation.people.errors]
    return {
        "metrics": {name: finite(value) for name, value in observation.result.metrics.items()},
        "smallest_class": int(min(filter(None, classes), default=0)),
        "smallest_error": int(min(filter(None, errors), default=0)),
        "smallest_cell": suppression.smallest_matrix_cell(observation.rows.cells, observation.people),
    }


def _compare(job: WorkerJob, operation: CompareBaseline, stored: SiteComparison) -> int:
    site = _site(job)
    _start_afresh(job)
    training = _for_threshold(job.training, operation.threshold)
    observation = _observe(job, job.model, site, training, operation.threshold)
    num_rows = observation.result.num_examples
    units = Units(
        count=observation.rows.num_units,
        rows=num_rows,
        sites=1,
        sites_with_patients=int(observation.has_patients),
        group_name=operation.group_name,
    )
    stored = dataclasses.replace(stored, units=units)
    local = StoredInfluences.read(site.state, _LOCAL)
    if not num_rows:
        stored = dataclasses.replace(stored, failure=NO_EXAMPLES)
    elif local is None or local.facts["rounds"] != operation.rounds:
        cause = read_json(site.state, FAILURE)[0].get("cause")
        stored = dataclasses.replace(stored, failure=f"{NO_LOCAL_MODEL}: {cause}" if cause else NO_LOCAL_MODEL)
    elif local.alignment != observation.alignment():
        raise TaskError(OTHER_EXAMPLES, hint="the data may have changed during the baseline's training", public=True)
    else:
        stored = _with_metrics(stored, observation, local, training.metrics or (), operation.main_metric)
    stored.save(site.state)
    return num_rows


def _with_metrics(
    stored: SiteComparison, observation: Observation, local: StoredInfluences, asked: Sequence[str], main_metric: str
) -> SiteComparison:
    totals = _totals(observation, asked)
    influences = _own_influences(observation, asked)
    facts = _facts(observation)
    present = facts["metrics"]
    metrics = {}
    cells = {}
    for name in dict.fromkeys(name for name in (main_metric, *_MAIN_METRICS, *present) if name in present):
        federated = present[name]
        own = local.facts["metrics"].get(name)
        if federated is None or own is None:
            undefined = pooled.undefined_causes(asked, observation.result.sums)
            difference = MetricEstimate(cause=undefined.get(name, estimates.UNDEFINED))
        elif name not in influences or name not in local.influences:
            cause = estimates.VARYING_ORDER if name in observation.varying else estimates.NOT_BY_EXAMPLE
            cause = unit_influence.obstacle(name, asked, totals) or cause
            difference = MetricEstimate(value=federated - own, cause=cause)
        else:
            is_auroc = name == "auroc" and name in asked
            class_rows = unit_influence.rarest_class_rows(totals) if is_auroc else 0
            num_units = min(influences[name].num_informative, local.influences[name].num_informative)
            difference = MetricEstimate(cause=estimates.TOO_FEW)
            if num_units >= estimates.MIN_UNITS:
                differences_U = influences[name].values_U - local.influences[name].values_U
                variance = Variance.of(float(differences_U @ differences_U), num_units, class_rows)
                difference = estimates.of_difference(federated - own, variance, magnitude=abs(federated))
            cells[name] = _cells(name, pooled.of_classes(asked, totals), num_units, (facts, local.facts))
        metrics[name] = LocalComparison(federated=federated, local=own, difference=difference, num_sites=1)
    return dataclasses.replace(
        stored,
        initial_model=local.facts["initial_model"],
        rounds=local.facts["rounds"],
        chosen_round=local.facts.get("chosen_round"),
        threshold=local.facts.get("threshold"),
        metrics=metrics,
        cells=cells,
    )


def _cells(name: str, of_classes: Sequence[str], num_units: int, models: Sequence[Mapping[str, Any]]) -> Cells:
    people = num_units
    errors = num_units
    if name in of_classes and name != "brier":  # which is a mean
        people = min(people, *(facts["smallest_class"] for facts in models))
        errors = people
        if name in unit_influence.OF_CONFUSION:
            errors = min(errors, *(facts["smallest_error"] for facts in models))
        if name in unit_influence.OF_MATRIX:
            errors = min(errors, *(facts.get("smallest_cell", 0) for facts in models))
    return Cells(units=num_units, people=people, errors=errors)


def _digest(arrays: Arrays) -> str:
    return vector_digest(vector_of(arrays)).hex()
