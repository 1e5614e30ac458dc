"""The parts of a snapshot. Each remembers the value of one mutable object, detects a change and undoes it."""

from __future__ import annotations

import copy
import operator
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

from fl.tasks.user_code import generator_states

QUICK_PARTS, QUICK_ITEMS, THOROUGH_ITEMS = 256, 256, 1 << 20
"""A quick check reads the first parts and a sample of each array; a thorough check, all parts and a larger sample."""

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
_GENERATORS = generator_states.types()
_UNSET = object()


def _is_same(one: object, other: object) -> bool:
    return one is other or (type(one) in SCALARS and type(one) is type(other) and one == other)


def _are_same(some: Iterable[object], others: Iterable[object]) -> bool:
    return all(map(operator.is_, some, others)) or all(map(_is_same, some, others))


class Part:
    """A mutable object and its earlier value."""

    name: str

    def has_changed(self, thorough: bool) -> bool:
        """Whether the value differs from the earlier one."""
        raise NotImplementedError

    def has_only_grown(self) -> bool:
        """Whether all changes are new keys, or values of variables that were ``None``."""
        return False

    def is_filled(self) -> bool:
        """Like ``has_only_grown``, but a list may also have replaced ``None``, as a cache does."""
        return self.has_only_grown()

    def new_values(self) -> Iterable[object]:
        """Return the values of a changed part's changed variables or attributes. Items are not included."""
        return ()

    def restore(self) -> None:
        """Return to the earlier value."""
        raise NotImplementedError

    def current(self) -> Part:
        """Return a part of the same object, whose ``restore`` returns to the present value."""
        raise NotImplementedError

    def changed_entries(self) -> dict[str | None, object]:
        """Return a changed part's present value under ``None``; for a mapping, its changed values by ``repr(key)``."""
        raise NotImplementedError

    def restore_except(self, keys: Collection[str | None]) -> None:
        """Like ``restore``, but leave these keys of ``changed_entries``."""
        if not keys:
            self.restore()

    def name_against(self, other: Part) -> str:
        """Return the name that this part had when ``current`` returned ``other``."""
        return self.name


class _Variable(Part):
    """A name that is bound to a value, or unbound."""

    def __init__(self, name: str, owner: Any, key: str) -> None:
        self.name = name
        self._owner = owner
        self._key = key
        self.value = self._read()

    def _read(self) -> object:
        raise NotImplementedError

    def has_changed(self, thorough: bool) -> bool:
        return not _is_same(self._read(), self.value)

    def has_only_grown(self) -> bool:
        return self.value is None or self.value is _UNSET

    def new_values(self) -> Iterable[object]:
        return (self._read(),)

    def current(self) -> Part:
        return type(self)(self.name, self._owner, self._key)

    def changed_entries(self) -> dict[str | None, object]:
        return {None: self._read()}


class Global(_Variable):
    """A variable in a module's namespace."""

    def _read(self) -> object:
        return self._owner.get(self._key, _UNSET)

    def restore(self) -> None:
        self._owner[self._key] = self.value
        if self.value is _UNSET:
            del self._owner[self._key]


class Attribute(_Variable):
    """A slot or a closure's cell."""

    def _read(self) -> object:
        try:
            return getattr(self._owner, self._key)
        except (AttributeError, ValueError):  # an empty slot or cell
            return _UNSET

    def restore(self) -> None:
        object.__setattr__(self._owner, self._key, self.value)
        if self.value is _UNSET:
            object.__delattr__(self._owner, self._key)


