"""The baselines of ``training``: read each site's files once, then train and evaluate with FedAvg in one loop.

python baselines.py images|archives|table DIRECTORY ROUNDS BATCH_SIZE
"""

from __future__ import annotations

import copy
import itertools
import sys
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

Examples = tuple[Tensor, Tensor]


def images(site: Path) -> tuple[Examples, Examples]:
    from PIL import Image

    files = sorted(site.glob("*/*.jpg"))
    pixels = np.stack([Image.open(file).convert("RGB").resize((32, 32), Image.Resampling.BILINEAR) for file in files])
    inputs = torch.from_numpy(pixels).permute(0, 3, 1, 2).contiguous() / 127.5 - 1
    return _split(inputs, torch.tensor([int(file.parent.name) for file in files]))


def archives(site: Path) -> tuple[Examples, Examples]:
    def read(name: str) -> Examples:
        with np.load(site / name) as archive:
            return torch.from_numpy(archive["inputs"]).float().div_(16), torch.from_numpy(archive["labels"])

    return read("training.npz"), read("evaluation.npz")


def table(site: Path) -> tuple[Examples, Examples]:
    import pandas as pd

    frame = pd.read_csv(site / "rows.csv")
    labels = torch.tensor(frame.pop("label").to_numpy())
    return _split(torch.tensor(((frame - frame.mean()) / frame.std()).to_numpy(np.float32)), labels)


def _split(inputs: Tensor, labels: Tensor) -> tuple[Examples, Examples]:
    is_held_out = torch.arange(len(labels)) % 5 == 0
    return (inputs[~is_held_out], labels[~is_held_out]), (inputs[is_held_out], labels[is_held_out])


def _model(kind: str, features: int) -> nn.Module:
    if kind != "images":
        return nn.Sequential(nn.Linear(features, 16), nn.ReLU(), nn.Linear(16, 2))
    layers: list[nn.Module] = []
    for width, following in itertools.pairwise([3, 16, 32, 64]):
        layers += [nn.Conv2d(width, following, 3, padding=1), nn.GroupNorm(8, following), nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(64, 2))


def federate(kind: str, directory: Path, rounds: int, batch_size: int) -> None:
    read = {"images": images, "archives": archives, "table": table}[kind]
    sites = [read(site) for site in sorted(directory.iterdir())]
    model = _model(kind, sites[0][0][0].shape[1])
    for _ in range(rounds):
        states = []
        for (inputs, labels), _ in sites:
            local = copy.deepcopy(model)
            optimiser = torch.optim.SGD(local.parameters(), lr=0.01, momentum=0.9)
            for batch in torch.randperm(len(labels)).split(batch_size):
                optimiser.zero_grad()
                nn.functional.cross_entropy(local(inputs[batch]), labels[batch]).backward()
                optimiser.step()
            states.append(local.state_dict())
        model.load_state_dict({name: torch.stack([state[name] for state in states]).mean(0) for name in states[0]})
        with torch.no_grad():
            for _, (inputs, labels) in sites:
                predicted = torch.cat([model(batch).argmax(1) for batch in inputs.split(batch_size)])
                print((predicted == labels).float().mean().item())


if __name__ == "__main__":
    federate(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]))
