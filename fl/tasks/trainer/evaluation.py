"""Measures a model on a dataset: with the task's ``evaluate``, a module's ``validation_step``, or batch by batch."""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fl import disclosure
from fl.data import data_warnings
from fl.errors import FaultError
from fl.metrics import combining, example_parts, pooled
from fl.tasks.base import Task, uses_training_step
from fl.tasks.data import batches
from fl.tasks.data.loading import dtypes, loaders
from fl.tasks.interface import opt_in
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime import memory
from fl.tasks.trainer import lightning_module, loops
from fl.tasks.trainer.measurements import LossAndMetrics, Measurement
from fl.tasks.trainer.workers.torch_workers import torch_workers_allowed
from fl.tasks.user_code import code

if TYPE_CHECKING:
    import torch
    from torch import nn

SUMMED_LOSS = (
    "the loss is a sum over a batch, so evaluations divide it by the number of examples; training does not, and its "
    'gradients differ with micro-batches or several GPUs; use reduction="mean"'
)

Measured = tuple[dict[str, float], dict[str, float]]
"""The metrics of the examples, and the sums from which ``fl.metrics.combining`` computes those of all sites."""


class Evaluation:
    """One evaluation of a model that is on its device, without gradients. ``epoch`` opens the dataset's batches."""

    def __init__(
        self, task: Task, model: nn.Module, training: TrainingConfig, device: torch.device, epoch: Callable[[], Any]
    ) -> None:
        self._task = task
        self._model = model
        self._training = training
        self._device = device
        self._epoch = epoch
        self._steps_may_fail = loops.select(task, model).may_use_lightning_trainer
        self._last: LossAndMetrics | None = None
        self._convert = dtypes.Converter(model)
        self._micro_batches = memory.MicroBatches(training.batch_size, device)

    def run(self, dataset: Any) -> Measured:
        """Measure the dataset. The built-in loop adds any of ``evaluation.metrics`` that ``evaluate`` does not."""
        names = self._training.metrics or ()
        metrics, sums = self._measure(dataset, names)
        return metrics | pooled.values(names, sums) | (self._last.ranking if self._last else {}), sums

    def _measure(self, dataset: Any, names: Sequence[str]) -> Measured:
        has_own_evaluation = opt_in.uses(self._task, "evaluate")
        if isinstance(dataset, loaders.Batched) and (examples := example_parts.current()):
            _note_order(examples, dataset, has_own_evaluation=has_own_evaluation)
        if not has_own_evaluation:
            return self._built_in(names)
        source = loaders.source_of(dataset)
        with torch_workers_allowed():
            means, sums = opt_in.evaluate(self._task, self._model.eval(), source, len(dataset), names)
        if missing := [name for name in names if f"{name}/above" not in sums]:
            # The markers and other ratios belong to metrics that ``evaluate`` replaces.
            added = self._built_in(missing)[1]
            sums |= {key: value for key, value in added.items() if key.rpartition("/")[0] in ("", *missing)}
        return means, sums

    def _built_in(self, names: Sequence[str]) -> Measured:
        if not uses_training_step(self._task, self._model):
            return self._with_loss(self._task.loss, names)
        try:
            return self._with_steps(names)
        except Exception as err:  # a module that is written for the Trainer in fit may need anything of it
            if not self._steps_may_fail or memory.is_out_of_memory(err) or isinstance(err, FaultError):
                raise
            raise FaultError(
                f"the LightningModule cannot be evaluated without a Trainer ({disclosure.redact_error(err)})",
                hint="give the task an evaluate method",
                public=True,
            ) from err

    def _measured(self, names: Sequence[str]) -> LossAndMetrics:
        precision = "bfloat16" if self._training.precision == "bfloat16" else "float32"
        model = self._model.eval()
        is_replaced = opt_in.uses(self._task, "evaluate")
        self._last = LossAndMetrics(
            self._task, model, self._device, precision, names=names, with_all_ratios=not is_replaced
        )
        return self._last

    def _with_steps(self, names: Sequence[str]) -> Measured:
        measured = self._measured(names)
        steps = lightning_module.Steps(
            self._task, self._model, self._training, self._device, measured, is_checked=not self._steps_may_fail
        )
        with steps.attached("validate"):
            with self._epoch() as loader:
                first = next(loader)
                steps.validate(itertools.chain([first], loader))
            means, sums = measured.result()
            is_sum = _is_sum(self._task, steps.loss_of, first, batches.size(first))
        if is_sum:
            data_warnings.warn(SUMMED_LOSS, public=SUMMED_LOSS)
            means["loss"] = measured.loss_per_example()
        logged = steps.evaluation(first)
        return logged.apply(means), sums | combining.markers(logged.not_means, logged.of_batches)

    def _with_loss(self, function: Callable[..., Any], names: Sequence[str]) -> Measured:
        measured = self._measured(names)

        def loss(batch: Any) -> Any:
            part = batches.to(self._convert(batch), self._device)
            return measured.loss(part, compute=lambda: function(self._model, *part))

        def measure(batch: Any) -> list[Measurement]:
            pieces: list[Measurement] = []

            def piece(start: int, stop: int) -> None:
                def loss_of(place: int) -> Any:
                    return loss(batches.slice_batch(batch, start + place, start + place + 1))

                loss(batches.slice_batch(batch, start, stop))
                pieces.append(measured.measure(stop - start, loss_of=loss_of))

            self._convert.attempt(lambda: self._micro_batches.run(batches.size(batch), start=pieces.clear, piece=piece))
            return pieces

        first = None
        with self._epoch() as loader:
            for batch in loader:
                first = first or batch
                measured.record(measure(batch))
        means, sums = measured.result()
        count = min(batches.size(first), self._micro_batches.size)
        if not code.is_built_in(self._task.loss) and _is_sum(self._task, loss, first, count):
            data_warnings.warn(SUMMED_LOSS, public=SUMMED_LOSS)
            means["loss"] = measured.loss_per_example()
        return means, sums


