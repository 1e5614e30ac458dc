"""Builds batches from a dataset in a seeded order, moves them to a device and slices them, for the training loop.

A batch is a pair of inputs and targets (``loading.structure``). After torch's default collation, the first
dimension of each tensor indexes the examples. A custom collate function may return any layout.
"""

from __future__ import annotations

import contextlib
import copy
from collections import UserDict
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fl.errors import TaskError
from fl.system.current_task.task_times import timed
from fl.tasks.data.loading import loaders, structure
from fl.tasks.interface.training import num_batches as num_batches

if TYPE_CHECKING:
    import torch
    from torch import Tensor
    from torch.utils.data import Dataset


class Collated(tuple[Any, Any]):
    """A batch from a custom collate function. It is sliced by collating some of its examples again."""

    examples: list[Any]
    collate: Callable[[list[Any]], Any]


def count(dataset: Dataset[Any], owner: str, purpose: str, *, may_be_empty: bool = False) -> int:
    """Return the length of a dataset.

    Raises:
        TaskError: Naming ``owner``, if the dataset is empty or has no length.
    """
    try:
        number = len(dataset)  # type: ignore[arg-type]  # Dataset itself promises no length
    except TypeError as err:
        raise TaskError(
            f"the {purpose} data of {owner} has no length", hint="give the dataset a __len__", public=True
        ) from err
    if number == 0 and not may_be_empty:
        raise TaskError(f"{owner} has no examples for {purpose}", public=True)
    return number


def concatenate(first: Dataset[Any], second: Dataset[Any]) -> Dataset[Any]:
    """Concatenate two datasets. Two ``TensorDataset`` objects stay one, because batching it is much faster."""
    both: Dataset[Any] = loaders.concatenate([first, second])
    return both


def batches(
    dataset: Dataset[Any],
    batch_size: int,
    *,
    shuffle: torch.Generator | None = None,
    at_most: int | None = None,
    allow_single: bool = True,
) -> Generator[tuple[Any, Any]]:
    """Yield the batches of one epoch as ``(inputs, targets)``, on the CPU.

    Args:
        dataset: A dataset of ``(input, target)`` pairs.
        batch_size: Examples per batch; the last may have fewer.
        shuffle: The generator for shuffling; without it, the dataset's order is kept.
        at_most: The maximum number of batches.
        allow_single: Whether a batch may have one example. If not, a last single example joins the previous batch.
    """
    index_batches = sample_indices(dataset, batch_size, shuffle=shuffle, at_most=at_most, allow_single=allow_single)
    yield from load_all(dataset, index_batches)


def load_all(
    dataset: Any, index_batches: Sequence[Tensor], generator: torch.Generator | None = None
) -> Generator[tuple[Any, Any]]:
    from torch.utils.data import DataLoader, TensorDataset

    dataset, collate = (dataset.dataset, dataset.collate) if isinstance(dataset, loaders.Batched) else (dataset, None)
    if type(dataset) is TensorDataset and not collate:  # indexing a whole batch at once is many times faster
        yield from (structure.split(dataset[indices]) for indices in index_batches)
    elif index_batches:
        lists = [indices.tolist() for indices in index_batches]
        yield from DataLoader(
            dataset,
            batch_sampler=lists,
            collate_fn=lambda examples: collate_examples(examples, collate),
            generator=generator,
        )


def timed_batches(loader: Generator[tuple[Any, Any]]) -> Generator[tuple[Any, Any]]:
    """Count the wait for each batch in the request's times."""
    with contextlib.closing(loader):
        while True:
            with timed("batches"):
                batch = next(loader, None)
            if batch is None:
                return
            yield batch


def collate_examples(examples: list[Any], collate: Callable[[list[Any]], Any] | None) -> tuple[Any, Any]:
    if collate:
        copies = [copy.copy(it) if isinstance(it, (dict, UserDict)) else it for it in examples]  # it may pop keys
        batch = Collated(structure.split(map_tensors(collate(copies), as_tensor)))
        batch.examples, batch.collate = examples, collate
        return batch
    return structure.split(structure.stack(examples))


def as_tensor(value: Any) -> Any:
    import torch

    is_numeric = isinstance(value, (np.ndarray, np.generic)) and value.dtype.kind in "biuf"
    return torch.from_numpy(np.array(value)) if is_numeric else value


def sample_indices(
    dataset: Dataset[Any],
    batch_size: int,
    *,
    shuffle: torch.Generator | None = None,
    at_most: int | None = None,
    allow_single: bool = True,
) -> Sequence[Tensor]:
    """Return the indices of the examples in each batch of one epoch. See ``batches`` for the arguments."""
    import torch

    sized: Any = dataset  # ``count`` has made sure of its length
    if not len(sized):
        return ()
    if isinstance(sized, loaders.Batched):
        index_batches = tuple(map(torch.tensor, sized.index_batches(batch_size, shuffle)[:at_most]))
    else:
        index_batches = torch.split(order(len(sized), shuffle), batch_size)[:at_most]
    if not allow_single and len(index_batches) > 1 and len(index_batches[-1]) == 1:
        index_batches = (*index_batches[:-2], torch.cat(index_batches[-2:]))
    return index_batches


