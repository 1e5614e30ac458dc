"""Adds up a function of records in micro-batches of at most B records."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fl.arrays import F64
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.per_example.mapping import unsupported_error
from fl.tasks.per_example.records import Records
from fl.tasks.runtime import memory
from fl.tasks.trainer.epochs import open_epoch
from fl.tasks.trainer.workers import pool

Piece = Callable[[tuple[Any, Any], Tensor], Tensor]
"""Computes the weighted sum over a micro-batch; the weights are float64 and on the CPU."""

MAX_RECORDS_PER_SUM = 64
"""Maximum records per float32 sum. Rounding changes the sums of neighbouring datasets by up to ``B**2 * 2**-23``."""

LARGE_RECORD = 2048
"""Input size from which a CPU processes fewer records at a time, so that they stay in its cache."""


def sum_records(records: Records, device: torch.device, piece: Piece, size: int) -> F64:
    """Add up the sums of all micro-batches in float64."""
    micro_batches, total = memory.MicroBatches(MAX_RECORDS_PER_SUM, device), np.zeros(size)
    weights = torch.from_numpy(1 / np.bincount(records.owners_N)[records.owners_N])
    data = dataclasses.replace(loaders.batched(records.dataset), workers=records.workers)
    host = torch.device("cpu")  # so that no thread prefetches for the GPU
    with (
        pool.opened(data, device, pin_memory=False, protects_records=True) as workers,
        open_epoch(records.dataset, MAX_RECORDS_PER_SUM, host, workers=workers) as loader,
    ):
        for batch, batch_weights in zip(loader, torch.split(weights, MAX_RECORDS_PER_SUM), strict=True):
            total += _sum_batch(batch, batch_weights, micro_batches, device, piece, size)
    return total


def _sum_batch(
    batch: Any, weights: Tensor, micro_batches: memory.MicroBatches, device: torch.device, piece: Piece, size: int
) -> F64:
    found: F64 = np.zeros(size)

    def add(start: int, stop: int) -> None:
        micro_batch = batches.to(batches.slice_batch(batch, start, stop), device)
        np.add(found, _checked_sum(piece, micro_batch, weights[start:stop]), out=found)

    values = batch[0][0].numel() if isinstance(batch[0], Tensor) else 0
    if device.type == "cpu" and values >= LARGE_RECORD:
        micro_batches.size = min(micro_batches.size, MAX_RECORDS_PER_SUM // 4)
    micro_batches.run(batches.size(batch), start=lambda: found.fill(0.0), piece=add)
    return found


def _checked_sum(piece: Piece, batch: tuple[Any, Any], weights: Tensor) -> np.ndarray[Any, Any]:
    """Compute a micro-batch's sum; an operation that torch supports only on whole batches becomes a ``TaskError``."""
    try:
        return piece(batch, weights).detach().cpu().numpy()
    except RuntimeError as err:
        if memory.is_out_of_memory(err):
            raise
        raise unsupported_error(err) from err
