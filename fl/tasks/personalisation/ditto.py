"""Ditto (Li et al. 2021, "Ditto: Fair and Robust Federated Learning Through Personalization", algorithm 1).

The global model ``w`` is trained as usual. In each of its rounds, a site also trains its own model ``v`` on
``loss(v) + λ / 2 * |v - w|**2``, where ``w`` is the model that the round began with. ``v`` starts as the first global
model that the site receives, and is trained on the same batches as ``w``, as in the authors' code.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from fl.arrays import Arrays
from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.interface.hooks import ProximalTerm
from fl.tasks.interface.trainer import Feature
from fl.tasks.personalisation.base import LocalTraining, Method
from fl.tasks.trainer.selection import trainer_of

if TYPE_CHECKING:
    from torch import nn

STATE = "fedfleet.ditto"
DEFAULT_LAMBDA = 0.1


@dataclasses.dataclass(frozen=True)
class Ditto(Method):
    """Trains a personalised model beside the global one; ``weight`` is λ."""

    weight: float | None

    def local_tensors(self, task: Task, model: nn.Module, shared: Sequence[str]) -> Collection[str]:
        if obstacle := trainer_of(task).obstacle(Feature.GRADIENT_HOOKS):
            raise TaskError(
                f'personalisation.method is "ditto", which changes each gradient, but {obstacle.cause}',
                hint=f'{obstacle.hint}, or use the method "finetune"',
                public=True,
            )
        return ()

    def epochs_after_update(self, work: LocalTraining) -> int:
        return work.for_personalised_model().training.epochs

    def after_update(self, work: LocalTraining) -> None:
        import torch

        global_model = {name: torch.tensor(array) for name, array in work.arrays.items()}
        term = ProximalTerm(DEFAULT_LAMBDA if self.weight is None else self.weight, anchor=global_model)
        _, trained = work.for_personalised_model().run(work.site.state.get(STATE) or {}, None, [term])
        work.site.state.put(STATE, trained)

    def personalised_tensors(self, work: LocalTraining, local: Arrays) -> Arrays | None:
        return work.site.state.get(STATE)
