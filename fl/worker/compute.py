"""Computes the result of each operation, within the owner's minimum counts. ``fl.worker.worker`` adds any noise."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Sequence

import numpy as np

from fl import disclosure
from fl.analyses import Analysis
from fl.config import load, to_dict
from fl.data import data_warnings, people_counts
from fl.errors import ConfigError, FaultError, StorageError
from fl.metrics import combining, not_finite, pooled, score_bins
from fl.policy import analysis_checks, minimums, request_checks
from fl.protocol import operations, round_metrics
from fl.protocol.operations import MAX_EFFORT, MIN_EFFORT, Train, operation_of
from fl.protocol.port import Request
from fl.protocol.tags import Tag, with_tag
from fl.protocol.texts import FAULTS
from fl.queries import Readiness
from fl.queries.suppression import People, counting_people, suppress_evaluation, suppress_sums
from fl.secagg.clipping_flags import MAX_CLIP
from fl.secagg.errors import PolicyError
from fl.tasks.data import batches, holdout_marks, repeated_reads
from fl.tasks.data.class_counts import classes_and_people, count_classes
from fl.tasks.data.loading import loaders, uncounted
from fl.tasks.interface import loaded_parts, opt_in
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.trainer import Feature, Trainer, features_of, privacy_feature
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.interface.variables import StrategyVariables
from fl.tasks.personalisation.description import save_description
from fl.tasks.personalisation.site import evaluate, personalise, train
from fl.tasks.runtime import site_seeds
from fl.tasks.trainer import rank_processes
from fl.tasks.trainer.loop import EvaluationResult
from fl.tasks.trainer.selection import trainer_of
from fl.tasks.trainer.site_methods import SITE_METHODS, check_method
from fl.tasks.user_code import late_imports
from fl.updates.variables import Variable
from fl.updates.weigh import rounded_up
from fl.worker import baseline_requests, initial_model, pooled_call, trial
from fl.worker.job import Result, WorkerJob

DATA_MISMATCH = "the site's data does not match the run file; its owner can run `fl data inspect` for details"


def training_config_for(
    request: Request, training: TrainingConfig, site: str = "", *, operation: operations.Operation | None = None
) -> TrainingConfig:
    """The run file's ``[training]`` with a request's overrides, and with the amount of work that it gives a site."""
    operation = operation or operation_of(request)
    if not isinstance(operation, Train):
        return training
    overrides = dict(operation.overrides)
    if work := operation.work.get(site):
        overrides["epochs"], overrides["max_batches"] = work
    return load(TrainingConfig, {**to_dict(training), **overrides}, table="training") if overrides else training


def compute(job: WorkerJob) -> Result:
    """The exact result of a job; for a private one, the clipped sum without noise.

    Raises:
        TaskError: If the site's data does not fit the task.
        PolicyError: If it has too few examples or people.
    """
    with contextlib.ExitStack() as stack:
        stack.enter_context(late_imports.isolated(job.task))
        if run := loaded_parts.run_of(job.task):
            stack.enter_context(run.computing(type(job.operation).__name__))
        if job.operation.uses_split:
            site = job.private.site if job.private else job.site
            stack.enter_context(holdout_marks.require_applied(job.task, site))
        stack.enter_context(trainer_of(job.task).request())
        uncounted_parts = stack.enter_context(uncounted.recording())
        result = _dispatch(job)
    if isinstance(job.operation, Train):  # its rows are those of the training set
        uncounted_parts.discard("evaluation")
    return dataclasses.replace(result, is_counted=False) if uncounted_parts else result


def _dispatch(job: WorkerJob) -> Result:
    trainer = trainer_of(job.task)
    trainer.require(*_needed_features(job))
    match job.operation:
        case operations.Initialise(list_buffers=True):
            return Result(report={operations.BUFFERS: trainer.buffer_names(job.request.seed)})
        case operations.Initialise() | operations.FetchBase() as operation:
            return initial_model.send_whole(job, operation, trainer)
        case operations.InitialStep() as operation:
            return initial_model.answer(job, operation, trainer)
        case operations.CompareCalls() as operation:
            return pooled_call.compare(job, operation)
        case operations.SendCall() as operation:
            return pooled_call.send(job, operation)
        case operations.Ping() as operation:
            return _ping(job, operation)
        case operations.CheckData(with_counts=with_counts):
            with repeated_reads.shared() if isinstance(job.task, Analysis) else contextlib.nullcontext():
                return _check_data(job, with_counts)
        case operations.CountClasses(only_weight=True):
            return _rounded_weight(job)
        case operations.CountClasses() as operation:
            return _count_classes(job, operation, trainer)
        case operations.Evaluate() | operations.EvaluatePersonalised() as operation:
            return _evaluate(job, operation)
        case operations.TrainBaseline() as operation:
            return baseline_requests.train(job, operation)
        case operations.CompareBaseline() as operation:
            return baseline_requests.compare(job, operation)
        case operations.Personalise() as operation:
            return _personalise(job, operation)
        case operations.Trial() as operation:
            return trial.answer(job, operation, functools.partial(_prepare_trial, operation.as_training()))
        case operations.Train() as operation:
            return _sum_gradients(job) if job.private else _train(job, operation)
        case operations.RunQuery():
            with loaded_parts.working(job.task, "evaluation"):
                return _bounded_query(job) if job.private else _query(job)
    raise ConfigError(f"this site cannot compute {type(job.operation).__name__}", public=True)


def _needed_features(job: WorkerJob) -> list[Feature]:
    needed = features_of(job.training)
    if job.private:
        needed.append(privacy_feature(job.private.terms.protects))
    elif isinstance(job.operation, operations.Initialise | operations.InitialStep) and job.operation.protects:
        needed.append(privacy_feature(job.operation.protects))
    return needed


def _ping(job: WorkerJob, operation: operations.Ping) -> Result:
    report: dict[str, float | str] = {}
    if operation.with_max_clip:
        report[MAX_CLIP] = job.policy.secagg.max_clip
    if operation.with_intervals:
        report[operations.INTERVALS] = request_checks.intervals_refusal(job)
    return Result(report=report)


def _check_data(job: WorkerJob, with_counts: bool) -> Result:
    check = Readiness(
        with_numbers=with_counts and request_checks.allows_counts(job), _is_analysis=isinstance(job.task, Analysis)
    )
    site = job.private.site if job.private and isinstance(job.task, Analysis) else job.site  # reads as its query will
    report = check.answer(job.task, site, job.policy.data)
    if request_checks.hides_records(job):  # only whether the data fits, because the reason could name a row
        report |= {key: [DATA_MISMATCH] * bool(report[key]) for key in ("unreadable", "refused")}
        report.pop(FAULTS, None)
    if min_cell := analysis_checks.output_control(job):
        report[operations.OUTPUT_CONTROL] = min_cell
    may_read = not (report["refused"] or request_checks.hides_records(job))
    refusal, withheld_columns = analysis_checks.preview(job, may_read=may_read)
    if withheld_columns:
        report[operations.WITHHELD_SUBGROUPS] = withheld_columns
    if refusal:  # not among ``unreadable``, because statistics remain possible
        report["refused"] = [refusal, *report["refused"]]
    return Result(report=report, withheld=refusal)


def _rounded_weight(job: WorkerJob) -> Result:
    dataset = None
    num_examples = trainer_of(job.task).stated_count(job.site)
    if num_examples is None:
        dataset = loaders.read(job.task, job.site)
        num_examples = batches.count(dataset, f"site {job.site.id}", "training")
    minimums.check(job, "training", num_examples)
    weight = opt_in.weight(job.task, loaders.source_of(dataset)) or num_examples
    placeholder_P = np.zeros(1, np.float32) if job.is_masked else None
    return Result(vector_P=placeholder_P, num_examples=rounded_up(weight), rows=num_examples)


def _count_classes(job: WorkerJob, operation: operations.CountClasses, trainer: Trainer) -> Result:
    num_classes = trainer.stated_classes(job.site, job.training)
    if num_classes is None:
        rows, sums = _class_sums(job, only_number=operation.only_number)
        weight = 1 if operation.only_number else rows
    else:
        rows = trainer.stated_count(job.site) or 0
        if not job.site._only_tests:
            minimums.check(job, "training", rows)
        sums = {pooled.OUTPUTS: float(num_classes), pooled.KNOWS_OUTPUTS: float(num_classes > 0)}
        weight = 1
    if not job.is_masked:
        return Result(num_examples=weight, sums=sums, rows=rows)
    means = dict.fromkeys(pooled.CLASS_SUMS, 0.0) | {name: value / weight for name, value in sums.items()}
    return Result(vector_P=np.zeros(1, np.float32), num_examples=weight, metrics=means, rows=rows)


def _class_sums(job: WorkerJob, *, only_number: bool = False) -> tuple[int, dict[str, float]]:
    num_examples, sums = count_classes(job.task, job.site)
    minimums.check(job, "evaluation" if job.site._only_tests else "training", num_examples)
    if only_number:  # no count leaves, so none is suppressed
        return num_examples, {pooled.OUTPUTS: sums.get(pooled.OUTPUTS, 0.0) / num_examples}
    identified = classes_and_people(job.task, job.site, "training")
    people = People(classes=people_counts.count(*identified).tolist()) if identified else None
    return num_examples, suppress_sums(sums, job.site.access.min_cell, is_masked=job.is_masked, people=people)


def _evaluate(job: WorkerJob, operation: operations.Evaluate | operations.EvaluatePersonalised) -> Result:
    with score_bins.using(operation.score_edges):
        evaluated, withheld = _allowed_evaluation(job)
    undefined = pooled.undefined(job.training.metrics or (), evaluated.sums).intersection(not_finite(evaluated.metrics))
    metrics = {name: value for name, value in evaluated.metrics.items() if name not in undefined}
    num_examples = evaluated.num_examples
    sums = evaluated.sums if request_checks.allows_sums(job) else combining.without_ratios(evaluated.sums)
    return Result(num_examples=num_examples, metrics=metrics, sums=sums, rows=num_examples, withheld=withheld)


def _allowed_evaluation(job: WorkerJob) -> tuple[EvaluationResult, str]:
    """Evaluate the model; return what the policy allows of it, and the reason if something is withheld.

    The evaluation set is the smaller part of the data, so a site may have enough rows to train but not to evaluate.
    It then answers as if it had no evaluation set, because a refusal would also cost the run its masked update.
    """
    training, withheld = job.training, ""
    if training.metrics and not request_checks.allows_sums(job):
        raise FaultError(
            "evaluation.metrics would omit this site, whose policy (data.secagg_only) sends counts only under masks",
            hint="add [secagg] to the run file, or leave evaluation.metrics out",
            public=True,
        )
    is_personalised = isinstance(job.operation, operations.EvaluatePersonalised)
    with counting_people(job.task, job.site) as people:
        evaluated = evaluate(
            job.task, {} if is_personalised else job.model, job.site, training, personalised=is_personalised
        )
    try:
        minimums.check(job, "evaluation", evaluated.num_examples)
    except PolicyError as err:
        evaluated, withheld = EvaluationResult(0, {}), f"no evaluation metrics: in its evaluation set, {err.message}"
    if withheld:
        data_warnings.warn(withheld, public=withheld)
        return evaluated, withheld
    names, min_cell = training.metrics or (), job.site.access.min_cell
    return suppress_evaluation(evaluated, names, min_cell, is_masked=job.is_masked, people=people), ""


def _train(job: WorkerJob, operation: Train) -> Result:
    """The update; if it is masked, with the metrics of the global model among its own."""
    training = training_config_for(job.request, job.training, job.site.id, operation=operation)
    if operation.work:
        opt_in.check_equal_time(opt_in.methods_of(job.task))
    received = job.model
    job, variables, hooks = receive_variables(job, operation, training)
    is_evaluated = operation.evaluate and job.is_masked
    requested_effort = float(operation.effort.get(job.site.id, 1.0))
    effort = min(MAX_EFFORT, max(MIN_EFFORT, requested_effort))  # the centre chooses it, so the site bounds it
    seed = site_seeds.of_training(job.site, job.request.seed, received, training, effort)

    evaluation: dict[str, float] = {}
    withheld = ""
    with _data_parallel(job, training) as rank:  # before the evaluation, which would initialise CUDA
        if is_evaluated and rank == 0:
            evaluation, withheld = _masked_evaluation(job, operation)
        trained = train(job.task, job.model, job.site, training, seed=seed, effort=effort, hooks=hooks)

    rows = trained.num_drawn or minimums.examples_per_epoch(training, trained.num_examples, effort)
    minimums.check(job, "training", trained.num_examples, rows)
    weight = trained.weight or trained.num_examples
    metrics = round_metrics.of_training(trained.metrics) | evaluation if job.is_masked else dict(trained.metrics)
    report = dataclasses.asdict(trained.report)
    if trained.is_idle and request_checks.hides_records(job):  # that can depend on a record, so it stays at the site
        data_warnings.log_once(f"site {job.site.id}: the training has changed no parameter")
    elif trained.is_idle and job.is_masked:
        metrics[round_metrics.IDLE] = 1
    elif trained.is_idle:
        report[operations.IS_IDLE] = True
    return Result(
        num_examples=weight,
        metrics=metrics,
        arrays=trained.update | variables.replies() if variables else trained.update,
        report=report,
        effort=trained.effort,
        rows=rows,
        withheld=withheld,
    )


def _prepare_trial(operation: Train, job: WorkerJob) -> tuple[WorkerJob, TrainingConfig, Sequence[TrainingHook]]:
    training = training_config_for(job.request, job.training, job.site.id, operation=operation)
    job, _, hooks = receive_variables(job, operation, training)
    return job, training, hooks


def _masked_evaluation(job: WorkerJob, operation: Train) -> tuple[dict[str, float], str]:
    """Return the side values of the evaluation, and why anything is withheld. A failure does not cost the update."""
    try:
        evaluated, withheld = _allowed_evaluation(job)
    except (FaultError, PolicyError, StorageError):
        raise
    except Exception as err:  # a user's task may raise anything
        problem = f"the evaluation failed, so the metrics omit this site: {disclosure.redact_error(err)}"
        problem = with_tag(problem, Tag.NOT_EVALUATED)
        data_warnings.warn(problem, public=problem)
        return {round_metrics.FAILED: 1}, ""
    listed = job.training.metrics or ()
    rows = evaluated.num_examples
    return round_metrics.of_evaluation(rows, evaluated.metrics, evaluated.sums, listed, operation.classes), withheld


def _data_parallel(job: WorkerJob, training: TrainingConfig) -> contextlib.AbstractContextManager[int]:
    """Return a context that the owner's number of ranks executes, and that yields the rank."""
    trainer = trainer_of(job.task)
    if trainer.starts_own_ranks:
        return contextlib.nullcontext(0)
    if obstacle := trainer.obstacle(Feature.DATA_PARALLEL):
        rank_processes.decline(obstacle.cause)
        return contextlib.nullcontext(0)
    return rank_processes.started(training.device)


