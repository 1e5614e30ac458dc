"""What changes inside a loader that a ``Position`` continues: in its samplers, datasets and generators."""

from __future__ import annotations

import collections.abc
import copy
import types
from typing import Any, Iterable, Iterator, Mapping, NamedTuple

from . import api, digests, nodes, parts, records

MAX_DEPTH = 6
MAX_PARTS = 100


def parts_of(data: Any, path: str = "", depth: int = 0, seen: set[int] | None = None) -> Iterator[tuple[str, Any]]:
    """Yield a loader, and its samplers, datasets, generators and iterators."""
    seen = set() if seen is None else seen
    is_code = isinstance(data, (type, types.ModuleType, types.FunctionType))
    if depth > MAX_DEPTH or id(data) in seen or is_code or parts.is_scalar(data) or parts.is_array(data):
        return
    seen.add(id(data))
    yield path, data
    children: Iterable[tuple[Any, Any]] = ()
    if isinstance(data, (list, tuple)):
        children = enumerate(data) if len(data) <= MAX_PARTS else ()
    elif not (parts.is_module(data) or parts.is_layer(data) or isinstance(data, collections.abc.Iterator)):
        children = _attributes(data).items()
    for name, child in children:
        yield from parts_of(child, f"{path}.{name}", depth + 1, seen)


def _is_own(part: Any) -> bool:
    return bool(parts.own_methods(type(part)))


def _attributes(part: Any) -> dict[str, Any]:
    """A library's private attributes belong to its process, as a loader's workers do."""
    is_own = _is_own(part)
    attributes = getattr(part, "__dict__", {}).items()
    return {name: value for name, value in attributes if (is_own or name[0] != "_") and name != "gradient_state"}


class _Built:
    """An attribute of a part of the data, as the script has built it."""

    def __init__(self, value: Any) -> None:
        self.value = value
        self._original: Any = None
        self._objects = _objects_in(value)
        self.origin = None if self._objects else digests.of(value)
        self._unordered = digests.unordered(value)

    def differs_from(self, value: Any) -> bool:
        """Objects are parts of their own, so only others in their place count, unless they are equal."""
        objects = _objects_in(value)
        if not (objects or self._objects):
            return digests.of(value) != self.origin
        is_same = list(map(id, objects)) == list(map(id, self._objects))
        return not is_same and digests.of(objects) != digests.of(self._objects)

    def is_shuffled_in(self, value: Any) -> bool:
        return digests.is_shuffle(value, self._unordered)

    def overwritten(self, content: Any) -> Any:
        """Return the built array or container with another content, or with ``None`` its own again."""
        if self._original is None and content is not None:
            self._original = _copied(self.value)
        content = self._original if content is None else content
        return self.value if content is None else _overwritten(self.value, content)


def _overwritten(target: Any, source: Any) -> Any:
    """Write in place as far as possible, because the script's variables may refer to the target."""
    if type(target) is not type(source) or target is source:
        return source
    if parts.is_array(target) and target.shape == source.shape:
        nodes.assign(target, source)
    elif isinstance(target, dict):
        items = {key: _overwritten(target.get(key), item) for key, item in _copied(source).items()}
        target.clear()
        for key, item in items.items():
            target[key] = item
    elif isinstance(target, list):
        target[:] = map(_overwritten, [*target, *[None] * len(source)], _copied(source))
    elif isinstance(target, (set, collections.deque)):
        target.clear()
        (target.update if isinstance(target, set) else target.extend)(source)
    elif isinstance(target, tuple) and len(target) == len(source):
        collections.deque(map(_overwritten, target, source), maxlen=0)
    else:
        return source
    return target


def _objects_in(value: Any) -> list[Any]:
    items = list(value) if isinstance(value, (list, tuple)) and len(value) <= MAX_PARTS else [value]
    return [] if all(map(parts.is_value, items)) else items


def _watched(part: Any) -> dict[str, Any]:
    """Return the attributes that last: those of a dataset, a sampler or the project's class, and any numbers."""
    is_whole = _is_own(part) or any(api.is_instance(part, "torch.utils.data", it) for it in ("Dataset", "Sampler"))
    return {
        name: value
        for name, value in _attributes(part).items()
        if parts.is_count(value)
        or (is_whole and not (parts.is_handle(value) or isinstance(value, collections.abc.Iterator)))
    }


