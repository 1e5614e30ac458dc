"""Lets a training script take part in a fedfleet run. Started by hand, the script trains alone, as before.

    for epoch in rounds(model, examples=len(train), keep=[optimiser], evaluate=validate, alone=args.epochs):
        train_one_epoch(model, loader, optimiser)

``fit`` does the same for the trainers of Hugging Face, Lightning and Keras. This file needs Python 3.8, and the
script's own NumPy or torch. Do not edit it: each site supplies its own copy.
"""

from __future__ import annotations

import collections
import collections.abc
import ctypes
import gc
import json
import math
import numbers
import os
import random
import socket
import struct
import sys
import time
import weakref
from typing import Any, Callable, Iterable, Iterator, Mapping, NamedTuple, NoReturn

__all__ = ["fit", "load", "report", "rounds", "setting"]

_SOCKET_VARIABLE = "FEDFLEET_SCRIPT_SOCKET"
_SETTINGS_VARIABLE = "FEDFLEET_SCRIPT_SETTINGS"
_LENGTH = struct.Struct("<Q")
_MAX_SOCKET_PATH_BYTES = 100
_PER_EXAMPLE_KEYS = ("logits", "probabilities", "scores", "predictions", "labels")

_PROBLEMS = {
    "model": "rounds needs a torch module, a built Keras model, or a dictionary of floating-point arrays",
    "unbuilt": "the Keras model has no weights yet; call it once on a batch of inputs, as in model(x[:1])",
    "sharded": "rounds does not support a sharded model; use DistributedDataParallel",
    "examples": "rounds needs the number of training examples; pass examples=len(dataset)",
    "alone": "rounds needs the number of epochs for training alone; pass alone=args.epochs",
    "twice": "the script calls rounds twice; a run has one loop",
    "ranks": "the script has several ranks, but no process group; call init_process_group before rounds",
    "keep": "keep has an object without state_dict and load_state_dict; pass a dictionary with its values",
    "state": "an object in keep holds something other than arrays, numbers and text; leave that object out",
    "changed": "keep has other objects than in an earlier round; build the same ones at each start",
    "evaluate": 'evaluate must return a dictionary, such as {"loss": loss, "examples": len(dataset)}',
    "metric": "a metric is neither a number nor a pair of sums; return each number under a name of its own",
    "setting": "setting got a name that is not a key of [training]",
    "fit": "fit needs a Trainer of Hugging Face or Lightning, or a compiled Keras model",
    "validation": "fit cannot count the validation data; pass evaluate=, a function that also returns the examples",
    "model_init": "fit does not support a Trainer with model_init; pass the model instead",
    "file": "the file does not match the model",
}
"""Only these texts leave a site."""


class _UsageError(ValueError):
    """The script uses this module wrongly."""

    def __init__(self, problem: str, detail: str = "") -> None:
        super().__init__(f"{_PROBLEMS[problem]} ({detail})" if detail else _PROBLEMS[problem])
        self.problem = problem


class _Run:
    """The state of this process. ``settings`` is empty if the script trains alone."""

    def __init__(self) -> None:
        self.settings: dict[str, Any] = json.loads(os.environ.get(_SETTINGS_VARIABLE, "{}"))
        self.metrics: dict[str, float] = {}
        self.has_loop = False
        self.read_rate: float | None = None
        """The learning rate that ``setting`` last returned."""
        self.secret = b""
        """During a training at a deployed site, this rank's secret for the random generators."""
        self.key = b""
        """The key, derived from ``secret``, with which they were last filled."""


_run = _Run()


def rounds(
    model: Any,
    *,
    examples: int,
    keep: Iterable[Any] = (),
    evaluate: Callable[[], Mapping[str, Any]] | None = None,
    alone: int | Iterable[int] | None = None,
) -> Iterator[int]:
    """Yield the numbers of the epochs to train.

    At a site, the first epoch of each round starts from the global model, with seeded generators. The site ends the
    script inside this loop, so the code after the loop runs only when the script trains alone.

    Args:
        model: A torch module, a Keras model, or a dictionary of named arrays or tensors.
        examples: The number of training examples, which is the site's weight.
        keep: The objects whose state lasts between rounds: optimisers, schedulers, gradient scalers, generators,
            arrays, and dictionaries of these and of values. ``None`` is ignored.
        evaluate: Measures ``model`` on held-out data; it is called only at a site. It returns ``examples``, and by name
            means or pairs of sums. With ``labels``, and ``logits``, ``probabilities``, ``scores`` or
            ``predictions``, the site computes ``evaluation.metrics``. For intervals, give a mean or both sums as arrays
            with a value for each example, and name each example's patient in ``patients``.
        alone: The epochs without a federation, as a number or a ``range``. A run counts from the start of a range.
    """
    if not _run.settings:
        if alone is None:
            raise _UsageError("alone")
        return iter(range(alone) if isinstance(alone, numbers.Integral) else alone)  # type: ignore[arg-type]
    if _run.has_loop:
        raise _UsageError("twice")
    _run.has_loop = True
    return _Loop(model, examples, keep, evaluate, _first_epoch(alone)).epochs(_replacement_check(model))


def _replacement_check(model: Any) -> Callable[[], bool]:
    """Return a function that tells whether the caller of ``rounds`` has put another object in its model's variable."""
    frame = sys._getframe(2)
    names = [name for name, value in frame.f_locals.items() if value is model]
    return lambda: any(frame.f_locals.get(name) is not model for name in names)


def _first_epoch(alone: Any) -> int:
    if isinstance(alone, range):
        return alone.start
    return int(next(iter(alone), 0)) if isinstance(alone, collections.abc.Iterable) else 0


