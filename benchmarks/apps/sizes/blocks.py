"""A task of any size whose training only adds a constant, so that a round consists of moving its model."""

import time
from dataclasses import dataclass

import torch
from torch import nn
from torch.utils.data import TensorDataset

from fl import Site, Task, TrainingConfig

WIDTH = 500
"""A layer of this width has 1 MB."""
ROWS = 20


class Net(nn.Module):
    def __init__(self, layers: int) -> None:
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(layers))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        return self.layers[0](inputs)


@dataclass(frozen=True)
class Blocks(Task):
    megabytes: int = 100
    wait_s: float = 0.0

    def model(self) -> Net:
        return Net(self.megabytes)

    def train_data(self, site: Site) -> TensorDataset:
        return TensorDataset(torch.ones(ROWS, WIDTH), torch.arange(ROWS))

    def evaluation_data(self, site: Site) -> TensorDataset:
        return TensorDataset(torch.zeros(ROWS, WIDTH), torch.arange(ROWS))

    def fit(self, model: Net, data: TensorDataset, training: TrainingConfig, seed: int) -> dict[str, float]:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter += 0.001
        time.sleep(self.wait_s)
        return {"loss": 0.0}
