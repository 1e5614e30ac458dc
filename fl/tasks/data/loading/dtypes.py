"""Converts data to the model's dtype, such as NumPy's float64 to float32.

That happens only after torch has rejected the data, because a task may use float64 values on purpose.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable
from typing import Any, TypeVar

from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.runtime.determinism import deterministic

T = TypeVar("T")

_MISMATCH = re.compile("dtype|scalar type|double|float64|input type", re.IGNORECASE)


class Converter:
    """Leaves batches unchanged until ``attempt`` meets a dtype error, and converts them from then on."""

    def __init__(self, model: Any) -> None:
        self._dtype = next((it.dtype for it in model.parameters() if it.is_floating_point()), None)
        self.is_needed = False

    def attempt(self, compute: Callable[[], T]) -> T:
        """Call a function that passes its batch through this converter, and call it again after a dtype error."""
        try:
            return compute()
        except (RuntimeError, ValueError, TypeError) as err:
            if self.is_needed or not _MISMATCH.search(str(err)):
                raise
        self.is_needed = True
        return compute()

    def __call__(self, batch: Any) -> Any:
        """Convert a batch or an example, if that is needed."""
        return batches.map_tensors(batch, self._convert) if self.is_needed else batch

    def _convert(self, value: Any) -> Any:
        import torch

        value = torch.tensor(value, dtype=torch.float64) if isinstance(value, float) else batches.as_tensor(value)
        if not torch.is_tensor(value):
            return value
        if value.is_floating_point():
            return value.to(self._dtype)
        return value.long() if value.dtype in (torch.int8, torch.int16, torch.int32) else value


class _Converted:
    def __init__(self, dataset: Any, convert: Converter) -> None:
        self._dataset, self._convert = dataset, convert

    def __len__(self) -> int:
        return len(self._dataset)

    def __getitem__(self, place: int) -> Any:
        return self._convert(self._dataset[place])


def converted(task: Any, dataset: Any) -> Any:
    """Convert a dataset without a collate function in advance. An all-zero record decides, as privacy requires."""
    import torch
    from torch.utils.data import TensorDataset

    is_tensors, unusual = type(dataset) is TensorDataset, {torch.float64, torch.int8, torch.int16, torch.int32}
    if is_tensors and not unusual & {tensor.dtype for tensor in dataset.tensors}:
        return dataset
    convert = None
    with contextlib.suppress(Exception), deterministic(0, torch.device("cpu"), 1):  # training reports other errors
        blank = batches.blank(next(batches.batches(loaders.head(dataset), 1)))
        if unusual & {getattr(leaf, "dtype", None) for leaf in batches.leaves(blank)}:
            model = task.model().eval()
            convert = probe = Converter(model)
            probe.attempt(lambda: task.loss(model, *probe(blank)).backward())
    if not (convert and convert.is_needed):
        return dataset
    return TensorDataset(*convert(dataset.tensors)) if is_tensors else _Converted(dataset, convert)
