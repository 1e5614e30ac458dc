"""Turns the changes of objects into blocks of bytes, and back.

Only the script that wrote a state ever unpickles it; to the site, it is bytes. An object that the script builds at each
start is stored as its path. Each tensor is a block of its own, so that it is neither copied nor held twice.
"""

from __future__ import annotations

import functools
import io
import pickle
import sys
from typing import Any, Callable, Iterable, Mapping, NoReturn

from . import api, digests
from .connection import Outgoing

_PROTOCOL = 4
_PICKLE = "pickle"


def bytes_block(content: bytes) -> Outgoing:
    """Return some bytes as an array to send."""
    return Outgoing.of(api.Block("uint8", [len(content)], content))


def dump(values: Iterable[Any], paths: Mapping[int, str]) -> dict[str, Outgoing]:
    """Return the blocks of some values. ``paths`` has the objects that another process builds itself, by ``id``."""
    file = io.BytesIO()
    pickler = _Pickler(file, paths)
    try:
        for value in values:
            pickler.dump(value)
    except (pickle.PicklingError, TypeError, AttributeError, RuntimeError, ValueError) as err:
        raise api.UsageError("state", str(err)) from None
    return {_PICKLE: bytes_block(file.getvalue()), **pickler.blocks}


class _UnstoredError(api.UsageError, AttributeError):
    pass


class Unstored:
    """Stands in for a value that only an earlier process had. The script may replace it, but not use it."""

    def _refuse(self, *_: object, **__: object) -> NoReturn:
        raise _UnstoredError("state")

    __getattr__ = __iter__ = __len__ = __getitem__ = __call__ = __enter__ = _refuse


def storable(value: Any, paths: Mapping[int, str]) -> Any:
    """Return a value, or its stand-in if it has something that only this process has, such as a loader's workers."""
    if id(value) not in paths and not api.is_tensor(value) and digests.is_bound(value):
        try:
            dump([value], paths)
        except api.UsageError:
            return Unstored()
    return value


def loader(blocks: dict[str, api.Block], values: Mapping[str, Any], device: Any) -> Callable[[], Any]:
    """Return a function that moves the next value out of ``blocks``. A GPU's tensor goes to this rank's ``device``."""
    return _Unpickler(blocks, values, device).load


class _Pickler(pickle.Pickler):
    def __init__(self, file: io.BytesIO, paths: Mapping[int, str]) -> None:
        super().__init__(file, _PROTOCOL)
        self._paths = paths
        self._tensors: dict[int, tuple[Any, tuple[Any, ...]]] = {}
        self.blocks: dict[str, Outgoing] = {}

    def persistent_id(self, value: Any) -> Any:
        if id(value) in self._paths:
            return "path", self._paths[id(value)]
        if not api.is_tensor(value):
            return None
        if id(value) not in self._tensors:
            self._tensors[id(value)] = value, self._described(value)
        return self._tensors[id(value)][1] or None

    def _described(self, tensor: Any) -> tuple[Any, ...]:
        """Describe a dense tensor; pickle has its own ways for any other."""
        name = str(len(self._tensors))
        torch = sys.modules["torch"]
        role = isinstance(tensor, torch.nn.Parameter), tensor.is_leaf and tensor.requires_grad
        if api.is_sharded(tensor):
            layout = tensor.device_mesh, tensor.placements, tensor.shape, tensor.stride()
            return "sharded", name, role, tensor.detach().to_local(), layout
        is_plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
        if not is_plain or tensor.layout != torch.strided or tensor.is_quantized or tensor.is_meta:
            return ()
        size_bytes = tensor.numel() * tensor.element_size()
        self.blocks[name] = Outgoing("uint8", [size_bytes], functools.partial(api.block_of, tensor))
        dtype = str(tensor.dtype).rpartition(".")[2]
        is_permuted = not tensor.is_contiguous() and torch.empty_like(tensor, device="meta").stride() == tensor.stride()
        strides = tensor.stride() if is_permuted else None  # as for channels_last, which fused kernels rely on
        return "dense", name, role, dtype, list(tensor.shape), strides, tensor.device.type == "cpu"


class _Unpickler(pickle.Unpickler):
    def __init__(self, blocks: dict[str, api.Block], values: Mapping[str, Any], device: Any) -> None:
        super().__init__(io.BytesIO(blocks.pop(_PICKLE).data))
        self._blocks = blocks
        self._values = values
        self._device = device
        self._tensors: dict[str, Any] = {}

    def persistent_load(self, reference: Any) -> Any:
        kind, name, *details = reference
        if kind == "path":
            if name not in self._values:
                raise api.UsageError("changed", name)
            return self._values[name]
        if name not in self._tensors:
            import torch

            (is_parameter, requires_grad), *details = details
            tensor = _sharded(*details) if kind == "sharded" else self._dense(name, *details)
            tensor = torch.nn.Parameter(tensor, requires_grad) if is_parameter else tensor.requires_grad_(requires_grad)
            self._tensors[name] = tensor
        return self._tensors[name]

    def _dense(self, name: str, dtype: str, shape: list[int], strides: Any, is_on_cpu: bool) -> Any:
        tensor = api.tensor_of(api.Block(dtype, shape, self._blocks.pop(name).data))
        if strides:
            tensor = tensor.new_empty_strided(shape, strides).copy_(tensor)
        return tensor if is_on_cpu else tensor.to(self._device)


def _sharded(local: Any, layout: Any) -> Any:
    mesh, placements, shape, strides = layout
    from_local = sys.modules["torch.distributed.tensor"].DTensor.from_local
    return from_local(local, mesh, placements, shape=shape, stride=strides).to(local.device)