def setting(name: str, *, alone: Any = None) -> Any:
    """Return a value of the run file's ``[training]``, or ``alone`` if there is no run or the key has no value.

    Inside the loop, ``learning_rate`` follows the run's schedule, and ``round`` and ``seed`` are those of the round.
    ``rounds`` and ``total_epochs`` are the length of the run.
    """
    if not _run.settings:
        return alone
    if name not in _run.settings:
        raise _UsageError("setting", repr(name))
    value = _run.settings[name]
    if name == "learning_rate":
        _run.read_rate = value
    return alone if value is None else value


def report(**metrics: Any) -> None:
    """Report means over the training examples, as in ``report(loss=0.3)``. The last values of a round count."""
    for name, value in metrics.items():
        _run.metrics[name] = _number(value, name)


def fit(
    trainer: Any,
    *arguments: Any,
    examples: int | None = None,
    evaluate: Callable[[], Mapping[str, Any]] | None = None,
    **options: Any,
) -> Any:
    """Call ``train`` of Hugging Face's ``Trainer``, or ``fit`` of Lightning's ``Trainer`` or of a Keras model.

    At a site, this trains in rounds and never returns. The optimiser is kept, and its schedule spans the run.

    Args:
        trainer: The trainer, or the Keras model.
        *arguments: The arguments of its own method.
        examples: As for ``rounds``; by default the length of the training data.
        evaluate: As for ``rounds``; by default the library evaluates its validation data.
        **options: The keyword arguments of its own method.
    """
    packages = _packages_of(trainer)
    if not _run.settings:
        method = trainer.train if "transformers" in packages else trainer.fit
        return method(*arguments, **options)
    if "transformers" in packages:
        _fit_transformers(trainer, examples, evaluate)
    elif packages & {"lightning", "pytorch_lightning"}:
        _fit_lightning(trainer, _by_name(trainer.fit, arguments, options), examples, evaluate)
    elif _is_keras(trainer) and getattr(trainer, "optimizer", None) is not None:
        _fit_keras(trainer, _by_name(trainer.fit, arguments, options), examples, evaluate)
    raise _UsageError("fit")


def load(model: Any, path: str | os.PathLike[str]) -> None:
    """Load a run's ``model.safetensors`` into a model of any kind that ``rounds`` takes."""
    with open(path, "rb") as file:
        (header_bytes,) = _LENGTH.unpack(file.read(_LENGTH.size))
        header = json.loads(file.read(header_bytes))
        header.pop("__metadata__", None)
        blocks = {}
        for name, entry in header.items():
            if entry["dtype"] != "F32":
                raise _UsageError("file", f"{name} is not float32")
            start, stop = entry["data_offsets"]
            file.seek(_LENGTH.size + header_bytes + start)
            blocks[name] = _Block("float32", entry["shape"], bytearray(file.read(stop - start)))
    weights = _Weights(model)
    shapes = {name: block.shape for name, block in blocks.items()}
    for name, shape in [*weights.shapes().items(), *shapes.items()]:
        if shapes.get(name) != shape or name not in weights.shared:
            raise _UsageError("file", name)
    weights.write(blocks)


# ---- arrays and messages ----


class _Block(NamedTuple):
    """An array as bytes. ``owner`` keeps the memory alive."""

    dtype: str
    shape: list[int]
    data: Any
    owner: Any = None


def _is_tensor(value: Any) -> bool:
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, torch.Tensor)


def _block_of(value: Any, *, as_float32: bool = False) -> _Block:
    """View a tensor or an array as bytes. A tensor needs no NumPy."""
    if _is_tensor(value):
        tensor = value.detach().cpu()
        tensor = (tensor.float() if as_float32 else tensor).contiguous()
        size_bytes = tensor.numel() * tensor.element_size()
        memory = (ctypes.c_char * size_bytes).from_address(tensor.data_ptr()) if size_bytes else b""
        return _Block(str(tensor.dtype).rpartition(".")[2], list(tensor.shape), memory, tensor)
    import numpy as np

    array = np.asarray(value, "float32" if as_float32 else None, order="C")
    return _Block(array.dtype.name, list(array.shape), array.reshape(-1).view("uint8").data, array)


def _tensor_of(block: _Block) -> Any:
    torch = sys.modules["torch"]
    tensor = torch.empty(block.shape, dtype=getattr(torch, block.dtype), device="cpu")
    if tensor.numel():
        source = (ctypes.c_char * len(block.data)).from_buffer(block.data)
        ctypes.memmove(tensor.data_ptr(), source, len(block.data))
    return tensor


def _array_of(block: _Block) -> Any:
    import numpy as np

    return np.frombuffer(block.data, block.dtype).reshape(block.shape).copy()


def _connect() -> socket.socket:
    path = os.environ[_SOCKET_VARIABLE]
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    connection.settimeout(None)  # the script may have set a default
    if len(os.fsencode(path)) <= _MAX_SOCKET_PATH_BYTES:
        connection.connect(path)
        return connection
    previous = os.getcwd()
    os.chdir(os.path.dirname(path))
    try:
        connection.connect(os.path.basename(path))
    finally:
        os.chdir(previous)
    return connection


def _send(connection: socket.socket, header: dict[str, Any], blocks: Mapping[str, _Block] | None = None) -> None:
    blocks = blocks or {}
    listing = [[name, block.dtype, block.shape] for name, block in blocks.items()]
    text = json.dumps({**header, "arrays": listing}).encode()
    connection.sendall(_LENGTH.pack(len(text)) + text)
    for block in blocks.values():
        connection.sendall(block.data)


def _receive(connection: socket.socket) -> tuple[dict[str, Any], dict[str, _Block]]:
    def read(size_bytes: int) -> bytearray:
        content = bytearray(size_bytes)
        rest = memoryview(content)
        while rest:
            count = connection.recv_into(rest)
            if not count:
                os._exit(0)  # the site has ended the script
            rest = rest[count:]
        return content

    (header_bytes,) = _LENGTH.unpack(read(_LENGTH.size))
    header = json.loads(read(header_bytes))
    blocks = {}
    for name, dtype, shape, size_bytes in header["arrays"]:
        blocks[name] = _Block(dtype, shape, read(size_bytes))
    return header, blocks


