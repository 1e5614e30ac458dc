"""Numbers that tell whether a value has changed, without a copy of it. Each covers the whole value."""

from __future__ import annotations

import math
import mmap
import pickle
import sys
import types
import zlib
from typing import Any

from . import api, parts

_PROTOCOL = 5
_CHUNK = 1 << 16
_WIDTH = 4099
"""A tensor is summed by rows and columns of this width, on its device. In an odd one, changes of sign do not cancel."""
_INTEGERS = {1: "uint8", 2: "int16", 4: "int32", 8: "int64"}
_CONSTANT = (type, types.FunctionType, types.BuiltinFunctionType, types.MethodType, types.ModuleType)


def of_array(array: Any) -> object:
    """Return the digest of an array or a tensor. A tensor's version misses a write through ``data``."""
    if api.is_tensor(array):
        version = None if array.is_inference() else array._version
        words = _words(array)
        if words is None:
            return array.shape, version
        end = len(words) - len(words) % _WIDTH
        table = words[:end].view(-1, _WIDTH)
        sums = [table.sum(axis, dtype=words.dtype) for axis in (0, 1) if end]
        return array.shape, version, [zlib.crc32(api.block_of(it).data) for it in (words[end:], *sums)]
    owners = _owners(array)
    if isinstance(owners[-1], mmap.mmap):  # a file, which may be far larger than the memory
        return array.shape
    if array.dtype.hasobject:
        return array.shape, of(array.tolist())
    if not array.flags.writeable:  # such as sliding windows, which repeat their entries
        array = [owner for owner in owners if parts.is_array(owner) and not api.is_tensor(owner)][-1]
    digest = of(getattr(array, "__dict__", None)) if type(array).__name__ != "ndarray" else 0  # such as a mask
    for chunk in sys.modules["numpy"].nditer(array, ["external_loop", "buffered", "zerosize_ok"], buffersize=_CHUNK):
        digest = zlib.crc32(chunk.tobytes(), digest)
    return owners[0].shape, digest


def _owners(array: Any) -> list[Any]:
    base = getattr(array, "base", None)
    return [array] if base is None else [array, *_owners(base)]


def _words(tensor: Any) -> Any:
    """Return this rank's entries as integers, or ``None`` for a tensor that does not hold them plainly."""
    local = tensor.detach().to_local() if api.is_sharded(tensor) else tensor.detach()
    is_plain = type(local).__name__ == "Tensor" and str(local.layout) == "torch.strided"
    if not is_plain or local.is_meta or local.is_quantized or local.is_complex() or 0 in local.stride():
        return None
    return local.reshape(-1).view(getattr(sys.modules["torch"], _INTEGERS[local.element_size()]))


def unordered(value: Any) -> object:
    """Return a digest that a shuffle does not change, or ``None`` for anything but a list or an array."""
    if isinstance(value, list):
        return len(value), sum(hash(item) if parts.is_scalar(item) else id(item) for item in value)
    if api.is_tensor(value):
        words = _words(value)
        return None if words is None else (value.shape, sum(int(part.sum()) for part in words.split(_CHUNK * 64)))
    if not parts.is_array(value) or isinstance(_owners(value)[-1], mmap.mmap):
        return None
    if value.dtype.hasobject:
        return unordered(list(value.flat))
    words = value.view(_INTEGERS[value.itemsize]) if value.itemsize in _INTEGERS else value.ravel().view("uint8")
    return value.shape, int(words.sum())


def is_shuffle(value: Any, before: object) -> bool:
    """Whether a value is another order of what had the digest ``before``, or of the numbers from 0."""
    is_indices = parts.is_array(value) and value.ndim == 1 and "int" in str(value.dtype) and len(value) > 2
    if is_indices and int(value.max()) == len(value) - 1 and int(value.sum()) == math.comb(len(value), 2):
        return True
    return before is not None and before == unordered(value)


def of(value: Any) -> int:
    """Return the digest of all that pickle would store, apart from code, models, and what only this process has."""
    sink = _Sink()
    _Describer(sink, _PROTOCOL).dump(value)
    return sink.digest


def is_bound(value: Any) -> bool:
    """Whether a value is, or contains, something that only this process has."""
    describer = _Describer(_Sink(), _PROTOCOL)
    describer.dump(value)
    return describer.is_bound


class _Sink:
    digest = 0

    def write(self, content: Any) -> None:
        self.digest = zlib.crc32(content.raw() if isinstance(content, pickle.PickleBuffer) else content, self.digest)


class _Describer(pickle.Pickler):
    is_bound = False

    def reducer_override(self, value: Any) -> Any:
        return NotImplemented if value is object else (object, (), self._content(value))

    def _content(self, value: Any) -> Any:
        if isinstance(value, _CONSTANT) or parts.is_module(value) or parts.is_layer(value) or parts.is_stepper(value):
            line = value.__code__.co_firstlineno if isinstance(value, types.FunctionType) else 0
            return getattr(value if isinstance(value, _CONSTANT) else type(value), "__name__", ""), line
        if parts.is_array(value) and not parts.is_handle(value):
            return repr(of_array(value))
        reduced = None if parts.is_handle(value) else parts.reduced(value)
        self.is_bound |= reduced is None
        return reduced
