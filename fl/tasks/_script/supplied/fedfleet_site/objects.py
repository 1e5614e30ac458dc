"""Finds what training has changed, in all objects that some roots can reach.

Each object gets a path, which is the same in every process that has built the same objects. A ``Node`` remembers the
object's content at that moment. Later, it tells the change as a small dictionary, which the node of the same path in
another process can apply.
"""

from __future__ import annotations

import abc
import collections
import collections.abc
import copy
import functools
import types
import zlib
from typing import Any, Callable, Iterable, Iterator, Mapping, Tuple

from . import api, parts

MAX_ITEMS = 1000
"""The items of a longer container are data, unless they are layers or parameters. Only the container is watched."""
COPIED_BYTES = 32 << 20
"""The arrays that ``rewind`` can restore, apart from those in keep."""
_SAMPLE = 1 << 20
_PARAMETER_SAMPLE = 1 << 10

Change = Mapping[str, Any]
Found = Tuple[str, Any, Any]
"""A path, its object, and the nearest object with attributes that contains it."""


def _is_same(one: Any, other: Any) -> bool:
    return one is other or (type(one) is type(other) and parts.is_scalar(one) and bool(one == other))


def _are_same(some: list[Any], others: list[Any]) -> bool:
    return len(some) == len(others) and all(map(_is_same, some, others))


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
    """Named values: attributes, a global variable, or a variable of a closure."""

    def __init__(self, read: Callable[[], dict[str, Any]], table: Any) -> None:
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
            if not (is_same or parts.is_infrastructure(value)):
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


class _Cell:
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


def _selected(table: Mapping[str, Any], names: Iterable[str]) -> dict[str, Any]:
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
            return _named(self.found)
        keys = self.found[::2]
        values = _named(self.found[1::2])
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


