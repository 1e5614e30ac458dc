"""Decides whether a torch model's update of zero is a fault; see ``TrainResult.is_idle``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fl.arrays import Arrays

if TYPE_CHECKING:
    from torch import Tensor, nn

    from fl.tasks.interface.trainer import Work
    from fl.tasks.trainer.loops.base import Loop


class Watch:
    """Notes whether a training reaches a model's parameters, also if their values stay the same."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._marks = self._current_marks()
        self._has_gradients = False

    def after_training(self) -> None:
        """Look at the gradients, before they are freed."""
        self._has_gradients = any(parameter.grad is not None for parameter in self._model.parameters())

    def is_idle(self, update: Arrays, loop: Loop, work: Work) -> bool:
        """Judge the update. Buffers do not count, because they change without an optimiser."""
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
