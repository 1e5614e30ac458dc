"""Captures what has changed among all objects that some of an app's code can reach, and restores it in another process.

The graph follows containers, attributes, closures, default arguments, and the global variables that the app's functions
name. A resumed app builds the same graph, so an object is identified by its position, and is restored in place: other
references to it, such as a list that ``main`` gave to a strategy, stay valid.

An object of a library, such as a ``DataLoader``, is not taken apart. If its pickle changes, or it has none,
there is no snapshot. Only the global variables of libraries are outside the graph.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import functools
import hashlib
import io
import pickle
import random
import sys
import sysconfig
import types
from collections.abc import Iterator
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

from fl.flower.apps.grid import AppGrid
from fl.flower.wire import app_messages
from fl.journal import upgrade

MAX_OBJECTS = 200_000
MAX_PICKLED_BYTES = 1024**3
"""Limit of the library objects and arrays that are hashed, which bounds the time that a strategy's start takes."""

_IMMUTABLE = (type(None), bool, int, float, complex, str, bytes, range, type(...))
_SEQUENCES = (list, collections.deque)
_MAPPINGS = (
    dict,
    collections.OrderedDict,
    collections.defaultdict,
    ArrayRecord,
    ConfigRecord,
    MetricRecord,
    RecordDict,
)
_PLAIN_MODULES = ("abc.", "typing.", "flwr.", "torch.nn.modules.", "torch.utils.data.dataset.")
"""The libraries whose classes keep all of an instance's state in its ``__dict__``."""
_LIBRARY_PATHS = tuple({sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")})


class UncapturableError(Exception):
    """The objects' state cannot be captured or restored completely."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Global:
    """A global variable, which may not be defined yet."""

    namespace: dict[str, Any]
    name: str


class ObjectGraph:
    """The objects that are reachable from a root, with their state at this moment.

    Raises:
        UncapturableError: If there are too many, or one cannot be inspected.
    """

    def __init__(self, root: Any) -> None:
        self._objects: list[Any] = []
        self._positions: dict[int, int] = {}
        self._contents: dict[int, list[Any]] = {}
        self._digests: dict[int, bytes] = {}
        self._globals: dict[tuple[int, str], _Global] = {}
        self._modules, hasher = set(sys.modules), _Hasher()
        # With the global generators in the graph, a later reference to one is not restored as a copy.
        pending = [root, random.random, np.random.rand]
        while pending:
            if type(value := pending.pop()) in _IMMUTABLE or id(value) in self._positions:
                continue
            if type(value) in (tuple, frozenset) and all(type(item) in _IMMUTABLE for item in value):
                continue
            if (position := len(self._objects)) >= MAX_OBJECTS:
                raise UncapturableError(f"it uses more than {MAX_OBJECTS:,} objects")
            self._objects.append(value)
            self._positions[id(value)] = position
            if (contents := _contents(value)) is not None:
                self._contents[position] = contents
                pending += [*contents, *(value.__bases__ if isinstance(value, type) else ())]
            elif (references := self._references(value)) is not None:
                pending += references
            else:
                self._digests[position] = hasher.digest(value, found=pending)
        self._shape = hashlib.sha256(" ".join(type(value).__qualname__ for value in self._objects).encode()).digest()

    def capture(self, extra: object) -> bytes:
        """Serialise the changes since the graph was built, together with another value.

        Raises:
            UncapturableError: If a change cannot be restored.
        """
        if imported := [name for name in set(sys.modules) - self._modules if _is_app(name)]:
            raise UncapturableError(f"it imported {min(imported)} during a round")
        hasher, contents, values = _Hasher(), {}, {}
        for position, before in self._contents.items():
            now = _contents(self._objects[position]) or []
            if len(now) != len(before) or any(new is not old for new, old in zip(now, before, strict=True)):
                contents[position] = now
        for position, digest in self._digests.items():
            if hasher.digest(self._objects[position], found=[]) != digest:
                values[position] = _copy_value(self._objects[position])
        file = io.BytesIO()
        file.write(self._shape)
        try:
            _SnapshotPickler(file, self._positions).dump((contents, values, extra))
        except Exception as err:  # pickling runs the app's code
            raise UncapturableError(f"its state cannot be pickled: {err}") from err
        return file.getvalue()

    def restore(self, snapshot: bytes) -> Any:
        """Apply the result of ``capture`` in an earlier process, and return its extra value.

        The snapshot is a pickle, so only the process of the app that created it may load it.

        Raises:
            UncapturableError: If that process had another graph.
        """
        file = io.BytesIO(snapshot)
        if file.read(len(self._shape)) != self._shape:
            raise UncapturableError("its strategy and evaluate_fn start with other objects than before the restart")
        contents, values, extra = _SnapshotUnpickler(file, self._objects).load()
        for position, saved in contents.items():
            _set_contents(self._objects[position], saved)
        for position, saved in values.items():
            _set_value(self._objects[position], saved)
        return extra

    def _references(self, value: Any) -> list[Any] | None:
        """Return what an object refers to, if it has no state of its own."""
        if isinstance(value, AppGrid | type | types.ModuleType):
            return []
        if isinstance(value, Grid) and not _is_app_class(type(value)):
            raise UncapturableError(f"it uses a {type(value).__name__}")
        if isinstance(value, types.FunctionType):
            return list(self._function_references(value))
        if isinstance(value, types.MethodType | types.BuiltinMethodType | types.MethodWrapperType):
            return [value.__self__, getattr(value, "__func__", None)]
        if isinstance(value, staticmethod | classmethod):
            return [value.__func__]
        if isinstance(value, property):
            return [value.fget, value.fset]
        if isinstance(value, functools.partial):
            return [value.func, value.args, value.keywords]
        if isinstance(value, tuple):
            return [*value, getattr(value, "__dict__", None)]
        if hasattr(type(value), "cache_info") and _is_app_namespace(getattr(value.__wrapped__, "__globals__", {})):
            raise UncapturableError(f"it uses the cache of {value.__qualname__}")
        return [vars(value), type(value)] if _is_plain(value) else None

    def _function_references(self, function: types.FunctionType) -> Iterator[Any]:
        if function.__globals__.get("__name__", "").startswith("fl."):  # a hook; its closure has only the Grid
            yield vars(function).get("__wrapped__")
            return
        yield from function.__closure__ or ()
        if _is_app_namespace(function.__globals__):
            yield from (vars(function), function.__defaults__, function.__kwdefaults__)
            for name in _names(function.__code__):
                key = (id(function.__globals__), name)
                yield self._globals.setdefault(key, _Global(function.__globals__, name))
                for imported in (name, f"{function.__globals__.get('__package__')}.{name}"):
                    if _is_app(imported):
                        yield sys.modules[imported]


def _names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _names(constant)


def _is_app(module_name: str) -> bool:
    """Return whether a module is loaded and is the app's."""
    return _is_app_namespace(getattr(sys.modules.get(module_name), "__dict__", {}))


def _is_app_namespace(namespace: dict[str, Any]) -> bool:
    """Return whether a module's globals are neither those of an installed library nor fedfleet's."""
    name, path = str(namespace.get("__name__")), str(namespace.get("__file__"))
    if name.partition(".")[0] in ("fl", "simulations") or path.startswith(_LIBRARY_PATHS) or "-packages/" in path:
        return False
    return path.startswith("/") or name == "__main__"


def _is_app_class(cls: type) -> bool:
    """Its module may have been unloaded, so the methods count too."""
    methods = (value for value in vars(cls).values() if isinstance(value, types.FunctionType))
    return _is_app(cls.__module__) or any(_is_app_namespace(method.__globals__) for method in methods)


def _is_plain(value: object) -> bool:
    if isinstance(value, Array | Message) or not hasattr(value, "__dict__"):  # Flower caches digests in those
        return False
    return type(value) is types.SimpleNamespace or all(
        not vars(cls).get("__slots__") and (f"{cls.__module__}.".startswith(_PLAIN_MODULES) or _is_app_class(cls))
        for cls in type(value).__mro__[:-1]
    )


def _attributes(owner: Any) -> dict[str, Any]:
    """Return the attributes of a class or module, without those that Python maintains."""
    return {
        name: value
        for name, value in vars(owner).items()
        if name != "_abc_impl" and (not name.startswith("__") or isinstance(value, types.FunctionType))
    }


def _contents(value: Any) -> list[Any] | None:
    """Return the references that make up a mutable object, with keys and values in turn; ``None`` for other objects."""
    if type(value) in _SEQUENCES:
        return list(value)
    if type(value) in _MAPPINGS:
        return [each for item in value.items() for each in item]
    if isinstance(value, _Global):
        return [value.namespace[value.name]] if value.name in value.namespace else []
    if isinstance(value, types.CellType):
        return [] if value == types.CellType() else [value.cell_contents]
    if isinstance(value, type | types.ModuleType):
        is_app = _is_app_class(value) if isinstance(value, type) else _is_app_namespace(vars(value))
        return _contents(_attributes(value)) if is_app else None
    return None


def _set_contents(value: Any, contents: list[Any]) -> None:
    items = zip(contents[::2], contents[1::2], strict=False)
    if type(value) in _SEQUENCES:
        value.clear()
        value.extend(contents)
    elif type(value) in _MAPPINGS:
        value.clear()
        value.update(items)
    elif isinstance(value, _Global):
        value.namespace.pop(value.name, None)
        value.namespace.update((value.name, each) for each in contents)
    elif isinstance(value, types.CellType):
        value.cell_contents = contents[0] if contents else None
    else:
        attributes = dict(items)
        for name in _attributes(value).keys() - attributes.keys():
            delattr(value, name)
        for name, attribute in attributes.items():
            setattr(value, name, attribute)


def _is_torch(value: object, name: str) -> bool:
    return isinstance(value, getattr(sys.modules.get("torch"), name, ()))


def _copy_value(value: Any) -> Any:
    """Return the state of a library object that ``_set_value`` can restore."""
    if _is_torch(value, "Tensor"):
        return value.detach().clone(), value.grad
    if _is_torch(value, "Generator") or type(value) is np.random.RandomState:
        return value.get_state()
    if type(value) is np.random.Generator:
        return value.bit_generator.state, value.bit_generator.seed_seq.n_children_spawned  # type: ignore[attr-defined]
    if type(value) is random.Random:
        return value.getstate()
    if type(value) is set or (type(value) is np.ndarray and not value.dtype.hasobject):
        return copy.copy(value)
    raise UncapturableError(f"it changes a {type(value).__module__}.{type(value).__qualname__}")


def _set_value(value: Any, saved: Any) -> None:
    if _is_torch(value, "Tensor"):
        if value.shape == saved[0].shape and value.dtype == saved[0].dtype and value.device == saved[0].device:
            value.data.copy_(saved[0])
        else:
            value.data = saved[0]
        value.grad = saved[1]
    elif type(value) is np.random.Generator:
        value.bit_generator.state, spawned = saved
        value.spawn(spawned - value.bit_generator.seed_seq.n_children_spawned)  # type: ignore[attr-defined]
    elif type(value) is random.Random:
        value.setstate(saved)
    elif type(value) is set:
        value.clear()
        value.update(saved)
    elif type(value) is np.ndarray:
        value[...] = saved
    else:
        value.set_state(saved)


class _Pickler(pickle.Pickler):
    """Pickles Flower's objects without the digests and memory views that Flower caches in them."""

    def reducer_override(self, value: Any) -> Any:
        if type(value) is Array:
            return Array, (value.dtype, tuple(value.shape), value.stype, bytes(value.data))
        if type(value) in (ArrayRecord, ConfigRecord, MetricRecord, RecordDict):
            return type(value), (dict(value),)
        if type(value) is Message:
            return app_messages.from_bytes, (app_messages.to_bytes(value),)
        return NotImplemented


class _SnapshotPickler(_Pickler):
    """Refers to the objects of the graph by their positions."""

    def __init__(self, file: io.BytesIO, positions: dict[int, int]) -> None:
        super().__init__(file, pickle.HIGHEST_PROTOCOL)
        self._positions = positions

    def persistent_id(self, value: Any) -> int | None:
        position = self._positions.get(id(value))
        is_new_view = position is None and type(value) is np.ndarray and type(value.base) is np.ndarray
        if is_new_view and id(value.base) in self._positions:
            raise UncapturableError("it keeps a view of an array")
        return position


class _SnapshotUnpickler(pickle.Unpickler):
    def __init__(self, file: io.BytesIO, objects: list[Any]) -> None:
        super().__init__(file)
        self._objects = objects

    def persistent_load(self, position: int) -> Any:
        return self._objects[position]

    def find_class(self, module: str, name: str) -> Any:
        return super().find_class(upgrade.pickled_module(module), name)


class _Hasher:
    """Digests objects by their pickles, up to a total size."""

    def __init__(self) -> None:
        self._hash, self._size = hashlib.sha256(), 0

    def write(self, data: Any) -> None:
        self._size += memoryview(data).nbytes
        if self._size > MAX_PICKLED_BYTES:
            raise UncapturableError(f"it uses more than {MAX_PICKLED_BYTES:,} bytes of data")
        self._hash.update(data.raw() if isinstance(data, pickle.PickleBuffer) else data)

    def digest(self, value: Any, *, found: list[Any]) -> bytes:
        """Return an object's digest, and append to ``found`` the code in it, which a pickle only names."""

        class Pickler(_Pickler):
            def persistent_id(self, inner: Any) -> str | None:
                if not isinstance(inner, types.FunctionType | type | types.ModuleType | AppGrid):
                    return None
                found.append(inner)
                return f"{id(inner):x}"

        self._hash = hashlib.sha256()
        hidden = value.grad if _is_torch(value, "Tensor") else None
        try:
            Pickler(self, pickle.HIGHEST_PROTOCOL).dump((value, hidden))
        except UncapturableError:
            raise
        except Exception as err:
            raise UncapturableError(f"it uses a {type(value).__qualname__}, which cannot be pickled") from err
        return self._hash.digest()
