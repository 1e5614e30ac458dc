"""Decides what becomes of a script's unlisted state when the site's files have changed.

Stored records must not replace newer ones, and nothing that a later step needs may be lost. So a change continues if it
cannot hold records and the script has built the same value as before. A mere shuffle starts again. All else is refused.
"""

from __future__ import annotations

import math
import types
import zlib
from typing import Any, Dict, Mapping, NamedTuple, Optional, Tuple

from . import api, digests, parts
from .nodes import Array, Change, Items, Packed, Slots, Stateful
from .objects import Objects

_FEW_ITEMS = 16
"""A container with more, and with more than one for each epoch or tensor, may be a pool of records."""
_CODE = (type, types.FunctionType, types.BuiltinFunctionType)


class Terms(NamedTuple):
    """When one changed value can continue."""

    origin: int | None
    """The digest of what the script must have built; ``None`` if the value may hold records."""
    is_shuffle: bool


AllTerms = Dict[Tuple[str, Optional[str]], Terms]
"""By the path of a node, and the name of a slot if it has slots."""


class Records:
    """Judges the changes of some objects, which must still be untrained."""

    def __init__(self, objects: Objects, weights: api.Weights, examples: int) -> None:
        self._objects = objects
        self._examples = examples
        self._model_shapes = {tuple(shape) for shape in weights.shapes().values()}
        self._tensors = len(weights.shared)
        self._unordered: dict[int, object] = {}
        self.note()

    def note(self) -> None:
        """Remember the content of the objects that were added."""
        values = (self._objects.values.get(path) for path in self._objects.unlisted)
        self._unordered.update({id(it): digests.unordered(it) for it in values if id(it) not in self._unordered})

    def terms(self, changes: Mapping[str, Change]) -> AllTerms:
        """Return the terms of all changes but those of a single number or text."""
        terms = {}
        for path, change in changes.items():
            node = self._objects.nodes[path]
            if isinstance(node, Slots):
                values = {name: (node.found.get(name), value) for name, value in change["values"].items()}
            elif isinstance(node, Stateful):
                values = {None: (None, change["state"])}
            else:
                values = {None: (self._objects.values[path],) * 2}
            for name, (built, value) in values.items():
                if not parts.is_scalar(value):
                    before = self._unordered.get(id(built))
                    is_shuffle = before is not None and before == digests.unordered(value)
                    is_free = is_shuffle or not self._may_hold_records(path, node, value)
                    terms[path, name] = Terms(self._origin(path, name) if is_free else None, is_shuffle)
        return terms

    def continued(self, changes: dict[str, Any], terms: AllTerms) -> dict[str, Any]:
        """Return the changes that hold for other files. Arrays that were shuffled together start again together."""
        unmet = [key for key, it in terms.items() if it.origin is None or it.origin != self._origin(*key)]
        for path, name in unmet:
            if not terms[path, name].is_shuffle:
                raise api.UsageError("records", ".".join(filter(None, (path, name))))
        for path, name in (key for key, it in terms.items() if unmet and it.is_shuffle):
            del (changes[path]["values"] if name else changes)[name or path]
        return changes

    def _may_hold_records(self, path: str, node: Any, value: Any) -> bool:
        if isinstance(node, Stateful) and parts.is_generator(self._objects.values[path]):
            return False
        if path in self._objects.read_into:
            return True
        return self._size(value, node, set()) >= self._examples

    def _size(self, value: Any, node: Any, seen: set[int]) -> float:
        """Count the entries that are stored with a value and may come from records. Named objects are not stored."""
        is_named = id(value) in self._objects.paths and (seen or isinstance(node, Slots))
        is_foreign = parts.is_stepper(value) or parts.is_handle(value) or isinstance(value, _CODE)
        if parts.is_scalar(value) or is_named or is_foreign or id(value) in seen:
            return 0
        seen.add(id(value))
        shape = getattr(value, "shape", None)
        if isinstance(shape, tuple):
            return math.prod(length or 0 for length in shape) if shape and shape not in self._model_shapes else 0
        table = value if isinstance(value, dict) else getattr(value, "__dict__", None)
        items = list(value if isinstance(value, (*parts.CONTAINERS[1:], tuple)) else (table or {}).values())
        if not isinstance(value, dict) and all(isinstance(it, float) or getattr(it, "ndim", 1) == 0 for it in items):
            return len(items)
        settings = api.run.settings
        longest_log = max(_FEW_ITEMS, self._tensors, settings["round"] * settings["epochs"])
        if isinstance(value, (*parts.CONTAINERS, tuple)) and len(items) > longest_log:
            return math.inf
        return sum(self._size(item, node, seen) for item in items)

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
