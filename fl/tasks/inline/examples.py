"""Turns the data of ``Task.from_datasets`` into datasets, and selects examples from them."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
)

from fl.arrays import I64
from fl.errors import TaskError
from fl.tasks.data.loading import class_names, loaders, structure, worker_settings

NUM_QUANTILES = 10
"""A non-IID split of numeric targets treats this many quantiles as classes."""


def is_frame(data: Any) -> bool:
    """Whether the data is a data frame of pandas or Polars."""
    return hasattr(data, "columns") and hasattr(data, "to_numpy")


def is_array(data: Any) -> bool:
    """Whether the data is an array, a tensor, a series or a data frame."""
    return hasattr(data, "__array__") and bool(getattr(data, "shape", ()))


def dataset_of(data: Any) -> Any:
    """Return a dataset itself, or that of a loader."""
    return data.dataset if isinstance(data, DataLoader) else data


@dataclasses.dataclass(frozen=True, slots=True)
class Reader:
    """Validates data, and converts arrays and data frames, as the arguments of ``Task.from_datasets`` say."""

    target: tuple[Any, ...]
    columns: tuple[Any, ...]
    classes: tuple[Any, ...]
    # The digest of the task's code covers this object's ``repr``, and the groups separately.
    group: Any = dataclasses.field(default=None, repr=False)
    inputs: tuple[Any, ...] = dataclasses.field(default=(), repr=False)
    """The ``columns`` that the caller has named."""
    patient_column: str = dataclasses.field(default="", repr=False)
    """A column of the training data in memory that should be the ``group``."""

    def read(self, data: Any, where: str) -> Any:
        """Return a dataset or a loader.

        Raises:
            TaskError: Naming ``where``, if the data is invalid.
        """
        if is_frame(data):
            if not (self.target and self.columns):
                missing = 'columns=["age", "weight"]' if self.target else 'target="outcome"'
                problem = f"{where} is a data frame, but the task names no {missing.partition('=')[0]}"
                raise TaskError(problem, hint=f"pass, for example, {missing}", public=True)
            targets = [self._targets(*_column(data, name, where)) for name in self.target]
            stacked = targets[0] if len(targets) == 1 else torch.stack(targets, 1).float()
            return _from_arrays(self._inputs(data, where), stacked)
        if self.target:
            raise TaskError(f"target is set, but {where} is not a data frame", hint="leave it out", public=True)
        if is_array(data):
            raise TaskError(f"{where} is one array", hint="pass (X, y), or (X, X) for an autoencoder", public=True)
        if isinstance(data, tuple) and len(data) == 2 and is_array(data[0]):
            inputs, labels = self._inputs(data[0], where), self._targets(data[1], f"y of {where}")
            if len(inputs) != len(labels):
                problem = f"X and y of {where} differ in length"
                raise TaskError(f"{problem}: {len(inputs):,} and {len(labels):,}", public=problem)
            return _from_arrays(inputs, labels)
        if isinstance(data, tuple) and data and all(map(is_array, data)):
            raise TaskError(f"{where} is not a pair of arrays", hint="pass (X, y), or a TensorDataset", public=True)
        dataset = dataset_of(data)
        is_indexed = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
        if not is_indexed or isinstance(dataset, str | Mapping | IterableDataset):
            raise TaskError(
                f"{where} is of type {type(dataset).__name__}, which is not a dataset with a length and indices",
                hint="pass a Dataset, a DataLoader, (X, y) or a data frame",
                public=True,
            )
        return self._renumbered(data)

    def _renumbered(self, data: Any) -> Any:
        """Number a dataset's labels by ``classes``. If that is impossible, the site refuses the data."""
        dataset = class_names.renumbered(dataset_of(data), self.classes)
        if dataset is not dataset_of(data):
            with contextlib.suppress(TaskError):
                return like(data, dataset)
        return data

    def _inputs(self, data: Any, where: str) -> torch.Tensor:
        if not is_frame(data):
            return _tensor(data, f"X of {where}")
        if not self.columns:  # their order could differ between sites
            raise TaskError(f"X of {where} is a data frame", hint="name its inputs with columns=[…]", public=True)
        return torch.stack([_tensor(*_column(data, name, where)).float() for name in self.columns], 1)

    def _targets(self, values: Any, where: str) -> torch.Tensor:
        if self.classes and np.ndim(values) == 1:
            found, index = np.asarray(values), {name: number for number, name in enumerate(self.classes)}
            if found.dtype.kind in "OU" or not isinstance(self.classes[0], str):
                if unlisted := [value for value in found.tolist() if value not in index]:
                    raise TaskError(f"{where} has the value {unlisted[0]!r}, which is not in classes")
                values = np.array([index[value] for value in found.tolist()], np.int64)
        targets = _tensor(values, where, hint='list the labels in order, such as classes=["no", "yes"]')
        return targets if targets.is_floating_point() else targets.long()


