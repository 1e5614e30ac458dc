"""Trains a ``LightningModule`` with its own steps and hooks, on the built-in loop's batches."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from fl.tasks.base import Task
from fl.tasks.data import batches
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.trainer import Feature, Obstacle, Work
from fl.tasks.trainer import lightning_module
from fl.tasks.trainer.loops.built_in import BuiltInLoop

if TYPE_CHECKING:
    import torch
    from torch import nn
    from torch.utils.data import Dataset


_CLASS_WEIGHTS = Obstacle(
    "the LightningModule uses its own loss with training.class_weights, which is not supported",
    "leave that key out, and weight the loss in training_step",
)


class LightningLoop(BuiltInLoop):
    """Passes each batch to ``lightning_module.Steps``."""

    def __init__(
        self, task: Task, model: nn.Module, work: Work, device: torch.device, corrections: Sequence[TrainingHook]
    ) -> None:
        super().__init__(task, model, work, device, corrections)
        self._module = lightning_module.Steps(task, model, work.training, device, self._measured)
        # The checks before this training could not recognise the module if only ``model`` imports Lightning.
        obstacles = self.obstacles(task, model)
        for hook in corrections:
            if isinstance(hook, TrainingHook):  # any object with its public methods works as a hook
                hook._check_loop(obstacles)
        if work.training.class_weights:
            raise _CLASS_WEIGHTS.as_error()

    @classmethod
    def obstacles(cls, task: Task, model: nn.Module | None) -> dict[Feature, Obstacle]:
        obstacles = super().obstacles(task, model)
        obstacles[Feature.CLASS_WEIGHTS] = _CLASS_WEIGHTS
        obstacles[Feature.DATA_PARALLEL] = Obstacle("the model has its own training_step")
        if lightning_module.has_own_optimiser(task, model):
            obstacles[Feature.BUILT_IN_OPTIMISER] = Obstacle("the model has configure_optimizers", "remove that method")
        return obstacles

    @classmethod
    def check_model(cls, task: Task, model: nn.Module) -> None:
        lightning_module.check(task, model)

    @classmethod
    def set_mode(cls, model: nn.Module) -> None:
        """Do nothing, because Lightning leaves each layer in the mode that its author chose."""

    def _fitting(self, epoch_steps: list[int]) -> contextlib.AbstractContextManager[None]:
        return self._module.fitting(epoch_steps)

    def _check_single_example(self, dataset: Dataset[Any], num_examples: int) -> None:
        """Decide from the layers, because a trial of ``training_step`` could have side effects."""
        from torch.nn.modules.batchnorm import _BatchNorm

        normalises = any(isinstance(layer, _BatchNorm) and layer.training for layer in self._model.modules())
        can_merge = min(num_examples, self._training.batch_size) > 1
        self.micro_batches.allow_single = not (can_merge and normalises)

    def _step(self, batch: Any, *, measure: bool) -> None:
        """Train without micro-batches, because the module's steps and hooks may have side effects."""
        self.num_seen += batches.size(batch)
        self.steps += 1
        self._module.train(batch, self._correct_gradients, measure=measure)

    def _finish(self) -> dict[str, float]:
        self.is_warming_up = self._module.is_warming_up
        logged_metrics = self._module.logged
        del self._module  # frees its optimiser
        return super()._finish() | logged_metrics
