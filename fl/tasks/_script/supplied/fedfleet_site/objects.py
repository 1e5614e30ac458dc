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
import zlib
from typing import Any, Callable, Iterable, Iterator, Mapping, Tuple

from . import api, nodes, parts, variables
from .nodes import Array, Change, Items, Node, Slots, Stateful

COPIED_BYTES = 32 << 20
"""The arrays that ``rewind`` can restore, apart from those in keep."""
SAMPLED_ENTRIES = 8 * nodes.SAMPLE
"""Of all arrays together, after which each further one has a small sample."""

_CODE = (type, types.FunctionType, types.BuiltinFunctionType)

Found = Tuple[str, Any, Any]
"""A path, its object, and the nearest object with attributes that contains it."""


class Objects:
    """The objects that some roots can reach.

    Args:
        roots: By a name that is the same in each process. Earlier roots name the objects that several can reach.
        shared: The arrays of the run's model.
        opaque: Objects whose content does not count, by name.
        kept: The names of the roots that the script has listed in keep.
        rewinds: Whether to copy what ``rewind`` needs.
        compares: Whether to digest the arrays, which ``changes`` needs.

    Attributes:
        paths: By ``id``.
        values: By path.
        nodes: The mutable objects, by path.
        iterators: The iterators, whose position cannot be stored.
        unlisted: The paths of the nodes that only unlisted roots reach.
    """

    def __init__(
        self,
        roots: Mapping[str, Any],
        *,
        shared: Iterable[Any],
        opaque: Mapping[str, Any],
        kept: Iterable[str] = (),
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
        self._entries_left = SAMPLED_ENTRIES
        self._compares = compares
        self.unlisted: set[str] = set()
        self._is_unlisted = False
        self._walk(roots, kept)

    def add_unlisted(self, roots: Mapping[str, Any], opaque: Mapping[str, Any]) -> None:
        """Add further roots, and further objects whose content does not count."""
        for name, value in opaque.items():
            self.values[self.paths.setdefault(id(value), name)] = value
        self._is_unlisted = True
        self._walk(roots, ())

    def _walk(self, roots: Mapping[str, Any], kept: Iterable[str]) -> None:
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

    def origin(self, slots: Mapping[str, Iterable[str]]) -> int | None:
        """Return a digest of what some nodes held when they were found, or ``None`` if a part of that is unknown.

        Args:
            slots: By the path of each node, the names that count if it has slots.
        """
        waiting = []
        for path, names in slots.items():
            node = self.nodes.get(path)
            if node is None:
                return None
            waiting += [node.found.get(name) for name in names] if isinstance(node, Slots) else [self.values[path]]
        facts = []
        seen = set()
        while waiting:
            value = waiting.pop()
            node = self._by_identity.get(id(value))
            if parts.is_scalar(value):
                facts.append(value)
            elif id(value) in seen or isinstance(node, Stateful) or isinstance(value, _CODE):
                continue
            elif isinstance(node, Array) and parts.size_of(value) < node.sample:
                facts.append(node.digest)
            elif isinstance(node, (Items, Slots)):
                waiting += node.found.values() if isinstance(node, Slots) else node.found
            elif isinstance(value, tuple):
                waiting += value
            else:
                return None
            seen.add(id(value))
        return zlib.crc32(repr(facts).encode())

    def rewind(self) -> bool:
        """Restore all objects as they were found, and return whether that was possible."""
        outcomes = [node.rewind() for node in self.nodes.values()]
        return all(outcomes)

    def _add(self, path: str, identity: object, node: Node, owner: Any) -> Iterator[Found]:
        if identity not in self._by_identity:
            self.nodes[path] = self._by_identity[identity] = node
            self._identities[path] = identity
            if self._is_unlisted:
                self.unlisted.add(path)
            yield from ((f"{path}.{name}", child, owner) for name, child in node.children())

    def _slots(self, read: Callable[[], dict[str, Any]], table: Any) -> Slots:
        """A library builds its loaders again in a new process, but a loop that has replaced one does not."""
        return Slots(read, table, parts.is_handle if self._is_unlisted else parts.is_infrastructure)

    def _visit(self, path: str, value: Any, owner: Any, *, is_kept: bool) -> Iterator[Found]:
        """Record an object, and yield its parts."""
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
            if is_kept or type(value).__name__ != "memmap":  # a file, which may be far larger than the memory
                yield from self._add(path, id(value), self._array(value, is_kept=is_kept), owner)
        elif id(value) in self._shared:
            return
        elif isinstance(value, parts.CONTAINERS):
            yield from self._add(path, id(value), Items(value, is_kept=is_kept), owner)
        elif isinstance(value, tuple):
            yield from ((f"{path}.{name}", item, owner) for name, item in nodes.named(value, is_kept=is_kept))
        elif isinstance(value, (types.FunctionType, types.MethodType, functools.partial)):
            yield from self._function(path, value)
        elif isinstance(value, (type, types.ModuleType)):
            yield from self._namespace(path, value)
        else:
            yield from self._instance(path, value, owner, is_whole=is_whole, is_kept=is_kept)

    def _array(self, array: Any, *, is_kept: bool) -> Array:
        is_shared = id(array) in self._shared
        size_bytes = array.numel() * array.element_size() if api.is_tensor(array) else array.nbytes
        is_copied = self._rewinds and (is_kept or size_bytes <= self._bytes_left)
        if is_copied and not (is_shared or is_kept):
            self._bytes_left -= size_bytes
        sample = 0
        if self._compares:
            sample = nodes.SAMPLE if self._entries_left > 0 else nodes.SMALL_SAMPLE
        if not (is_shared or is_kept):
            self._entries_left -= min(sample, parts.size_of(array))
        return Array(array, is_shared=is_shared, is_kept=is_kept, is_copied=is_copied, sample=sample)

    def _instance(self, path: str, value: Any, owner: Any, *, is_whole: bool, is_kept: bool) -> Iterator[Found]:
        may_have_accessors = not is_whole and (is_kept or not parts.is_infrastructure(value))
        is_own = (is_kept or self._is_unlisted) and parts.shows_its_state(value)
        accessors = parts.accessors_of(value) if may_have_accessors and not is_own else None
        if accessors:
            node = Stateful(accessors, is_copied=self._rewinds, known=self._shared)
            yield from self._add(path, id(value), node, value)
            return
        if is_whole:
            read: Any = parts.slots_of
        elif self._is_unlisted or is_own or (is_kept and "." in path):  # an entry of keep itself must be known whole
            read = parts.reader_of(value, owner)
        else:
            read = parts.has_slots(value, owner) and parts.slots_of
        if read:
            yield from self._add(path, id(value), self._slots(functools.partial(read, value), vars(value)), value)
            yield f"{path}.__class__", type(value), None
        elif parts.declared_names(type(value)):
            declared = nodes.DeclaredAttributes(value)
            yield from self._add(path, id(value), self._slots(declared.read, declared), value)
            yield f"{path}.__class__", type(value), None
        elif self._is_unlisted and isinstance(value, io.IOBase):  # such as one in which a dataset seeks
            return
        elif isinstance(value, collections.abc.Iterator):
            self.iterators.append(value)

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
