"""Classify handwritten digits. Run by hand, this trains alone: python train.py --data clinics/north"""

import argparse
import functools
from pathlib import Path

import numpy as np
import torch
from fedfleet_script import rounds
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


def read(path):
    with np.load(path) as file:
        return TensorDataset(torch.from_numpy(file["images"]), torch.from_numpy(file["labels"]))


def train_one_epoch(model, loader, optimiser):
    model.train()
    for images, labels in loader:
        optimiser.zero_grad()
        loss = nn.functional.cross_entropy(model(images), labels)
        loss.backward()
        optimiser.step()


@torch.no_grad()
def predict(model, dataset):
    model.eval()
    images, labels = dataset.tensors
    return {"logits": model(images), "labels": labels}


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True)
    parser.add_argument("--epochs", type=int, default=10)
    parser.add_argument("--lr", type=float, default=0.01)
    args = parser.parse_args()

    torch.manual_seed(0)
    train = read(args.data / "train.npz")
    test = read(args.data / "test.npz")
    loader = DataLoader(train, batch_size=32, shuffle=True)
    model = nn.Sequential(nn.Flatten(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimiser = torch.optim.Adam(model.parameters(), lr=args.lr)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimiser, args.epochs)

    validate = functools.partial(predict, model, test)
    for epoch in rounds(model, examples=len(train), keep=[optimiser, scheduler], evaluate=validate, alone=args.epochs):
        train_one_epoch(model, loader, optimiser)
        scheduler.step()
        print(f"epoch {epoch} is done")

    result = validate()
    print(f"accuracy: {(result['logits'].argmax(1) == result['labels']).float().mean():.3f}")


if __name__ == "__main__":
    main()
