"""Trains an autoencoder on windows of healthy pumps. A window that it reconstructs badly raises an alarm."""

import argparse
from pathlib import Path

import numpy as np
import torch
from fedfleet_script import pooled, rounds
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--data", type=Path, required=True)
parser.add_argument("--epochs", type=int, default=100)
args = parser.parse_args()

spring, summer, autumn = (np.load(args.data / f"{season}.npz") for season in ("spring", "summer", "autumn"))
train = torch.tensor(spring["windows"])  # windows, steps, sensors
scale = pooled("scale", mean_and_std=train, groups=spring["pumps"])

size = train.shape[1] * train.shape[2]
model = nn.Sequential(nn.Linear(size, 32), nn.Tanh(), nn.Linear(32, 6), nn.Linear(6, size))
optimiser = torch.optim.Adam(model.parameters(), lr=0.003)


def error(raw):
    """Return each raw window's reconstruction error."""
    inputs = ((raw - scale.mean) / scale.scale).float().flatten(1)
    return (model(inputs) - inputs).square().mean(1)


@torch.no_grad()
def measure(season):
    errors = error(torch.tensor(season["windows"]))
    return {"scores": errors, "labels": season["is_faulty"], "loss": errors, "groups": season["pumps"]}


def save(path):
    return {"scores": error, "example": train[0], "classes": ["normal", "alarm"]}


for _ in rounds(
    model,
    examples=len(train),
    keep=[optimiser],
    evaluate=lambda: measure(summer),
    test=lambda: measure(autumn),
    export=save,
    alone=args.epochs,
):
    for batch in train[torch.randperm(len(train))].split(16):
        optimiser.zero_grad()
        error(batch).mean().backward()
        optimiser.step()
