"""Counts and opens the batches of an epoch: from loader workers, a background thread or this process."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Generator, Iterable, Iterator
from typing import TYPE_CHECKING, Any

from fl.system.current_task.task_progress import report_progress
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.prefetch import prefetch
from fl.tasks.trainer.workers import pool

if TYPE_CHECKING:
    import torch
    from torch.utils.data import Dataset

    from fl.tasks.trainer.replica import Replica


def with_batch_size_of(dataset: Any, training: TrainingConfig) -> TrainingConfig:
    """Return the settings with the batch size of a ``DataLoader``, if the data came from one."""
    size = dataset.batch_size if isinstance(dataset, loaders.Batched) else None
    return dataclasses.replace(training, batch_size=size) if size else training


def epoch_examples(dataset: Any, batch_size: int) -> int:
    """Return the size of a plain dataset that has as many batches in an epoch."""
    import torch

    if not isinstance(dataset, loaders.Batched):
        return len(dataset)
    return max(1, len(dataset.index_batches(batch_size, torch.Generator()))) * batch_size


def num_steps(training: TrainingConfig, num_examples: int) -> int:
    """Return the number of batches in all epochs of a round."""
    return training.epochs * batches.num_batches(num_examples, training.batch_size, training.max_batches)


def open_epoch(
    dataset: Dataset[Any],
    batch_size: int,
    device: torch.device,
    *,
    pin_memory: bool = True,
    replica: Replica | None = None,
    workers: pool.Pool | None = None,
    **sampling: Any,
) -> contextlib.closing[Generator[tuple[Any, Any]]]:
    """Return a context with the batches of one epoch. ``sampling`` has the options of ``batches.batches``."""
    index_batches = batches.sample_indices(dataset, batch_size, **sampling)
    index_batches = replica.shares(index_batches) if replica else index_batches
    if workers and workers.is_useful(index_batches):
        loader = workers.epoch(index_batches)
    elif device.type == "cuda":
        loader = prefetch(dataset, index_batches, pin_memory=pin_memory)
    else:
        loader = batches.load_all(dataset, index_batches)
    return contextlib.closing(batches.timed_batches(loader))


@contextlib.contextmanager
def evaluation_epoch(dataset: Any, batch_size: int, device: torch.device) -> Iterator[Iterator[Any]]:
    """Open the batches of an evaluation, which report the progress as they are consumed."""
    groups = dataset.groups if isinstance(dataset, loaders.Batched) else None
    total = len(groups) if groups else batches.num_batches(len(dataset), batch_size)

    def reporting(loader: Iterable[Any]) -> Iterator[Any]:
        for done, batch in enumerate(loader, 1):
            yield batch
            report_progress(min(1.0, done / total))

    with pool.opened(dataset, device) as workers, open_epoch(dataset, batch_size, device, workers=workers) as loader:
        yield reporting(loader)
