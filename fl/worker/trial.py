"""A site's trial of custom code: the start of round 1, and an evaluation, of which only a finding remains.

The code gets the run's real settings, and is interrupted, because a changed number of epochs or batches could break
it. Its site state is in memory. ``edge.runner.task.trial_reply`` has the runner's part.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Collection, Sequence

import numpy as np

from fl import disclosure
from fl.arrays import Arrays
from fl.errors import FLError
from fl.metrics import PERSONALISED, SITE_MEAN, combining, loss_name, requested_name
from fl.policy import minimums
from fl.protocol import trial
from fl.protocol.operations import Trial
from fl.protocol.trial import Finding
from fl.secagg.errors import PolicyError
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.results import EvaluationResult, TrainResult
from fl.tasks.interface.site import use_site
from fl.tasks.interface.state import SiteState
from fl.tasks.interface.trainer import Feature
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.personalisation.site import evaluate, train
from fl.tasks.runtime import site_seeds
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.weights.frozen import local_names
from fl.worker import trial_slot
from fl.worker.job import Result, WorkerJob
from fl.worker.time_limit import TimeLimit

log = logging.getLogger(__name__)

Prepare = Callable[[WorkerJob], tuple[WorkerJob, TrainingConfig, Sequence[TrainingHook]]]
"""Returns the job with the model alone, and the settings and hooks of round 1."""


def answer(job: WorkerJob, operation: Trial, prepare: Prepare) -> Result:
    """Try the job's task. The details of a finding are in the site's log."""
    slot = trial_slot.current.get()
    finding = Finding.SKIPPED
    if slot:
        state = SiteState() if job.state_ref else job.site.state
        site = dataclasses.replace(job.site, round=1, state=state, work_dir=slot.work_dir)
        with use_site(site):
            finding = _try(dataclasses.replace(job, site=site), operation, prepare)
    return Result(report={trial.NAME: finding.value})


def _try(job: WorkerJob, operation: Trial, prepare: Prepare) -> Finding:
    try:
        job, training, hooks = prepare(job)
        trained = _train(job, training, hooks, min(operation.training_s, trial.TRAINING_S))
    except Exception as err:  # a user's task may raise anything
        return _logged(err, Finding.TRAINING_FAILED)
    if not operation.evaluates:
        return _judge_masked_names(operation, trained, ())
    if trained is None and local_names(job.model):
        return Finding.UNFINISHED
    try:
        evaluated = _evaluate(job, trained)
    except Exception as err:
        is_listed = isinstance(err, FLError) and err.key == "evaluation.metrics"
        return _logged(err, Finding.LACKS_LISTED_METRIC if is_listed else Finding.EVALUATION_FAILED)
    if evaluated is None:
        return Finding.UNFINISHED
    if not evaluated.num_examples:
        return Finding.NO_EXAMPLES
    listed = job.training.metrics or ()
    names = {*combining.combine(listed, [evaluated]).metrics, *listed}
    log.info("the trial's evaluation has the metrics %s", ", ".join(sorted(names)))
    return _judge_best_by(operation, names) or _judge_masked_names(operation, trained, names)


def _logged(err: Exception, finding: Finding) -> Finding:
    disclosure.redact_error(err)
    return Finding.REFUSED if isinstance(err, PolicyError) else finding


class _Start(TrainingHook):
    """Starts a limit once the data and the model are loaded."""

    def __init__(self, limit: TimeLimit) -> None:
        self._limit = limit

    def before_training(self, model: object, training: TrainingConfig) -> None:
        self._limit.start()


def _train(
    job: WorkerJob, training: TrainingConfig, hooks: Sequence[TrainingHook], limit_s: float
) -> TrainResult | None:
    """Return the result of round 1, or ``None`` if it takes too long."""
    trainer = trainer_of(job.task)
    trainer.stated_count(job.site)  # starts a script
    seed = site_seeds.of_training(job.site, job.request.seed, job.model, training)
    limit = TimeLimit(limit_s)
    trained = None
    with limit.enforced():
        if Feature.HOOKS in trainer.features:
            hooks = (*hooks, _Start(limit))
        else:
            limit.start()
        trained = train(job.task, job.model, job.site, training, seed=seed, hooks=hooks)
    if trained is None or limit.is_reached:
        log.info("the trial has stopped its training after %g s", limit_s)
        return None
    minimums.check(job, "training", trained.num_examples)
    return trained


def _evaluate(job: WorkerJob, trained: TrainResult | None) -> EvaluationResult | None:
    """Evaluate the trained model, or else the initial one. Return ``None`` if that takes too long."""
    site = job.site
    model: Arrays = job.model
    if job.state_ref:
        state = SiteState(site.state.next_values(), 1) if trained else SiteState()
        site = dataclasses.replace(site, state=state)
    if trained and all(np.isfinite(update).all() for update in trained.update.values()):  # as the centre requires
        model = {name: job.model[name] + update for name, update in trained.update.items()}
    trainer_of(job.task).stated_count(site)  # starts an interrupted script again
    limit = TimeLimit(trial.EVALUATION_S)
    evaluated = None
    with limit.enforced():
        limit.start()
        evaluated = evaluate(job.task, model, site, job.training)
    if evaluated is None or limit.is_reached:
        return None
    try:
        minimums.check(job, "evaluation", evaluated.num_examples)
    except PolicyError:
        return EvaluationResult(0, {})
    return evaluated


def _judge_best_by(operation: Trial, names: Collection[str]) -> Finding | None:
    """Accept a mean over sites for any metric, because another site may be unable to pool it."""
    if operation.best_by is None:
        return None
    metric = operation.best_by.removeprefix(PERSONALISED) or loss_name(names)
    if metric in names or requested_name(metric) in names:
        return None
    return Finding.BEST_BY_IS_SITE_MEAN if metric + SITE_MEAN in names else Finding.LACKS_BEST_BY


def _judge_masked_names(operation: Trial, trained: TrainResult | None, evaluated: Collection[str]) -> Finding:
    reported = combining.own_names([*evaluated, *(trained.metrics if trained else ())])
    if set(combining.own_names(operation.masked_metrics)).issubset(reported):
        return Finding.PASSED
    return Finding.LACKS_MASKED_METRIC if trained else Finding.UNSEEN_MASKED_METRIC
