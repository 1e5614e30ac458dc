"""A site's part in creating a run's initial model; ``fl.workflows.initial_model`` describes the steps.

Each step builds the model again, because it may run in a new process. The proof of a comparison is bound to the values
that were compared, so a tensor that has changed since is not sent.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sized

import numpy as np

from fl.arrays import F32, Arrays, Layout, vector_of
from fl.errors import ConfigError, TaskError
from fl.policy import minimums, request_checks
from fl.protocol import operations
from fl.secagg import differencing
from fl.secagg.parameters import MIN_SITES
from fl.secagg.sidevector import SUM
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.interface.trainer import Feature, Trainer
from fl.tasks.personalisation.site import initial_arrays
from fl.tasks.trainer.torch_trainer import TorchTrainer
from fl.tasks.weights import provenance
from fl.tasks.weights.frozen import LOCAL, base_of
from fl.tasks.weights.outline import SHAPES_HINT, Outline, without_digest
from fl.worker.job import Result, WorkerJob


def send_whole(job: WorkerJob, operation: operations.Initialise | operations.FetchBase, trainer: Trainer) -> Result:
    """Return all tensors without masks. If they may depend on the data, the policy has allowed an unmasked result."""
    rows = _checked_rows(job, trainer) if provenance.may_depend_on_data(job.task, job.site) else 0
    if isinstance(operation, operations.FetchBase):
        return Result(arrays=trainer.whole_model(operation.entry), rows=rows)
    arrays = _initial_arrays(job, operation, trainer)
    return Result(arrays=arrays, rows=rows, report=_integers(job, arrays, trainer))


def answer(job: WorkerJob, step: operations.InitialStep, trainer: Trainer) -> Result:
    """Return the result of a step that sends no tensor of this site alone."""
    match step:
        case operations.DescribeModel():
            return _describe(job, step, trainer)
        case operations.CompareModels():
            return _compare(job, step, _build(job, step, trainer))
        case operations.SendIdentical():
            return _identical(job, step, _build(job, step, trainer))
        case operations.AverageModels():
            rows = _checked_rows(job, trainer)
            return _average(job, step, _build(job, step, trainer), rows)
    raise ConfigError(f"this site cannot compute {type(step).__name__}", public=True)


def subjects(job: WorkerJob) -> tuple[str, ...]:
    """Return the subject of a masked mean of tensors, because two whose cohorts differ by one site would reveal it."""
    if not isinstance(job.operation, operations.AverageModels) or job.arrays is None:
        return ()
    names = repr(sorted(job.operation.bounded or job.arrays)).encode()
    return (differencing.training_subject(differencing.INITIAL_TENSORS, job.site.access.dataset, names),)


def _build(job: WorkerJob, step: operations.InitialStep, trainer: Trainer) -> dict[str, F32]:
    if step.base:
        return trainer.whole_model(step.base) or {}
    return _initial_arrays(job, step, trainer)


def _initial_arrays(
    job: WorkerJob, operation: operations.Initialise | operations.InitialStep, trainer: Trainer
) -> dict[str, F32]:
    is_first_step = isinstance(operation, operations.Initialise | operations.DescribeModel)
    if is_first_step and operation.protects and not trainer.private_names(job.site):
        from fl.tasks.per_example.preflight import rehearse  # imports torch

        rehearse(job.task, job.site, operation.protects)
    method = job.training.personalisation
    arrays = initial_arrays(job.task, method, job.request.seed, with_frozen=operation.send_frozen)
    # With record or patient privacy, the weights apply to each record's gradient, with any loss.
    trainer_weights_classes = is_first_step and job.training.class_weights and operation.protects in ("", "site")
    if trainer_weights_classes and (obstacle := trainer.obstacle(Feature.CLASS_WEIGHTS)):
        raise obstacle.as_error()
    return arrays


def _integers(job: WorkerJob, arrays: Arrays, trainer: Trainer) -> dict[str, list[str]]:
    names = trainer.integer_names(arrays, job.request.seed)
    return {operations.INTEGERS: names} if names else {}


def _checked_rows(job: WorkerJob, trainer: Trainer) -> int:
    """Apply the minimum counts, because a tensor may be a statistic of the rows. Return their number, or else 0."""
    rows = trainer.stated_count(job.site)
    if rows is None and job.policy.data.has_minimums:
        if isinstance(trainer, TorchTrainer):
            rows = batches.count(loaders.read(job.task, job.site), f"site {job.site.id}", "training")
        else:  # ``loaders`` would import torch
            data = job.task.train_data(job.site)
            rows = len(data) if isinstance(data, Sized) else 0
    minimums.check(job, "training", rows or 0)
    return rows or 0


def _describe(job: WorkerJob, step: operations.DescribeModel, trainer: Trainer) -> Result:
    if not step.only_local:
        request_checks.check_initial_model(job)
    arrays = _build(job, step, trainer)
    if step.only_local:
        markers = Layout(tuple((name, (0,)) for name in arrays if name.startswith(LOCAL)))
        return Result(report={operations.OUTLINE: Outline(markers).encode()})
    for name, array in arrays.items():
        if not np.isfinite(array).all():
            raise TaskError(f"{name} contains NaN or infinity", public=True)
    outline = Outline.of(Layout.of(arrays))
    if arrays and provenance.may_depend_on_data(job.task, job.site) and not _is_proved(job, step.proof, outline):
        return Result(report={operations.OUTLINE: None})
    integers = {} if step.base else _integers(job, arrays, trainer)
    return Result(report={operations.OUTLINE: outline.encode(), **integers})


def _is_proved(job: WorkerJob, proof: str, outline: Outline) -> bool:
    if not proof:
        return False
    from fl.worker import comparisons

    return bool(comparisons.proved_slots(job, [proof], [outline.digest.encode()]))


def _compare(job: WorkerJob, step: operations.CompareModels, arrays: Arrays) -> Result:
    outline = Outline.of(Layout.of(arrays)).digest
    if not step.outline:
        return _comparison(job, step, [outline.encode()], searched=outline.encode())
    if step.outline != outline:
        raise TaskError("the site's model has other tensors or shapes than the run's", hint=SHAPES_HINT, public=True)
    digests = _digests(arrays)
    base = base_of(arrays)
    return _comparison(job, step, list(digests.values()), searched=digests[base.entry] if base else b"")


def _comparison(job: WorkerJob, step: operations.CompareModels, digests: list[bytes], *, searched: bytes) -> Result:
    """Return the terms of some digests. ``searched`` is also compared without each other site, to find an odd one."""
    from fl.secagg import comparison
    from fl.worker import comparisons

    metrics = comparisons.terms(job, step.sender, digests)
    if searched and len(job.pair_keys) >= MIN_SITES:
        for left_out in set(step.sites) - {job.site.id}:
            others = {other: key for other, key in job.pair_keys.items() if other != left_out}
            words = comparison.term(job.site.id, others, f"without {left_out}".encode() + searched)
            metrics |= comparison.as_metrics(f"without {left_out}", words)
    return Result(vector_P=np.zeros(1, np.float32), num_examples=1, metrics=metrics)


def _identical(job: WorkerJob, step: operations.SendIdentical, arrays: Arrays) -> Result:
    from fl.worker import comparisons

    digests = _digests(arrays)
    slots = comparisons.proved_slots(job, step.sums, digests.values())
    proved = [name for slot, name in enumerate(digests) if slot in slots]
    base = base_of(proved)
    tensors = {name: arrays[name] for name in proved if arrays[name].size}
    return Result(arrays=tensors or None, report={operations.BASE_ENTRY: base.entry} if base else {})


def _average(job: WorkerJob, step: operations.AverageModels, arrays: Arrays, rows: int) -> Result:
    names = step.bounded or list(job.model)
    if not all(name in arrays and (step.bounded or arrays[name].shape == job.model[name].shape) for name in names):
        raise TaskError("the site's model has other tensors or shapes than the run's", public=True)
    if step.bounded:
        bounds = {f"{SUM}{index}": _bound(arrays[name]) for index, name in enumerate(names)}
        return Result(vector_P=np.zeros(1, np.float32), num_examples=1, metrics=bounds, rows=rows)
    tensors = {name: arrays[name] for name in names}
    tensors |= {name: np.ldexp(arrays[name], -step.shifts[name]) for name in names if name in step.shifts}
    return Result(vector_P=vector_of(tensors), num_examples=1, rows=rows)


def _bound(array: F32) -> float:
    """Return the power of two above the largest magnitude, so that the sum shows no value."""
    largest = float(np.abs(array).max(initial=0.0))
    return math.ldexp(1.0, math.frexp(largest)[1]) if largest else 0.0


def _digests(arrays: Arrays) -> dict[str, bytes]:
    """Return each array's digest, in the order of ``Outline.names``. That of the base's entry covers the base."""
    digests = {}
    for name in sorted(arrays, key=without_digest):
        array = np.ascontiguousarray(arrays[name], "<f4")
        digest = hashlib.sha256(f"{name!r} {arrays[name].shape}\n".encode())
        digest.update(array.reshape(-1).view(np.uint8).data)
        digests[name] = digest.digest()
    return digests
