"""Snapshots that return loaded data and a loaded model to their first state, and that find a task's own state."""

from __future__ import annotations

import dataclasses
import enum
import functools
import itertools
import sys
import types
from collections import deque
from collections.abc import Collection, Container, Iterable, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Sampler

from fl.tasks.base import Site, Task
from fl.tasks.user_code import generator_states, seeds
from fl.tasks.user_code.snapshots import arrays, parts, stored_examples, walk

Children = Iterable[tuple[str, object]]

MAX_ITEMS = 64
"""Of a longer container, only so many items are watched for changes inside them."""

THOROUGH_ARRAYS = 8
"""So many NumPy arrays get a large sample. A tensor needs none, because torch counts its changes."""

_CACHED = (np.ndarray, torch.Tensor, list, tuple, dict)
"""An attribute of a dataset that gets its first value is a cache if it has such a type."""


def _has_new_setting(part: parts.Part) -> bool:
    """Whether a changed variable or attribute now has a value that selects behaviour, such as a flag or a transform."""
    return any(map(_is_setting, part.new_values()))


def _is_setting(value: object) -> bool:
    if isinstance(value, list | tuple):
        return any(map(callable, value[:MAX_ITEMS]))
    return callable(value) or isinstance(value, str | int | float | enum.Enum)


class _Bounded(walk.Snapshot):
    """A snapshot that is cheap enough for each request, copies no array and imports nothing.

    Attributes:
        visited: The objects that it has reached, by id.
    """

    _max_parts = 2_000
    _max_items: int | None = MAX_ITEMS

    def __init__(self, root: object, name: str) -> None:
        self.visited: dict[int, object] = {}
        self._loaders: list[Any] = []
        self._thorough_left = THOROUGH_ARRAYS
        super().__init__(root, name, copies_bytes=0)

    def _changed_parts(self) -> list[Any]:
        for loader in self._loaders:
            loader._iterator = None  # ends persistent workers, whose generators would carry over
        return [part for part in self._parts if part.has_changed(thorough=True)]

    def _visit(self, name: str, value: Any) -> Children:
        self.visited[id(value)] = value
        kind = type(value)
        if issubclass(kind, np.ndarray | torch.Tensor) or arrays.is_frame(value):
            self._visit_array(name, value)
            return ()
        if issubclass(kind, DataLoader):
            self._loaders.append(value)
        return super()._visit(name, value)

    def _visit_array(self, name: str, array: Any) -> None:
        size = parts.QUICK_ITEMS
        if type(array) is np.ndarray and array.size > size and self._thorough_left:
            self._thorough_left -= 1
            size *= size
        self._parts.append(parts.Watched(name, functools.partial(arrays.fingerprint, array, size)))

    def _is_holder(self, value: object) -> bool:
        is_built_in = type(value).__module__.startswith("fl.tasks.builtin.")
        if is_built_in and isinstance(value, torch.utils.data.Dataset):  # it only caches
            return False
        return isinstance(value, DataLoader | Sampler) or super()._is_holder(value)

    def _import_module(self, name: str, names: frozenset[str]) -> object:
        return sys.modules[name]