class Container(Part):
    """A collection or an object's attributes, with a shallow copy."""

    def __init__(self, name: str, container: Any, *, is_namespace: bool = False) -> None:
        self._name, self.container, self._is_namespace = name, container, is_namespace
        self._is_mapping = isinstance(container, Mapping)
        self.copy: Any = dict(container.items()) if self._is_mapping else list(container)

    @property
    def name(self) -> str:  # type: ignore[override]
        """With the changed attribute; never with a dictionary's key, which may be a value of a site's data."""
        key = next(self._changed_keys(), None) if self._is_namespace else None
        return f"{self._name}.{key}" if key else self._name

    def has_changed(self, thorough: bool) -> bool:
        now, before = self.container, self.copy
        if len(now) != len(before):
            return True
        if not now or (len(now) > QUICK_ITEMS and not thorough):
            return False
        if self._is_namespace:
            return not all(map(operator.is_, now.values(), before.values())) and any(self._changed_keys())
        return not (_are_same(now, before) and (not self._is_mapping or _are_same(now.values(), before.values())))

    def has_only_grown(self) -> bool:
        return self._is_mapping and all(self.copy.get(key) is None for key in self._changed_keys())

    def is_filled(self) -> bool:
        if isinstance(self.container, list) and len(self.container) == len(self.copy):
            return all(old is None or old is new for old, new in zip(self.copy, self.container, strict=True))
        return self.has_only_grown()

    def new_values(self) -> Iterable[object]:
        return map(self.container.get, self._changed_keys()) if self._is_namespace else ()

    def restore(self) -> None:
        self.container.clear()
        if self._is_mapping:
            for key, value in self.copy.items():
                self.container[key] = value
        elif isinstance(self.container, set):
            self.container.update(self.copy)
        else:
            self.container.extend(self.copy)

    def current(self) -> Part:
        part = copy.copy(self)
        part.copy = dict(self.container.items()) if self._is_mapping else list(self.container)
        return part

    def changed_entries(self) -> dict[str | None, object]:
        if not self._is_mapping:
            return {None: list(self.container)}
        return {repr(key): self.container.get(key) for key in self._changed_keys()}

    def restore_except(self, keys: Collection[str | None]) -> None:
        if not self._is_mapping:
            super().restore_except(keys)
            return
        part = copy.copy(self)
        part.copy = self.copy | {key: value for key, value in self.container.items() if repr(key) in keys}
        part.restore()

    def name_against(self, other: Part) -> str:
        assert isinstance(other, Container)
        part = copy.copy(self)
        part.container = other.copy
        return part.name

    def _changed_keys(self) -> Iterator[Any]:
        now, before = self.container, self.copy
        return (key for key in {**before, **now} if not _is_same(now.get(key, _UNSET), before.get(key, _UNSET)))


class Class(Container):
    """The attributes of a class."""

    def __init__(self, name: str, kind: type) -> None:
        super().__init__(name, vars(kind), is_namespace=True)
        self._kind = kind

    def has_changed(self, thorough: bool) -> bool:
        return super().has_changed(thorough=True) and any(self._changed_keys())

    def restore(self) -> None:
        for key in list(self._changed_keys()):
            if key in self.copy:
                setattr(self._kind, key, self.copy[key])
            else:
                delattr(self._kind, key)

    def _changed_keys(self) -> Iterator[Any]:
        return (key for key in super()._changed_keys() if not key.startswith("__"))  # copy and pickle add such names


class Generator(Part):
    """A random generator."""

    def __init__(self, name: str, generator: object) -> None:
        self.name = name
        self._generator = generator
        self._state = generator_states.read(generator)
        self._comparable = generator_states.comparable(generator)

    def has_changed(self, thorough: bool) -> bool:
        return bool(generator_states.comparable(self._generator) != self._comparable)

    def restore(self) -> None:
        generator_states.write(self._generator, self._state)

    def current(self) -> Part:
        return Generator(self.name, self._generator)

    def changed_entries(self) -> dict[str | None, object]:
        return {None: generator_states.comparable(self._generator)}


def is_generator(value: object) -> bool:
    """Whether a value is a random generator that has a state."""
    return isinstance(value, _GENERATORS) and not isinstance(value, random.SystemRandom)


class Watched(Part):
    """An object whose changes can be noticed, but not undone."""

    def __init__(self, name: str, read: Callable[[], object]) -> None:
        self.name = name
        self._read = read
        self._value = read()

    def has_changed(self, thorough: bool) -> bool:
        return self._read() != self._value
