"""The kinds of mutable objects in a script's state.

A ``Node`` remembers an object's content at one moment. Later, it tells the change as a small dictionary, which the node
of the same object in another process can apply.
"""

from __future__ import annotations

import abc
import collections
import copy
import operator
import zlib
from typing import Any, Callable, Iterable, Mapping

from . import api, parts

MAX_ITEMS = 1000
"""The items of a longer container are data, unless they are layers or parameters. Only the container is watched."""
SAMPLE = 1 << 20
"""The entries of an array that are compared."""
_PARAMETER_SAMPLE = 1 << 10
_PLAIN_TYPES = {int, float, str, bool}

Change = Mapping[str, Any]


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (type(one) is type(other) and parts.is_scalar(one) and bool(one == other))


def _are_same(some: list[Any], others: list[Any]) -> bool:
    return len(some) == len(others) and (all(map(operator.is_, some, others)) or all(map(_is_same, some, others)))


class Node(abc.ABC):
    """A mutable object, and its content when it was found."""

    def children(self) -> Iterable[tuple[str, Any]]:
        """Return the parts that it had, by name."""
        return ()

    @abc.abstractmethod
    def change(self, since: Node | None) -> Change:
        """Return what differs from this node or an earlier one of the same object; without one, everything."""

    @abc.abstractmethod
    def apply(self, change: Change) -> None:
        """Change the object in place."""

    @abc.abstractmethod
    def rewind(self) -> bool:
        """Restore the content that was found, and return whether that was possible."""


class Slots(Node):
    """Named values: attributes, a global variable, or a variable of a closure.

    Args:
        read: Returns the values.
        table: Has ``update`` and ``pop``.
        is_rebuilt: Whether a new process has its own form of a value, so that assigning it is no change.
    """

    def __init__(self, read: Callable[[], dict[str, Any]], table: Any, is_rebuilt: Callable[[Any], bool]) -> None:
        self._is_rebuilt = is_rebuilt
        self._read = read
        self._table = table
        self.found = read()

    def children(self) -> Iterable[tuple[str, Any]]:
        return self.found.items()

    def change(self, since: Any) -> Change:
        before = since.found if since else {}
        now = self._read()
        values = {}
        for name, value in now.items():
            is_same = _is_same(value, before.get(name, self)) and _is_same(value, self.found.get(name, self))
            if not (is_same or self._is_rebuilt(value)):
                values[name] = value
        deleted = [name for name in self.found if name not in now]
        return {"values": values, "deleted": deleted} if values or deleted else {}

    def apply(self, change: Change) -> None:
        self._table.update(change["values"])
        for name in change["deleted"]:
            self._table.pop(name, None)

    def rewind(self) -> bool:
        self.apply({"values": self.found, "deleted": self._read().keys() - self.found.keys()})
        return True


class Cell:
    """A closure's variable, as a table with one name."""

    def __init__(self, cell: Any) -> None:
        self._cell = cell

    def read(self) -> dict[str, Any]:
        try:
            return {"value": self._cell.cell_contents}
        except ValueError:
            return {}

    def update(self, values: Mapping[str, Any]) -> None:
        for value in values.values():
            self._cell.cell_contents = value

    def pop(self, *_: object) -> None:
        del self._cell.cell_contents