def _from_arrays(inputs: torch.Tensor, targets: torch.Tensor) -> TensorDataset:
    dataset = TensorDataset(inputs, targets)
    vars(dataset)["_is_from_arrays"] = True  # evaluate and site_weight then get a pair again
    return dataset


def _column(frame: Any, name: Any, where: str) -> tuple[Any, str]:
    if (count := list(frame.columns).count(name)) != 1:
        problem = f"{where} has {'more than one' if count else 'no'} column {name}"
        raise TaskError(f"{problem}; its columns are {', '.join(map(str, frame.columns[:20]))}", public=problem)
    return frame[name], f"column {name} of {where}"


def _tensor(values: Any, where: str, hint: str = "encode it as numbers, or leave it out of columns") -> torch.Tensor:
    if not isinstance(values, torch.Tensor):
        if (array := np.asarray(values)).dtype.kind not in "biuf":
            raise TaskError(f"{where} is not numeric, or has missing values", hint=hint)
        values = torch.from_numpy(np.require(array, requirements=("C", "W")))
    tensor: torch.Tensor = values.detach().float() if values.dtype == torch.float64 else values.detach()
    if not tensor.isfinite().all():
        raise TaskError(f"{where} has missing or infinite values", hint="fill them in, or drop their rows")
    return tensor


def subset(data: Any, indices: I64) -> Any:
    """Return some examples of a dataset or a loader."""
    dataset = dataset_of(data)
    if len(indices) == len(dataset):
        return data
    if type(dataset) is TensorDataset:  # batching one is much faster
        return like(data, loaders.with_tensors(dataset, dataset[torch.from_numpy(indices)]))
    return like(data, Subset(dataset, indices.tolist()))


def like(data: Any, dataset: Any, *others: Any) -> Any:
    """Return a dataset, in a loader with the same settings if ``data`` is a loader. ``others`` are its other sources.

    Raises:
        TaskError: If the loader's sampler depends on its own dataset.
    """
    if not isinstance(data, DataLoader):
        return dataset
    loaders.adapt(None, data)  # refuses a subclass whose own code a new loader would drop
    sampler: Any = data.sampler
    is_whole = type(sampler) in (RandomSampler, SequentialSampler) and len(sampler) == len(dataset_of(data))
    is_batched = data.batch_size is not None and type(data.batch_sampler) is BatchSampler
    if not (is_whole and is_batched) or getattr(sampler, "replacement", False):
        raise TaskError(
            "a DataLoader with its own sampler cannot be divided or merged",
            hint="give each site its own train and evaluation data, or pass the loader's dataset",
            public=True,
        )
    shuffle = type(sampler) is RandomSampler and len(dataset) > 0
    sources = [source for source in (data, *others) if isinstance(source, DataLoader)]
    workers = worker_settings.for_parts([(worker_settings.of_loader(source), source.dataset) for source in sources])
    options = worker_settings.as_arguments(workers)
    return DataLoader(
        dataset, data.batch_size, shuffle, collate_fn=data.collate_fn, drop_last=data.drop_last, **options
    )


def labels(dataset: Any) -> npt.NDArray[Any]:
    """Return each example's class or the quantile of its mean target; NaN, which no label skew accepts, without one."""
    if type(dataset) is TensorDataset and len(dataset.tensors) > 1:
        targets: Any = dataset.tensors[-1].cpu()
    elif (targets := loaders.listed_targets(dataset)) is None:
        targets = (structure.split(dataset[index])[1] for index in range(len(dataset)))
    try:
        rows = targets.numpy() if isinstance(targets, torch.Tensor) else map(np.asarray, targets)
        values = np.array([row.item() if row.size == 1 else _summary(row) for row in rows])
    except (TypeError, ValueError, ZeroDivisionError, TaskError):
        values = np.array(None)
    if values.dtype.kind == "O":
        return np.full(len(dataset), np.nan)
    if values.dtype.kind == "f" and len(np.unique(values)) > NUM_QUANTILES:
        return np.searchsorted(np.quantile(values, np.arange(1, NUM_QUANTILES) / NUM_QUANTILES), values)
    return np.unique(values, return_inverse=True)[1]


def _summary(target: npt.NDArray[Any]) -> float:
    is_one_hot = target.ndim == 1 and np.count_nonzero(target) == 1 == target.sum()
    return int(target.argmax()) if is_one_hot else float(target.sum()) / target.size
