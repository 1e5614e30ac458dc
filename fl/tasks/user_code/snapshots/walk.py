"""Snapshots of a task's Python-side state: what user code can carry from one call to the next.

A snapshot starts at an object and follows attributes, containers, classes, closures, default arguments, ``functools``
caches and the global variables that the reachable functions name. It does not enter the code of libraries. Every
mutable object on the way becomes a *part* with a shallow copy, which detects a change and undoes it.

A ``functools`` cache may grow without counting as a change; the values in it are watched.
"""

from __future__ import annotations

import argparse
import contextlib
import dis
import functools
import gc
import importlib
import importlib.util
import itertools
import random
import sys
import sysconfig
import types
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset

from fl.tasks.interface.site import current_site
from fl.tasks.user_code.snapshots import arrays, parts

MAX_PARTS = 20_000
"""Limit of a snapshot. Objects are visited breadth first, so that the limit cuts off examples, not variables."""

IGNORED_TASK_METHODS = frozenset({"write_shard", "data_summary", "survey"})
"""Methods of a task that no engine calls."""

_PROJECT = frozenset({"fl", "simulations", "edge", "server"})
_LIBRARY_PATHS = (sysconfig.get_path("stdlib"), sysconfig.get_path("platstdlib"))
_HOLDERS = (nn.Module, torch.optim.Optimizer, Dataset, types.SimpleNamespace, argparse.Namespace)
"""Classes of libraries whose attributes are the user's state."""
CACHE: Any = type(functools.cache(len))


class Snapshot:
    """The state that is reachable from an object.

    Args:
        root: A task or a model.
        name: The name of ``root`` in messages.
        copies_bytes: Memory for copies of arrays. An array without a copy is watched, but cannot be restored.
        others: More objects to start from, or ready parts, by name.

    Attributes:
        has_user_code: Whether any function outside of libraries is reachable.
        names: The global and attribute names that those functions use.
        iterator: Name of a reachable iterator or open file, whose position can be neither compared nor restored.
    """

    _max_parts = MAX_PARTS
    _max_items: int | None = None

    def __init__(
        self, root: object, name: str, *, copies_bytes: int, others: Mapping[str, object] | None = None
    ) -> None:
        self.has_user_code, self.names = False, set[str]()
        self.iterator: str | None = None
        self._package = type(root).__module__.partition(".")[0]
        self._parts: list[parts.Part] = []
        self._cache_sizes: list[tuple[Any, int]] = []
        self._room_bytes = copies_bytes
        self._variables: set[tuple[int, str]] = set()
        seen: dict[int, object] = {}  # holds the objects, so that no id is used twice
        waiting = deque([(name, root), *(others or {}).items()])
        while waiting and len(self._parts) < self._max_parts:
            name, value = waiting.popleft()
            if id(value) not in seen:
                seen[id(value)] = value
                waiting.extend(child for child in self._visit(name, value) if type(child[1]) not in parts.SCALARS)
        self._unvisited = [value for _, value in waiting if id(value) not in seen]

    def changed(self, *, thorough: bool = False, allow_new: bool = False) -> str | None:
        """Return the name of a variable whose value has changed, if there is one.

        Args:
            thorough: Compare everything, instead of a sample that takes microseconds.
            allow_new: Ignore new keys and variables that were ``None``, as after loading data on first use.
        """
        for part in self._parts if thorough else self._parts[: parts.QUICK_PARTS]:
            if part.has_changed(thorough) and not (allow_new and part.has_only_grown()):
                return part.name
        return None

    def restore(self) -> None:
        """Undo all changes.

        Raises:
            ConfigError: If an array has changed that was too large to copy.
        """
        for part in self._parts:
            if part.has_changed(thorough=True):
                part.restore()
        for cache, size in self._cache_sizes:
            if cache.cache_info().currsize != size:
                cache.cache_clear()

    def _visit(self, name: str, value: Any) -> Iterable[tuple[str, object]]:
        """Record the mutable part of an object, and return the objects that it refers to."""
        if isinstance(value, parts.Part):  # one of ``others``
            self._parts.append(value)
            return ()
        if isinstance(value, types.FunctionType):
            return self._visit_function(name, value)
        if isinstance(value, type):
            return self._visit_class(value) if self._is_user_module(value.__module__) else ()
        if isinstance(value, CACHE):
            return self._visit_cache(value)
        if isinstance(value, dict | list | set | deque | bytearray):
            self._parts.append(parts.Container(name, value))
        elif isinstance(value, np.ndarray | torch.Tensor):
            self._parts.append(array := arrays.Array(name, value, self._room_bytes))
            self._room_bytes -= array.copy_bytes
        elif parts.is_generator(value):
            self._parts.append(parts.Generator(name, value))
        elif isinstance(value, Iterator):
            self.iterator = self.iterator or name
        children = [(name, child) for child in itertools.islice(contents(value), self._max_items)]
        if self._is_holder(value):
            children += [(name, type(value)), *self._visit_attributes(name, value)]
        return children

    def _is_holder(self, value: object) -> bool:
        return isinstance(value, _HOLDERS) or self._is_user_module(type(value).__module__)

    def _visit_attributes(self, name: str, owner: object) -> Iterator[tuple[str, object]]:
        if (attributes := getattr(owner, "__dict__", None)) is not None:
            self._parts.append(parts.Container(name, attributes, is_namespace=True))
            yield from ((f"{name}.{key}", value) for key, value in attributes.items())
        for kind in type(owner).__mro__:
            if self._is_user_module(kind.__module__):
                for key, slot in vars(kind).items():
                    if isinstance(slot, types.MemberDescriptorType):
                        self._parts.append(parts.Attribute(f"{name}.{key}", owner, key))
                        yield f"{name}.{key}", getattr(owner, key, None)

    def _visit_class(self, kind: type) -> Iterator[tuple[str, object]]:
        self._parts.append(parts.Class(kind.__name__, kind))
        yield from ((base.__name__, base) for base in kind.__bases__)
        for key, value in vars(kind).items():
            if key not in IGNORED_TASK_METHODS and (callable(value) or not key.startswith("__")):
                yield f"{kind.__name__}.{key}", value

    def _visit_cache(self, cache: Any) -> Iterator[tuple[str, object]]:
        self._cache_sizes.append((cache, cache.cache_info().currsize))
        # functools has no public view of a cache. A bounded one refers to its values directly, and then to its table.
        held = [value for value in gc.get_referents(cache) if value is not cache.__dict__]
        table = [value for value in held if type(value) is dict][-1]
        name = _cache_name(cache)
        yield from ((name, value) for value in (*held, *table.values()) if value is not table)

    def _visit_function(self, name: str, function: types.FunctionType) -> Iterator[tuple[str, object]]:
        module = function.__globals__.get("__name__", "")
        if not self._is_user_module(module):
            if function is current_site:  # under any alias
                self.names.add(function.__name__)
            yield name, getattr(function, "__wrapped__", None)
            return
        self.has_user_code = True
        names, variables, imports = _names_in(function.__code__)
        self.names |= names
        own = function.__name__
        self._parts.append(parts.Container(own, vars(function), is_namespace=True))
        defaults = (*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values())
        yield from ((f"a default argument of {own}", value) for value in defaults)
        yield from ((f"{own}.{key}", value) for key, value in vars(function).items())
        reached: list[tuple[str, object]] = []
        for key, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._parts.append(variable := parts.Attribute(key, cell, "cell_contents"))
            reached.append((key, variable.value))
        for key in variables:
            reached.append(self._watch_global(function.__globals__, key))
        for imported in imports:
            reached += self._import(imported, function.__globals__.get("__package__"), names)
        modules = set()
        for key, value in reached:  # grows while it is read: package.module.variable
            if not isinstance(value, types.ModuleType):
                yield key, value
            elif value not in modules and self._is_user_module(value.__name__):
                modules.add(value)
                reached += [self._watch_global(vars(value), key) for key in sorted(names)]

    def _watch_global(self, namespace: dict[str, Any], key: str) -> tuple[str, object]:
        name = f"{namespace.get('__name__')}.{key}"
        if (id(namespace), key) not in self._variables:
            self._variables.add((id(namespace), key))
            self._parts.append(parts.Global(name, namespace, key))
        return name, namespace.get(key)

    def _import(self, name: str, package: str | None, names: frozenset[str]) -> list[tuple[str, object]]:
        """The user's modules that an import statement inside a function names; they are imported now."""
        with contextlib.suppress(Exception):  # the function will report it
            name = importlib.util.resolve_name(name, package)
            if self._is_user_module(top := name.partition(".")[0]):
                return [(name, self._import_module(name, names)), (top, sys.modules[top])]
        return []

    def _import_module(self, name: str, names: frozenset[str]) -> object:
        return __import__(name, fromlist=sorted(names))

    def _is_user_module(self, name: str) -> bool:
        top = str(name).partition(".")[0]
        return top not in _PROJECT and top != "torch" and (top == self._package or not _is_installed(top))