class ClassAttributes:
    """The values in the body of a class, as a table."""

    def __init__(self, cls: type) -> None:
        self._cls = cls

    def read(self) -> dict[str, Any]:
        attributes = vars(self._cls).items()
        return {name: value for name, value in attributes if parts.is_value(value) and not name.endswith("_")}

    def update(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            if vars(self._cls).get(name, self) is not value:
                setattr(self._cls, name, value)

    def pop(self, name: str, _: object) -> None:
        delattr(self._cls, name)


def selected(table: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return those of some names that a table has."""
    return {name: table[name] for name in names if name in table}


class Items(Node):
    """A dictionary, a list, a set or a deque. A dictionary's keys and values alternate."""

    def __init__(self, container: Any) -> None:
        self._container = container
        self.found = self._read()

    def _read(self) -> list[Any]:
        if isinstance(self._container, dict):
            return [part for pair in self._container.items() for part in pair]
        return list(self._container)

    def children(self) -> Iterable[tuple[str, Any]]:
        if isinstance(self._container, set):  # whose order differs between processes
            return ()
        if not isinstance(self._container, dict):
            return named(self.found)
        keys = self.found[::2]
        values = named(self.found[1::2])  # all or none
        return [
            (repr(key) if isinstance(key, (str, int)) else index, value) for key, (index, value) in zip(keys, values)
        ]

    def change(self, since: Any) -> Change:
        now = self._read()
        is_same = since and _are_same(now, since.found) and _are_same(now, self.found)
        return {} if is_same else {"items": now}

    def apply(self, change: Change) -> None:
        items = change["items"]
        self._container.clear()
        if isinstance(self._container, dict):
            for key, value in zip(items[::2], items[1::2]):
                self._container[key] = value
        elif isinstance(self._container, set):
            self._container.update(items)
        else:
            self._container.extend(items)

    def rewind(self) -> bool:
        if self.change(self):
            self.apply({"items": self.found})
        return True


def named(items: Any) -> list[tuple[str, Any]]:
    """Return the items of a sequence by name, unless they are data or all are plain values."""
    is_model = items and (parts.is_module(items[0]) or api.is_instance(items[0], "torch.nn", "Parameter"))
    if (len(items) > MAX_ITEMS and not is_model) or set(map(type, items)) <= _PLAIN_TYPES:
        return []
    return [(f"#{index}", item) for index, item in enumerate(items)]


class Array(Node):
    """A tensor with its gradient, or an array. The values of a shared one come from the global model instead."""

    def __init__(self, array: Any, *, is_shared: bool, is_kept: bool, is_copied: bool) -> None:
        self.array = array
        self._is_shared = is_shared
        self._is_kept = is_kept
        self.digest = None if is_shared or is_kept else digest_of(array)
        self._copy = _copy_of(array) if is_copied and not is_shared else None
        self._is_leaf = api.is_tensor(array) and array.is_leaf
        self.requires_grad = self._is_leaf and array.requires_grad
        self._gradient = array.grad if self._is_leaf else None

    def children(self) -> Iterable[tuple[str, Any]]:
        return [("mesh", self.array.device_mesh)] if api.is_sharded(self.array) else []

    def _has_other_values(self, since: Any) -> bool:
        if self._is_shared:
            return False
        return self._is_kept or not since or not since.digest == self.digest == digest_of(self.array)

    def change(self, since: Any) -> Change:
        change = {}
        if self._has_other_values(since):
            change["values"] = self.array.detach() if api.is_tensor(self.array) else self.array.view()
        if self._is_leaf and not (since and self.array.requires_grad == since.requires_grad == self.requires_grad):
            change["requires_grad"] = self.array.requires_grad
        if self._is_leaf and self.array.grad is not None:
            change["gradient"] = self.array.grad
        elif self._gradient is not None:
            change["gradient"] = None
        return change

    def apply(self, change: Change) -> None:
        if "values" in change:
            _assign(self.array, change["values"])
        if "requires_grad" in change:
            self.array.requires_grad = change["requires_grad"]
        if "gradient" in change:
            self.array.grad = change["gradient"]

    def rewind(self) -> bool:
        if self._is_leaf and self.array.is_leaf and not self.array.is_inference():
            self.apply({"requires_grad": self.requires_grad, "gradient": self._gradient})
        if not self._has_other_values(self):
            return True
        if self._copy is not None:
            _assign(self.array, self._copy)
            self.digest = self.digest and digest_of(self.array)
        return self._copy is not None


def _copy_of(array: Any) -> Any:
    return array.detach().clone() if api.is_tensor(array) else array.copy()


def _assign(array: Any, values: Any) -> None:
    if not api.is_tensor(array):
        if array.shape != values.shape:
            raise api.UsageError("changed")
        if array.flags.writeable:
            array[...] = values
    elif array.shape == values.shape and not array.is_inference() and 0 not in array.stride():
        array.detach().copy_(values)
    else:
        array.data = values.to(array.device, copy=True)


def digest_of(array: Any) -> object:
    """Return a value that changes with an array. A tensor's version misses a write through ``data``."""
    if not api.is_tensor(array):
        return array.shape, zlib.crc32(array.flat[:: 1 + array.size // SAMPLE].tobytes())
    version = None if array.is_inference() else array._version
    local = array.detach().to_local() if api.is_sharded(array) else array.detach()
    if type(local).__name__ != "Tensor" or str(local.layout) != "torch.strided" or local.is_meta or local.is_quantized:
        return array.shape, version
    size = _PARAMETER_SAMPLE if api.is_instance(array, "torch.nn", "Parameter") else SAMPLE
    sample = api.block_of(local.reshape(-1)[:: 1 + local.numel() // size])
    return array.shape, version, zlib.crc32(sample.data)


class Stateful(Node):
    """An object that gets and sets its own state, which is taken to change always."""

    def __init__(self, accessors: parts.Accessors, *, is_copied: bool, known: Mapping[int, Any]) -> None:
        self._accessors = accessors
        self._known = known
        self._copy = [self._copied(accessors.get())] if is_copied else []

    def _copied(self, state: Any) -> Any:
        known = {id(it): it for it in state.values() if parts.is_stepper(it)} if isinstance(state, dict) else {}
        return copy.deepcopy(state, collections.ChainMap(known, self._known))  # type: ignore[arg-type]

    def change(self, since: Any) -> Change:
        return {"state": self._accessors.get()}

    def apply(self, change: Change) -> None:
        self._accessors.set(change["state"])

    def rewind(self) -> bool:
        for state in self._copy:
            self._accessors.set(self._copied(state))
        return bool(self._copy)
