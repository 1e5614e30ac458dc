"""What a ``DataLoader`` or a built-in dataset asks of loader workers. ``fl.tasks.trainer.workers`` runs them."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    """The arguments of a ``DataLoader`` that concern its workers, under torch's names."""

    num_workers: int
    worker_init_fn: Callable[[int], None] | None = None
    prefetch_factor: int = 2
    persistent_workers: bool = False
    timeout: float = 0


class DecodedCache(dict[int, Any]):
    """A built-in dataset's decoded examples, by index. A dataset with one as ``_cache`` gets workers on a GPU.

    Workers return what they decode to the training process, so that there is one cache for all workers and epochs.
    """

    def __init__(self, room_bytes: int) -> None:
        super().__init__()
        self.room_bytes = room_bytes

    def offer(self, index: int, values: Any) -> None:
        """Keep an array if there is room for it."""
        if index not in self and values.nbytes <= self.room_bytes:
            self[index] = values
            self.room_bytes -= values.nbytes


def of_loader(loader: Any) -> WorkerSettings | None:
    """Return a loader's settings; ``None`` if it has no workers."""
    if not loader.num_workers:
        return None
    values = {field.name: getattr(loader, field.name) for field in dataclasses.fields(WorkerSettings)}
    return WorkerSettings(**{name: value for name, value in values.items() if value is not None})


def as_arguments(settings: WorkerSettings | None) -> dict[str, Any]:
    """Return settings as keyword arguments of ``DataLoader``."""
    return {field.name: getattr(settings, field.name) for field in dataclasses.fields(settings)} if settings else {}


def for_parts(parts: Sequence[tuple[WorkerSettings | None, Any]]) -> WorkerSettings | None:
    """Return the settings for a dataset that wraps others. Each ``worker_init_fn`` still sees its own dataset."""
    with_workers = [(settings, dataset) for settings, dataset in parts if settings]
    if not with_workers:
        return None
    calls = [(settings.worker_init_fn, dataset) for settings, dataset in with_workers if settings.worker_init_fn]
    initialise = functools.partial(_initialise_parts, calls) if calls else None
    return dataclasses.replace(with_workers[0][0], worker_init_fn=initialise)


def _initialise_parts(calls: Sequence[tuple[Callable[[int], None], Any]], worker_id: int) -> None:
    from torch.utils.data import get_worker_info

    whole = get_worker_info()
    assert whole is not None
    for initialise, dataset in calls:
        set_worker_info(id=whole.id, num_workers=whole.num_workers, seed=whole.seed, dataset=dataset)
        initialise(worker_id)
    set_worker_info(id=whole.id, num_workers=whole.num_workers, seed=whole.seed, dataset=whole.dataset)


def set_worker_info(**fields: Any) -> None:
    """Set the result of torch's ``get_worker_info``, which has no public setter; to ``None`` without fields."""
    from torch.utils.data._utils import worker

    worker._worker_info = worker.WorkerInfo(**fields) if fields else None
