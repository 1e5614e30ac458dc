"""What the script and the plain loop share: a CNN of 56,000 parameters for images of 20 × 20 pixels."""

import numpy as np
import torch
from torch import nn


def read(path):
    with np.load(path) as file:
        return torch.from_numpy(file["images"]), torch.from_numpy(file["labels"])


def build():
    torch.manual_seed(0)
    return nn.Sequential(
        *(nn.Conv2d(1, 16, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(800, 64), nn.ReLU(), nn.Linear(64, 10)),
    )


def train_epoch(model, optimiser, images, labels):
    for batch in torch.randperm(len(labels)).split(32):
        optimiser.zero_grad()
        nn.functional.cross_entropy(model(images[batch]), labels[batch]).backward()
        optimiser.step()


@torch.no_grad()
def evaluate(model, images, labels):
    return {"loss": nn.functional.cross_entropy(model(images), labels).item(), "examples": len(labels)}