class TaskSnapshot(_Bounded):
    """A task's attributes, and the variables that its code can reach."""

    def __init__(self, task: Task) -> None:
        super().__init__(task, type(task).__name__)
        self._attributes = vars(task)
        self._hits = self._count_hits()
        self._cache_fills = self._count_fills()

    def has_changed(self) -> bool:
        """Whether anything has changed, including a cache."""
        return any(part.has_changed(thorough=True) for part in self._parts)

    def own_state(self, ignored_attributes: Container[str], *, with_settings: bool = False) -> str | None:
        """Return the name of a variable that has changed in another way than a cache does.

        ``with_settings`` includes one whose first value is a flag or a transform.
        """
        for part in self._changed_parts():
            container = getattr(part, "container", None)
            if container is self._attributes:
                part.copy.update({key: value for key, value in container.items() if key in ignored_attributes})
            if not (part.is_filled() or (isinstance(container, set) and container.issuperset(part.copy))):
                return str(part.name)
            if with_settings and _has_new_setting(part):
                return str(part.name)
        return None

    def has_changed_array(self) -> bool:
        """Whether an array has changed in place, which cannot be undone."""
        return any(part.has_changed(thorough=True) for part in self._parts if isinstance(part, parts.Watched))

    def undo_variables(self) -> None:
        """Undo all changes to variables and generators. Arrays, caches and loaders' workers stay as they are."""
        for part in self._parts:
            if not isinstance(part, parts.Watched) and part.has_changed(thorough=True):
                part.restore()

    def undo_settings(self) -> None:
        """Undo a reader's changes, unless it has only filled caches. Generators and arrays stay as they are."""
        changed = [part for part in self._changed_parts() if not isinstance(part, parts.Watched | parts.Generator)]
        has_settings = False
        for part in changed:
            container = getattr(part, "container", {})
            if container is self._attributes:
                self._undo_attributes(part.copy)
            elif isinstance(container, Mapping):
                has_settings |= _has_new_setting(part) or not part.is_filled()
        if not has_settings:
            return
        # The caches go too, because the code that fills one may be the only code that sets a variable.
        for part in changed:
            part.restore()
        for cache, size in self._cache_sizes:
            if not size:
                cache.cache_clear()

    def _undo_attributes(self, earlier: Mapping[str, object]) -> None:
        """Restore the task's flags and overwritten attributes. Any other new one may be a cache."""
        for key, value in list(self._attributes.items()):
            if earlier.get(key) is None and not isinstance(value, bool):
                continue
            if key in earlier:
                self._attributes[key] = earlier[key]
            else:
                del self._attributes[key]

    def describe(self, name: str) -> str:
        """Describe a variable for the centre. Its name must be in the code, because a record may have chosen it."""
        variable = name.rpartition(".")[2]
        return f"the variable {variable}" if variable in self.names else "state"

    def advanced_generators(self) -> set[str]:
        """Return the names of the generators that have been drawn from."""
        generators = (part for part in self._parts if isinstance(part, parts.Generator))
        return {part.name for part in generators if part.has_changed(thorough=True)}

    def undo_changes(self, generators: Container[str]) -> None:
        """Restore all variables and these generators. Another generator may be unseeded, and must not repeat."""
        for part in self._changed_parts():
            is_left = isinstance(part, parts.Generator) and part.name not in generators
            if not (is_left or isinstance(part, parts.Watched)):
                part.restore()

    def has_used_cache(self) -> bool:
        """Whether a ``functools`` cache of the task has returned an earlier result."""
        return self._count_hits() > self._hits

    def has_changed_cache(self) -> bool:
        """Whether a ``functools`` cache of the task has been filled or emptied."""
        return self._count_fills() != self._cache_fills

    def clear_caches(self) -> None:
        """Empty the task's ``functools`` caches."""
        for cache, _ in self._cache_sizes:
            cache.cache_clear()

    def _count_fills(self) -> list[tuple[int, int]]:
        return [(cache.cache_info().misses, cache.cache_info().currsize) for cache, _ in self._cache_sizes]

    def _count_hits(self) -> int:
        return sum(cache.cache_info().hits for cache, size in self._cache_sizes if size)


class _Owned(_Bounded):
    """The objects that a new call would create again: no classes and global variables, and not the task."""

    def __init__(self, root: object, name: str, task: Task) -> None:
        self._task_package = type(task).__module__.partition(".")[0]
        super().__init__(root, name)

    def _is_user_module(self, name: str) -> bool:
        self._package = self._task_package
        return super()._is_user_module(name)

    def _visit(self, name: str, value: Any) -> Children:
        return () if isinstance(value, (type, Task, Site, walk.CACHE)) else super()._visit(name, value)

    def _visit_function(self, name: str, function: types.FunctionType) -> Any:
        if self._is_user_module(function.__globals__.get("__name__", "")):
            for cell in function.__closure__ or ():
                self._parts.append(variable := parts.Attribute(name, cell, "cell_contents"))
                yield name, variable.value

    def _is_holder(self, value: object) -> bool:
        """Include the transforms and configurations of libraries."""
        if type(value).__module__.startswith(("builtins", "torch._")) and not isinstance(value, torch.nn.Module):
            return False
        is_config = dataclasses.is_dataclass(value) or type(value).__name__.endswith("Config")
        return callable(value) or is_config or super()._is_holder(value)


class _Examples(_Owned):
    """Also watches all examples, unless they are among ``shared``: the objects that a new call would reuse."""

    def __init__(self, data: object, task: Task, shared: Mapping[int, object]) -> None:
        self._shared = shared
        self._opaque: list[object] = []
        self._later_items: list[object] = []
        super().__init__(data, "data", task)
        watched = self.visited.keys() - map(id, self._opaque)
        examples = stored_examples.StoredExamples(
            [*self._opaque, *self._later_items, *self._unvisited], watched, shared, self._has_own_attributes
        )
        self._parts.append(examples)
        if examples.has_open_file:
            self.iterator = "data"
        self._later_items.clear()

    def _visit(self, name: str, value: Any) -> Children:
        if id(value) in self._shared:
            return super()._visit(name, value)
        if isinstance(value, list | tuple | dict | deque):
            self._later_items += itertools.islice(walk.contents(value), MAX_ITEMS, None)
        elif stored_examples.is_stored(value) or not (isinstance(value, set | bytearray) or self._is_holder(value)):
            self._opaque.append(value)
        return super()._visit(name, value)

    def _has_own_attributes(self, value: object) -> bool:
        return self._is_holder(value) and not isinstance(value, Task | Site)


