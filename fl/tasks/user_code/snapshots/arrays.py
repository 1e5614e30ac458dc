"""Samples, copies and restores the arrays and tensors of a snapshot."""

from __future__ import annotations

import functools
import itertools
import math
import sys
import zlib
from typing import Any

import numpy as np
import torch

from fl.errors import ConfigError
from fl.tasks.user_code.snapshots import parts

MAX_COPY_BYTES = 16 << 20
"""A larger unsent tensor is not copied, so a model whose training changes it is built again."""


def _stride(num_items: int, size: int) -> int:
    """Return a step that gives about ``size`` items, and reaches every column of any shape."""
    return next(step for step in itertools.count(num_items // size | 1) if step == 1 or math.gcd(step, num_items) == 1)


def _sampled_bytes(array: np.ndarray[Any, Any], size: int) -> bytes:
    """Return about ``size`` evenly spaced items, without copying the others."""
    flat = array.reshape(-1) if array.flags.c_contiguous else array.flat
    return flat[:: _stride(array.size, size)].tobytes()


def is_frame(value: object) -> bool:
    """Return whether a value is a data frame or a series of pandas, without importing that."""
    return (pandas := sys.modules.get("pandas")) is not None and isinstance(value, pandas.DataFrame | pandas.Series)


def version_of(tensor: torch.Tensor) -> int:
    """Return the number of changes in place that torch has counted."""
    return 0 if tensor.is_inference() else tensor._version


def fingerprint(array: Any, size: int = parts.QUICK_ITEMS, *, with_version: bool = True) -> object:
    """Return a value that most changes of an array, a tensor or a data frame change. It is the same on any device."""
    if isinstance(array, np.ndarray):
        return array.shape, hash(_sampled_bytes(array, size))
    if not isinstance(array, torch.Tensor):
        return array.shape, hash(array.iloc[:: array.size // size | 1].to_csv())
    version = version_of(array) if with_version else 0
    try:
        values = array.detach()
        while not values.is_contiguous() and values.ndim > 1:  # flattening would copy it
            values = values[0]
        values = values.flatten()[:: values.numel() // size | 1].clone(memory_format=torch.contiguous_format)
        return version, array.shape, hash(values.cpu().view(torch.uint8).numpy().tobytes())
    except (TypeError, ValueError, RuntimeError):  # sparse, nested or lazy
        return version


class Array(parts.Part):
    """An array or a tensor, with a copy if there is room.

    The simulator checks it very often, so unlike ``fingerprint`` it never reads from a GPU.
    """

    def __init__(self, name: str, array: Any, room_bytes: int) -> None:
        self.name, self._array = name, array
        self._is_tensor = isinstance(array, torch.Tensor)
        self._data = array.data if self._is_tensor else array
        self._view: tuple[int, Any] = 0, None
        self._tokens = {thorough: self._token(thorough) for thorough in (False, True)}
        is_dense = not self._is_tensor or array.layout == torch.strided
        has_room = is_dense and array.nbytes <= room_bytes
        self.copy_bytes: int = array.nbytes if has_room else 0
        self._copy = (self._data.clone() if self._is_tensor else array.copy()) if has_room else None

    def _token(self, thorough: bool) -> tuple[int, int]:
        array, version = self._array, 0
        if self._is_tensor:
            version = version_of(array)
            try:
                if self._view[1] is None or self._view[0] != array.data_ptr():  # converting takes longer than sampling
                    self._view = array.data_ptr(), array.detach().numpy()
                array = self._view[1]
            except (TypeError, RuntimeError):  # on a GPU, sparse, or of a type that NumPy lacks
                return version, 0
        size = parts.THOROUGH_ITEMS if thorough else parts.QUICK_ITEMS
        return version, zlib.crc32(_sampled_bytes(array, size))

    def has_changed(self, thorough: bool) -> bool:
        return self._token(thorough) != self._tokens[thorough]

    def restore(self) -> None:
        if self._copy is None:
            raise ConfigError(
                f"the task changes {self.name}, which is too large to restore after a trial of the engines",
                hint="--mode sequential",
            )
        self._data[...] = self._copy
        if self._is_tensor:
            self._array.data = self._data
            version = version_of(self._array)  # which cannot be set back
            self._tokens = {thorough: (version, checksum) for thorough, (_, checksum) in self._tokens.items()}

    def current(self) -> parts.Part:
        return Array(self.name, self._array, self._array.nbytes)

    def changed_entries(self) -> dict[str | None, object]:
        return {None: self._array}


class ModelTensor:
    """A model's tensor. A parameter stays on the device that training has moved it to."""

    def __init__(self, tensor: Any, *, is_loaded: bool, is_frozen: bool, is_buffer: bool) -> None:
        self.tensor = tensor
        self._form = self._read_form()
        self._address = tensor.device, tensor.data_ptr()
        self._requires_grad = tensor.requires_grad
        self._attributes = dict(vars(tensor))
        is_copied = not (is_loaded or is_frozen) and tensor.nbytes <= MAX_COPY_BYTES and tensor.is_contiguous()
        self._copy = tensor.detach().clone() if is_copied else None
        # The training loop rewrites each buffer with its own values.
        self._read_sample = functools.partial(fingerprint, tensor, with_version=not is_buffer)
        self._sample = None if is_loaded or is_copied else self._read_sample()

    def _read_form(self) -> object:
        tensor = self.tensor
        hooks = [*(tensor._backward_hooks or ()), *(tensor._post_accumulate_grad_hooks or ())]
        return type(tensor), tensor.dtype, tensor.shape, tensor.stride(), tensor.is_leaf, hooks

    def reset(self) -> bool:
        """Undo all changes except those of a loaded tensor's values. Return whether that was possible."""
        tensor = self.tensor
        is_replaced = tensor.device == self._address[0] and tensor.data_ptr() != self._address[1]
        if is_replaced or self._read_form() != self._form:
            return False
        if self._sample is not None and self._read_sample() != self._sample:
            return False
        if self._copy is not None and not torch.equal(tensor.detach().to(self._copy.device), self._copy):
            tensor.data.copy_(self._copy)
        if tensor.is_leaf:
            tensor.grad = None
            tensor.requires_grad_(self._requires_grad)
        vars(tensor).clear()
        vars(tensor).update(self._attributes)
        return True
