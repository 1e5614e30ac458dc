"""The built-in training loop: it draws a round's batches, and takes an optimiser step for each."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fl import seeding
from fl.data import data_warnings
from fl.errors import TaskError
from fl.system.current_task.task_progress import report_progress
from fl.tasks.base import Task, overrides
from fl.tasks.data import batches
from fl.tasks.data.loading import dtypes, loaders
from fl.tasks.interface.hooks import ProximalTerm, TrainingHook, trainable
from fl.tasks.interface.trainer import Feature, Obstacle, Progress, Work
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.runtime.device import warn_of_unused_gpus
from fl.tasks.trainer import lightning_module, rank_processes
from fl.tasks.trainer.epochs import open_epoch, with_batch_size_of
from fl.tasks.trainer.loops.base import Loop
from fl.tasks.trainer.measurements import LossAndMetrics, Measurement
from fl.tasks.trainer.workers import pool
from fl.tasks.user_code import seeds

if TYPE_CHECKING:
    import torch
    from torch import Tensor, nn
    from torch.utils.data import Dataset

    from fl.tasks.trainer.replica import Replica


SINGLE_EXAMPLE_ERROR = "Expected more than 1 value per channel"
"""The error text of torch's batch normalisation for a batch of one example."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Schedule:
    """The batches of one round."""

    passes: list[Any]
    """The data of each pass. There may be more passes than epochs if a hook repeats the data."""

    epoch_steps: list[int]
    """The number of steps in each epoch."""

    sampling: dict[str, Any]
    """The options with which ``open_epoch`` forms batches; empty if they were drawn in advance."""


def _merge_single_examples(epoch: list[Sequence[int]]) -> None:
    """Merge each batch of one example with the batch before it, in place. The first is merged with the second."""
    for index in reversed(range(1, len(epoch))):
        is_single = len(epoch[index]) == 1
        follows_single_first = index == 1 and len(epoch[0]) == 1
        if is_single or follows_single_first:
            batch = epoch.pop(index)
            epoch[index - 1] = [*epoch[index - 1], *batch]


