"""The interface of a personalisation method, and the local training that the methods build on."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING

from fl.arrays import F32, Arrays
from fl.tasks.base import Site, Task
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer import integer_buffers, loop, parameters

if TYPE_CHECKING:
    from torch import nn


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LocalTraining:
    """The arguments of one local training; see ``fl.tasks.trainer.loop.train``."""

    task: Task
    arrays: Arrays
    site: Site
    training: TrainingConfig
    seed: int
    effort: float = 1.0
    on_result: Callable[[loop.TrainResult], None] | None = dataclasses.field(default=None, kw_only=True)
    """Called after each training."""

    def run(
        self, start: Arrays, keep: Collection[str] | None, hooks: Sequence[TrainingHook] = ()
    ) -> tuple[loop.TrainResult, dict[str, F32]]:
        """Train, and return the result and a copy of some of the trained tensors.

        Args:
            start: Tensors that replace those of the global model before training.
            keep: The tensors to copy; ``None`` for all that are not frozen.
            hooks: Hooks in the training loop.
        """
        snapshot = _Snapshot(self.task, keep)
        result = loop.train(
            self.task,
            self.arrays,
            self.site,
            self.training,
            seed=self.seed,
            effort=self.effort,
            hooks=(*hooks, snapshot),
            local=start,
        )
        if self.on_result:
            self.on_result(result)
        return result, snapshot.arrays

    def for_personalised_model(self) -> LocalTraining:
        """Return a copy with the hyperparameters of ``[personalisation]``, and without FedProx's term."""
        config, training = self.training.personalisation, self.training
        assert config
        epochs, learning_rate = config.epochs or training.epochs, config.learning_rate or training.learning_rate
        training = dataclasses.replace(training, epochs=epochs, learning_rate=learning_rate, proximal_mu=0.0)
        if config.learning_rate:
            training = dataclasses.replace(training, own_rate=None)
        return dataclasses.replace(self, training=training)


class Method:
    """A personalisation method. The defaults are those of a run without one, whose task may have local tensors."""

    def local_tensors(self, task: Task, model: nn.Module, shared: Sequence[str]) -> Collection[str]:
        """Return the ``shared`` tensors of a fresh model that stay local instead.

        Raises:
            TaskError: If the method cannot be used with this task.
        """
        return ()

    def epochs_after_update(self, work: LocalTraining) -> int:
        """Return how many epochs ``after_update`` trains, for the request's progress."""
        return 0

    def after_update(self, work: LocalTraining) -> None:
        """Do any further work of a round, after the site has computed its update."""

    def personalised_tensors(self, work: LocalTraining, local: Arrays) -> Arrays | None:
        """Return the tensors in which the site's model differs from the final global one; ``None`` if it has none.

        Args:
            work: A training that would start from the final global model.
            local: The site's local tensors; empty if it has none.
        """
        return local or None


class _Snapshot(TrainingHook):
    def __init__(self, task: Task, names: Collection[str] | None) -> None:
        self._task, self._names = task, names
        self.arrays: dict[str, F32] = {}

    def after_training(self, model: nn.Module, steps: int) -> None:
        names = self._names
        if names is None:
            names = [*parameters.trained_tensors(self._task, model), *integer_buffers.shared(self._task, model)]
        self.arrays = parameters.snapshot(model, names)