def _prefixed(prefix: str, blocks: Mapping[str, _Block]) -> dict[str, _Block]:
    return {f"{prefix}/{name}": block for name, block in blocks.items()}


def _below(prefix: str, blocks: Mapping[str, _Block]) -> dict[str, _Block]:
    return {name.partition("/")[2]: block for name, block in blocks.items() if name.startswith(f"{prefix}/")}


def _number(value: Any, name: str) -> float:
    try:
        if isinstance(value, (str, bytes)):
            raise TypeError(value)
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        raise _UsageError("metric", name) from None


# ---- models ----


def _packages_of(value: Any) -> set[str]:
    return {cls.__module__.partition(".")[0] for cls in type(value).__mro__}


def _is_keras(value: Any) -> bool:
    return bool(_packages_of(value) & {"keras", "tf_keras"})


def _is_floating(value: Any) -> bool:
    return bool(value.is_floating_point()) if _is_tensor(value) else "float" in str(getattr(value, "dtype", ""))


def _wrapped_name(module: Any) -> str | None:
    """Return the name under which a wrapper holds its module, or ``None`` for any other module."""
    nn = sys.modules["torch"].nn
    if isinstance(module, (nn.DataParallel, nn.parallel.DistributedDataParallel)):
        return "module"
    return "_orig_mod" if "_orig_mod" in module._modules else None  # torch.compile


def _unwrapped(module: Any) -> Any:
    name = _wrapped_name(module)
    return _unwrapped(module._modules[name]) if name else module


def _plain_name(module: Any, key: str) -> str:
    """Remove from a key of the module's state what the wrappers of its parts have added."""
    parts = []
    for part in key.split("."):
        if module is None or part != _wrapped_name(module):
            parts.append(part)
        module = None if module is None else module._modules.get(part)
    return ".".join(parts)


class _Weights:
    """The floating-point arrays of a model, by names that do not depend on its wrappers."""

    def __init__(self, model: Any) -> None:
        self.module: Any = None
        self._model = model
        torch = sys.modules.get("torch")
        if torch and isinstance(model, torch.nn.Module) and not _is_keras(model):
            self.module = _unwrapped(model)
        elif _is_keras(model) and hasattr(model, "built"):
            if not (model.built and model.weights):  # build(shape) does not reach the layers of a subclass
                raise _UsageError("unbuilt")
        elif not isinstance(model, dict):
            raise _UsageError("model", type(model).__name__)
        entries = self._entries()
        self.shared = [name for name, value in entries.items() if _is_floating(value)]
        if not self.shared or (isinstance(model, dict) and len(self.shared) < len(model)):
            raise _UsageError("model")
        kinds = {type(value).__name__ for value in (model, *entries.values())}
        if kinds & {"DTensor", "FullyShardedDataParallel"}:
            raise _UsageError("sharded")

    def _entries(self) -> dict[str, Any]:
        if self.module is not None:
            state = self.module.state_dict(keep_vars=True)
            return {_plain_name(self.module, key): value for key, value in state.items() if _is_tensor(value)}
        if isinstance(self._model, dict):
            return {str(name): value for name, value in self._model.items()}
        # The names of Keras's layers depend on how many others the process has created.
        short_names = (variable.name.rpartition("/")[2].partition(":")[0] for variable in self._model.weights)
        names = (f"{index}.{name}" for index, name in enumerate(short_names))
        return dict(zip(names, self._model.weights))

    def shapes(self) -> dict[str, list[int]]:
        entries = self._entries()
        return {name: list(entries[name].shape) for name in self.shared}

    def buffer_names(self) -> list[str]:
        """Return the arrays that are running statistics."""
        entries = self._entries()
        if self.module is not None:
            parameter_type = sys.modules["torch"].nn.Parameter
            return [name for name in self.shared if not isinstance(entries[name], parameter_type)]
        return [name for name in self.shared if not getattr(entries[name], "trainable", True)]

    def frozen_names(self) -> list[str]:
        """Return the parameters of torch that get no gradient."""
        entries = self._entries()
        tensors = [name for name in self.shared if _is_tensor(entries[name])]
        parameters = [name for name in tensors if isinstance(entries[name], sys.modules["torch"].nn.Parameter)]
        return [name for name in parameters if not entries[name].requires_grad]

    def writes(self) -> list[tuple[int, int, bool]] | None:
        """Return what changes when a training reaches the model, even to no effect; ``None`` unless it is of torch."""
        tensors = list(self._entries().values() if self.module is None else self.module.parameters())
        if not tensors or not all(_is_tensor(tensor) and not tensor.is_inference() for tensor in tensors):
            return None
        return [(id(tensor), tensor._version, tensor.is_leaf and tensor.grad is None) for tensor in tensors]

    def counters(self) -> dict[str, Any]:
        """Return a module's integer buffers, which stay at the site."""
        if self.module is None:
            return {}
        parameter_type = sys.modules["torch"].nn.Parameter
        others = {name: value for name, value in self._entries().items() if not _is_floating(value)}
        return {name: value for name, value in others.items() if not isinstance(value, parameter_type)}

    def device(self) -> str:
        value = self._entries()[self.shared[0]]
        return str(value.device.type) if _is_tensor(value) else "cpu"

    def read(self) -> dict[str, _Block]:
        entries = self._entries()
        values = {name: value for name, value in entries.items() if _is_floating(value)}
        if _is_keras(self._model):
            values = {name: variable.numpy() for name, variable in values.items()}
        return {name: _block_of(value, as_float32=True) for name, value in values.items()}

    def write(self, blocks: Mapping[str, _Block]) -> None:
        if self.module is not None:
            self._write_module(blocks)
        elif isinstance(self._model, dict):
            for key, value in list(self._model.items()):
                self._model[key] = _overwritten(value, blocks[str(key)])
        else:
            entries = self._entries()
            for name, block in blocks.items():
                entries[name].assign(_array_of(block))

    def _write_module(self, blocks: Mapping[str, _Block]) -> None:
        state = self.module.state_dict()
        for key in list(state):
            name = _plain_name(self.module, key)
            if name in blocks:
                state[key] = _tensor_of(blocks[name])
        self.module.load_state_dict(state)

    def reset(self, seed: int) -> None:
        """Remove what an earlier request has left in the model besides its weights."""
        if self.module is not None:
            for parameter in self.module.parameters():
                parameter.grad = None
        elif _is_keras(self._model):
            states = [variable for variable in self._model.variables if variable.name == "seed_generator_state"]
            for index, variable in enumerate(states):
                variable.assign(_keras_state(_run.secret, index) if _run.secret else [(seed + index) % 2**31, 0])


