"""What the torch trainer asks of the loop that takes a round's steps."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Literal

from fl.tasks.base import Task
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.trainer import Feature, Obstacle, Progress, Work
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime import memory
from fl.tasks.runtime.device import choose_precision

if TYPE_CHECKING:
    import torch
    from torch import nn


class Loop(abc.ABC):
    """The steps of one local training. The class methods apply before an instance exists.

    Attributes:
        steps: The number of optimiser steps so far.
        num_seen: The number of examples in those steps.
        num_drawn: See ``TrainResult.num_drawn``.
        is_warming_up: Whether a scheduler starts the run at the rate 0, so that an update of zero is expected.
    """

    may_use_lightning_trainer = False
    """Whether the task may run a module in Lightning's ``Trainer``, so that its steps need not work without one."""

    may_replace_weights = False
    """Whether the task's code takes the steps, so that every round checks the weights from which it starts."""

    def __init__(
        self, task: Task, model: nn.Module, work: Work, device: torch.device, corrections: Sequence[TrainingHook]
    ) -> None:
        self.precision = _precision(task, work.training, device)
        self.micro_batches = memory.MicroBatches(work.training.batch_size, device)
        self.steps = 0
        self.num_seen = 0
        self.num_drawn: int | None = None
        self.is_warming_up = False
        self._task = task
        self._model = model
        self._training = work.training
        self._seed = work.seed
        self._device = device
        self._corrections = corrections

    @classmethod
    @abc.abstractmethod
    def obstacles(cls, task: Task, model: nn.Module | None) -> dict[Feature, Obstacle]:
        """Return the features that this loop cannot provide for a task."""

    @classmethod  # noqa: B027  # most loops take any model
    def check_model(cls, task: Task, model: nn.Module) -> None:
        """Raise a ``TaskError`` before a run if the loop cannot train a new model, which it may modify."""

    @classmethod
    def adapt(cls, work: Work, dataset: Any) -> Work:
        """Return the work with the settings and hooks that this loop uses for a dataset."""
        return work

    @classmethod
    def set_mode(cls, model: nn.Module) -> None:
        """Put a loaded model in the mode in which its training starts."""
        model.train()

    @abc.abstractmethod
    def run(self, dataset: Any, num_examples: int, progress: Progress | None) -> dict[str, float]:
        """Train all epochs, and return the mean metrics of the last one."""


def _precision(task: Task, training: TrainingConfig, device: torch.device) -> Literal["float32", "bfloat16"]:
    """Resolve ``training.precision``. ``auto`` is float32 unless the task is known to train as well in bfloat16."""
    owner = getattr(task.with_options, "__self__", task)  # also behind a simulation's wrapper
    is_known = any(
        cls.__module__ in ("fl.tasks.builtin.images", "fl.tasks.builtin.text") for cls in type(owner).__mro__
    )
    if training.precision == "auto" and not is_known:
        return "float32"
    return choose_precision(training.precision, device)
