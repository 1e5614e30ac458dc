"""FedPer (Arivazhagan et al. 2019, "Federated Learning with Personalization Layers").

The base layers are aggregated, and each site keeps its own top layers. Both are trained together in every round.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from fl.errors import TaskError
from fl.tasks.base import Task
from fl.tasks.interface.hooks import trainable
from fl.tasks.personalisation.base import Method

if TYPE_CHECKING:
    from torch import nn


@dataclasses.dataclass(frozen=True)
class FedPer(Method):
    """Keeps the layers that match ``patterns`` local; without patterns, the last layer with a trainable parameter."""

    patterns: Sequence[str] | None

    def local_tensors(self, task: Task, model: nn.Module, shared: Sequence[str]) -> Collection[str]:
        if self.patterns is None:
            last = [_layer(name) for name in trainable(model) if name in shared][-1:]
            return [name for name in shared if _layer(name) in last]
        for pattern in self.patterns:
            if not any(_matches(name, pattern) for name in shared):
                layers = list(dict.fromkeys(_layer(name) or name for name in shared))
                raise TaskError(
                    f"personalisation.local_layers: {pattern!r} matches no shared tensor of the model",
                    hint=f"its last shared layers are {', '.join(layers[-5:])}",
                    public=True,
                )
        return [name for name in shared if any(_matches(name, pattern) for pattern in self.patterns)]


def _layer(name: str) -> str:
    return name.rpartition(".")[0]


def _matches(name: str, pattern: str) -> bool:
    return fnmatchcase(name, pattern) or fnmatchcase(name, f"{pattern}.*")