def _named(items: Any) -> list[tuple[str, Any]]:
    is_model = items and (parts.is_module(items[0]) or api.is_instance(items[0], "torch.nn", "Parameter"))
    return [(f"#{index}", item) for index, item in enumerate(items)] if len(items) <= MAX_ITEMS or is_model else []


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
        return array.shape, zlib.crc32(array.flat[:: 1 + array.size // _SAMPLE].tobytes())
    version = None if array.is_inference() else array._version
    local = array.detach().to_local() if api.is_sharded(array) else array.detach()
    if type(local).__name__ != "Tensor" or str(local.layout) != "torch.strided" or local.is_meta or local.is_quantized:
        return array.shape, version
    size = _PARAMETER_SAMPLE if api.is_instance(array, "torch.nn", "Parameter") else _SAMPLE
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


class Objects:
    """The objects that some roots can reach.

    Args:
        roots: By a name that is the same in each process. Earlier roots name the objects that several can reach.
        shared: The arrays of the run's model.
        opaque: Objects whose content does not count, by name.
        kept: The names of the roots that the script has listed in keep.
        rewinds: Whether to copy what ``rewind`` needs.

    Attributes:
        paths: By ``id``.
        values: By path.
        nodes: The mutable objects, by path.
        iterators: The iterators, whose position cannot be stored.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        *,
        shared: Iterable[Any],
        opaque: Mapping[str, Any],
        kept: Iterable[str] = (),
        rewinds: bool = False,
    ) -> None:
        self.paths = {id(value): name for name, value in opaque.items() if not parts.is_scalar(value)}
        self.values = dict(opaque)
        self.nodes: dict[str, Node] = {}
        self.iterators: list[Any] = []
        self._by_identity: dict[object, Node] = {}
        self._identities: dict[str, object] = {}
        self._shared = {id(array): array for array in shared}
        self._rewinds = rewinds
        self._bytes_left = COPIED_BYTES
        for name, root in roots.items():
            waiting = collections.deque([(name, root, None)])
            while waiting:
                waiting += self._visit(*waiting.popleft(), is_kept=name in kept)

    def changes(self, since: Objects) -> dict[str, Change]:
        """Return, by path, what has changed since some earlier objects of this process were found."""
        changes = {
            path: node.change(since._by_identity.get(self._identities[path])) for path, node in self.nodes.items()
        }
        return {path: change for path, change in changes.items() if change}

    def apply(self, changes: Mapping[str, Change]) -> None:
        """Apply the ``changes`` of another process."""
        for path, change in changes.items():
            if path not in self.nodes:
                raise api.UsageError("changed", path)
            self.nodes[path].apply(change)

    def rewind(self) -> bool:
        """Restore all objects as they were found, and return whether that was possible."""
        outcomes = [node.rewind() for node in self.nodes.values()]
        return all(outcomes)

    def _add(self, path: str, identity: object, node: Node, owner: Any) -> Iterator[Found]:
        if identity not in self._by_identity:
            self.nodes[path] = self._by_identity[identity] = node
            self._identities[path] = identity
            yield from ((f"{path}.{name}", child, owner) for name, child in node.children())

    def _visit(self, path: str, value: Any, owner: Any, *, is_kept: bool) -> Iterator[Found]:
        """Record an object, and yield its parts."""
        if isinstance(value, parts.View) and value.names is not None:
            table = vars(value.owner)
            node = Slots(functools.partial(_selected, table, sorted(value.names)), table)
            yield from self._add(path, (id(value.owner), path), node, None)
            return
        is_whole = isinstance(value, parts.View)
        value = value.owner if is_whole else value
        if parts.is_scalar(value) or id(value) in self.paths:
            return
        self.paths[id(value)] = path
        self.values[path] = value
        if parts.is_array(value):
            yield from self._add(path, id(value), self._array(value, is_kept=is_kept), owner)
        elif id(value) in self._shared:
            return
        elif isinstance(value, parts.CONTAINERS):
            yield from self._add(path, id(value), Items(value), owner)
        elif isinstance(value, tuple):
            yield from ((f"{path}.{name}", item, owner) for name, item in _named(value))
        elif isinstance(value, (types.FunctionType, types.MethodType, functools.partial)):
            yield from self._function(path, value)
        else:
            yield from self._instance(path, value, owner, is_whole=is_whole, is_kept=is_kept)

    def _array(self, array: Any, *, is_kept: bool) -> Array:
        is_shared = id(array) in self._shared
        size_bytes = array.numel() * array.element_size() if api.is_tensor(array) else array.nbytes
        is_copied = self._rewinds and (is_kept or size_bytes <= self._bytes_left)
        if is_copied and not (is_shared or is_kept):
            self._bytes_left -= size_bytes
        return Array(array, is_shared=is_shared, is_kept=is_kept, is_copied=is_copied)

    def _instance(self, path: str, value: Any, owner: Any, *, is_whole: bool, is_kept: bool) -> Iterator[Found]:
        may_have_accessors = not is_whole and (is_kept or not parts.is_infrastructure(value))
        accessors = parts.accessors_of(value) if may_have_accessors else None
        if accessors:
            node = Stateful(accessors, is_copied=self._rewinds, known=self._shared)
            yield from self._add(path, id(value), node, value)
        elif is_whole or parts.has_slots(value, owner):
            yield from self._add(path, id(value), Slots(functools.partial(parts.slots_of, value), vars(value)), value)
            yield f"{path}.__class__", type(value), None
            for method in parts.own_methods(type(value)):
                yield f"{path}.{method.__qualname__}", method, None
        elif isinstance(value, collections.abc.Iterator):
            self.iterators.append(value)

    def _function(self, path: str, function: Any) -> Iterator[Found]:
        """Yield what a function of the project can change: its object, its closure, and its global variables."""
        if isinstance(function, functools.partial):
            yield f"{path}.partial", (function.func, *function.args, *function.keywords.values()), None
        elif isinstance(function, types.MethodType):
            yield f"{path}.method", (function.__self__, function.__func__), None
        elif parts.is_own(function.__code__):
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
                variable = _Cell(cell)
                yield from self._add(f"{path}.{name}", id(cell), Slots(variable.read, variable), None)
            table = function.__globals__
            for name in parts.names_in(function.__code__, ("LOAD_GLOBAL", "STORE_GLOBAL")):
                node = Slots(functools.partial(_selected, table, [name]), table)
                yield from self._add(f"global {table.get('__name__')}.{name}", (id(table), name), node, None)
