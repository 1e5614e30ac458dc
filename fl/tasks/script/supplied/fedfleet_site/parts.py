"""Says which parts of a script's object can carry values from one step to the next.

An object is one of five kinds: it has named slots, it has items, it is an array, it has methods that get and set its
state, or it pickles itself. Anything else is opaque: its identity is known, and its content belongs to its process.
"""

from __future__ import annotations

import collections
import collections.abc
import dis
import functools
import numbers
import sys
import types
from typing import Any, Callable, Container, Iterable, Iterator, Mapping, NamedTuple, TypeVar

from . import PROJECT, api

CONTAINERS = (dict, list, set, collections.deque)

_HANDLES = (
    *("logging", "threading", "_thread", "multiprocessing", "concurrent", "queue", "_io", "_csv", "weakref", "socket"),
    *("tqdm", "rich", "matplotlib", "tensorboard", "tensorboardX", "torch.utils.tensorboard", "torch.profiler"),
    *("wandb", "mlflow", "comet_ml", "neptune", "clearml", "aim", "dvclive", "codecarbon"),
    *("h5py", "lmdb", "mmap", "sqlite3", "zipfile", "tarfile", "tempfile", "subprocess"),
    *("PIL.ImageFile", "numpy.lib.npyio"),
)
"""The modules of output, and of what is open in one process. A new process builds its own objects of these."""
_DATA = ("torch.utils.data", "datasets")
"""The modules of data, which ``position`` continues."""
_WRAPPED_DATA = ("accelerate.data_loader",)
_FRAMEWORKS = (
    *("torch", "tensorflow", "keras", "tf_keras", "jax", "jaxlib", "numba", "triton", "numpy", "pyarrow", "datasets"),
    *("transformers", "accelerate", "lightning", "pytorch_lightning", "lightning_fabric", "pathlib", "enum"),
    *("fedfleet_site", "fedfleet_script"),
)
"""The packages whose objects are immutable, or keep compiled code and the state of their process in private."""
_PICKLING = ("__reduce_ex__", "__reduce__", "__getstate__", "__setstate__")
_READING = ("__getitem__", "__getitems__", "__iter__")

_T = TypeVar("_T")
_TORCH_TABLES = ("_parameters", "_buffers", "_modules")
_PROTOCOLS = (("state_dict", "load_state_dict"), ("get_state", "set_state"), ("getstate", "setstate"))


def _by_class(function: Callable[[type], _T]) -> Callable[[type], _T]:
    return functools.lru_cache(maxsize=None)(function)


class Accessors(NamedTuple):
    """The functions that get and set an object's whole state."""

    get: Callable[[], Any]
    set: Callable[[Any], Any]


class View(NamedTuple):
    """Some attributes of an object whose others are opaque, such as a trainer's counters."""

    owner: Any
    names: Iterable[str] | None = None
    """By default all, even if the object has a ``state_dict``."""


def is_scalar(value: Any) -> bool:
    """Whether a value is immutable and has no parts."""
    return value is None or isinstance(value, (str, bytes, numbers.Number))


def is_count(value: Any) -> bool:
    """Whether a value is a number. A flag is none, because it may stand for something that only this process has."""
    return isinstance(value, numbers.Real) and not isinstance(value, bool)


def is_array(value: Any) -> bool:
    """Whether a value is an array that can change in place."""
    return api.is_tensor(value) or api.is_instance(value, "numpy", "ndarray")


def size_of(array: Any) -> int:
    """Return an array's number of entries."""
    return int(array.numel() if api.is_tensor(array) else array.size)


def is_value(value: Any) -> bool:
    """Whether a value is a scalar, an array or a container, and thus no code."""
    return is_scalar(value) or is_array(value) or isinstance(value, (*CONTAINERS, tuple))


def is_module(value: Any) -> bool:
    """Whether a value is a module of torch. A layer of Keras may be one too."""
    return api.is_instance(value, "torch.nn", "Module")


def is_optimiser(value: Any) -> bool:
    """Whether a value is an optimiser of torch."""
    return api.is_instance(value, "torch.optim", "Optimizer")


def is_scheduler(value: Any) -> bool:
    """Whether a value is a scheduler of torch."""
    return any(api.is_instance(value, "torch.optim.lr_scheduler", name) for name in ("LRScheduler", "_LRScheduler"))