def load(dataset: Dataset[Any], indices: Tensor) -> tuple[Any, Any]:
    """Load one batch, without the seed that a ``DataLoader`` draws from the global generator."""
    import torch

    return next(load_all(dataset, [indices], torch.Generator()))


def has_single_example_last_batch(num_examples: int, batch_size: int, at_most: int | None = None) -> bool:
    """Whether the last batch of an epoch is a single example."""
    seen = num_examples if at_most is None else min(num_examples, at_most * batch_size)
    return (seen - 1) % batch_size == 0


def order(num_examples: int, shuffle: torch.Generator | None) -> Tensor:
    """Return the order of the examples in one epoch, shape ``(num_examples,)``, advancing the generator."""
    import torch

    return torch.randperm(num_examples, generator=shuffle) if shuffle else torch.arange(num_examples)


def size(batch: Any) -> int:
    """Return the number of examples in a batch."""
    if isinstance(batch, Collated):
        return len(batch.examples)
    return next(len(leaf) for leaf in leaves(batch) if leaf is not None)


def slice_batch(batch: Any, start: int, stop: int) -> Any:
    """Return a slice of a batch, as a view if it was collated by default."""
    if isinstance(batch, Collated):
        return batch if stop - start == size(batch) else collate_examples(batch.examples[start:stop], batch.collate)
    return map_tensors(batch, lambda leaf: None if leaf is None else leaf[start:stop])


def select(batch: Any, rows: list[int]) -> Any:
    """Return a new batch with some of a batch's examples, which may be repeated."""
    if isinstance(batch, Collated):
        return collate_examples([batch.examples[row] for row in rows], batch.collate)

    def select_rows(leaf: Any) -> Any:
        if isinstance(leaf, list | tuple):  # of strings
            return type(leaf)(leaf[row] for row in rows)
        return None if leaf is None else leaf[rows]

    return map_tensors(batch, select_rows)


def to(batch: Any, device: torch.device) -> Any:
    """Move a batch to a device. A copy from pinned memory to a CUDA device does not block the host."""

    def move(leaf: Any) -> Any:
        if hasattr(leaf, "is_cuda"):
            return leaf.to(device, non_blocking=device.type == "cuda")
        return leaf.to(device) if hasattr(leaf, "to") else leaf

    return map_tensors(batch, move)


def single(example: Any) -> Any:
    """Turn one example into a batch of size 1."""
    return map_only_tensors(example, lambda tensor: tensor.unsqueeze(0))


def blank(batch: Any) -> Any:
    """Return a batch of zeros with the same shapes."""
    return map_only_tensors(batch, lambda tensor: tensor.new_zeros(tensor.shape))


def detached(batch: Any) -> Any:
    """Detach outputs from their graph, and convert floating-point tensors to float32."""
    return map_only_tensors(batch, lambda it: it.detach().float() if it.is_floating_point() else it.detach())


def map_only_tensors(batch: Any, change: Callable[[Any], Any]) -> Any:
    return map_tensors(batch, lambda leaf: change(leaf) if hasattr(leaf, "is_floating_point") else leaf)


def leaves(batch: Any) -> list[Any]:
    found: list[Any] = []

    def note(leaf: Any) -> Any:
        found.append(leaf)
        return leaf

    map_tensors(batch, note)
    return found


def map_tensors(batch: Any, change: Callable[[Any], Any]) -> Any:
    """Apply a function to each leaf of nested dicts, tuples and lists. A list of strings is one leaf."""
    mapped: Any
    if isinstance(batch, Mapping):
        mapped = {key: map_tensors(value, change) for key, value in batch.items()}
        if isinstance(batch, UserDict):  # such as a BatchEncoding
            batch = copy.copy(batch)
            batch.data = mapped
            return batch
        return structure.DictBatch(mapped) if isinstance(batch, structure.DictBatch) else mapped
    if not isinstance(batch, (tuple, list)) or (batch and all(isinstance(it, (str, bytes)) for it in batch)):
        return change(batch)
    if hasattr(batch, "batch_sizes"):  # a PackedSequence, whose sizes stay on the CPU and whose indices follow its data
        data = change(batch[0])
        indices = (it.to(data.device) if it is not None and hasattr(data, "device") else it for it in batch[2:])
        return type(batch)(*(data, batch[1], *indices))
    values = (map_tensors(value, change) for value in batch)
    mapped = type(batch)(*values) if hasattr(batch, "_fields") else type(batch)(values)
    if isinstance(batch, Collated):
        vars(mapped).update(vars(batch))
    return mapped


def to_host(values: list[Any]) -> list[Any]:
    """Replace all CUDA tensors with float64 copies on the CPU, using one transfer."""
    import torch

    on_gpu: list[Tensor] = []
    map_tensors(values, lambda value: on_gpu.append(value) if getattr(value, "is_cuda", False) else None)
    if not on_gpu:
        return values
    on_host = torch.cat([tensor.flatten().double() for tensor in on_gpu]).cpu()
    parts = iter(torch.split(on_host, [tensor.numel() for tensor in on_gpu]))
    copied: list[Any] = map_tensors(
        values, lambda value: next(parts).view(value.shape) if getattr(value, "is_cuda", False) else value
    )
    return copied