class DataSnapshot(_Examples):
    """The result of a reader.

    Attributes:
        has_carried_state: Whether something that looked like a cache has turned out to change.
    """

    def __init__(
        self,
        data: object,
        task: Task,
        *,
        is_evaluated: bool,
        keeps_caches: bool = True,
        shared: Mapping[int, object] | None = None,
    ) -> None:
        self._own_caches: list[Any] = []
        shared = shared or {}
        super().__init__(data, task, shared)
        self._keeps_caches = keeps_caches
        self.has_carried_state = False
        self._take_again = functools.partial(_Examples, data, task, shared)
        self._filled: _Examples | None = None
        self._generators: list[parts.Part] = []
        for generator in seeds.find_generators([data]):
            if parts.is_generator(generator) and (is_evaluated or _has_fixed_seed(generator)):
                self._generators.append(parts.Generator("data", generator))
            else:  # a new process may draw other numbers in each round
                self._parts.append(parts.Watched("data", functools.partial(generator_states.comparable, generator)))

    def _visit(self, name: str, value: Any) -> Children:
        if isinstance(value, walk.CACHE) and _is_made_by_reader(value.__wrapped__):
            self._own_caches.append(value)
        return super()._visit(name, value)

    def reset(self) -> bool:
        """Undo all changes, unless only caches were filled. Return whether that was possible."""
        for cache in () if self._keeps_caches else self._own_caches:
            cache.cache_clear()
        for generator in self._generators:
            generator.restore()
        changed = self._changed_parts()
        if self.iterator or any(isinstance(part, parts.Watched) for part in changed):
            return False
        filled = self._filled
        self._filled = None
        if changed and self._keeps_caches and all(map(_is_cache, changed)) and not self.has_carried_state:
            newly_changed = filled._changed_parts() if filled else changed
            if all(map(_is_cache, newly_changed)):
                self._filled = self._take_again() if newly_changed else filled
                return True
            self.has_carried_state = True
        for part in changed:
            part.restore()
        return True


def _is_made_by_reader(function: object) -> bool:
    """Whether a cached function is a method of a dataset or a local one, so that each read has a new cache."""
    if isinstance(function, types.MethodType):
        return not isinstance(function.__self__, Task | type)
    return "<locals>" in getattr(function, "__qualname__", "")


def _is_cache(part: parts.Part) -> bool:
    attributes = part.new_values() if isinstance(part, parts.Container) else ()
    return part.is_filled() and all(map(_is_data, attributes))


def _is_data(value: object) -> bool:
    return isinstance(value, _CACHED) and not _is_setting(value)


def _has_fixed_seed(generator: object) -> bool:
    if isinstance(generator, np.random.Generator):  # the operating system gives 128 bits
        entropy = getattr(generator.bit_generator.seed_seq, "entropy", 0)
        return not isinstance(entropy, int) or entropy < 2**64
    return isinstance(generator, torch.Generator)


class ModelSnapshot(_Owned):
    """A new model. Resetting it is safer than copying it, because a copy's closures would refer to the original.

    Args:
        model: The model.
        task: Its task.
        loaded: The names of the tensors that each request overwrites.
        frozen: The names of the frozen base's tensors.
    """

    _max_parts = 500_000
    _max_items = None

    def __init__(self, model: torch.nn.Module, task: Task, loaded: Collection[str], frozen: Container[str]) -> None:
        named = model.state_dict(keep_vars=True)
        self.loaded = named.keys() & loaded
        self._loaded_ids = {id(named[name]) for name in self.loaded}
        self._buffer_ids = set(map(id, model.buffers()))
        self._frozen_ids = {id(tensor) for name, tensor in named.items() if name in frozen} - self._buffer_ids
        self._tensors: list[arrays.ModelTensor] = []
        super().__init__(model, "model", task)
        self._parts += [parts.Attribute("model", module, "__class__") for module in model.modules()]
        self._num_addresses = self._count_addresses()

    def reset(self) -> bool:
        """Undo all changes except those of the loaded tensors' values. Return whether that was possible."""
        changed = self._changed_parts()
        is_complete = len(self._parts) < self._max_parts and not self.iterator
        if not is_complete or any(isinstance(part, parts.Watched) for part in changed):
            return False
        for part in changed:
            part.restore()
        return self._count_addresses() == self._num_addresses and all(tensor.reset() for tensor in self._tensors)

    def _count_addresses(self) -> int:
        """Return a number that changes if tensors begin or cease to share memory."""
        return len({part.tensor.data_ptr() for part in self._tensors})

    def _visit_array(self, name: str, array: Any) -> None:
        if isinstance(array, torch.Tensor) and array.layout == torch.strided:
            is_loaded = id(array) in self._loaded_ids
            is_frozen = id(array) in self._frozen_ids
            is_buffer = id(array) in self._buffer_ids
            self._tensors.append(
                arrays.ModelTensor(array, is_loaded=is_loaded, is_frozen=is_frozen, is_buffer=is_buffer)
            )
        else:
            super()._visit_array(name, array)