class BuiltInLoop(Loop):
    """Trains with the task's ``loss`` and ``optimiser``."""

    def __init__(
        self, task: Task, model: nn.Module, work: Work, device: torch.device, corrections: Sequence[TrainingHook]
    ) -> None:
        from fl.tasks.trainer.optimisers import Parameters  # imports torch

        self._replica = _replicate(model, device, self.obstacles(task, model).get(Feature.DATA_PARALLEL))
        super().__init__(task, model, work, device, corrections)
        training = work.training
        weights = class_weights(training, device)
        self._pin_memory = work.pin_memory
        self._measured = LossAndMetrics(task, model, device, self.precision, weights)
        self._optimiser = task.optimiser(Parameters(model), training)
        self._convert = dtypes.Converter(model)
        self._trained = trainable(model)
        lightning_module.refuse_if_ignored(task, model)

    @classmethod
    def obstacles(cls, task: Task, model: nn.Module | None) -> dict[Feature, Obstacle]:
        if overrides(task, "optimiser"):
            return {Feature.BUILT_IN_OPTIMISER: Obstacle("the task has its own optimiser", "remove that method")}
        return {}

    @classmethod
    def adapt(cls, work: Work, dataset: Any) -> Work:
        _warn_of_loader(dataset, work.training)
        hooks = work.hooks
        if work.training.proximal_mu:
            hooks = (*hooks, ProximalTerm(work.training.proximal_mu))
        return dataclasses.replace(work, training=with_batch_size_of(dataset, work.training), hooks=hooks)

    def run(self, dataset: Any, num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Train all epochs, and return the mean metrics of the last one."""
        training = self._training
        is_batched = isinstance(dataset, loaders.Batched)
        if not is_batched and batches.has_single_example_last_batch(
            num_examples, training.batch_size, training.max_batches
        ):
            self._check_single_example(dataset, num_examples)
        order = self._reseed()
        schedule = self._schedule(dataset, num_examples, order)
        total_steps = sum(schedule.epoch_steps)
        steps_before_last_epoch = total_steps - schedule.epoch_steps[-1]

        loader_options: dict[str, Any] = {"pin_memory": self._pin_memory, **schedule.sampling}
        if self._replica:
            self._replica.begin(self._seed, num_examples, total_steps)
            loader_options["replica"] = self._replica
        ranks = rank_processes.current()
        is_first_rank = ranks is None or ranks.rank == 0
        with (
            pool.opened(dataset, self._device, pin_memory=self._pin_memory) as workers,
            self._fitting(schedule.epoch_steps),
        ):
            if workers:
                loader_options["workers"] = workers
            for data in schedule.passes:
                with open_epoch(data, training.batch_size, self._device, **loader_options) as loader:
                    for batch in loader:
                        if self.steps == total_steps:  # the last pass over repeated data may be partial
                            break
                        self._step(batch, measure=self.steps >= steps_before_last_epoch)
                        if is_first_rank:
                            report_progress(self.steps / total_steps)
                        if progress:
                            progress(self.steps, total_steps)
        return self._finish()

    def _fitting(self, epoch_steps: list[int]) -> contextlib.AbstractContextManager[None]:
        """Return a context that encloses all steps, for epochs with these numbers of batches."""
        return contextlib.nullcontext()

    def _reseed(self) -> torch.Generator:
        """Seed torch, so that training does not depend on how the model was built. Return the shuffling generator."""
        import torch

        seeds.seed_torch(self._seed, with_gpus=self._device.type != "cpu")
        order = torch.Generator()
        seeds.seed_generator(order, seeding.derive(self._seed, "order"))
        return order

    def _schedule(self, dataset: Any, num_examples: int, order: torch.Generator) -> _Schedule:
        """Divide the round into passes over the data."""
        training = self._training
        repeats = any(hook.repeats_data for hook in self._corrections)
        if isinstance(dataset, loaders.Batched):
            plan = self._plan(dataset, order, repeats=repeats)
            passes = [dataclasses.replace(dataset, groups=epoch) for epoch in plan]
            return _Schedule(passes=passes, epoch_steps=[len(epoch) for epoch in plan], sampling={})

        allow_single = self.micro_batches.allow_single
        steps_per_pass = batches.num_batches(num_examples, training.batch_size, training.max_batches)
        if not allow_single:  # the last example joins the batch before it
            steps_per_pass -= 1
        steps_per_epoch = training.max_batches if repeats and training.max_batches else steps_per_pass
        num_passes = math.ceil(training.epochs * steps_per_epoch / steps_per_pass)
        return _Schedule(
            passes=[dataset] * num_passes,
            epoch_steps=[steps_per_epoch] * training.epochs,
            sampling={"shuffle": order, "at_most": training.max_batches, "allow_single": allow_single},
        )

    def _plan(self, data: loaders.Batched, order: torch.Generator, *, repeats: bool) -> list[list[Sequence[int]]]:
        """Draw the batches of all epochs in advance, because a sampler decides their number and sizes."""
        plan = []
        for _ in range(self._training.epochs):
            plan.append(self._draw_epoch(data, order, repeats=repeats))
        if any(len(batch) == 1 for epoch in plan for batch in epoch):
            self._check_single_example(loaders.head(data), len(data))
        if not self.micro_batches.allow_single:
            for epoch in plan:
                _merge_single_examples(epoch)
        largest_batch_size = max(len(batch) for epoch in plan for batch in epoch)
        self.micro_batches.size = max(self._training.batch_size, largest_batch_size)
        self.num_drawn = len({row for epoch in plan for batch in epoch for row in batch})
        return plan

    def _draw_epoch(self, data: loaders.Batched, order: torch.Generator, *, repeats: bool) -> list[Sequence[int]]:
        """Draw the rows of one epoch's batches. With ``repeats``, draw until there are ``training.max_batches``."""
        training = self._training
        min_batches = training.max_batches if repeats and training.max_batches else 1
        epoch: list[Sequence[int]] = []
        while len(epoch) < min_batches:
            drawn = data.index_batches(training.batch_size, order)
            if not drawn:
                hint = "lower its batch_size, or leave drop_last out"
                raise TaskError("the DataLoader yields no batch", hint=hint, public=True)
            epoch += drawn
        is_ordered = not (data.draw or (data.is_shuffled and data.groups is None))
        if is_ordered and len(epoch) > (training.max_batches or len(epoch)):  # otherwise the later rows never count
            import torch

            start = int(torch.randint(len(epoch), (), generator=order))
            epoch = epoch[start:] + epoch[:start]
        return epoch[: training.max_batches]

    def _finish(self) -> dict[str, float]:
        """Free the training state, and return the last epoch's metrics, averaged over all ranks."""
        del self._optimiser  # it may be as large as the model, and the update needs the memory
        metrics = self._measured.result()[0]
        replica = self._replica
        self._replica = None
        if replica:
            replica.check_buffers()
            num_measured = sum(count for count, _ in self._measured.means)
            return replica.mean(metrics, num_measured)
        return metrics

    def _check_single_example(self, dataset: Dataset[Any], num_examples: int) -> None:
        """Test whether the model accepts a batch of one example, which batch normalisation does not.

        Raises:
            TaskError: If it does not, and there is no other batch to merge the example into.
        """
        import torch

        originals = [buffer.clone() for buffer in self._model.buffers()]
        try:
            with deterministic(0, self._device, self._training.cpu_threads), torch.no_grad():
                single_batch = next(batches.batches(loaders.head(dataset), 1))
                self._convert.attempt(
                    lambda: self._measured.loss(batches.to(self._convert(single_batch), self._device))
                )
            return
        except ValueError as err:
            if SINGLE_EXAMPLE_ERROR not in str(err):
                return  # unrelated to the batch size; training will raise it again
        finally:
            with torch.no_grad():
                for buffer, before in zip(self._model.buffers(), originals, strict=True):
                    buffer.copy_(before)
        if num_examples == 1 or self._training.batch_size == 1:
            cause = "training.batch_size is 1" if num_examples > 1 else "this site has one example"
            raise TaskError(
                f"the model cannot train on a batch of one example, but {cause}",
                hint="batch normalisation needs at least two; group normalisation does not",
                public=True,
            )
        self.micro_batches.allow_single = False

    def _step(self, batch: Any, *, measure: bool) -> None:
        """Take one optimiser step, and record its metrics if ``measure`` is set."""
        import torch

        num_examples = batches.size(batch)
        counted, total = self._replica.next_batch() if self._replica else (num_examples, num_examples)
        self.num_seen += total
        self.steps += 1
        pieces: list[Measurement] = []
        buffers_before = [buffer.clone() for buffer in self._model.buffers()]

        def start() -> None:
            pieces.clear()
            self._optimiser.zero_grad()
            with torch.no_grad():
                for buffer, before in zip(self._model.buffers(), buffers_before, strict=True):
                    buffer.copy_(before)

        def piece(start: int, stop: int) -> None:
            part = batches.to(self._convert(batches.slice_batch(batch, start, stop)), self._device)
            weight = (stop - start) / total if counted else 0.0
            if self._replica:
                self._replica.backward(lambda: self._measured.loss(part), weight)
            else:
                torch.autograd.backward(self._measured.loss(part) * weight)
            if measure and counted:
                pieces.append(self._measured.measure(stop - start))

        self._convert.attempt(lambda: self.micro_batches.run(num_examples, start=start, piece=piece))
        if self._replica:
            self._replica.average_gradients()
        self._correct_gradients()
        self._optimiser.step()
        self._measured.record(pieces)

    def _correct_gradients(self) -> None:
        import torch

        if self._corrections or self._training.max_gradient_norm is not None:
            from fl.tasks.trainer.optimisers import dense_gradients  # imports torch

            with dense_gradients(self._trained.values()):
                for hook in self._corrections:
                    hook.correct_gradients(self._trained)
                if self._training.max_gradient_norm is not None:
                    torch.nn.utils.clip_grad_norm_(self._trained.values(), self._training.max_gradient_norm)


def class_weights(training: TrainingConfig, device: torch.device) -> Tensor | None:
    """Return the class weights as a tensor of shape ``(C,)``, or ``None`` if classes are unweighted.

    Raises:
        TaskError: If they are ``balanced``, but the server has not replaced that with numbers.
    """
    import torch

    if training.class_weights == "balanced":
        raise TaskError("training.class_weights is balanced, but the classes have not been counted", public=True)
    return None if training.class_weights is None else torch.tensor(training.class_weights, device=device)


def _warn_of_loader(dataset: Any, training: TrainingConfig) -> None:
    """Report what is ignored because of a ``DataLoader``, and what a resumed run cannot repeat."""
    if not isinstance(dataset, loaders.Batched):
        return
    warnings = list(dataset.warnings)
    if dataset.batch_size and training.batch_size not in (dataset.batch_size, TrainingConfig().batch_size):
        warnings.append("training.batch_size is ignored, because the DataLoader has its own; pass its dataset instead")
    for warning in warnings:
        data_warnings.warn(warning, public=warning)


def _replicate(model: nn.Module, device: torch.device, obstacle: Obstacle | None) -> Replica | None:
    """Return this rank's replica of the model; ``None`` if this process trains alone."""
    if (ranks := rank_processes.current()) is None:
        warn_of_unused_gpus(device)
        return None
    from fl.tasks.trainer import replica

    reason = obstacle.cause if obstacle else replica.obstacle(model)
    if reason:
        ranks.dismiss(reason)
        return None
    return replica.Replica(ranks, model, device)
