"""Notices changes in place of the examples that a dataset holds, beyond the few objects that a snapshot visits.

Only a rare class may be augmented, so a sample would not do. The examples are searched once. After that, a check hashes
all arrays, and compares the items of all containers by identity, without a Python call for each item.
"""

from __future__ import annotations

import itertools
import operator
import pickle
import sys
import types
from collections import UserDict, UserList, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch

from fl.system.files.digests import DIGESTS
from fl.system.machine import cgroup, portable
from fl.tasks.user_code.snapshots import arrays, parts

CHUNK_BYTES = 1 << 18
"""Arrays are divided or joined into chunks of this size, which stay in the processor's cache."""

LARGE_BYTES = 16 << 20
"""Hashing a smaller array takes less time than finding out whether it is a mapped file."""

_CONTAINERS = (dict, list, set, deque, bytearray)


def is_stored(value: object) -> bool:
    """Return whether a value is an array, a data frame or an image of Pillow."""
    return isinstance(value, np.ndarray | torch.Tensor) or _is_image(value) or arrays.is_frame(value)


class StoredExamples(parts.Watched):
    """Everything that can change in place in some objects, or in those that they refer to.

    Args:
        roots: The objects.
        watched: The ids of objects that need no further watching.
        shared: Objects that need none at all, by id. Nor does a view of one of these arrays.
        is_holder: Whether an object's attributes are the user's state. Of any other object, only the arrays count,
            because a library may fill a cache of its own.

    Attributes:
        has_open_file: Whether an image is not decoded yet.
    """

    def __init__(
        self,
        roots: Iterable[object],
        watched: Iterable[int],
        shared: Mapping[int, object],
        is_holder: Callable[[object], bool],
    ) -> None:
        self.has_open_file = False
        self._is_holder = is_holder
        self._containers: list[Collection[object]] = []
        self._slots: list[parts.Attribute] = []
        self._tensors: list[torch.Tensor] = []
        self._chunks: list[list[Any]] = [[]]
        self._last_chunk_bytes = 0
        self._pickled: list[Any] = []
        self._shared = [view for view in map(_view_of, shared.values()) if _is_above(view, CHUNK_BYTES)]
        seen = {*watched, *shared}
        waiting = list(roots)
        while waiting:
            value = waiting.pop()
            if type(value) not in parts.SCALARS and id(value) not in seen:
                seen.add(id(value))
                children = self._visit(value)
                if not parts.SCALARS.issuperset(map(type, children)):  # such as the tokens of a text
                    waiting += children
        self._items = list(itertools.chain.from_iterable(self._containers))
        super().__init__("data", self._fingerprint)

    def has_changed(self, thorough: bool) -> bool:
        return (
            super().has_changed(thorough)
            or any(slot.has_changed(thorough) for slot in self._slots)
            or not all(map(operator.is_, itertools.chain.from_iterable(self._containers), self._items))
        )

    def _visit(self, value: Any) -> Collection[object]:
        """Record the mutable part of an object, and return the objects that it refers to."""
        if isinstance(value, tuple | frozenset):
            return value
        if isinstance(value, dict):
            self._containers += [value, value.values()]
            return value.values()
        if isinstance(value, _CONTAINERS):
            self._containers.append(value)
            return value
        if is_stored(value):
            self._add_stored(value)
            return ()
        if isinstance(value, UserDict | UserList):
            return (value.data,)
        if isinstance(value, type | types.ModuleType | types.FunctionType):
            return ()
        attributes = getattr(value, "__dict__", {})
        if not self._is_holder(value):
            is_own = type(value).__module__.startswith("fl.")
            return () if is_own else list(filter(is_stored, attributes.values()))
        slots = [parts.Attribute("data", value, key) for key in _slot_names(type(value))]
        self._slots += slots
        return [attributes, *(slot.value for slot in slots)]

    def _add_stored(self, value: Any) -> None:
        if _is_dense_tensor(value):
            self._tensors.append(value)
            self._add_array(_view_of(value))
        elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
            if not _is_file(value):
                self._add_array(np.asarray(value))
        elif _is_image(value) and getattr(value, "tile", None):
            self.has_open_file = True
        else:
            self._pickled.append(value)

    def _add_array(self, array: Any) -> None:
        if _is_read_only_memory(array) or any(_may_overlap(array, other) for other in self._shared):
            return
        if isinstance(array, np.ndarray) and array.strides[:1] < array.strides[-1:]:  # stored by column
            array = array.T
        for piece in _pieces(array):
            if self._last_chunk_bytes >= CHUNK_BYTES:
                self._chunks.append([])
                self._last_chunk_bytes = 0
            self._chunks[-1].append(piece.tobytes if isinstance(piece, np.ndarray) else _reader_of(piece))
            self._last_chunk_bytes += piece.nbytes

    def _fingerprint(self) -> object:
        digest = DIGESTS["blake3"]()
        for chunk in self._chunks:
            digest.update(memoryview(b"".join(map(operator.call, chunk))))
        output = types.SimpleNamespace(write=lambda content: digest.update(pickle.PickleBuffer(content).raw()))
        for value in self._pickled:
            pickle.dump((value.size, value.tobytes()) if _is_image(value) else value, output, protocol=5)
        addresses = tuple(map(torch.Tensor.data_ptr, self._tensors))  # assigning to ``data`` keeps the version
        versions = sum(map(arrays.version_of, self._tensors))
        return digest.hexdigest(), hash(addresses), versions, hash(tuple(map(len, self._containers)))