def _overwritten(value: Any, block: _Block) -> Any:
    """Write into an array, or return a new one if it is immutable."""
    if _is_tensor(value):
        value.detach().copy_(_tensor_of(block))
        return value
    import numpy as np

    array = _array_of(block).astype(value.dtype, copy=False)
    if isinstance(value, np.ndarray) and value.flags.writeable:
        value[...] = array
        return value
    return sys.modules["jax"].numpy.asarray(array) if _packages_of(value) & {"jax", "jaxlib"} else array


# ---- the objects in keep ----


def _accessors(kept: Any) -> tuple[Callable[[], Any], Callable[[Any], Any]]:
    """Return the functions that read and replace the state of an object in keep."""
    if not (_own_accessors(kept) or isinstance(kept, (dict, list)) or _is_mutable_array(kept)):
        raise _UsageError("keep", type(kept).__name__)
    originals = _Originals(kept)
    return lambda: originals.read(kept), originals.restore


def _own_accessors(kept: Any) -> tuple[Callable[[], Any], Callable[[Any], Any]] | None:
    def assign_variables(state: Any) -> None:
        for variable, value in zip(kept.variables, state):
            variable.assign(value)

    if isinstance(kept, (type, dict)):
        return None
    if _is_keras(kept) and hasattr(kept, "variables"):
        return lambda: [variable.numpy() for variable in kept.variables], assign_variables
    if hasattr(kept, "bit_generator"):
        return lambda: kept.bit_generator.state, lambda state: setattr(kept.bit_generator, "state", state)
    for getter, setter in (("state_dict", "load_state_dict"), ("get_state", "set_state"), ("getstate", "setstate")):
        if hasattr(kept, getter) and hasattr(kept, setter):
            return getattr(kept, getter), getattr(kept, setter)
    return None


def _is_mutable_array(value: Any) -> bool:
    return _is_tensor(value) or any(cls.__name__ == "ndarray" for cls in type(value).__mro__)