def is_stepper(value: Any) -> bool:
    """Whether a value is an optimiser or a scheduler of torch."""
    return is_optimiser(value) or is_scheduler(value)


def has_base(value: Any, names: Container[str]) -> bool:
    """Whether a value's class, or one of its bases, has one of some names."""
    return any(base.__name__ in names for base in type(value).__mro__)


def is_infrastructure(value: Any) -> bool:
    """Whether a value writes output or holds data."""
    return _is_from(type(value), _HANDLES) or _is_from(type(value), _DATA)


def is_handle(value: Any) -> bool:
    """Whether a value writes output, or stands for something that its process has opened."""
    return _is_from(type(value), _HANDLES) or type(value).__name__ == "memmap"


def is_generator(value: Any) -> bool:
    """Whether a value draws random numbers."""
    return type(value).__name__ in ("Generator", "RandomState", "Random") and bool(accessors_of(value))


def is_library_object(value: Any) -> bool:
    """Whether a value's class is neither the project's nor a framework's, and no handle."""
    cls = type(value)
    is_foreign = not (is_own_class(cls) or _is_from(cls, _HANDLES) or isinstance(value, (type, types.ModuleType)))
    return is_foreign and str(cls.__module__).partition(".")[0] not in _FRAMEWORKS


def is_plain_library_object(value: Any) -> bool:
    """Whether a library's object has all of its state in its attributes, as pickle sees it."""
    has_own_way = any(name in vars(base) for base in type(value).__mro__[:-1] for name in _PICKLING)
    is_plain = isinstance(getattr(value, "__dict__", None), dict) and not isinstance(value, collections.abc.Iterator)
    return is_plain and not has_own_way and is_library_object(value) and not is_infrastructure(value)


def reduced(value: Any) -> tuple[Any, ...] | None:
    """Return the arguments, the state and the items with which pickle would rebuild an object, if it can."""
    try:
        parts = value.__reduce_ex__(5)
    except Exception:  # each library refuses in its own way
        return None
    _, arguments, state, items, pairs = (*parts, None, None, None)[:5] if isinstance(parts, tuple) else [None] * 5
    return arguments, state, list(items or ()), list(pairs or ())


def _is_from(cls: type, modules: Iterable[str]) -> bool:
    return not _modules_of(cls).isdisjoint(modules)


@_by_class
def _modules_of(cls: type) -> set[str]:
    """Return the modules of a class and its bases, with their packages."""
    paths = [str(base.__module__).split(".") for base in cls.__mro__]
    return {".".join(path[:end]) for path in paths for end in range(1, len(path) + 1)}


def accessors_of(value: Any) -> Accessors | None:
    """Return the accessors of an object that has some, unless its attributes say more."""
    if is_module(value) or is_stepper(value) or isinstance(value, (type, types.ModuleType)):
        return None
    cls = type(value)
    if _is_from(cls, _WRAPPED_DATA) and not getattr(value, "use_stateful_dataloader", True):  # it only pretends
        return None
    if api.is_keras(value) and hasattr(cls, "apply_gradients"):
        return Accessors(functools.partial(_keras_optimiser_state, value), functools.partial(_set_keras_state, value))
    if hasattr(cls, "assign") and hasattr(cls, "numpy"):
        return Accessors(value.numpy, value.assign)
    if hasattr(cls, "bit_generator"):
        return Accessors(lambda: value.bit_generator.state, functools.partial(setattr, value.bit_generator, "state"))
    for getter, setter in _PROTOCOLS:
        if hasattr(cls, getter) and hasattr(cls, setter):
            return Accessors(functools.partial(_without_functions, getattr(value, getter)), getattr(value, setter))
    return None


def _without_functions(get: Callable[[], Any]) -> Any:
    """A function is code, and a scheduler that loads a state without it keeps its own."""
    state = get()
    if isinstance(state, Mapping) and any(map(callable, state.values())):
        return {key: value for key, value in state.items() if not callable(value)}
    return state


def _keras_optimiser_state(optimiser: Any) -> tuple[list[Any], list[Any]]:
    trained = list(getattr(optimiser, "_trainable_variables", ()))
    return trained, [variable.numpy() for variable in optimiser.variables]


def _set_keras_state(optimiser: Any, state: tuple[list[Any], list[Any]]) -> None:
    trained, arrays = state
    if trained and not optimiser.built:  # a custom train_step builds its optimisers in its first call
        optimiser.build(trained)
    for variable, array in zip(optimiser.variables, arrays):
        variable.assign(array)


