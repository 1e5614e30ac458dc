"""The kinds of mutable objects in a script's state.

A ``Node`` remembers an object's content at one moment. Later, it tells the change as a small dictionary, which the node
of the same object in another process can apply.
"""

from __future__ import annotations

import abc
import collections
import copy
import operator
from array import array as Indices  # noqa: N812
from typing import Any, Callable, Iterable, Mapping

from . import api, digests, parts

MAX_ITEMS = 1000
"""The items of a longer container are data, unless they are layers or parameters."""
MAX_NESTED_ITEMS = 20_000
"""The same for a container with so many items in all, as far as its first items show."""
_FEW_ITEMS = 16
_MAX_DEPTH = 4
_PLAIN_TYPES = {int, float, str, bool, bytes, type(None)}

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
        lazy: Those that the object fills when it needs them. What only this process has, such as an open file, a new
            process opens itself.
    """

    def __init__(
        self,
        read: Callable[[], dict[str, Any]],
        table: Any,
        is_rebuilt: Callable[[Any], bool],
        lazy: parts.Lazy,
    ) -> None:
        self._lazy = lazy
        self._is_rebuilt = is_rebuilt
        self.read = read
        self._table = table
        self.found = read()

    def children(self) -> Iterable[tuple[str, Any]]:
        return self.found.items()

    def change(self, since: Any) -> Change:
        before = since.found if since else {}
        now = self.read()
        values = {}
        for name, value in now.items():
            if not (_is_same(value, before.get(name, self)) and _is_same(value, self.found.get(name, self))):
                values[name] = value
        skipped = unstored(values, self._lazy)
        values = {name: value for name, value in values.items() if not (name in skipped or self._is_rebuilt(value))}
        deleted = [name for name in self.found if name not in now and name not in self._lazy.assigned]
        return {"values": values, "deleted": deleted} if values or deleted else {}

    def apply(self, change: Change) -> None:
        self._table.update(change["values"])
        for name in change["deleted"]:
            self._table.pop(name, None)

    def rewind(self) -> bool:
        self.apply({"values": self.found, "deleted": self.read().keys() - self.found.keys()})
        return True


def unstored(values: Mapping[str, Any], lazy: parts.Lazy) -> set[str]:
    """Return the attributes that have opened something in this process, with their guards."""
    opened = {name for name, value in values.items() if name in lazy.assigned and digests.is_bound(value)}
    return opened and opened | {name for name in values if name in lazy.guards}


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


class DeclaredAttributes:
    """The attributes of an object with ``__slots__``, as a table."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner

    def read(self) -> dict[str, Any]:
        names = parts.declared_names(type(self._owner))
        return {name: getattr(self._owner, name) for name in names if hasattr(self._owner, name)}

    def update(self, values: Mapping[str, Any]) -> None:
        for name, value in values.items():
            object.__setattr__(self._owner, name, value)

    def pop(self, name: str, _: object) -> None:
        object.__delattr__(self._owner, name)