class _Originals:
    """The objects that an entry of keep contains when the loop starts.

    The script's other variables may refer to them. So a state says which of its parts are still these objects, and
    ``restore`` changes those in place.
    """

    def __init__(self, kept: Any) -> None:
        self._objects: list[Any] = []
        self._indices: dict[int, int] = {}
        self._add(kept)

    def _add(self, value: Any) -> None:
        is_container = isinstance(value, (dict, list, tuple))
        is_mutable = is_container or isinstance(value, set) or _is_mutable_array(value) or _own_accessors(value)
        if id(value) in self._indices or not (is_mutable or callable(value)):
            return
        self._indices[id(value)] = len(self._objects)
        self._objects.append(value)
        if is_container:
            for item in value.values() if isinstance(value, dict) else value:
                self._add(item)

    def read(self, value: Any) -> tuple[int | None, Any]:
        """Return the object's index, if it is an original, and its content."""
        index = self._indices.get(id(value))
        if index is None:
            if callable(value):
                raise _UsageError("state", type(value).__name__)
            return None, value
        if isinstance(value, dict):
            return index, {key: self.read(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return index, [self.read(item) for item in value]
        accessors = _own_accessors(value)
        if accessors:
            return index, accessors[0]()
        return index, None if callable(value) else value

    def restore(self, state: tuple[int | None, Any]) -> Any:
        """Invert ``read``, and return the object."""
        index, content = state
        if index is None:
            return content
        if index >= len(self._objects):
            raise _UsageError("changed")
        value = self._objects[index]
        accessors = _own_accessors(value)
        if isinstance(value, dict):
            value.clear()
            for key, item in content.items():
                value[key] = self.restore(item)
        elif isinstance(value, (list, tuple)):
            items = [self.restore(item) for item in content]
            if isinstance(value, list):
                value[:] = items
        elif isinstance(value, set):
            value.clear()
            value.update(content)
        elif accessors:
            accessors[1](content)
        elif _is_mutable_array(value):
            return _overwritten(value, _block_of(content))
        return value


def _flatten(state: Any) -> dict[str, _Block]:
    """Copy a nested state into blocks of bytes. The block ``structure`` holds the nesting, as JSON."""
    blocks: dict[str, _Block] = {}

    def encode(value: Any) -> Any:
        if value is None or isinstance(value, str) or type(value) in (bool, int, float):
            return value
        if isinstance(value, Mapping):
            kind = "Counter" if isinstance(value, collections.Counter) else "dict"
            # A function is code, and a scheduler that loads a state without it keeps its own.
            items = [(key, item) for key, item in value.items() if not callable(item) or _own_accessors(item)]
            return [kind, [[encode(key), encode(item)] for key, item in items]]
        if isinstance(value, (list, tuple, set)):
            kind = next(cls.__name__ for cls in (list, tuple, set) if isinstance(value, cls))
            return [kind, [encode(item) for item in value]]
        if not hasattr(value, "shape") or str(getattr(value, "dtype", "object")) == "object":
            raise _UsageError("state", type(value).__name__)
        block = _block_of(value)
        kind = "tensor" if _is_tensor(value) else "scalar" if isinstance(value, numbers.Number) else "array"
        name = str(len(blocks))
        blocks[name] = _bytes_block(block.data)
        return [kind, [name, block.dtype, block.shape, str(value.device) if _is_tensor(value) else ""]]

    blocks["structure"] = _bytes_block(json.dumps(encode(state)).encode())
    return blocks


def _bytes_block(data: Any) -> _Block:
    copy = bytearray(data)
    return _Block("uint8", [len(copy)], copy)


def _restore(blocks: Mapping[str, _Block], device: str) -> Any:
    """Invert ``_flatten``. A tensor that was not on the CPU goes to this rank's current ``device``."""

    def decode(node: Any) -> Any:
        if not isinstance(node, list):
            return node
        kind, content = node
        if kind in ("dict", "Counter"):
            items = {decode(key): decode(item) for key, item in content}
            return collections.Counter(items) if kind == "Counter" else items
        if kind in ("list", "tuple", "set"):
            return {"list": list, "tuple": tuple, "set": set}[kind](map(decode, content))
        name, dtype, shape, place = content
        block = _Block(dtype, shape, blocks[name].data)
        if kind == "tensor":
            return _tensor_of(block).to("cpu" if place == "cpu" else device)
        return _array_of(block)[()] if kind == "scalar" else _array_of(block)

    return decode(json.loads(blocks["structure"].data))


def _has_gpu() -> bool | None:
    """Return whether a framework that the script has imported can use a GPU; ``None`` if it has imported none."""
    probes: dict[str, Callable[[Any], object]] = {
        "torch": lambda torch: torch.cuda.is_available() or (hasattr(torch, "xpu") and torch.xpu.is_available()),
        "tensorflow": lambda tensorflow: tensorflow.config.list_physical_devices("GPU"),
        "jax": lambda jax: jax.default_backend() != "cpu",
    }
    imported = [name for name in probes if sys.modules.get(name)]
    if not imported:
        return None
    try:
        return any(probes[name](sys.modules[name]) for name in imported)
    except RuntimeError:  # JAX's, if the driver does not start
        return False


def _optimiser_states() -> list[tuple[weakref.ref[Any], object]]:
    """Return this process's optimisers and schedulers of torch, each with its ``_progress``."""
    optim = sys.modules.get("torch.optim")
    if optim is None:
        return []
    kinds = (optim.Optimizer, getattr(optim.lr_scheduler, "LRScheduler", optim.lr_scheduler._LRScheduler))
    return [(weakref.ref(value), _progress(value)) for value in gc.get_objects() if issubclass(type(value), kinds)]


def _progress(holder: Any) -> object:
    """Return a value that each step changes, unless an optimiser remembers nothing of it."""
    values = [
        value for state in getattr(holder, "state", {}).values() if isinstance(state, dict) for value in state.values()
    ]
    versions = [value._version for value in values if _is_tensor(value)]
    counts = [value for value in values if isinstance(value, int)]
    return getattr(holder, "last_epoch", None), versions, counts


def _has_advanced(states: Iterable[tuple[weakref.ref[Any], object]]) -> bool:
    """Return whether any of the ``_optimiser_states`` has taken a step since. One that the loop replaces has not."""
    holders = [(reference(), progress) for reference, progress in states]
    return any(holder is not None and _progress(holder) != progress for holder, progress in holders)


# ---- the loop ----


def _persistent_loaders() -> list[Any]:
    """Return this process's loaders of torch whose workers outlast an epoch, and with them their generators."""
    data = sys.modules.get("torch.utils.data")
    if data is None:
        return []
    loaders = [value for value in gc.get_objects() if issubclass(type(value), data.DataLoader)]
    return [loader for loader in loaders if getattr(loader, "persistent_workers", False)]


def _seed(seed: int) -> None:
    """Seed the global generators of the libraries that the script has imported."""
    seed %= 2**31
    random.seed(seed)
    if sys.modules.get("numpy"):
        sys.modules["numpy"].random.seed(seed)
    if sys.modules.get("torch"):
        sys.modules["torch"].manual_seed(seed)
    if hasattr(getattr(sys.modules.get("keras"), "utils", None), "set_random_seed"):
        sys.modules["keras"].utils.set_random_seed(seed)


def _generators() -> Any:
    """Import the module for secret states, which only a site supplies."""
    return __import__("fedfleet_generators")


def _seed_training(seed: int) -> None:
    """As ``_seed``, but at a deployed site, the generators then get secret states, of which ``seed`` tells nothing."""
    _seed(seed)
    if not _run.secret:
        return
    generators = _generators()
    key = _run.key = generators.subkey(_run.secret, seed)
    if hasattr(getattr(sys.modules.get("tensorflow"), "random", None), "set_seed"):
        sys.modules["tensorflow"].random.set_seed(int.from_bytes(generators.subkey(key, "TensorFlow")[:7], "big"))
    keras_seeds = sys.modules.get("keras.src.random.seed_generator")
    if keras_seeds:
        keras_seeds.global_seed_generator().state.assign(_keras_state(key, "global"))
    generators.fill_libraries(key)
    generators.protect(generators.Training(key, _run.settings["seed"]))


def _keras_state(key: bytes, name: int | str) -> list[int]:
    """Return a seed and a counter. Some backends store them with a sign, and the counter must have room to grow."""
    seed, counter = struct.unpack_from("<II", _generators().subkey(key, "Keras", name))
    return [seed % 2**31, counter % 2**30]


def _rank_and_size() -> tuple[int, int]:
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return distributed.get_rank(), distributed.get_world_size()
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        raise _UsageError("ranks")
    return 0, 1


class _Loop:
    """Carries out the site's orders. Each rank has a connection, and only rank 0 sends results."""

    def __init__(
        self,
        model: Any,
        examples: Any,
        keep: Iterable[Any],
        evaluate: Callable[[], Mapping[str, Any]] | None,
        first_epoch: int,
    ) -> None:
        if isinstance(examples, bool) or not isinstance(examples, numbers.Integral):
            raise _UsageError("examples")
        self._examples = int(examples)
        self._weights = _Weights(model)
        self._counters: dict[str, Any] = {}  # as they were when the order began
        listed = keep if isinstance(keep, (list, tuple)) else [keep]
        self._kept = [_accessors(kept) for kept in listed if kept is not None]
        self._evaluate = evaluate
        self._first_epoch = first_epoch
        self._initial_state = self._state()
        modules = self._weights.module.modules() if self._weights.module is not None else ()
        self._modes = [(module, module.training) for module in modules]
        self._loaders = _persistent_loaders()
        self._rank, self._size = _rank_and_size()
        self._searches_left = 0 if self._kept else 2  # they are slow; the second finds what the first epoch has built
        self._unkept: list[tuple[weakref.ref[Any], object]] = []

    def epochs(self, is_replaced: Callable[[], bool]) -> Iterator[int]:
        connection = _connect()
        description = {
            "kind": "ready",
            "rank": self._rank,
            "size": self._size,
            "examples": self._examples,
            "shapes": self._weights.shapes(),
            "buffers": self._weights.buffer_names(),
            "frozen": self._weights.frozen_names(),
            "has_keep": bool(self._kept),
            "has_evaluate": self._evaluate is not None,
        }
        _send(connection, description)
        while True:
            order, blocks = _receive(connection)
            began_cpu_s = time.process_time()
            result: dict[str, Any] = {}
            if order["kind"] != "weights":
                self._prepare(order, blocks)
            blocks.clear()
            if order["kind"] == "train":
                self._find_unkept()
                first = self._first_epoch + order["earlier_epochs"]
                writes = self._weights.writes()
                yield from range(first, first + order["settings"]["epochs"])
                result = self._training_result(time.process_time() - began_cpu_s)
                if writes is not None or is_replaced():
                    result["has_written"] = self._weights.writes() != writes
                blocks = _prefixed("state", self._state())
            if order["kind"] == "evaluate":
                result, blocks = self._evaluation()
            elif self._rank == 0:
                blocks.update(_prefixed("model", self._weights.read()))
            if order.get("asks_gpu"):
                result["has_gpu"] = _has_gpu()
            _send(connection, {"kind": "result", **result}, blocks if self._rank == 0 else {})
            blocks.clear()

    def _state(self) -> dict[str, _Block]:
        return _flatten([self._first_epoch, self._weights.counters(), [read() for read, _ in self._kept]])

    def _prepare(self, order: Mapping[str, Any], blocks: Mapping[str, _Block]) -> None:
        """Make this process equal to a new one that has received the same order."""
        state = _restore(_below("state", blocks) or self._initial_state, self._weights.device())
        self._first_epoch, counters, kept_states = state
        for (_, replace), kept_state in zip(self._kept, kept_states):
            replace(kept_state)
        for name, counter in self._weights.counters().items():
            counter.copy_(counters[name])
        self._counters = {name: counter.clone() for name, counter in self._weights.counters().items()}
        self._weights.write(_below("model", blocks))  # last, because an object in keep may contain the model
        for module, is_training in self._modes:
            module.training = is_training
        for loader in self._loaders:
            loader._iterator = None  # in torch 2.13, its next epoch then starts and seeds new workers
        _run.settings = order["settings"]
        _run.metrics.clear()
        if _run.key:
            _run.key = b""
            _generators().protect(None)
        secret = bytes.fromhex(order.get("secret", ""))
        _run.secret = secret and _generators().subkey(secret, "rank", self._rank)
        seed = order["settings"]["seed"] + self._rank
        _seed_training(seed)
        self._weights.reset(seed)

    def _find_unkept(self) -> None:
        self._unkept = _optimiser_states() if self._searches_left else []
        self._searches_left = max(0, self._searches_left - 1)

    def _training_result(self, cpu_s: float) -> dict[str, Any]:
        import resource

        peak_memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return {
            "metrics": _run.metrics,
            "device": self._weights.device(),
            "cpu_s": cpu_s,
            "peak_memory_bytes": peak_memory if sys.platform == "darwin" else peak_memory * 1024,
            "lacks_keep": _has_advanced(self._unkept),
            "has_changed_counter": self._has_changed_counter(),
            "has_stale_rate": _run.read_rate not in (None, _run.settings["learning_rate"]),
        }

    def _has_changed_counter(self) -> bool:
        """Whether training changed an integer buffer other than a batch counter. One with a new shape is a cache."""
        for name, counter in self._weights.counters().items():
            before = self._counters.get(name)
            if name.endswith("num_batches_tracked") or before is None or before.shape != counter.shape:
                continue
            if not counter.to_dense().equal(before.to_dense().to(counter)):
                return True
        return False

    def _evaluation(self) -> tuple[dict[str, Any], dict[str, _Block]]:
        assert self._evaluate
        if self._weights.module is not None:
            self._weights.module.eval()
        returned = self._evaluate()
        if self._rank:
            return {}, {}
        if not hasattr(returned, "items"):
            raise _UsageError("evaluate", f"it returned {type(returned).__name__}")
        metrics: dict[str, Any] = {}
        blocks = {}
        for name, value in returned.items():
            if name in _PER_EXAMPLE_KEYS:
                blocks[name] = _per_example(value)
            elif name == "patients" and (isinstance(value, (list, tuple)) or getattr(value, "ndim", 0) > 0):
                blocks[f"above/{name}"] = _per_example(_numbered(value))
            elif _is_sequence(value):
                blocks[f"above/{name}"] = _values(value, name)
            elif isinstance(value, tuple) and len(value) == 2 and all(map(_is_sequence, value)):
                blocks[f"above/{name}"] = _values(value[0], name)
                blocks[f"below/{name}"] = _values(value[1], name)
            elif isinstance(value, tuple) and len(value) == 2:
                metrics[str(name)] = [_number(part, name) for part in value]
            else:
                metrics[str(name)] = _number(value, name)
        return {"metrics": metrics}, blocks


def _is_sequence(value: Any) -> bool:
    """Whether a value is a list or an array. An array with a single element is a number."""
    shape = tuple(getattr(value, "shape", ()))
    return isinstance(value, list) or any(size != 1 for size in shape)


def _values(values: Any, name: str) -> _Block:
    return _per_example([_number(value, name) for value in _as_list(values)])


def _as_list(values: Any) -> list[Any]:
    listed = values.tolist() if hasattr(values, "tolist") else list(values)
    return [value[0] if isinstance(value, list) and len(value) == 1 else value for value in listed]


def _numbered(patients: Any) -> list[int]:
    """Replace identifiers with numbers that do not depend on the order of the examples."""
    texts = [str(patient.item() if hasattr(patient, "item") else patient) for patient in _as_list(patients)]
    numbers_by_text = {text: number for number, text in enumerate(sorted(set(texts)))}
    return [numbers_by_text[text] for text in texts]


def _per_example(values: Any) -> _Block:
    if not sys.modules.get("numpy") and not _is_tensor(values):
        values = sys.modules["torch"].tensor(values)
    is_short = str(getattr(values, "dtype", "")).endswith("float16")
    return _block_of(values, as_float32=is_short)


# ---- libraries that own their loop ----


def _by_name(method: Callable[..., Any], arguments: tuple[Any, ...], options: Mapping[str, Any]) -> dict[str, Any]:
    import inspect

    return {**inspect.signature(method).bind_partial(*arguments).arguments, **options}


def _length(data: Any) -> int | None:
    """Count the examples of an array, a dataset or a loader of torch."""
    while isinstance(data, (dict, tuple)) and data:
        data = next(iter(data.values())) if isinstance(data, dict) else data[0]
    if isinstance(data, list) and data and hasattr(data[0], "shape"):
        data = data[0]
    if hasattr(data, "batch_sampler"):
        return _loader_length(data)
    return len(data) if hasattr(data, "shape") and hasattr(data, "__len__") else None


def _loader_length(loader: Any) -> int | None:
    """Count the examples that a loader's sampler can draw at this site."""
    sampler = loader.sampler if loader.batch_sampler is None else getattr(loader.batch_sampler, "sampler", None)
    covers_dataset = type(sampler).__name__ in ("DistributedSampler", "RandomSampler", "_InfiniteConstantSampler")
    parts = [loader.dataset] if covers_dataset else [loader.dataset, sampler]
    return min(map(len, parts)) if all(hasattr(part, "__len__") for part in parts) else None


def _fit_transformers(trainer: Any, examples: int | None, evaluate: Any) -> NoReturn:
    """Call ``Trainer.train`` once for each epoch, with one optimiser and one schedule."""
    if trainer.model_init is not None:
        raise _UsageError("model_init")
    args = trainer.args
    total_epochs = setting("total_epochs")
    if args.max_steps > 0:
        args.max_steps = math.ceil(args.max_steps / total_epochs)
        epoch_steps = args.max_steps
    else:
        epoch_steps = math.ceil(len(trainer.get_train_dataloader()) / args.gradient_accumulation_steps)
    args.num_train_epochs = 1
    args.save_strategy = type(args.save_strategy)("no")
    args.eval_strategy = type(args.eval_strategy)("no")
    args.load_best_model_at_end = False
    early_stopping = sys.modules["transformers"].EarlyStoppingCallback
    trainer.pop_callback(early_stopping)  # it needs the evaluations
    trainer.create_optimizer_and_scheduler(num_training_steps=epoch_steps * total_epochs)
    trainer._created_lr_scheduler = False  # or else each call of train starts a new schedule

    def evaluate_dataset() -> dict[str, Any]:
        timings = ("_runtime", "_per_second", "_time")
        measured = trainer.evaluate(metric_key_prefix="eval")
        names = [name for name in measured if name.startswith("eval_") and not name.endswith(timings)]
        return {**{name[len("eval_") :]: measured[name] for name in names}, "examples": len(trainer.eval_dataset)}

    if evaluate is None and trainer.eval_dataset is not None:
        if isinstance(trainer.eval_dataset, dict) or not hasattr(trainer.eval_dataset, "__len__"):
            raise _UsageError("validation")
        evaluate = evaluate_dataset
    if examples is None and hasattr(trainer.train_dataset, "__len__"):
        examples = len(trainer.train_dataset)
    model = trainer.model
    if hasattr(model, "peft_config"):
        model = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    keep = [trainer.optimizer, trainer.lr_scheduler, trainer.accelerator.scaler]
    for epoch in rounds(model, examples=examples, keep=keep, evaluate=evaluate):  # type: ignore[arg-type]
        args.data_seed = (setting("seed") + epoch) % 2**31  # equal in all ranks
        trainer.accelerator.dataloader_config.data_seed = args.data_seed
        report(loss=trainer.train().training_loss)
    raise AssertionError("the loop never ends at a site")


def _fit_lightning(trainer: Any, options: dict[str, Any], examples: int | None, evaluate: Any) -> NoReturn:
    """Call ``Trainer.fit`` once for each epoch. A callback continues from the state of the previous call."""
    library = sys.modules["lightning.pytorch" if "lightning" in _packages_of(trainer) else "pytorch_lightning"]
    model = options["model"]
    options.pop("ckpt_path", None)
    if isinstance(options.get("train_dataloaders"), library.LightningDataModule):
        options["datamodule"] = options.pop("train_dataloaders")
    saved: dict[str, Any] = {"loop": trainer.fit_loop.state_dict()}
    epoch_seed = 0

    class OneEpoch(library.Callback):  # type: ignore[name-defined, misc]
        def on_fit_start(self, *_: Any) -> None:
            _seed_training(epoch_seed)

        def on_train_start(self, *_: Any) -> None:
            for part, state in zip(self._parts(), saved.get("parts", ())):
                part.load_state_dict(state)

        def on_train_epoch_end(self, *_: Any) -> None:
            trainer.should_stop = True

        def on_train_end(self, *_: Any) -> None:
            saved["parts"] = [part.state_dict() for part in self._parts()]
            saved["loop"] = trainer.fit_loop.state_dict()

        def _parts(self) -> list[Any]:
            schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
            return [*trainer.optimizers, *schedulers, trainer.precision_plugin]

    unused = (library.callbacks.Checkpoint, library.callbacks.EarlyStopping)
    trainer.callbacks = [callback for callback in trainer.callbacks if not isinstance(callback, unused)]
    trainer.callbacks.append(OneEpoch())
    trainer.num_sanity_val_steps = 0
    trainer.fit_loop.min_epochs = None
    trainer.fit_loop.max_epochs = setting("total_epochs")
    if trainer.max_steps > 0:
        epoch_batches = max(1, trainer.max_steps // setting("total_epochs")) * trainer.accumulate_grad_batches
        if isinstance(trainer.limit_train_batches, int):
            trainer.limit_train_batches = min(trainer.limit_train_batches, epoch_batches)
        elif trainer.limit_train_batches == 1.0:
            trainer.limit_train_batches = epoch_batches
    if trainer.world_size > 1:  # fit would create the process group too late for rounds
        trainer.strategy.setup_environment()

    source = options.get("datamodule") or model
    training = options.get("train_dataloaders")
    validation = options.get("val_dataloaders")
    if training is None:
        source.prepare_data()
        _seed(0)
        source.setup("fit")
        training = source.train_dataloader()
    if validation is None and library.utilities.model_helpers.is_overridden("val_dataloader", source):
        validation = source.val_dataloader()

    def validate() -> dict[str, Any]:
        _seed(0)
        data = {"dataloaders": options.get("val_dataloaders"), "datamodule": options.get("datamodule")}
        measured = trainer.validate(model, verbose=False, **data)[0]
        metrics = {name[len("val_") :] if name[:4] in ("val_", "val/") else name: measured[name] for name in measured}
        return {**metrics, "examples": _length(validation)}

    if evaluate is None and validation is not None:
        if isinstance(validation, (list, tuple, dict)) or _length(validation) is None:
            raise _UsageError("validation")
        evaluate = validate
    count = _length(training) if examples is None else examples
    for epoch in rounds(model, examples=count, keep=[saved], evaluate=evaluate):  # type: ignore[arg-type]
        epoch_seed = setting("seed") + epoch * trainer.world_size + trainer.global_rank
        trainer.fit_loop.load_state_dict(saved["loop"])
        max_steps = trainer.max_steps
        trainer.fit_loop.epoch_loop.max_steps = -1  # with a limit, Lightning 2.6 always takes the epoch as interrupted
        trainer.fit_loop.restarting = False
        trainer.fit_loop.epoch_loop.max_steps = max_steps
        trainer.should_stop = False
        _seed(0)  # so that a random split in setup is the same in each round
        trainer.fit(**options)
        logged = trainer.callback_metrics
        names = [name for name in ("train_loss", "train/loss", "loss") if name in logged]
        if names:
            report(loss=logged[names[0]])
    raise AssertionError("the loop never ends at a site")


def _fit_keras(model: Any, options: dict[str, Any], examples: int | None, evaluate: Any) -> NoReturn:
    """Call ``Model.fit`` once for each epoch. Callbacks see the number of the epoch in the run."""
    validation = options.get("validation_data")
    count = _length(options.get("x"))
    if validation is None and options.get("validation_split") and count:
        count = math.floor(count * (1 - options["validation_split"]))
        parts = [options.get(name) for name in ("x", "y", "sample_weight")]
        validation = tuple(_tail(part, count) for part in parts)

    def validate() -> dict[str, Any]:
        x, y, sample_weight = [*validation, None, None][:3]  # type: ignore[misc]
        batch_size = options.get("validation_batch_size") or options.get("batch_size")
        measured = model.evaluate(x, y, sample_weight=sample_weight, batch_size=batch_size, verbose=0, return_dict=True)
        return {**measured, "examples": _length(x)}

    if evaluate is None and validation is not None:
        if not isinstance(validation, (tuple, list)) or _length(validation[0]) is None:
            raise _UsageError("validation")
        evaluate = validate
    if not model.built:
        raise _UsageError("model", "call model.build first")
    if not getattr(model.optimizer, "built", False):
        model.optimizer.build(model.trainable_variables)
    count = count if examples is None else examples

    def seed_epoch(epoch: int, _: Any) -> None:
        """Seed again, because only the first call of fit in a process draws a batch to build the metrics."""
        _seed_training(setting("seed") + epoch)

    library = sys.modules["keras" if "keras" in _packages_of(model) else "tf_keras"]
    seeder = library.callbacks.LambdaCallback(on_epoch_begin=seed_epoch)
    options["callbacks"] = [seeder, *(options.get("callbacks") or ())]
    for epoch in rounds(model, examples=count, keep=[model.optimizer], evaluate=evaluate):  # type: ignore[arg-type]
        history = model.fit(**{**options, "initial_epoch": epoch, "epochs": epoch + 1}).history
        report(**{name: history[name][-1] for name in ("loss", "accuracy") if name in history})
    raise AssertionError("the loop never ends at a site")


def _tail(data: Any, start: int) -> Any:
    if isinstance(data, dict):
        return {name: _tail(part, start) for name, part in data.items()}
    if isinstance(data, (list, tuple)):
        return type(data)(_tail(part, start) for part in data)
    return None if data is None else data[start:]
