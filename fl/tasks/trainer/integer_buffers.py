"""A model's persistent integer and Boolean buffers, which are sent as float32 and shared as the rounded mean."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

import numpy as np

from fl.arrays import Arrays
from fl.tasks.base import Task
from fl.tasks.weights.integer_header import MAX_EXACT

if TYPE_CHECKING:
    from torch import Tensor, nn

_FLOATING_NAMES = ("weight", "bias", "running_mean", "running_var")


def of(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers in ``state_dict()``, except the batch counters of normalisation layers.

    Without its counter, a cumulative average covers the round, which is as good.
    """
    import torch

    buffers = {
        name: buffer
        for name, buffer in model.named_buffers(remove_duplicate=False)
        if not (buffer.is_floating_point() or buffer.is_complex() or name.endswith("num_batches_tracked"))
        and buffer.layout == torch.strided
        and not (buffer.is_quantized or buffer.is_meta)
    }
    return {name: buffers[name] for name in model.state_dict(keep_vars=True) if name in buffers} if buffers else {}


def exact(model: nn.Module) -> dict[str, Tensor]:
    """Return the buffers whose values float32 holds exactly, unlike the constants of a hash function."""
    return {name: buffer for name, buffer in of(model).items() if bool((buffer.double().abs() <= MAX_EXACT).all())}


def shared(task: Task, model: nn.Module, local: Collection[str] = ()) -> list[str]:
    """Return the names of the buffers that a run shares. A layer with a ``local`` tensor keeps its buffers too."""
    local_layers = {name.rpartition(".")[0] for name in local}
    return [
        name
        for name, buffer in exact(model).items()
        if task.role(name, buffer) == "shared" and name.rpartition(".")[0] not in local_layers
    ]


def may_be_among(arrays: Arrays) -> bool:
    """Whether an array could be such a buffer, so that it is worth building the model to find out."""
    others = (array for name, array in arrays.items() if name.rpartition(".")[2] not in _FLOATING_NAMES)
    return any(array.size and np.array_equal(array, np.rint(array)) for array in others)
