"""One rank's part of a data-parallel training: its share of each batch, and ``DistributedDataParallel``.

All ranks draw the same batches. Each weights its share's mean loss by the share's size, so the averaged gradient is
that of the whole batch, also if the shares differ or some ranks have none.

Gradients are accumulated under ``no_sync`` and averaged afterwards. That gives up the overlap with the backward pass,
but lets a rank fall back to micro-batches on its own, and gloo notices a dead rank before NCCL would wait for it.
"""

from __future__ import annotations

import collections
import inspect
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, distributed, nn

from fl import seeding
from fl.data import data_warnings
from fl.errors import TaskError
from fl.tasks.trainer.rank_processes import Ranks, collective
from fl.tasks.user_code import seeds

T = TypeVar("T")


class _Loss(nn.Module):
    """What is replicated. A task's loss may call any part of its model, so the model's own ``forward`` will not do."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        super().__init__()
        self.model = model
        self.trigger = nn.Parameter(torch.zeros((), device=device))

    def forward(self, compute: Callable[[], Tensor] | None) -> Tensor:
        """Return a loss; without one, a value whose backward pass only averages the accumulated gradients."""
        return compute() if compute else self.trigger * 0


def obstacle(model: nn.Module) -> str:
    """Return why a model cannot be replicated, or an empty string."""
    is_sparse = any(getattr(module, "sparse", None) is True for module in model.modules())
    if any(buffer.layout != torch.strided for buffer in model.buffers()):
        return "the model has a sparse buffer"
    return "the model has sparse gradients" if is_sparse else ""


def gather(value: T) -> list[T]:
    """Return each rank's value."""
    values: list[Any] = [None] * distributed.get_world_size()
    with collective():
        distributed.all_gather_object(values, value)
    return values


class Replica:
    """A model that all ranks train together. Each rank must call the same methods in the same order.

    Args:
        ranks: This process's place.
        model: The model, on this rank's device.
        device: That device.
    """

    def __init__(self, ranks: Ranks, model: nn.Module, device: torch.device) -> None:
        self._ranks = ranks
        self._model = model
        self._has_batch_norm = any(isinstance(it, nn.modules.batchnorm._BatchNorm) for it in model.modules())
        self._sizes: collections.deque[tuple[int, int]] = collections.deque()
        gather(None)
        wrapper = nn.parallel.DistributedDataParallel
        is_renamed = "forward_sync_buffers" in inspect.signature(wrapper).parameters  # as in torch 2.13
        options: dict[str, Any] = {"forward_sync_buffers" if is_renamed else "broadcast_buffers": False}
        with collective():
            self._ddp = wrapper(_Loss(model, device), find_unused_parameters=True, **options)

    def begin(self, seed: int, num_examples: int, num_steps: int) -> None:
        """Check that all ranks have the same data, and give each its own random numbers for dropout and augmentation.

        Raises:
            TaskError: If the ranks have read different data.
        """
        if len(set(gather((num_examples, num_steps)))) > 1:
            hint = "make train_data return the same examples for the same seed, or set data_parallel = false"
            raise TaskError("the processes of the data-parallel training have different data", hint=hint, public=True)
        if self._ranks.rank:
            seed = seeding.derive(seed, f"rank {self._ranks.rank}")
            seeds.seed_torch(seed)
            seeds.seed_generator(random, seed)
            seeds.seed_generator(np.random, seed)

    def shares(self, index_batches: Sequence[Tensor]) -> list[Tensor]:
        """Return this rank's examples of each batch of an epoch. Without any, it repeats rank 0's with the weight 0."""
        rank, size, shares = self._ranks.rank, self._ranks.size, []
        # Code such as ``squeeze()`` fails for one example, so a short last batch is not split that finely.
        min_share = 2 if self._has_batch_norm or max(map(len, index_batches), default=0) >= 2 * size else 1
        self._sizes.clear()
        for indices in index_batches:
            parts = torch.tensor_split(indices, max(1, min(size, len(indices) // min_share)))
            shares.append(parts[rank if rank < len(parts) else 0])
            self._sizes.append((len(shares[-1]) if rank < len(parts) else 0, len(indices)))
        return shares

    def next_batch(self) -> tuple[int, int]:
        """Return the number of the next batch's examples that count at this rank, and at all ranks."""
        return self._sizes.popleft()

    def backward(self, compute: Callable[[], Tensor], weight: float) -> None:
        """Accumulate the gradient of a loss that has this weight in the whole batch."""
        with self._ddp.no_sync():
            torch.autograd.backward(self._ddp(compute) * (weight * self._ranks.size))

    def average_gradients(self) -> None:
        """Give every rank the whole batch's gradient. It stays ``None`` for a parameter that no rank has used.

        Raises:
            TaskError: If a gradient is sparse, which ``obstacle`` cannot see if a function makes it so.
        """
        if any(it.grad is not None and it.grad.is_sparse for it in self._model.parameters()):
            hint = "use nn.Embedding(sparse=True), which trains on one device, or dense gradients"
            raise TaskError("the site's data_parallel cannot average a sparse gradient", hint=hint, public=True)
        with collective():
            distributed.all_reduce(torch.zeros(1))
            self._ddp(None).backward()

    def check_buffers(self) -> None:
        """Warn if a buffer depends on the examples that a rank has seen, other than a normalisation's statistics."""
        layers = (it for it in self._model.modules() if not isinstance(it, nn.modules.batchnorm._NormBase))
        sums = [repr(buffer.sum().item()) for layer in layers for buffer in layer.buffers(recurse=False)]
        if any(other != sums for other in gather(sums)):
            warning = (
                "the model updates a buffer from its batches, and with the site's data_parallel each process does so "
                "from its own share; the update differs from that of one device"
            )
            data_warnings.warn(warning, public=warning)

    def mean(self, metrics: Mapping[str, float], count: int) -> dict[str, float]:
        """Return the means over all ranks of metrics that this rank has measured on ``count`` examples."""
        parts = [(number, values) for number, values in gather((count, metrics)) if number]
        total = sum(number for number, _ in parts)
        names = [name for name in metrics if all(name in values for _, values in parts)]
        return {name: sum(number * values[name] for number, values in parts) / total for name in names}