def _copied(value: Any) -> Any:
    """Copy arrays and containers, but no other object, to which the script may refer."""
    if isinstance(value, dict):
        copied = copy.copy(value)
        copied.update({key: _copied(it) for key, it in value.items() if not parts.is_scalar(it)})
        return copied
    if type(value) in (list, tuple):
        return type(value)(_copied(item) for item in value)
    if parts.is_array(value):
        return value.detach().clone() if api.is_tensor(value) else value.copy()
    return copy.copy(value) if isinstance(value, parts.CONTAINERS) else value


_ABSENT = _Built(None)
"""Stands for an attribute that the data has got later."""


class _Changed(NamedTuple):
    origin: Any
    value: Any
    is_shuffle: bool
    is_plain: bool
    is_in_place: bool


class Contents:
    """The attributes and generators of some data. A state has them by path; ``name`` is for messages."""

    has_other_files = False
    """Whether the site's files have changed since the state that this process loads."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._data: Any = None
        self._built: dict[str, _Built] = {}

    def watch(self, data: Any) -> None:
        """As for ``Position``."""
        self._data = data
        for path, part in parts_of(data):
            for name, value in _watched(part).items():
                if f"{path}.{name}" not in self._built:
                    self._built[f"{path}.{name}"] = _Built(value)

    def read(self, *, is_copied: bool) -> dict[str, Any]:
        """Return the generators, and the values that have changed, unless only this process can have them."""
        state: dict[str, Any] = {}
        for path, part in parts_of(self._data):
            if parts.is_generator(part):
                state[path] = parts.accessors_of(part).get()  # type: ignore[union-attr]
            attributes = _attributes(part)
            lazy = parts.lazy_names(part) if attributes else parts.Lazy()
            skipped = nodes.unstored(attributes, lazy)
            for name, value in _watched(part).items():
                built = self._built.get(f"{path}.{name}", _ABSENT if _is_own(part) else None)
                if built is None or name in skipped or not built.differs_from(value):
                    continue
                if not (name in lazy.filled and digests.is_bound(value)):
                    is_in_place = value is built.value
                    stored = _copied(value) if is_copied or is_in_place else value
                    is_plain = records.is_plain(value) and (parts.is_scalar(value) or name not in lazy.filled)
                    facts = built.is_shuffled_in(value), is_plain, is_in_place
                    state[f"{path}.{name}"] = _Changed(built.origin, stored, *facts)
        return state

    def continued(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return what holds for the site's present files, by the rules of ``records``."""
        changes = {key: it for key, it in state.items() if isinstance(it, _Changed) and self.has_other_files}
        for key, changed in changes.items():
            if not (changed.is_shuffle or changed.is_plain):
                raise api.UsageError("records", self._name + key)
        unmet = {
            key for key, it in changes.items() if it.is_shuffle or it.origin != self._built.get(key, _ABSENT).origin
        }
        return {key: it for key, it in state.items() if key not in unmet}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Give the attributes the values of a state, unless they have them. An open pass may refer to those."""
        changes = collections.defaultdict(dict)  # type: ignore[var-annotated]
        for key, changed in state.items():
            if isinstance(changed, _Changed):
                changes[key.rpartition(".")[0]][key.rpartition(".")[2]] = changed
        for path, part in parts_of(self._data):
            watched = _watched(part)
            for name in dict.fromkeys([*watched, *changes[path]]):
                built = self._built.get(f"{path}.{name}")
                changed = changes[path].get(name)
                if changed and built and changed.is_in_place:
                    vars(part)[name] = built.overwritten(changed.value)
                elif changed and (name not in watched or digests.of(watched[name]) != digests.of(changed.value)):
                    vars(part)[name] = changed.value
                elif built and not changed and built.differs_from(watched[name]):
                    vars(part)[name] = built.overwritten(None)

    def copied(self, state: Mapping[str, Any]) -> dict[str, Any]:
        """Return a state that reading the data cannot change after it has been restored."""
        changes = ((key, it) for key, it in state.items() if isinstance(it, _Changed))
        return {**state, **{key: it._replace(value=_copied(it.value)) for key, it in changes}}

    def restore_generators(self, state: Mapping[str, Any]) -> None:
        """Set the generators."""
        for path, part in parts_of(self._data):
            if parts.is_generator(part) and path in state:
                parts.accessors_of(part).set(state[path])  # type: ignore[union-attr]
