"""Selects a task's trainer."""

from __future__ import annotations

from fl.tasks.base import Task
from fl.tasks.interface.trainer import Trainer
from fl.tasks.trainer.torch_trainer import TorchTrainer


def trainer_of(task: Task) -> Trainer:
    """Return the trainer that a task names, or else that of torch. This runs none of the task's methods."""
    trainer_type: type[Trainer] = getattr(task, "_fedfleet_trainer", TorchTrainer)
    return trainer_type(task)
