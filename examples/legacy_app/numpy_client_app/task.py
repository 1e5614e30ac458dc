"""The model, and the partitions of scikit-learn's handwritten digits."""

import torch
from flwr.common import NDArrays
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy

pixels, labels = load_digits(return_X_y=True)
PIXELS = torch.tensor(pixels, dtype=torch.float32) / 16
LABELS = torch.tensor(labels)
TEST = slice(1500, None)  # held out from all partitions


def model(weights: NDArrays | None = None) -> nn.Module:
    net = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    if weights is not None:
        net.load_state_dict(dict(zip(net.state_dict(), map(torch.from_numpy, weights), strict=True)))
    return net


def get_weights(net: nn.Module) -> NDArrays:
    return [tensor.numpy() for tensor in net.state_dict().values()]


def test(net: nn.Module, rows: slice) -> tuple[float, float]:
    """Return the loss and the accuracy."""
    with torch.no_grad():
        logits = net(PIXELS[rows])
    return cross_entropy(logits, LABELS[rows]).item(), (logits.argmax(1) == LABELS[rows]).float().mean().item()