def selected(table: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return those of some names that a table has."""
    return {name: table[name] for name in names if name in table}


class Items(Node):
    """A dictionary, a list, a set or a deque. A dictionary's keys and values alternate.

    A lazy one is filled by its owner, and is not stored if that adds something that only this process has.
    """

    def __init__(self, container: Any, *, is_in_keep: bool, is_lazy: bool) -> None:
        self._is_lazy = is_lazy
        self._is_in_keep = is_in_keep
        self._container = container
        self.found = self._read()

    def _read(self) -> list[Any]:
        if isinstance(self._container, dict):
            return [part for pair in self._container.items() for part in pair]
        return list(self._container)

    def children(self) -> Iterable[tuple[str, Any]]:
        if isinstance(self._container, set):  # whose order differs between processes
            is_plain = set(map(type, self.found)) <= _PLAIN_TYPES
            return () if is_plain else [("items", Bulk(self.found, is_ordered=False))]
        if not isinstance(self._container, dict):
            return named(self.found, is_in_keep=self._is_in_keep)
        keys = self.found[::2]
        values = named(self.found[1::2], is_in_keep=self._is_in_keep)
        if len(values) < len(keys):
            return values
        return [
            (repr(key) if isinstance(key, (str, int)) else index, value) for key, (index, value) in zip(keys, values)
        ]

    def change(self, since: Any) -> Change:
        now = self._read()
        is_same = since and _are_same(now, since.found) and _are_same(now, self.found)
        if is_same or (self._is_lazy and digests.is_bound(self._last_added(now))):
            return {}
        if len(now) > MAX_ITEMS and isinstance(self._container, list):  # records, which a loop may only shuffle
            positions = {id(item): index for index, item in enumerate(self.found)}
            if all(id(item) in positions for item in now):
                return {"order": Indices("q", [positions[id(item)] for item in now])}
        return {"items": now}

    def _last_added(self, now: list[Any]) -> Any:
        known = set(map(id, self.found))
        return next((item for item in now[::-1] if id(item) not in known and not parts.is_scalar(item)), None)

    def apply(self, change: Change) -> None:
        items = [self.found[index] for index in change["order"]] if "order" in change else change["items"]
        self._container.clear()
        if isinstance(self._container, dict):
            for key, value in zip(items[::2], items[1::2]):
                self._container[key] = value
        elif isinstance(self._container, set):
            self._container.update(items)
        else:
            self._container.extend(items)

    def rewind(self) -> bool:
        if not _are_same(self._read(), self.found):
            self.apply({"items": self.found})
        return True


def _nested_count(value: Any, depth: int = 0) -> float:
    if depth > _MAX_DEPTH or not isinstance(value, (list, tuple, dict)) or not value:
        return 0.02 if parts.is_scalar(value) else 1
    first = next(iter(value.values() if isinstance(value, dict) else value))
    return 1 + len(value) * _nested_count(first, depth + 1)


class Bulk:
    """Items that are too many for a node each, unless their digest shows that training changes them."""

    def __init__(self, items: Any, *, is_ordered: bool = True) -> None:
        self.items = items
        self.is_ordered = is_ordered


def named(items: Any, *, is_in_keep: bool) -> list[tuple[str, Any]]:
    """Return the items of a sequence by name, or one ``Bulk`` if they are data. Plain values need no name."""
    if set(map(type, items)) <= _PLAIN_TYPES:
        return []
    is_model = parts.is_module(items[0]) or api.is_instance(items[0], "torch.nn", "Parameter")
    is_data = len(items) > MAX_ITEMS or (len(items) > _FEW_ITEMS and _nested_count(items) > MAX_NESTED_ITEMS)
    if is_data and not (is_model or is_in_keep):
        return [("items", Bulk(items))]
    return [(f"#{index}", item) for index, item in enumerate(items)]


class Array(Node):
    """A tensor with its gradient, or an array. The values of a shared one come from the global model instead."""

    def __init__(self, array: Any, *, is_shared: bool, is_in_keep: bool, is_copied: bool, compares: bool) -> None:
        self.array = array
        self._is_constant = is_shared or not (api.is_tensor(array) or array.flags.writeable)
        self._is_in_keep = is_in_keep
        self.digest = digests.of_array(array) if compares and not (is_shared or is_in_keep) else None
        self._copy = _copy_of(array) if is_copied and not self._is_constant else None
        self._is_leaf = api.is_tensor(array) and array.is_leaf
        self.requires_grad = self._is_leaf and array.requires_grad
        self._gradient = array.grad if self._is_leaf else None

    def children(self) -> Iterable[tuple[str, Any]]:
        if not api.is_tensor(self.array) and self.array.dtype == object:
            return named(list(self.array.flat), is_in_keep=self._is_in_keep)
        return [("mesh", self.array.device_mesh)] if api.is_sharded(self.array) else []

    def _has_other_values(self, since: Any) -> bool:
        if self._is_constant:
            return False
        return self._is_in_keep or not since or not since.digest == self.digest == digests.of_array(self.array)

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
            assign(self.array, change["values"])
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
            assign(self.array, self._copy)
            self.digest = self.digest and digests.of_array(self.array)
        return self._copy is not None


def _copy_of(array: Any) -> Any:
    return array.detach().clone() if api.is_tensor(array) else array.copy()


def assign(array: Any, values: Any) -> None:
    """Write into an array or a tensor."""
    if not api.is_tensor(array):
        if array.shape != values.shape:
            raise api.UsageError("changed")
        if array.flags.writeable:
            array[...] = values
    elif array.shape == values.shape and not array.is_inference() and 0 not in array.stride():
        array.detach().copy_(values)
    else:
        array.data = values.to(array.device, copy=True)


class Packed(Node):
    """A library's object that pickles itself in a way of its own, such as a table of pandas."""

    def __init__(self, value: Any, *, compares: bool) -> None:
        self._value = value
        self.digest = self._read() if compares else None

    def _read(self) -> tuple[int, int]:
        arguments, state, *items = parts.reduced(self._value) or (None, None)
        return digests.of((arguments, items)), digests.of(state)

    def change(self, since: Any) -> Change:
        now = self._read()
        if since and now == since.digest == self.digest:
            return {}
        if self.digest and now[0] == self.digest[0] and hasattr(self._value, "__setstate__"):
            return {"state": (parts.reduced(self._value) or ())[1]}
        if now != self.digest:
            raise api.UsageError("state", f"a {type(self._value).__name__} has changed in place")
        return {}

    def apply(self, change: Change) -> None:
        self._value.__setstate__(change["state"])

    def rewind(self) -> bool:
        return self._read() == self.digest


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
