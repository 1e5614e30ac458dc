"""The trainer of torch models: everything around a loop's steps, from loading the model to computing the update.

It selects the device and precision, is bit-identical between runs on a CPU, and reports its resource use; see
``fl.tasks.runtime``. At a site that allows it, several processes run this code together (``rank_processes``).
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from fl import seeding
from fl.arrays import F32, Arrays
from fl.tasks.base import Site, Task, assigns_roles
from fl.tasks.data import batches, fingerprints
from fl.tasks.data.loading import comparison, loaders, training_set
from fl.tasks.interface import opt_in, rehearsal_evidence
from fl.tasks.interface.results import EvaluationResult, LoopReport, TrainResult
from fl.tasks.interface.trainer import Feature, Obstacle, Trainer, Work
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime import memory
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import choose
from fl.tasks.runtime.meter import Meter
from fl.tasks.trainer import (
    changes,
    first_step,
    integer_buffers,
    lightning_module,
    loops,
    parameters,
    rank_processes,
    unsent_tensors,
)
from fl.tasks.trainer.epochs import epoch_examples, evaluation_epoch, num_steps, with_batch_size_of
from fl.tasks.trainer.evaluation import Evaluation
from fl.tasks.trainer.measurements import AutocastError
from fl.tasks.user_code import seeds

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from fl.tasks.trainer.loops.base import Loop

log = logging.getLogger("fl.tasks.trainer.loop")  # the name by which programs configure it

_COMPARISON_SCALE = 32
"""A rehearsal compares so many times as many examples as round 1."""

_DECIDED_BY_MODEL = (Feature.CLASS_WEIGHTS, Feature.BUILT_IN_OPTIMISER)
"""The features for which a model is built in advance, because a ``LightningModule`` would have the run refused."""


class TorchTrainer(Trainer):
    """Trains the module that ``Task.model`` returns, with the loop that ``loops.select`` chooses."""

    features = frozenset(Feature)
    task: Task

    def obstacle(self, feature: Feature) -> Obstacle | None:
        model = lightning_module.possible_module(self.task) if feature in _DECIDED_BY_MODEL else None
        loop_type = loops.select(self.task, model)
        return loop_type.obstacles(self.task, model).get(feature)

    def initial_arrays(self, seed: int, *, with_frozen: bool) -> dict[str, F32]:
        task = self.task
        model, seed = unsent_tensors.initial_model(task, seed)
        with deterministic(seed, choose("cpu"), cpu_threads=1):
            is_whole = with_frozen and not assigns_roles(task)
            arrays = parameters.get(model) if is_whole else parameters.shared_arrays(task, model, seed)
            lightning_module.refuse_if_ignored(task, model)
            loops.select(task, model).check_model(task, model)
            return arrays

    def buffer_names(self, seed: int) -> list[str]:
        return parameters.buffer_names(self.task, seed)

    def integer_names(self, arrays: Arrays, seed: int) -> list[str]:
        if not integer_buffers.may_be_among(arrays):
            return []
        with deterministic(seed, choose("cpu"), cpu_threads=1):
            return [name for name in integer_buffers.of(self.task.model()) if name in arrays]

    def whole_model(self, base_entry: str) -> dict[str, F32] | None:
        return parameters.whole_model(self.task, base_entry)

    def describe_sets(self, site: Site, seed: int) -> rehearsal_evidence.Sets | None:
        training = training_set.read(self.task, site, seed)
        training_digest = comparison.set_digest(training, _COMPARISON_SCALE)
        evaluation = loaders.read(self.task, site, "evaluation")
        if not all(len(set(comparison.inputs(data))) > 2 for data in (training, evaluation)):
            return None
        return rehearsal_evidence.Sets(
            training=training_digest,
            evaluation=comparison.set_digest(evaluation, _COMPARISON_SCALE),
            do_overlap=comparison.overlaps(training, evaluation, scale=_COMPARISON_SCALE),
        )

    def train(self, work: Work) -> TrainResult:
        def read() -> Any:
            if work.is_private:
                return loaders.read(self.task, work.site)
            dataset = training_set.read(self.task, work.site, work.seed)
            if work.site.round == 1 and not work.site.secret:  # the run may evaluate nothing
                fingerprints.complete(self.task, work.site)
            return dataset

        return self.train_on(read, work)

    def train_on(self, read: Callable[[], Dataset[Any]], work: Work) -> TrainResult:
        """Train on what ``read`` returns. Start again in float32 if the precision is ``auto`` and autocast fails."""
        try:
            return _train(self.task, read, work)
        except AutocastError as err:
            if work.training.precision != "auto":
                raise
            log.warning("training in float32, because %s; %s", err.message, err.hint)
        return _train(self.task, read, _with_settings(work, precision="float32"))

    def evaluate(self, arrays: Arrays, site: Site, training: TrainingConfig) -> EvaluationResult:
        dataset = fingerprints.evaluation_data(self.task, site)
        if not batches.count(dataset, f"site {site.id}", "evaluation", may_be_empty=True):
            return EvaluationResult(0, {})
        return self.evaluate_on(dataset, arrays, training)

    def evaluate_on(self, dataset: Any, arrays: Arrays, training: TrainingConfig) -> EvaluationResult:
        """Evaluate on any dataset; see ``fl.tasks.trainer.loop.evaluate``."""
        device = choose(training.device)
        import torch

        dataset = loaders.as_dataset(self.task, dataset, "evaluation")
        training = with_batch_size_of(dataset, training)
        num_examples = batches.count(dataset, "this dataset", "evaluation")
        with deterministic(0, device, training.cpu_threads), memory.explain_out_of_memory(device), torch.no_grad():
            model = parameters.load_model(self.task, arrays)
            epoch = functools.partial(evaluation_epoch, dataset, training.batch_size, device)
            means, sums = Evaluation(self.task, model.to(device), training, device, epoch).run(dataset)
        return EvaluationResult(num_examples, means, sums=sums)


def _train(task: Task, read: Callable[[], Dataset[Any]], work: Work) -> TrainResult:
    device = choose(work.training.device)
    ranks = rank_processes.current()
    rank = ranks.rank if ranks else 0
    if rank:  # OpenMP hangs with several threads in a fork
        work = _with_settings(work, cpu_threads=1)
    with (
        deterministic(work.seed, device, work.training.cpu_threads),
        memory.explain_out_of_memory(device),
        Meter(device) as total_meter,
    ):
        dataset = read()
        num_examples = batches.count(dataset, f"site {work.site.id}", "training")
        weight = opt_in.weight(task, loaders.source_of(dataset))
        model = parameters.load_model(task, work.arrays, work.local)
        model.to(device)

        loop_type = loops.select(task, model)
        work = loop_type.adapt(work, dataset)
        work = _scaled_by_effort(work, dataset)
        loop_type.set_mode(model)
        for hook in work.hooks:
            hook.before_training(model, work.training)
        corrections = [hook for hook in work.hooks if hook.corrects_gradients]
        loop = loop_type(task, model, work, device, corrections)

        own_generators = seeds.own_generators([*loaders.augmenting(dataset), model], seeding.derive(work.seed, rank))
        evidence = rehearsal_evidence.wanted()
        is_watched = loop.may_replace_weights or evidence is not None
        watch = first_step.watched(model) if is_watched else contextlib.nullcontext()
        activity = _IdlenessWatch(model)
        with changes.checked(task, model, work), own_generators, watch, Meter(device) as epochs_meter:
            metrics = loop.run(dataset, num_examples, work.progress)
        if evidence:
            evidence.note_generators(seeds.global_states())

        activity.after_training()
        model.zero_grad()  # frees gradients, which are as large as the model
        for hook in work.hooks:
            hook.after_training(model, loop.steps)
        update = parameters.update(model, work.arrays)
        is_idle = activity.is_idle(update, loop, work)
    report = LoopReport(
        device=device.type,
        precision=loop.precision,
        micro_batch_size=loop.micro_batches.size,
        out_of_memory=loop.micro_batches.halvings,
        peak_memory_bytes=total_meter.peak_memory_bytes,
        samples_per_s=round(loop.num_seen / epochs_meter.wall_s, 3),
        wall_s=round(total_meter.wall_s, 6),
        energy_j=total_meter.energy_j,
        cpu_s=total_meter.cpu_s,
    )
    report = _of_all_ranks(report) if rank_processes.current() else report
    return TrainResult(
        update, num_examples, metrics, report, work.effort, num_drawn=loop.num_drawn, weight=weight, is_idle=is_idle
    )


class _IdlenessWatch:
    """Notes whether a training reaches a model's parameters, also if their values stay the same."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._marks = self._current_marks()
        self._has_gradients = False

    def after_training(self) -> None:
        """Look at the gradients, before they are freed."""
        self._has_gradients = any(parameter.grad is not None for parameter in self._model.parameters())

    def is_idle(self, update: Arrays, loop: Loop, work: Work) -> bool:
        """Return ``TrainResult.is_idle``. Buffers do not count, because they change without an optimiser."""
        names = [name for name, _ in self._model.named_parameters() if name in update] or list(update)
        if any(update[name].any() for name in names) or loop.is_warming_up or not work.training.learning_rate:
            return False
        is_written = self._current_marks() != self._marks
        if work.site.round > 1:  # the model may have converged, unless the task's code has left it alone
            return loop.may_replace_weights and not (is_written or self._has_gradients)
        return not (loop.may_replace_weights and is_written)  # the task's own schedule may start at 0

    def _current_marks(self) -> list[int]:
        """Torch counts the writes to each tensor, except for those through ``data``."""
        tensors: list[Tensor] = [*self._model.parameters()] or [*self._model.buffers()]
        return [0 if tensor.is_inference() else tensor._version for tensor in tensors]


def _with_settings(work: Work, **settings: Any) -> Work:
    return dataclasses.replace(work, training=dataclasses.replace(work.training, **settings))


def _scaled_by_effort(work: Work, dataset: Any) -> Work:
    """Apply the effort to the number of batches, and replace it with its value after rounding to whole batches."""
    if work.effort == 1:
        return work
    per_epoch = epoch_examples(dataset, work.training.batch_size)
    scaled = work.training.times(work.effort, per_epoch)
    effort = num_steps(scaled, per_epoch) / num_steps(work.training, per_epoch)
    return dataclasses.replace(work, training=scaled, effort=effort)


def _of_all_ranks(own: LoopReport) -> LoopReport:
    """Return a report with the energy and CPU time of all ranks, and the largest peak memory."""
    from fl.tasks.trainer.replica import gather

    reports = gather(own)
    return dataclasses.replace(
        own,
        out_of_memory=max(it.out_of_memory for it in reports),
        peak_memory_bytes=max(it.peak_memory_bytes for it in reports),
        energy_j=None if own.energy_j is None else sum(it.energy_j or 0.0 for it in reports),
        cpu_s=sum(it.cpu_s or 0.0 for it in reports),
    )