def receive_variables(
    job: WorkerJob, operation: Train, training: TrainingConfig
) -> tuple[WorkerJob, StrategyVariables | None, Sequence[TrainingHook]]:
    """Return the job with the model alone, the variables if the request has any, and the hooks for this round."""
    if not operation.variables:
        return job, None, ()
    declared = [load(Variable, fields, table="variable") for fields in operation.variables]
    variables = StrategyVariables(declared, job.model, is_masked=job.is_masked)
    check_method(operation.method, job.task, training, is_masked=job.is_masked)
    method = SITE_METHODS.get(operation.method)
    hooks = [method(variables, job.site.state)] if method else job.task.strategy_hooks(variables)
    return dataclasses.replace(job, arrays=variables.model), variables, hooks


def _personalise(job: WorkerJob, operation: operations.Personalise) -> Result:
    training, site = job.training, job.site
    if operation.class_weights:
        training = load(
            TrainingConfig, {**to_dict(training), "class_weights": operation.class_weights}, table="training"
        )
    if job.private:  # the same train/evaluation split as in the rounds
        site = dataclasses.replace(job.private.site, state=site.state)
    rank_processes.decline("it builds a personalised model")
    rows: list[int] = []
    seed = site_seeds.of_training(site, job.request.seed, job.model, training)
    personalise(job.task, job.model, site, training, seed=seed, on_result=lambda done: rows.append(done.num_examples))
    save_description(job.task, site, training)
    return Result(rows=max(rows, default=0))  # only for the egress log


