"""Trains with a task's own ``fit``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.data.loading import loaders
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.trainer import Feature, Obstacle, Progress, Work
from fl.tasks.trainer.epochs import num_steps
from fl.tasks.trainer.loops.base import Loop
from fl.tasks.trainer.workers.torch_workers import torch_workers_allowed

if TYPE_CHECKING:
    import torch
    from torch import nn


_CAUSE = "the task has its own fit method"


class OwnFit(Loop):
    """Calls ``fit``, which is assumed to follow ``training``, including its ``proximal_mu``."""

    may_use_lightning_trainer = True
    may_replace_weights = True

    def __init__(
        self, task: Task, model: nn.Module, work: Work, device: torch.device, corrections: Sequence[TrainingHook]
    ) -> None:
        if corrections:
            raise TaskError(
                f"{type(corrections[0]).__name__} corrects the gradient of each step, but the task "
                f"{type(task).__name__} trains with its own fit method",
                hint="remove fit to use the built-in training loop, or choose another method",
                public=True,
            )
        super().__init__(task, model, work, device, corrections)

    @classmethod
    def obstacles(cls, task: Task, model: nn.Module | None) -> dict[Feature, Obstacle]:
        return {
            Feature.GRADIENT_HOOKS: Obstacle(_CAUSE, "remove that method"),
            Feature.BUILT_IN_OPTIMISER: Obstacle(_CAUSE, "remove it, or use another strategy"),
            Feature.DATA_PARALLEL: Obstacle(_CAUSE),
            Feature.VECTORISED: Obstacle("the task has a custom training loop"),
        }

    def run(self, dataset: Any, num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Call ``fit`` and return its metrics."""
        training = self._training
        with torch_workers_allowed():
            measured = self._task.fit(self._model, loaders.source_of(dataset), training, self._seed % 2**32)
        self.steps = epoch_batches = num_steps(training, num_examples)
        self.num_seen = min(training.epochs * num_examples, epoch_batches * training.batch_size)
        if progress:
            progress(epoch_batches, epoch_batches)
        try:
            return {str(name): float(value) for name, value in measured.items()}
        except (AttributeError, TypeError, ValueError) as err:
            raise TaskError(
                "the task's fit method did not return a mapping from names to numbers",
                hint='end it with return {"loss": loss}',
                public=True,
            ) from err
