"""The workload as a script: ``script.py DATA WAIT_S``. Like the task, it starts each round with a new optimiser."""

import sys
from pathlib import Path

import torch
from fedfleet_script import report, rounds
from torch.nn.functional import cross_entropy
from workload import LEARNING_RATE, Net, loader


def main(data: str, wait_s: str) -> None:
    net = Net(float(wait_s))
    training = loader(Path(data), "training")
    held_out = loader(Path(data), "evaluation")

    @torch.no_grad()
    def evaluate() -> dict[str, torch.Tensor]:
        logits, labels = zip(*((net(images), labels) for images, labels in held_out), strict=True)
        return {"logits": torch.cat(logits), "labels": torch.cat(labels)}

    for _ in rounds(net, examples=len(training.dataset), evaluate=evaluate, alone=1):
        optimiser = torch.optim.SGD(net.parameters(), lr=LEARNING_RATE, momentum=0.9)
        for images, labels in training:
            optimiser.zero_grad()
            loss = cross_entropy(net(images), labels)
            loss.backward()
            optimiser.step()
            report(loss=loss)


if __name__ == "__main__":
    main(*sys.argv[1:])