def _sum_gradients(job: WorkerJob) -> Result:
    assert job.private
    rank_processes.decline("the run has [privacy]")
    summed, division = job.private.sum_gradients(job.request, job.model)
    terms, rows = job.private.terms, summed.num_examples
    if terms.protects == "site":  # the noise hides the whole site, and a refusal would reveal its size
        rows = 0
    elif job.policy.data.has_minimums:
        is_all_rows = terms.protects == "record" and not terms.turns
        total = rows if is_all_rows else len(loaders.read(job.task, job.site))
        minimums.check(job, "training", total)
    return Result(
        vector_P=summed.vector_P, num_examples=summed.num_examples, metrics=summed.metrics, division=division, rows=rows
    )


def _query(job: WorkerJob) -> Result:
    numbers_P = job.query.answer(job.task, job.site, job.training, job.arrays)
    rows, people = job.query.examples(numbers_P)
    return Result(vector_P=numbers_P, num_examples=int(job.is_masked), rows=rows, people=people)


def _bounded_query(job: WorkerJob) -> Result:
    assert job.private
    vector_P, num_units, rows = job.private.sum_query(job.request, job.query, job.arrays)
    people = num_units if job.private.terms.protects == "patient" else None
    return Result(vector_P=vector_P, num_examples=num_units, rows=rows, people=people)
