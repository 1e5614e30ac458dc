"""A researcher's own task: heart disease from ten clinical measurements."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fl import Task

TYPICAL = (53, 0.8, 3, 132, 220, 0.2, 0.6, 139, 0.4, 0.9)
SPREAD = (9, 0.4, 1, 19, 94, 0.4, 0.8, 26, 0.5, 1.1)


def network():
    model = nn.Sequential(nn.Linear(10, 16), nn.Tanh(), nn.Linear(16, 2))
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -0.3, 0.3, generator=generator)
    return model


def read_table(file):
    rows = np.loadtxt(file, delimiter=",", skiprows=1)
    features = (rows[:, :-1] - TYPICAL) / SPREAD
    return torch.tensor(features, dtype=torch.float32), torch.tensor(rows[:, -1] > 0).long()


@dataclass(frozen=True)
class Heart(Task):
    def model(self):
        return network()

    def train_data(self, site):
        return TensorDataset(*read_table(site.data_dir / "train.csv"))

    def evaluation_data(self, site):
        return TensorDataset(*read_table(site.data_dir / "test.csv"))