def is_own(code: types.CodeType) -> bool:
    """Whether the script's project contains some code."""
    return _is_own_file(code.co_filename)


def is_own_module(module: Any) -> bool:
    """Whether a value is a module of the script's project."""
    return isinstance(module, types.ModuleType) and _is_own_file(vars(module).get("__file__") or "")


def is_own_class(cls: type) -> bool:
    """Whether the script's project defines a class, or one of its methods."""
    return bool(own_methods(cls)) or cls.__module__ == "__main__" or is_own_module(sys.modules.get(cls.__module__))


def _is_own_file(path: str) -> bool:
    return path.startswith(PROJECT) and "-packages" not in path[len(PROJECT) :]


@_by_class
def own_methods(cls: type) -> tuple[types.FunctionType, ...]:
    """Return the methods of a class that the project defines."""
    return tuple(method for base in cls.__mro__ for method in methods_of(base) if is_own(method.__code__))


def methods_of(cls: type) -> Iterator[types.FunctionType]:
    """Yield the functions in the body of a class, without their decorators."""
    for member in vars(cls).values():
        function = member.__func__ if isinstance(member, (staticmethod, classmethod)) else member
        while isinstance(function, types.FunctionType) and hasattr(function, "__wrapped__"):
            function = function.__wrapped__
        if isinstance(function, types.FunctionType):
            yield function


@functools.lru_cache(maxsize=None)
def names_in(code: types.CodeType, operations: tuple[str, ...]) -> tuple[str, ...]:
    """Return the names to which a function, or one inside it, applies these operations of the bytecode."""
    names = [instruction.argval for instruction in dis.get_instructions(code) if instruction.opname in operations]
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names += names_in(constant, operations)
    return tuple(dict.fromkeys(names))


def assigned_by(methods: Iterable[types.FunctionType]) -> set[str]:
    """Return the attributes that some methods assign."""
    return {name for method in methods for name in names_in(method.__code__, ("STORE_ATTR",))}


def has_slots(value: Any, owner: Any) -> bool:
    """Whether an object's attributes count: it belongs to a model, an optimiser or the project, or helps its owner."""
    if isinstance(value, (type, types.ModuleType)) or not hasattr(value, "__dict__") or is_infrastructure(value):
        return False
    if is_module(value) or is_stepper(value) or is_layer(value):
        return True
    cls = type(value)
    if is_own_class(cls) or cls.__name__ in ("Namespace", "SimpleNamespace"):
        return True
    package = cls.__module__.partition(".")[0]
    is_helper = package == type(owner).__module__.partition(".")[0] and package not in ("torch", "builtins")
    return is_helper and not (is_module(owner) or is_layer(owner))


def shows_its_state(value: Any) -> bool:
    """Whether an object of the project says more by its attributes than by a ``state_dict``, which may be partial."""
    attributes = getattr(value, "__dict__", None)
    if not (isinstance(attributes, dict) and is_own_class(type(value))):
        return False
    getters = (getter for getter, _ in _PROTOCOLS if hasattr(type(value), getter))
    has_own_getter = any(getattr(type(value), getter) in own_methods(type(value)) for getter in getters)
    iterators = (it for it in attributes.values() if isinstance(it, collections.abc.Iterator) and not is_handle(it))
    return has_own_getter and next(iterators, None) is None


@_by_class
def declared_names(cls: type) -> list[str]:
    """Return the ``__slots__`` of a class of the project."""
    members = (member for base in cls.__mro__ for member in vars(base).values()) if is_own_class(cls) else ()
    return [member.__name__ for member in members if isinstance(member, types.MemberDescriptorType)]


def reader_of(value: Any, owner: Any) -> Callable[[Any], dict[str, Any]] | None:
    """Return the function that reads the slots of an object of a plain loop, where data and any library count too."""
    cls = type(value)
    if not isinstance(getattr(value, "__dict__", None), dict) or is_handle(value) or _is_from(cls, ("datasets",)):
        return None
    if isinstance(value, collections.abc.Iterator) and not is_own_class(cls):
        return None
    if is_module(value) or is_stepper(value) or is_layer(value):
        return slots_of
    if is_dataset(value):
        return _data_attributes
    is_estimator = any(hasattr(type(it), name) for it in (value, owner) for name in ("partial_fit", "get_params"))
    if is_estimator or has_slots(value, None) or is_plain_library_object(value):
        return slots_of
    return None if is_library_object(value) and reduced(value) else _public_numbers


