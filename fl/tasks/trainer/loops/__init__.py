"""The three loops that can take the steps of a torch model, and the choice between them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fl.tasks.base import Task, has_fit, uses_training_step
from fl.tasks.trainer.loops.base import Loop
from fl.tasks.trainer.loops.built_in import BuiltInLoop
from fl.tasks.trainer.loops.lightning import LightningLoop
from fl.tasks.trainer.loops.own_fit import OwnFit

if TYPE_CHECKING:
    from torch import nn


def select(task: Task, model: nn.Module | None) -> type[Loop]:
    """Return the loop that trains a task. Only a model shows whether it is a ``LightningModule``."""
    if has_fit(task):
        return OwnFit
    if model is not None and uses_training_step(task, model):
        return LightningLoop
    return BuiltInLoop
