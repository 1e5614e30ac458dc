"""A task whose options switch on a frozen base, buffers, site state and loader workers."""

import dataclasses

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset

from fl.tasks import Task, current_site


class Rows(Dataset):
    def __init__(self, path):
        self.inputs = torch.from_numpy(np.load(path))

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index], self.inputs[index, :3].argmax()


class Scale(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.register_buffer("factor", torch.linspace(0.5, 2, size))
        self.register_buffer("order", torch.arange(size).flip(0), persistent=False)

    def forward(self, inputs):
        return self.factor * inputs.index_select(-1, self.order)


@dataclasses.dataclass(frozen=True)
class Combined(Task):
    frozen_base: bool = False
    buffers: str = "none"
    site_state: bool = False
    loader_workers: int = 0

    def model(self):
        layer = {"none": nn.Identity, "constant": Scale, "statistics": nn.BatchNorm1d}[self.buffers]
        base = nn.Sequential(nn.Linear(4, 6), layer(6), nn.Tanh())
        return nn.Sequential(base.requires_grad_(not self.frozen_base), nn.Linear(6, 3))

    def role(self, name, tensor):
        return "frozen" if self.frozen_base and name.startswith("0.") else "shared"

    def train_data(self, site):
        return DataLoader(Rows(site.data_dir / "train.npy"), 8, shuffle=True, num_workers=self.loader_workers)

    def evaluation_data(self, site):
        return DataLoader(Rows(site.data_dir / "test.npy"), 8, num_workers=self.loader_workers)

    def loss(self, model, inputs, targets):
        loss = nn.functional.cross_entropy(model(inputs), targets)
        if not (self.site_state and model.training):
            return loss
        state = current_site().state
        steps = (state.get("steps") or {"count": np.zeros(1)})["count"] + 1
        state.put("steps", {"count": steps})
        return loss / float(steps[0])
