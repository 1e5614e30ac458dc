"""The checks of ``fl site selftest`` that need torch. They run the real training loop on synthetic images."""

from __future__ import annotations

import dataclasses
import math
import os
import subprocess
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset

from fl.arrays import F32
from fl.system.processes.supervision import python
from fl.tasks.base import Site, Task
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.runtime.device import choose, choose_precision
from fl.tasks.trainer import loop, parameters, rank_processes

BATCH_SIZE = 64

TOLERANCES = {"float32": 0.01, "bfloat16": 0.1}
"""Largest relative error of an update. On a GPU, float32 convolutions use TF32, which has a 10-bit mantissa."""

THROUGHPUT_S = 1.0
"""The approximate duration of the throughput measurement."""

_SITE = Site("selftest")
_PARALLEL_TIMEOUT_S = 300


@dataclasses.dataclass(frozen=True)
class _SyntheticImages(Task):
    """A CNN without ReLU or max pooling, whose gradients would jump with rounding errors."""

    batches: int = 1

    def model(self) -> nn.Module:
        return nn.Sequential(
            *(nn.Conv2d(3, 16, 3, padding=1), nn.Tanh(), nn.AvgPool2d(2)),
            *(nn.Conv2d(16, 32, 3, padding=1), nn.Tanh(), nn.AvgPool2d(2)),
            *(nn.Flatten(), nn.Linear(32 * 8 * 8, 10)),
        )

    def train_data(self, site: Site) -> TensorDataset:
        generator, number = torch.Generator().manual_seed(0), self.batches * BATCH_SIZE
        return TensorDataset(torch.randn(number, 3, 32, 32, generator=generator), torch.arange(number) % 10)

    def evaluation_data(self, site: Site) -> Dataset[Any]:
        return self.train_data(site)


def run_kernel(device: str) -> None:
    """Launch a kernel and wait for it.

    Raises:
        RuntimeError: If this build of torch cannot compute on the device.
    """
    torch.arange(8, device=device).sum().item()


def step_errors(device: Any) -> dict[str, float]:
    """Return the relative L2 error of one training step in each precision that tasks use on a device by default.

    The reference is plain torch on the CPU, in float64.
    """
    task = _SyntheticImages()
    arrays = loop.initial_arrays(task, seed=0)
    training = TrainingConfig(device=device, batch_size=BATCH_SIZE, momentum=0)
    model = parameters.load_model(task, arrays).double()
    inputs, targets = task.train_data(_SITE).tensors
    gradients = torch.autograd.grad(task.loss(model, inputs.double(), targets), list(model.parameters()))
    expected = -training.learning_rate * torch.cat([gradient.flatten() for gradient in gradients]).numpy()

    def error(update: Mapping[str, F32]) -> float:
        actual = np.concatenate([update[name].ravel() for name, _ in model.named_parameters()])
        return float(np.linalg.norm(actual - expected) / np.linalg.norm(expected))

    return {
        precision: error(
            loop.train(task, arrays, _SITE, dataclasses.replace(training, precision=precision), seed=0).update
        )
        for precision in dict.fromkeys(choose_precision(name, choose(device)) for name in ("float32", "auto"))
    }


def measure_throughput(device: Any) -> loop.LoopReport:
    """Train for about ``THROUGHPUT_S``, after one epoch of warm-up, and return the report."""
    task = _SyntheticImages(batches=8)
    arrays = loop.initial_arrays(task, seed=0)
    training = TrainingConfig(device=device, batch_size=BATCH_SIZE, learning_rate=0.001)
    warm_up = loop.train(task, arrays, _SITE, training, seed=0).report
    epochs = math.ceil(THROUGHPUT_S * warm_up.samples_per_s / (task.batches * BATCH_SIZE))
    return loop.train(task, arrays, _SITE, dataclasses.replace(training, epochs=epochs), seed=0).report


def parallel_error(device: str, num_ranks: int) -> float:
    """Return the relative L2 distance between a data-parallel update and that of one device.

    The ranks start in a new process, because this one has initialised CUDA.

    Raises:
        RuntimeError: If they fail or hang.
    """
    argv, env = python(__name__, device, str(num_ranks)), os.environ | {"PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
    try:
        done = subprocess.run(argv, env=env, capture_output=True, text=True, timeout=_PARALLEL_TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        raise RuntimeError(f"the processes did not finish within {_PARALLEL_TIMEOUT_S} s") from None
    if done.returncode:
        raise RuntimeError(done.stderr.strip().rpartition("\n")[2])
    return float(done.stdout.split()[-1])


def _compare_with_one_device(device: Any, num_ranks: int) -> float:
    task = _SyntheticImages(batches=2)
    arrays = loop.initial_arrays(task, seed=0)
    training = TrainingConfig(device=device, batch_size=BATCH_SIZE - 1, precision="float32")  # the last batch has two

    def update() -> F32:
        return np.concatenate([it.ravel() for it in loop.train(task, arrays, _SITE, training, seed=0).update.values()])

    with rank_processes.allowed(num_ranks), rank_processes.started(device):
        if rank_processes.current() is None:
            sys.exit(1)  # the last line of the log has the reason
        parallel = update()
    alone = update()
    return float(np.linalg.norm(parallel - alone) / np.linalg.norm(alone))


if __name__ == "__main__":
    sys.stdout.write(f"{_compare_with_one_device(sys.argv[1], int(sys.argv[2]))}\n")
