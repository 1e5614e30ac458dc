"""The optimisers of the ``[training]`` table: bit-identical to torch's, without importing its compiler."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn, optim

from fl.tasks import TrainingConfig, create

STEPS = 5


def _model() -> nn.Sequential:
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(4, 5), nn.Tanh(), nn.Linear(5, 5), nn.Linear(5, 2))
    model[2].requires_grad_(requires_grad=False)
    return model


def _trained(model: nn.Sequential, optimiser: Any) -> list[float]:
    inputs = torch.randn(3, 4, generator=torch.Generator().manual_seed(2))
    for step in range(STEPS):
        optimiser.zero_grad()
        outputs = model[:-1](inputs) if step == 1 else model(inputs)  # now and then a layer takes no part
        outputs.square().sum().backward()
        optimiser.step()
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


@pytest.mark.parametrize(
    ("training", "theirs"),
    [
        ({"momentum": 0.0}, lambda of: optim.SGD(of, lr=0.1)),
        ({"weight_decay": 0.01}, lambda of: optim.SGD(of, lr=0.1, momentum=0.9, weight_decay=0.01)),
        ({"optimiser": "adam", "weight_decay": 0.01}, lambda of: optim.Adam(of, lr=0.1, weight_decay=0.01)),
        ({"optimiser": "adamw", "weight_decay": 0.01}, lambda of: optim.AdamW(of, lr=0.1, weight_decay=0.01)),
    ],
    ids=["sgd", "momentum and decay", "adam", "adamw"],
)
def test_a_model_learns_what_torchs_own_optimiser_teaches_it(training: dict[str, Any], theirs: Any) -> None:
    mine, other = _model(), _model()
    config = TrainingConfig(learning_rate=0.1, **training)
    optimiser = create("digits", {}).optimiser(mine.parameters(), config)
    assert _trained(mine, optimiser) == _trained(other, theirs(other.parameters()))