def _is_dense_tensor(value: object) -> bool:
    return isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_nested


def _view_of(value: Any) -> Any:
    """Return a tensor as an array if that needs no copy, and any other value as it is."""
    if not _is_dense_tensor(value):
        return value
    try:
        return value.detach().numpy()
    except (TypeError, RuntimeError):  # on a GPU, or of a type that NumPy lacks
        return value.detach()


def _is_above(array: object, size_bytes: int) -> bool:
    return isinstance(array, np.ndarray) and array.nbytes >= size_bytes


def _may_overlap(array: Any, other: Any) -> bool:
    return isinstance(array, np.ndarray) and np.may_share_memory(array, other)


def _reader_of(tensor: torch.Tensor) -> Callable[[], bytes]:
    return lambda: tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def _pieces(array: Any) -> Iterator[Any]:
    """Divide an array or a tensor into views of at most about ``CHUNK_BYTES``."""
    if array.nbytes <= CHUNK_BYTES or not array.ndim:
        yield array
    elif len(array) == 1:
        yield from _pieces(array[0, ...])
    else:
        num_rows = max(1, len(array) * CHUNK_BYTES // array.nbytes)
        for start in range(0, len(array), num_rows):
            yield from _pieces(array[start : start + num_rows])


def _is_image(value: object) -> bool:
    return (module := sys.modules.get("PIL.Image")) is not None and isinstance(value, module.Image)


def _slot_names(kind: type) -> Iterator[str]:
    for base in kind.__mro__:
        if "__slots__" in vars(base):
            yield from (key for key, slot in vars(base).items() if isinstance(slot, types.MemberDescriptorType))


def _is_file(array: Any) -> bool:
    """Return whether an array always equals its mapped file, which a new call of the reader would map too."""
    while isinstance(array, np.ndarray):
        if isinstance(array, np.memmap) and array.mode in ("r", "r+", "w+"):
            return True
        array = array.base
    return False


def _is_read_only_memory(array: Any) -> bool:
    """Return whether Linux forbids writing to a large array. A tensor does not show that it is a mapped file."""
    if not _is_above(array, LARGE_BYTES):
        return False
    for line in cgroup.read(portable.process_directory() / "maps").splitlines():
        addresses, permissions = line.split()[:2]
        start, end = (int(address, 16) for address in addresses.split("-"))
        if start <= array.ctypes.data < end:
            return "w" not in permissions
    return False
