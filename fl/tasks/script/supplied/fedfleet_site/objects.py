"""Finds what training has changed, in all objects that some roots can reach.

Each object gets a path, which is the same in every process that has built the same objects, and a mutable one gets a
node. A plain loop's variables are *unlisted* roots: nobody has said that they are state, so they may be records too.
"""

from __future__ import annotations

import collections
import collections.abc
import functools
import io
import types
from typing import Any, Callable, Iterable, Iterator, Mapping, Tuple

from . import api, digests, nodes, parts, variables
from .nodes import Array, Bulk, Change, Items, Node, Packed, Slots, Stateful

COPIED_BYTES = 32 << 20
"""The arrays that ``rewind`` can restore, apart from those in keep."""

_NOT_LAZY = parts.Lazy()

Found = Tuple[str, Any, Any]
"""A path, its object, and the nearest object with attributes that contains it."""


class Objects:
    """The objects that some roots can reach.

    Args:
        roots: By a name that is the same in each process. Earlier roots name the objects that several can reach.
        shared: The arrays of the run's model.
        opaque: Objects whose content does not count, by name.
        keep_names: The names of the roots that the script has listed in keep.
        rewinds: Whether to copy what ``rewind`` needs.
        compares: Whether to take the digests that ``changes`` needs.

    Attributes:
        paths: By ``id``.
        values: By path.
        nodes: The mutable objects, by path.
        iterators: The iterators, whose position cannot be stored.
        unlisted: The paths of the nodes that only unlisted roots reach.
        instances: The paths of the nodes that have an object's attributes.
        read_into: The paths of the datasets that reading changes, and of the containers that it fills.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        *,
        shared: Iterable[Any],
        opaque: Mapping[str, Any],
        keep_names: Iterable[str] = (),
        rewinds: bool = False,
        compares: bool = True,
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
        self._bulks: dict[str, tuple[Bulk, int, bool]] = {}
        """Each with its digest, and whether it is unlisted."""
        self._lazy: set[int] = set()
        self.instances: set[str] = set()
        self.read_into: set[str] = set()
        self._compares = compares
        self.unlisted: set[str] = set()
        self._is_unlisted = False
        self._walk(roots, keep_names)

    def add_unlisted(self, roots: Mapping[str, Any], opaque: Mapping[str, Any]) -> None:
        """Add further roots, and further objects whose content does not count."""
        for name, value in opaque.items():
            self.values[self.paths.setdefault(id(value), name)] = value
        self._is_unlisted = True
        self._walk(roots, ())

    def _walk(self, roots: Mapping[str, Any], keep_names: Iterable[str]) -> None:
        for name, root in roots.items():
            waiting = collections.deque([(name, root, None)])
            while waiting:
                waiting += self._visit(*waiting.popleft(), is_in_keep=name in keep_names)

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

    def changed_bulks(self) -> list[str]:
        """Return the paths of the bulks whose items have changed in place."""
        return [path for path, (bulk, digest, _) in self._bulks.items() if digests.of(bulk.items) != digest]

    def open(self, path: str) -> None:
        """Give the items of a bulk their own nodes. They must still be as they were found."""
        if path in self._bulks:
            bulk, _, self._is_unlisted = self._bulks.pop(path)
            if not bulk.is_ordered:
                raise api.UsageError("state", f"the items of the set {path} change in place")
            self._walk({f"{path}.#{index}": item for index, item in enumerate(bulk.items)}, ())

    def rewind(self) -> bool:
        """Restore all objects as they were found, and return whether that was possible."""
        outcomes = [node.rewind() for node in self.nodes.values()]
        return all(outcomes) and not self.changed_bulks()

    def _add(self, path: str, identity: object, node: Node, owner: Any) -> Iterator[Found]:
        if identity not in self._by_identity:
            self.nodes[path] = self._by_identity[identity] = node
            self._identities[path] = identity
            if self._is_unlisted:
                self.unlisted.add(path)
            yield from ((f"{path}.{name}", child, owner) for name, child in node.children())

    def _slots(self, read: Callable[[], dict[str, Any]], table: Any, lazy: parts.Lazy = _NOT_LAZY) -> Slots:
        """A library builds its loaders again in a new process, but a loop that has replaced one does not."""
        return Slots(read, table, parts.is_handle if self._is_unlisted else parts.is_infrastructure, lazy)

    def _visit(self, path: str, value: Any, owner: Any, *, is_in_keep: bool) -> Iterator[Found]:
        """Record an object, and yield its parts."""
        if isinstance(value, Bulk):
            self._bulks[path] = value, digests.of(value.items) if self._compares else 0, self._is_unlisted
            return
        if isinstance(value, variables.Table):
            yield from self._add(path, path, self._slots(value.read, value), None)
            return
        if isinstance(value, parts.View) and value.names is not None:
            table = vars(value.owner)
            node = self._slots(functools.partial(nodes.selected, table, sorted(value.names)), table)
            yield from self._add(path, (id(value.owner), path), node, None)
            return
        is_whole = isinstance(value, parts.View)
        value = value.owner if is_whole else value
        if parts.is_scalar(value) or id(value) in self.paths:
            return
        self.paths[id(value)] = path
        self.values[path] = value
        if parts.is_array(value):
            if is_in_keep or type(value).__name__ != "memmap":  # a file, which may be far larger than the memory
                yield from self._add(path, id(value), self._array(value, is_in_keep=is_in_keep), owner)
        elif id(value) in self._shared:
            return
        elif isinstance(value, parts.CONTAINERS):
            is_lazy = id(value) in self._lazy
            if is_lazy and parts.is_dataset(owner):
                self.read_into.add(path)
            yield from self._add(path, id(value), Items(value, is_in_keep=is_in_keep, is_lazy=is_lazy), owner)
        elif isinstance(value, tuple):
            yield from ((f"{path}.{name}", item, owner) for name, item in nodes.named(value, is_in_keep=is_in_keep))
        elif isinstance(value, (types.FunctionType, types.MethodType, functools.partial)):
            yield from self._function(path, value)
        elif isinstance(value, (type, types.ModuleType)):
            yield from self._namespace(path, value)
        else:
            yield from self._instance(path, value, owner, is_whole=is_whole, is_in_keep=is_in_keep)

    def _array(self, array: Any, *, is_in_keep: bool) -> Array:
        is_shared = id(array) in self._shared
        size_bytes = array.numel() * array.element_size() if api.is_tensor(array) else array.nbytes
        is_copied = self._rewinds and (is_in_keep or size_bytes <= self._bytes_left)
        if is_copied and not (is_shared or is_in_keep):
            self._bytes_left -= size_bytes
        return Array(array, is_shared=is_shared, is_in_keep=is_in_keep, is_copied=is_copied, compares=self._compares)

    def _instance(self, path: str, value: Any, owner: Any, *, is_whole: bool, is_in_keep: bool) -> Iterator[Found]:
        may_have_accessors = not is_whole and (is_in_keep or not parts.is_infrastructure(value))
        is_own = (is_in_keep or self._is_unlisted) and parts.shows_its_state(value)
        accessors = parts.accessors_of(value) if may_have_accessors and not is_own else None
        if accessors:
            node: Node = Stateful(accessors, is_copied=self._rewinds, known=self._shared)
            yield from self._add(path, id(value), node, value)
            return
        if is_whole:
            read: Any = parts.slots_of
        elif self._is_unlisted or is_own or (is_in_keep and "." in path):  # an entry of keep itself must be known whole
            read = parts.reader_of(value, owner)
        else:
            read = (parts.has_slots(value, owner) or parts.is_plain_library_object(value)) and parts.slots_of
        if read:
            self.instances.add(path)
            lazy = parts.lazy_names(value)
            self._lazy.update(id(part) for name, part in vars(value).items() if name in lazy.filled)
            if lazy.assigned and parts.is_dataset(value):
                self.read_into.add(path)
            node = self._slots(functools.partial(read, value), vars(value), lazy)
            yield from self._add(path, id(value), node, value)
            yield f"{path}.__class__", type(value), None
        elif parts.declared_names(type(value)):
            declared = nodes.DeclaredAttributes(value)
            yield from self._add(path, id(value), self._slots(declared.read, declared), value)
            yield f"{path}.__class__", type(value), None
        elif self._is_unlisted and isinstance(value, io.IOBase):  # such as one in which a dataset seeks
            return
        elif isinstance(value, collections.abc.Iterator):
            self.iterators.append(value)
        elif parts.is_library_object(value) and parts.reduced(value):
            yield from self._add(path, id(value), Packed(value, compares=self._compares), None)

    def _namespace(self, path: str, value: Any) -> Iterator[Found]:
        """Yield what a class or a module of the project holds."""
        if isinstance(value, type) and parts.is_own_class(value):
            attributes = nodes.ClassAttributes(value)
            yield from self._add(path, id(value), self._slots(attributes.read, attributes), None)
            yield from ((f"{path}.{method.__qualname__}", method, None) for method in parts.own_methods(value))
        elif self._is_unlisted and parts.is_own_module(value):
            yield path, parts.View(value, [name for name in vars(value) if not name.startswith("__")]), None

    def _function(self, path: str, function: Any) -> Iterator[Found]:
        """Yield what a function of the project can change: its object, its closure, and its global variables."""
        if isinstance(function, functools.partial):
            yield f"{path}.partial", (function.func, *function.args, *function.keywords.values()), None
        elif isinstance(function, types.MethodType):
            yield f"{path}.method", (function.__self__, function.__func__), None
        elif not parts.is_own(function.__code__):
            yield f"{path}.wrapped", getattr(function, "__wrapped__", None), None
        else:
            yield f"{path}.defaults", (*(function.__defaults__ or ()), function.__kwdefaults__), None
            attributes = vars(function)
            yield from self._add(path, id(function), self._slots(attributes.copy, attributes), None)
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or ()):
                variable = nodes.Cell(cell)
                yield from self._add(f"{path}.{name}", id(cell), self._slots(variable.read, variable), None)
            table = function.__globals__
            for name in parts.names_in(function.__code__, ("LOAD_GLOBAL", "STORE_GLOBAL")):
                node = self._slots(functools.partial(nodes.selected, table, [name]), table)
                yield from self._add(f"global {table.get('__name__')}.{name}", (id(table), name), node, None)