def _public_numbers(value: Any) -> dict[str, Any]:
    """A framework's other attributes may describe its process."""
    return {name: part for name, part in vars(value).items() if name[0] != "_" and (is_count(part) or is_array(part))}


def _data_attributes(data: Any) -> dict[str, Any]:
    """Return the attributes of a dataset, a sampler or a loader, apart from the iterators of one pass."""
    own = _own_attributes(type(data))
    is_next = hasattr(type(data), "__next__")  # whose iterators outlast a pass
    return {
        name: part
        for name, part in vars(data).items()
        if (name[0] != "_" or name in own or is_library_object(data))
        and not (name in own and isinstance(part, collections.abc.Iterator) and not is_next and not is_handle(part))
    }


def is_dataset(value: Any) -> bool:
    """Whether a value is a dataset, a sampler or a loader."""
    cls = type(value)
    return _is_from(cls, (*_DATA, *_WRAPPED_DATA)) or any(method.__name__ in _READING for method in own_methods(cls))


class Lazy(NamedTuple):
    """The attributes that an object may write when it is used."""

    assigned: Container[str] = ()
    guards: Container[str] = ()
    """Those that say what it has opened. If only this process has that, a new one must not get them."""
    filled: Container[str] = ()


def lazy_names(value: Any) -> Lazy:
    """Return them for a library's object, or for a dataset of the project."""
    if is_library_object(value):
        private = {name for name in (*vars(value), *_library_attributes(type(value))) if name[0] == "_"}
        return Lazy(private, private, private)
    return _written_by_reading(type(value))


@_by_class
def _written_by_reading(cls: type) -> Lazy:
    methods = own_methods(cls)
    reading = [method for method in methods if method.__name__ in _READING]
    filled: set[str] = set()
    for method in reading:  # which grows by the methods that these call
        named = names_in(method.__code__, ("LOAD_ATTR", "LOAD_METHOD"))
        reading += [it for it in methods if it.__name__ in named and it not in reading]
        if names_in(method.__code__, ("STORE_SUBSCR",)) or {"setdefault", "append"} & set(named):
            filled.update(named)
    reading = [method for method in reading if method.__name__ != "__iter__"]
    tested: set[str] = set()
    counted: set[str] = set()
    for line in (line for method in reading for line in _lines_of(method.__code__)):
        loaded, stored = ({it.argval for it in line if it.opname == name} for name in ("LOAD_ATTR", "STORE_ATTR"))
        counted |= loaded & stored
        if any("_IF_" in it.opname for it in line):
            tested |= loaded
    assigned = assigned_by(reading)
    return Lazy(assigned, assigned & tested - counted, filled)


def _lines_of(code: types.CodeType) -> Iterable[list[dis.Instruction]]:
    starts = dict(dis.findlinestarts(code))
    lines: dict[Any, list[dis.Instruction]] = {}
    number = None
    for instruction in dis.get_instructions(code):
        number = starts.get(instruction.offset, number)
        lines.setdefault(number, []).append(instruction)
    return lines.values()


def is_layer(value: Any) -> bool:
    """Whether a value is a layer or a model of Keras."""
    return hasattr(type(value), "_flatten_layers")


def slots_of(value: Any) -> dict[str, Any]:
    """Return the attributes that count. A framework's private ones do not, in a layer: they are caches and hooks."""
    attributes = vars(value)
    if not (is_module(value) or is_layer(value)):
        return dict(attributes)
    own = _own_attributes(type(value)) | {
        name for name in _library_attributes(type(value)) if name in attributes and is_value(attributes[name])
    }
    if is_layer(value):
        return {name: part for name, part in attributes.items() if name in own or (name[0] != "_" and is_count(part))}
    return {
        name: part
        for name, part in attributes.items()
        if name in own or name in _TORCH_TABLES or (name[0] != "_" and not callable(part))
    }


@_by_class
def _own_attributes(cls: type) -> set[str]:
    return assigned_by(own_methods(cls))


@_by_class
def _library_attributes(cls: type) -> set[str]:
    bases = (base for base in cls.__mro__ if str(base.__module__).partition(".")[0] not in _FRAMEWORKS)
    return assigned_by(method for base in bases for method in methods_of(base))
