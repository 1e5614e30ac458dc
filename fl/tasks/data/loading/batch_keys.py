"""Turns dictionary batches into tuples that end with the target, for a task that names their keys.

``loaders.adapt`` wraps the collate function in a ``Selector``. The dataset stays as it is, so that a task's own ``fit``
and ``evaluate`` receive the dictionaries.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from fl.errors import TaskError
from fl.tasks.data.loading import structure


def checked(keys: Any) -> tuple[str, ...]:
    """Return the argument ``batch_keys`` as a tuple, or raise a ``TaskError``."""
    if not isinstance(keys, tuple | list) or len(keys) < 2 or not all(isinstance(key, str) for key in keys):
        raise TaskError(
            f"batch_keys is {keys!r}, must list the key of each input and then that of the target",
            hint='for example, batch_keys=("img", "seg")',
        )
    return tuple(keys)


def of_task(task: Any) -> tuple[str, ...]:
    """Return the keys that a task, or the task that it wraps, has named."""
    return getattr(task, "_named_batch_keys", ())


def select(batch: Any, keys: tuple[str, ...]) -> tuple[Any, ...]:
    """Return the named values of a batch or an example, or raise a ``TaskError`` if it lacks one."""
    if not isinstance(batch, Mapping):
        raise TaskError(
            f"the task has batch_keys, but its data yields a {type(batch).__name__} instead of a dictionary",
            hint="leave batch_keys out, or join lists of dictionaries in a collate function, as MONAI's loader does",
            public=True,
        )
    for key in keys:
        if key not in batch:
            problem = f"batch_keys names {key!r}, which the data does not have"
            message = f"{problem}; its keys are {structure.listed_keys(batch)}"
            raise TaskError(message, hint="correct batch_keys", public=problem)
    return tuple(batch[key] for key in keys)


def for_step(task: Any, inputs: Any, targets: Any) -> Any:
    """Return a batch in the form in which the steps of a ``LightningModule`` expect it."""
    batch = structure.original(inputs, targets)
    keys = of_task(task)
    return dict(zip(keys, batch, strict=True)) if keys else batch


def from_step(task: Any, batch: Any) -> tuple[Any, Any]:
    """Undo ``for_step``. A module's hooks may have made the batch a tuple."""
    keys = of_task(task)
    if keys and isinstance(batch, Mapping):
        batch = select(batch, keys)
    return structure.split(batch)


@dataclasses.dataclass(frozen=True)
class Selector:
    """A collate function that selects the keys, after the user's collate function if there is one."""

    keys: tuple[str, ...]
    collate: Callable[[list[Any]], Any] | None

    def __call__(self, examples: list[Any]) -> Any:
        """Return a batch."""
        if self.collate:
            return select(self.collate(examples), self.keys)
        return structure.stack([select(example, self.keys) for example in examples])


def own_collate(collate: Callable[[list[Any]], Any] | None) -> Callable[[list[Any]], Any] | None:
    """Return the user's collate function, without a ``Selector`` around it."""
    return collate.collate if isinstance(collate, Selector) else collate


class _Selected:
    def __init__(self, dataset: Any, keys: tuple[str, ...]) -> None:
        self.dataset = dataset
        self.keys = keys

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, place: int) -> Any:
        return select(self.dataset[place], self.keys)


def selected(task: Any, dataset: Any) -> Any:
    """Apply a task's keys to each example of a dataset, for code that does not collate."""
    keys = of_task(task)
    return _Selected(dataset, keys) if keys else dataset