def _note_order(examples: example_parts.Examples, dataset: loaders.Batched, *, has_own_evaluation: bool) -> None:
    """Record how the order of a loader differs from that of its dataset, in which the task names its patients."""
    if dataset.groups is not None:
        places = {row: place for place, row in enumerate(dataset.rows)}
        examples.places_N = np.array([places[row] for group in dataset.groups for row in group], np.int64)
    # Only a task's own evaluation follows the loader's sampler.
    is_loader = hasattr(dataset.source, "sampler")
    examples.is_shuffled = has_own_evaluation and is_loader and (dataset.is_shuffled or dataset.draw is not None)


def _is_sum(task: Task, loss: Callable[[Any], Any], batch: Any, count: int) -> bool:
    """Whether a loss is a sum over the examples, judged on the first ``count`` of a batch.

    A sum doubles if each example is given twice, and any mean stays the same. Only half of the examples are doubled,
    so that no more memory is needed than for a batch. Call this after measuring, because it runs the model again.
    """
    if count < 2:
        return False
    first = range(count // 2)
    last = range(count // 2, count)

    def loss_of(*parts: range) -> float:
        return abs(float(loss(batches.select(batch, list(itertools.chain(*parts))))))

    def is_close(value: float, expected: float) -> bool:
        return math.isclose(value, expected, rel_tol=0.05)  # a sum may include a small penalty on the weights

    def is_plainly_a_mean() -> bool:
        """Decide the usual case with two examples, because a large model takes long for a batch."""
        with contextlib.suppress(Exception):
            single = loss_of(first[:1])
            pair = loss_of(first[:2])
            doubled = loss_of(first[:2], first[:2])
            # If both examples add nothing to a sum, only its penalty is left, which does not double either.
            depends_on_examples = not math.isclose(single, pair, rel_tol=1e-3)
            return depends_on_examples and math.isclose(doubled, pair, rel_tol=1e-4)
        return False

    with contextlib.suppress(Exception), _restoring_state(task):  # a loss that needs its whole batch may raise anything
        if is_plainly_a_mean():
            return False
        for _ in range(2):  # a random mean can look like a sum once
            half = loss_of(first)
            # The range is wide, because the noise of a random loss differs between the two calls.
            if not 1.5 * half < loss_of(first, first) < 2.5 * half:
                return False
            # Duplicates add log 2 to a contrastive loss or to Cox's, which can double it by chance.
            if not is_close(loss_of(first, last), half + loss_of(last)):
                return False
        return True
    return False


@contextlib.contextmanager
def _restoring_state(task: Task) -> Iterator[None]:
    """Undo changes to a task's variables and its own generators, because a training may follow in the same request.

    The model and the global generators need no care: an evaluation has its own.
    """
    from fl.tasks.user_code.snapshots.first_state import TaskSnapshot  # imports torch

    before = None
    with contextlib.suppress(Exception):  # a task's objects may raise anything when they are inspected
        before = TaskSnapshot(task)
    try:
        yield
    finally:
        if before:
            with contextlib.suppress(Exception):
                before.undo_variables()
