"""The workload's loops in plain PyTorch, for the limit and the peers: ``plain.py DATA WAIT_S ROUNDS``."""

import sys
import time
from pathlib import Path

import torch
from torch.nn.functional import cross_entropy
from workload import LEARNING_RATE, Net, loader


def train(net: Net, data: Path) -> int:
    """Train one epoch, log its start and end beside ``data``, and return the number of examples."""
    torch.set_num_threads(1)
    batches = loader(data, "training")
    optimiser = torch.optim.SGD(net.parameters(), lr=LEARNING_RATE, momentum=0.9)
    began = time.monotonic()
    net.train()
    for images, labels in batches:
        optimiser.zero_grad()
        cross_entropy(net(images), labels).backward()
        optimiser.step()
    with data.with_suffix(".epochs").open("a") as log:
        log.write(f"{began} {time.monotonic()}\n")
    return len(batches.dataset)


@torch.no_grad()
def evaluate(net: Net, data: Path) -> tuple[float, int]:
    """Return the accuracy and the number of examples."""
    torch.set_num_threads(1)
    batches = loader(data, "evaluation")
    net.eval()
    correct = sum(int((net(images).argmax(1) == labels).sum()) for images, labels in batches)
    return correct / len(batches.dataset), len(batches.dataset)


def main(data: str, wait_s: str, rounds: str) -> None:
    net = Net(float(wait_s))
    for _ in range(int(rounds)):
        train(net, Path(data))
        evaluate(net, Path(data))


if __name__ == "__main__":
    main(*sys.argv[1:])
