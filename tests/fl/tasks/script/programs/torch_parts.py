import itertools

import common
import torch
from common import case
from torch import nn
from torch.utils.data import IterableDataset

torch.manual_seed(1)
rows = [(torch.from_numpy(inputs), int(label)) for inputs, label in zip(common.x, common.y, strict=True)]
held_out = [(torch.from_numpy(inputs), int(label)) for inputs, label in zip(common.held_x, common.held_y, strict=True)]


class Net(nn.Module):
    """Its steps depend on a mode, a buffer that the run lacks, and a plain attribute."""

    def __init__(self):
        super().__init__()
        self.first = nn.Linear(3, 8, bias=False)  # the gradient of a bias would be rounding noise, which Adam magnifies
        self.norm = nn.BatchNorm1d(8, momentum=None)
        self.last = nn.Linear(8, 2)
        self.register_buffer("drift", torch.zeros(3), persistent=False)
        self._calls = 0

    def forward(self, inputs):
        if self.training:
            self._calls += 1
            self.drift.data.lerp_(inputs.mean(0), 0.1)
            inputs = inputs * (1 + self._calls % 3 / 10) - self.drift
        return self.last(self.norm(self.first(inputs)).tanh())


class Stream(IterableDataset):
    def __iter__(self):
        return iter(rows)


class Rotating(IterableDataset):
    """Each pass starts elsewhere."""

    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        return iter(rows[3 * self.passes :] + rows[: 3 * self.passes])


class Once(IterableDataset):
    def __init__(self):
        self.source = itertools.cycle(rows[:37])

    def __iter__(self):
        return itertools.islice(self.source, 24)


net = Net()
dataset = {"stream": Stream, "rotating stream": Rotating, "one-shot stream": Once}.get(case.data, lambda: rows)()


def finish():
    net.eval()
    arrays = [tensor.numpy() for tensor in net.state_dict().values() if tensor.is_floating_point()]
    common.finish(arrays, net(torch.from_numpy(common.held_x)).detach())