def _cache_name(cache: Any) -> str:
    return f"{getattr(cache, '__name__', 'a cached function')}()"


@functools.cache
def _is_installed(package: str) -> bool:
    """Whether a top-level package is part of Python or is installed in a ``site-packages`` directory."""
    if package in sys.stdlib_module_names:
        return True
    try:
        spec = importlib.util.find_spec(package) if package != "__main__" else None
    except (ImportError, ValueError):
        return False
    path = (spec.origin or next(iter(spec.submodule_search_locations or ()), None)) if spec else None
    return path is not None and ("-packages" in path or path.startswith(_LIBRARY_PATHS))


@functools.lru_cache(maxsize=4096)
def _names_in(code: types.CodeType) -> tuple[frozenset[str], tuple[str, ...], tuple[str, ...]]:
    """All names, the global variables and the imported modules of a function and the functions inside it."""
    names, variables, imports = set(code.co_names), list[str](), list[str]()
    steps = [step for step in dis.get_instructions(code) if step.opname != "EXTENDED_ARG"]
    for index, step in enumerate(steps):
        if step.opname.endswith("_GLOBAL"):
            variables.append(step.argval)
        elif step.opname == "IMPORT_NAME":
            imports.append("." * steps[index - 2].argval + step.argval)
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            more_names, more_variables, more_imports = _names_in(inner)
            names |= more_names
            variables += more_variables
            imports += more_imports
    return frozenset(names), tuple(dict.fromkeys(variables)), tuple(imports)


def contents(value: Any) -> Iterable[object]:
    """The objects inside a container or behind a wrapper."""
    if isinstance(value, dict | types.MappingProxyType):
        return value.values()
    if isinstance(value, list | tuple | set | frozenset | deque):
        return value
    if isinstance(value, functools.partial):
        return value.func, *value.args, *value.keywords.values()
    if isinstance(value, types.MethodType | types.BuiltinMethodType | staticmethod | classmethod):
        owner = getattr(value, "__self__", None)
        is_global = owner is getattr(random.random, "__self__", None) or owner is np.random.mtrand._rand
        return None if is_global else owner, getattr(value, "__func__", None)  # global generators are seeded per site
    if isinstance(value, property):
        return value.fget, value.fset
    if isinstance(value, functools.cached_property):
        return (value.func,)
    return ()
