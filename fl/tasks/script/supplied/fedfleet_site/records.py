"""Judges a loop's state that the script has not listed in keep, where nobody has said what it is.

When the site's files have changed, stored records must not replace newer ones, and nothing that a later step needs may
be lost. So only plain values continue, if the script has built the same ones as before. A mere shuffle starts again,
and all else is refused.
"""

from __future__ import annotations

import collections
import types
import zlib
from typing import Any, Container, Dict, Iterator, Mapping, NamedTuple, Optional, Tuple

from . import api, digests, parts
from .nodes import Array, Change, Items, Packed, Slots, Stateful
from .objects import Objects

_FEW_ENTRIES = 16
_CODE = (type, types.FunctionType, types.BuiltinFunctionType)
_SEQUENCES = (list, tuple, set, collections.deque)


def _is_number(value: Any) -> bool:
    return parts.is_scalar(value) or getattr(value, "ndim", 1) == 0


def _is_inert(value: Any) -> bool:
    return any(test(value) for test in (_is_number, parts.is_generator, parts.is_stepper, parts.is_handle))


def _table_of(value: Any) -> Mapping[Any, Any] | None:
    return value if isinstance(value, dict) else getattr(value, "__dict__", None)


def is_plain(value: Any, named: Container[int] = (), depth: int = 0) -> bool:
    """Whether a value has no room for records: a number, a log with one for each epoch, or a few of these by name."""
    if _is_inert(value) or isinstance(value, _CODE) or (depth and id(value) in named):
        return True
    if isinstance(value, _SEQUENCES):
        return len(value) <= api.run.settings["round"] * api.run.settings["epochs"] and all(map(_is_number, value))
    table = None if hasattr(value, "shape") or depth > 1 else _table_of(value)
    is_small = table is not None and len(table) <= _FEW_ENTRIES and all(isinstance(key, str) for key in table)
    return is_small and all(is_plain(part, named, depth + 1) for part in (table or {}).values())


def _has_array(value: Any, seen: set[int], named: Container[int]) -> bool:
    if _is_inert(value) or isinstance(value, _CODE) or id(value) in seen or (seen and id(value) in named):
        return False
    seen.add(id(value))
    items = value if isinstance(value, _SEQUENCES) else (_table_of(value) or {}).values()
    return hasattr(value, "shape") or any(_has_array(item, seen, named) for item in items)


class Carried(NamedTuple):
    """The changed state from which a loop could compute its model, apart from shuffles and logs."""

    unlisted_arrays: list[str]
    """Where the arrays and the lists of numbers are that keep does not list."""
    has_arrays: bool
    floats: int


class Terms(NamedTuple):
    """When one changed value can continue."""

    origin: int | None
    """The digest of what the script has built."""
    is_plain: bool
    is_shuffle: bool


AllTerms = Dict[Tuple[str, Optional[str]], Terms]
"""By the path of a node, and the name of a slot if it has slots."""


class Records:
    """Judges the changes of some objects, which must still be untrained."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._unordered: dict[int, object] = {}
        self.note()

    def note(self) -> None:
        """Remember the content of the objects that were added."""
        values = (self._objects.values.get(path) for path in self._objects.unlisted)
        self._unordered.update({id(it): digests.unordered(it) for it in values if id(it) not in self._unordered})

    def terms(self, changes: Mapping[str, Change], copies: Mapping[int, Any]) -> AllTerms:
        """Return the terms of all changes but those of a single number. ``copies`` is as for ``Memory``."""
        terms = {}
        named = self._named(copies)
        for path, name, built, value in self._values(changes, copies):
            if not parts.is_scalar(value):
                is_shuffle = self._is_shuffle(built, value)
                is_free = path not in self._objects.read_into and is_plain(value, named)
                is_free |= is_shuffle and built is not None  # which its origin then covers
                terms[path, name] = Terms(self._origin(path, name), is_free, is_shuffle)
        return terms

    def continued(self, changes: dict[str, Any], terms: AllTerms, *, have_changed: bool) -> dict[str, Any]:
        """Return the changes that hold for files that have changed, or may have. Shuffles start again together."""
        unmet = [key for key, it in terms.items() if have_changed and not it.is_plain]
        unmet += [key for key, it in terms.items() if it.origin != self._origin(*key)]
        for path, name in unmet:
            if not terms[path, name].is_shuffle:
                raise api.UsageError("records", ".".join(filter(None, (path, name))))
        for path, name in (key for key, it in terms.items() if unmet and it.is_shuffle):
            del (changes[path]["values"] if name else changes)[name or path]
        return changes

    def carried(self, changes: Mapping[str, Change], copies: Mapping[int, Any]) -> Carried:
        """Describe the changes of all objects, listed or not."""
        arrays = []
        floats = 0
        named = self._named(copies)
        for path, name, built, value in self._values(changes, copies):
            floats += isinstance(value, float) or (_is_number(value) and api.is_floating(value))
            node = self._objects.nodes[path]
            is_list = isinstance(value, list) and len(value) > 0
            is_log = is_list and isinstance(node, Items) and not node.found
            if is_log or path in self._objects.read_into or path.startswith("stream") or self._is_shuffle(built, value):
                continue
            if _has_array(value, set(), named) or (is_list and all(isinstance(item, float) for item in value)):
                arrays.append((path, name))
            elif isinstance(value, dict):
                floats += sum(isinstance(item, float) for item in value.values())
        unlisted = [".".join(filter(None, key)) for key in arrays if key[0] in self._objects.unlisted]
        return Carried(unlisted, bool(arrays), floats)

    def _named(self, copies: Mapping[int, Any]) -> Container[int]:
        return collections.ChainMap(self._objects.paths, dict(copies))

    def _is_shuffle(self, built: Any, value: Any) -> bool:
        return digests.is_shuffle(value, self._unordered.get(id(built)))

    def _values(self, changes: Mapping[str, Change], copies: Mapping[int, Any]) -> Iterator[tuple[str, Any, Any, Any]]:
        """Yield each stored value with its path, its slot and what was there. A reference to an object is none."""
        named = self._named(copies)
        for path, change in changes.items():
            node = self._objects.nodes[path]
            own = self._objects.values.get(path)
            if isinstance(node, Slots):
                for name, value in change["values"].items():
                    if id(value) not in named:
                        yield path, name, node.found.get(name), value
            elif isinstance(node, Stateful):
                if not parts.is_generator(own):
                    yield path, None, None, change["state"]
            elif id(own) not in copies and ("values" in change or not isinstance(node, Array)):
                yield path, None, own, own

    def _origin(self, path: str, name: str | None) -> int | None:
        """Return a digest of what a node or one of its slots held when it was found."""
        if path not in self._objects.nodes:
            return None
        node = self._objects.nodes[path]
        waiting = [node.found.get(name or "") if isinstance(node, Slots) else self._objects.values[path]]
        facts = []
        seen = set()
        while waiting:
            value = waiting.pop()
            own = self._objects.nodes.get(self._objects.paths.get(id(value), ""))
            if parts.is_scalar(value):
                facts.append(value)
            elif id(value) not in seen:
                seen.add(id(value))
                if isinstance(own, (Array, Packed)):
                    facts.append(own.digest)
                elif isinstance(own, (Items, Slots)):
                    waiting += own.found.values() if isinstance(own, Slots) else own.found
                elif isinstance(value, tuple):
                    waiting += value
                elif own is None:  # such as an item of a bulk, which has not changed
                    facts.append(digests.of(value))
        return zlib.crc32(repr(facts).encode())
