"""CUDA and forks.

A process that has initialised the driver cannot be forked into workers that use a GPU. On a machine with a GPU, the
first backward pass also starts autograd's device threads, even if it runs on the CPU; torch then rejects every
backward pass in a fork.
"""

from __future__ import annotations

import sys
from typing import Any

from fl.system.gpu import cuda_probe

USED_BEFORE_FORK = "this process has initialised CUDA or autograd's GPU threads, which do not survive a fork"


def has_gpus() -> bool:
    """Return whether torch is imported and sees a GPU whose driver starts."""
    torch: Any = sys.modules.get("torch")
    return torch is not None and torch.cuda.device_count() > 0 and not cuda_probe.examine().driver_error


def can_fork(device: str = "cuda") -> bool:
    """Return whether a fork of this process could train on a device."""
    return not has_gpus() or cuda_probe.can_train_in_fork(device)


def select_gpu(worker: int) -> None:
    """Assign each worker a GPU if there are several."""
    import torch

    if (count := cuda_probe.count_usable()) > 1:
        torch.cuda.set_device(worker % count)
