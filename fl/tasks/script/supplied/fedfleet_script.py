"""Lets a training script take part in a fedfleet run. Started by hand, the script trains alone, as before.

    for epoch in rounds(model, examples=len(train), keep=[optimiser], evaluate=validate, alone=args.epochs):
        train_one_epoch(model, loader, optimiser)

``fit`` does the same for the trainers of Hugging Face, Lightning and Keras. This file needs Python 3.8, and the
script's own NumPy or torch. Do not edit it: each site supplies its own copy, and the package ``fedfleet_site``.
"""

from __future__ import annotations

import ctypes
import importlib
import itertools
import json
import numbers
import os
import struct
import sys
from typing import Any, Callable, Iterable, Iterator, Mapping, NamedTuple

__all__ = ["fit", "load", "report", "rounds", "setting", "stream"]

SETTINGS_VARIABLE = "FEDFLEET_SCRIPT_SETTINGS"
SOCKET_VARIABLE = "FEDFLEET_SCRIPT_SOCKET"
PIPELINE_SEED_VARIABLE = "FEDFLEET_SCRIPT_PIPELINE_SEED"
LENGTH = struct.Struct("<Q")

PROBLEMS = {
    "model": "rounds needs a torch module, a built Keras model, or a dictionary of floating-point arrays",
    "unbuilt": "the Keras model has no weights yet; call it once on a batch of inputs, as in model(x[:1])",
    "sharded": "a site cannot train with this kind of sharding; use fully_shard in a plain loop, with task.torchrun",
    "resized": "the number of ranks has changed, and each rank's state is its own; restore the site's data_parallel",
    "examples": "rounds needs the number of training examples; pass examples=len(dataset)",
    "alone": "rounds needs the number of epochs for training alone; pass alone=args.epochs",
    "twice": "the script calls rounds twice; a run has one loop",
    "paired": "zip or enumerate around rounds would start again in a new process; use the epoch's number as the index",
    "ranks": "the script has several ranks, but no process group; call init_process_group before rounds",
    "devices": "the trainer has several devices; set task.torchrun = true in the run file, or pass devices=1",
    "keep": "keep has an object without state_dict and load_state_dict; pass a dictionary, or for data use stream()",
    "state": "training leaves a value that cannot be stored, such as a new lambda or iterator; create it beforehand",
    "changed": "the script has other objects than in an earlier round; build the same ones at each start",
    "optimiser_copy": "the optimiser overwrites the global model with its own copy of the weights; use one without",
    "model_copy": "the loop ignores the global model, and computes it from other variables; start each epoch from it",
    "unlisted": "the loop carries an array that does not follow the global model; compute it from the model in each "
    "epoch, or list it in keep if it needs no such update, as a momentum does",
    "records": "the site's files have changed, and the script's state may hold the earlier records; "
    "start a new run, or have the owner discard that state with fl site state delete, "
    "and resume with --reset-missing-state",
    "layer_copy": "a layer has its own copy of a tensor that the run has changed; compute from the tensor itself",
    "adapted": "a layer has adapted to one site's data, which the run's model would lack; pass its vocabulary or bins",
    "empty": "the training data has no batch left; pass a loader or a dataset that can be read again",
    "evaluate": 'evaluate must return a dictionary, such as {"loss": loss, "examples": len(dataset)}',
    "metric": "a metric is neither a number nor a pair of sums; return each number under a name of its own",
    "setting": "setting got a name that is not a key of [training]",
    "fit": "fit needs a Trainer of Hugging Face or Lightning, or a compiled Keras model",
    "validation": "fit cannot use this validation data; pass one finite set, or evaluate=",
    "model_init": "fit does not support a Trainer with model_init; pass the model instead",
    "stopping": "one site cannot stop a run early; remove the trainer's early stopping, and set evaluation.patience",
    "best": "one site cannot choose the run's model; remove load_best_model_at_end, and set evaluation.best_by",
    "checkpoint": "a site cannot start from its own checkpoint; leave it out, and set run.initial_model",
    "batch_size": "auto_find_batch_size would start the training again; set per_device_train_batch_size instead",
    "few_steps": "max_steps leaves a round without a step; raise it, or lower run.rounds or training.epochs",
    "limits": "the data has no length, so max_steps and max_epochs are ambiguous; set only one of them",
    "version": "this library cannot continue between rounds; use Transformers 4.46, Lightning 2, Keras 3 or later",
    "file": "the file does not match the model",
}
"""Only these texts leave a site."""


class UsageError(ValueError):
    """The script uses this module wrongly."""

    def __init__(self, problem: str, detail: str = "") -> None:
        super().__init__(f"{PROBLEMS[problem]} ({detail})" if detail else PROBLEMS[problem])
        self.problem = problem


class Run:
    """The state of this process. ``settings`` is empty if the script trains alone."""

    def __init__(self) -> None:
        self.settings: dict[str, Any] = json.loads(os.environ.get(SETTINGS_VARIABLE, "{}"))
        self.metrics: dict[str, float] = {}
        self.has_loop = False
        self.read_rate: float | None = None
        """The learning rate that ``setting`` last returned."""
        self.test: Callable[[], Mapping[str, Any]] | None = None
        self.export: Callable[..., Any] | None = None


run = Run()


def _at_site(name: str) -> Any:
    return importlib.import_module(f"fedfleet_site.{name}")


def rounds(
    model: Any,
    *,
    examples: int,
    keep: Iterable[Any] = (),
    evaluate: Callable[[], Mapping[str, Any]] | None = None,
    test: Callable[[], Mapping[str, Any]] | None = None,
    export: Callable[..., Any] | None = None,
    alone: int | Iterable[int] | None = None,
) -> Iterator[int]:
    """Yield the numbers of the epochs to train.

    At a site, the first epoch of each round starts from the global model, with seeded generators. The site ends the
    script inside this loop, so the code after the loop runs only when the script trains alone.

    Args:
        model: A torch module, a Keras model, or a dictionary of named arrays or tensors.
        examples: The number of training examples, which is the site's weight.
        keep: The objects whose state lasts between rounds: optimisers, schedulers, gradient scalers, generators,
            arrays, your own objects, and dictionaries and lists of these and of values. ``None`` is ignored. The site
            finds the loop's other variables itself, but only these always continue after a change of its data.
        evaluate: Measures ``model`` on held-out data; it is called only at a site. It returns ``examples``, and by name
            means or pairs of sums. With ``labels``, and ``logits``, ``probabilities``, ``scores`` or
            ``predictions``, the site computes ``evaluation.metrics``. For intervals, give a mean or both sums as arrays
            with a value for each example, and name each example's patient or machine in ``groups``.
        test: Like ``evaluate``, on other data. It is called only for the models that ``evaluate`` has chosen.
        export: Writes ``model`` in a form that can be used; only ``fl model export`` calls it.
        alone: The epochs without a federation, as a number or a ``range``. A run counts from the start of a range.
    """
    if run.settings:
        run.test, run.export = test, export
        epochs: Iterator[int] = _at_site("plain_loop").start(model, examples, keep, evaluate, alone, sys._getframe(1))
        return epochs
    if alone is None:
        raise UsageError("alone")
    return iter(range(alone) if isinstance(alone, numbers.Integral) else alone)  # type: ignore[arg-type]


def stream(data: Iterable[Any]) -> Iterator[Any]:
    """Return an endless iterator over a loader or a dataset, which continues between rounds and after a restart.

    Create it before the loop, and take each epoch's batches with ``next`` or ``itertools.islice``. When the data ends,
    it starts again. Each pass begins with ``set_epoch``, if the data, its sampler or its dataset has that method.
    """
    batches: Iterator[Any] = _at_site("position").Stream(data) if run.settings else _passes(data)
    return batches


def _passes(data: Iterable[Any]) -> Iterator[Any]:
    for epoch in itertools.count():
        set_epoch(data, epoch)
        is_empty = True
        for batch in data:
            is_empty = False
            yield batch
        if is_empty:
            raise UsageError("empty")


def set_epoch(data: Any, epoch: int) -> None:
    """Tell the parts of a loader that shuffle by epoch which pass begins."""
    for part in (data, *(getattr(data, name, None) for name in ("sampler", "batch_sampler", "dataset"))):
        if hasattr(part, "set_epoch"):
            part.set_epoch(epoch)


def setting(name: str, *, alone: Any = None) -> Any:
    """Return a value of the run file's ``[training]``, or ``alone`` if there is no run or the key has no value.

    Inside the loop, ``learning_rate`` follows the run's schedule, and ``round`` and ``seed`` are those of the round.
    ``rounds`` and ``total_epochs`` are the length of the run.
    """
    if not run.settings:
        return alone
    if name not in run.settings:
        raise UsageError("setting", repr(name))
    value = run.settings[name]
    if name == "learning_rate":
        run.read_rate = value
    return alone if value is None else value


def report(**metrics: Any) -> None:
    """Report means over the training examples, as in ``report(loss=0.3)``. The last values of a round count."""
    for name, value in metrics.items():
        run.metrics[name] = as_number(value, name)


def fit(
    trainer: Any,
    *arguments: Any,
    examples: int | None = None,
    evaluate: Callable[[], Mapping[str, Any]] | None = None,
    test: Callable[[], Mapping[str, Any]] | None = None,
    export: Callable[..., Any] | None = None,
    **options: Any,
) -> Any:
    """Call ``train`` of Hugging Face's ``Trainer``, or ``fit`` of Lightning's ``Trainer`` or of a Keras model.

    At a site, that one call spans the run. It pauses between rounds, and never returns.

    Args:
        trainer: The trainer, or the Keras model.
        *arguments: The arguments of its own method.
        examples: As for ``rounds``; by default the length of the training data.
        evaluate: As for ``rounds``; by default the library's validation data is evaluated.
        test: As for ``rounds``.
        export: As for ``rounds``.
        **options: The keyword arguments of its own method.
    """
    packages = packages_of(trainer)
    if "transformers" in packages:
        adapter = "transformers_fit"
    elif packages & {"lightning", "pytorch_lightning"}:
        adapter = "lightning_fit"
    elif is_keras(trainer) and getattr(trainer, "optimizer", None) is not None:
        adapter = "keras_fit"
    else:
        raise UsageError("fit")
    method = trainer.train if "transformers" in packages else trainer.fit
    if not run.settings:
        return method(*arguments, **options)
    import inspect

    run.test, run.export = test, export
    options = {**inspect.signature(method).bind_partial(*arguments).arguments, **options}
    return _at_site(adapter).Adapter(trainer, options).run(examples, evaluate)


def load(model: Any, path: str | os.PathLike[str]) -> None:
    """Load a run's ``model.safetensors`` into a model of any kind that ``rounds`` takes or ``fit`` trains."""
    blocks = _read_safetensors(path)
    if hasattr(model, "configure_model"):  # Lightning's place for building layers
        model.configure_model()
    weights = Weights(model)
    if hasattr(model, "peft_config"):
        weights.select([*blocks, *adapter_names(model)])
    shapes = {name: block.shape for name, block in blocks.items()}
    for name, shape in [*weights.shapes().items(), *shapes.items()]:
        if shapes.get(name) != shape or name not in weights.shared:
            raise UsageError("file", name)
    weights.write(blocks)


def _read_safetensors(path: str | os.PathLike[str]) -> dict[str, Block]:
    blocks = {}
    with open(path, "rb") as file:
        (header_bytes,) = LENGTH.unpack(file.read(LENGTH.size))
        header = json.loads(file.read(header_bytes))
        header.pop("__metadata__", None)
        for name, entry in header.items():
            if entry["dtype"] != "F32":
                raise UsageError("file", f"{name} is not float32")
            start, stop = entry["data_offsets"]
            file.seek(LENGTH.size + header_bytes + start)
            blocks[name] = Block("float32", entry["shape"], bytearray(file.read(stop - start)))
    return blocks


# ---- arrays ----


class Block(NamedTuple):
    """An array as bytes. ``owner`` keeps the memory alive."""

    dtype: str
    shape: list[int]
    data: Any
    owner: Any = None


def is_instance(value: Any, module: str, name: str) -> bool:
    """Test for a library's class without importing the library. Unlike ``isinstance``, it wakes no lazy proxy."""
    return issubclass(type(value), getattr(sys.modules.get(module), name, ()))


def is_tensor(value: Any) -> bool:
    """Whether a value is a tensor of torch."""
    return is_instance(value, "torch", "Tensor")


def is_sharded(value: Any) -> bool:
    """Whether a value is a tensor whose parts are at several ranks."""
    return is_instance(value, "torch.distributed.tensor", "DTensor")


def gathered(tensor: Any) -> Any:
    """Return the whole of a sharded tensor. All ranks must call this."""
    return tensor.detach().to(tensor.device_mesh.device_type).full_tensor()


def block_of(value: Any, *, as_float32: bool = False) -> Block:
    """View a tensor or an array as bytes. A tensor needs no NumPy."""
    if is_tensor(value):
        tensor = (gathered(value) if is_sharded(value) else value.detach()).cpu()
        tensor = (tensor.float() if as_float32 else tensor).contiguous()
        size_bytes = tensor.numel() * tensor.element_size()
        memory = (ctypes.c_char * size_bytes).from_address(tensor.data_ptr()) if size_bytes else b""
        return Block(str(tensor.dtype).rpartition(".")[2], list(tensor.shape), memory, tensor)
    import numpy as np

    array = np.asarray(value.numpy() if hasattr(value, "assign") else value, "float32" if as_float32 else None, "C")
    return Block(array.dtype.name, list(array.shape), array.reshape(-1).view("uint8").data, array)


def tensor_of(block: Block) -> Any:
    """Copy a block into a tensor on the CPU."""
    torch = sys.modules["torch"]
    tensor = torch.empty(block.shape, dtype=getattr(torch, block.dtype), device="cpu")
    if tensor.numel():
        source = (ctypes.c_char * len(block.data)).from_buffer(block.data)
        ctypes.memmove(tensor.data_ptr(), source, len(block.data))
    return tensor


def array_of(block: Block) -> Any:
    """Copy a block into an array of NumPy."""
    import numpy as np

    return np.frombuffer(block.data, block.dtype).reshape(block.shape).copy()


def overwritten(value: Any, block: Block) -> Any:
    """Write into an array, or return a new one if it is immutable."""
    if is_sharded(value):
        distribute = sys.modules["torch.distributed.tensor"].distribute_tensor
        shards = distribute(tensor_of(block), value.device_mesh, value.placements, src_data_rank=None)
        value.detach().to_local().copy_(shards.to_local())
        return value
    if is_tensor(value):
        value.detach().copy_(tensor_of(block))
        return value
    import numpy as np

    array = array_of(block).astype(value.dtype, copy=False)
    if isinstance(value, np.ndarray) and value.flags.writeable:
        value[...] = array
        return value
    return sys.modules["jax"].numpy.asarray(array) if packages_of(value) & {"jax", "jaxlib"} else array


def as_number(value: Any, name: str) -> float:
    """Convert the value of a metric."""
    try:
        if isinstance(value, (str, bytes)):
            raise TypeError(value)
        return float(value.item() if hasattr(value, "item") else value)
    except (TypeError, ValueError, RuntimeError):
        raise UsageError("metric", name) from None


# ---- models ----


def packages_of(value: Any) -> set[str]:
    """Return the packages that define a value's class and its bases."""
    return {str(cls.__module__).partition(".")[0] for cls in type(value).__mro__}


def is_keras(value: Any) -> bool:
    """Whether a value is an object of Keras."""
    return bool(packages_of(value) & {"keras", "tf_keras"})


def is_floating(value: Any) -> bool:
    """Whether a value is an array of floating-point numbers."""
    return bool(value.is_floating_point()) if is_tensor(value) else "float" in str(getattr(value, "dtype", ""))


def _wrapped_name(module: Any) -> str | None:
    """Return the name under which a wrapper holds its module, or ``None`` for any other module."""
    nn = sys.modules["torch"].nn
    if isinstance(module, (nn.DataParallel, nn.parallel.DistributedDataParallel)):
        return "module"
    return "_orig_mod" if "_orig_mod" in module._modules else None  # torch.compile


def _unwrapped(module: Any) -> Any:
    name = _wrapped_name(module)
    return _unwrapped(module._modules[name]) if name else module


def plain_name(module: Any, key: str) -> str:
    """Remove from a key of the module's state what the wrappers of its parts have added."""
    parts = []
    for part in key.split("."):
        if module is None or part != _wrapped_name(module):
            parts.append(part)
        module = None if module is None else module._modules.get(part)
    return ".".join(parts)


def adapter_names(model: Any) -> list[str]:
    """Return the tensors that a PEFT model trains. One that was loaded for inference has at least its adapters."""
    parameters = dict(model.named_parameters())
    trained = [name for name, parameter in parameters.items() if parameter.requires_grad]
    adapters = [name for name in parameters if set(name.split(".")) & set(model.peft_config)]
    return [plain_name(model, name) for name in trained or adapters]


class Weights:
    """The floating-point arrays of a model, by names that do not depend on its wrappers.

    Attributes:
        model: What the script has passed.
        module: The model without its wrappers, if it is a module of torch.
        shared: The names of the arrays that belong to the run's model.
    """

    def __init__(self, model: Any) -> None:
        self.module: Any = None
        self.model = model
        if is_instance(model, "torch.nn", "Module") and not is_keras(model):
            self.module = _unwrapped(model)
            if any(type(part).__name__ == "FullyShardedDataParallel" for part in model.modules()):
                raise UsageError("sharded")
        elif is_keras(model) and hasattr(model, "built"):
            if not (model.built and model.weights):  # build(shape) does not reach the layers of a subclass
                raise UsageError("unbuilt")
        elif not isinstance(model, dict):
            raise UsageError("model", type(model).__name__)
        self._unselected: set[str] = set()
        self.shared = list(self.arrays())
        if not self.shared or (isinstance(model, dict) and len(self.shared) < len(model)):
            raise UsageError("model")

    def select(self, names: Iterable[str]) -> None:
        """Share only these arrays."""
        self._unselected |= set(self.shared) - set(names)
        self.shared = list(self.arrays())

    def entries(self) -> dict[str, Any]:
        """Return all arrays that the model would save. FSDP2 shards its parameters again for this."""
        if self.module is not None:
            state = self.module.state_dict(keep_vars=True)
            return {plain_name(self.module, key): value for key, value in state.items() if is_tensor(value)}
        if isinstance(self.model, dict):
            return {str(name): value for name, value in self.model.items()}
        # The names of Keras's layers depend on how many others the process has created.
        short_names = (variable.name.rpartition("/")[2].partition(":")[0] for variable in self.model.weights)
        names = (f"{index}.{name}" for index, name in enumerate(short_names))
        return dict(zip(names, self.model.weights))

    def arrays(self) -> dict[str, Any]:
        """Return the shared arrays as they are now, with any that training has added."""
        entries = self.entries().items()
        return {name: value for name, value in entries if is_floating(value) and name not in self._unselected}

    def shapes(self) -> dict[str, list[int]]:
        """Return the shapes of the shared arrays."""
        return {name: list(value.shape) for name, value in self.arrays().items()}

    def write(self, blocks: dict[str, Block]) -> None:
        """Move blocks into the model, in the way of its library, so that layers can refresh what they derive."""
        if self.module is not None:
            self._write_module(blocks)
        elif isinstance(self.model, dict):
            for key, value in list(self.model.items()):
                if str(key) in blocks:
                    self.model[key] = overwritten(value, blocks.pop(str(key)))
        else:
            self._write_keras(blocks)

    def _write_module(self, blocks: dict[str, Block]) -> None:
        state = self.module.state_dict()
        for key, value in list(state.items()):
            name = plain_name(self.module, key)
            if name not in blocks:
                del state[key]
            elif is_sharded(value):
                overwritten(state.pop(key), blocks.pop(name))
            else:
                state[key] = tensor_of(blocks.pop(name))
        self.module.load_state_dict(state, strict=False)

    def _write_keras(self, blocks: dict[str, Block]) -> None:
        changed = set()
        for name, variable in self.arrays().items():
            array = array_of(blocks.pop(name))
            if not variable.trainable and (array != variable.numpy()).any():
                changed.add(id(variable))
            variable.assign(array)
        for layer in self.model._flatten_layers(include_self=False):
            if not layer.trainable_weights and any(id(variable) in changed for variable in layer.weights):
                self._refresh(layer)

    def _refresh(self, layer: Any) -> None:
        """Let a layer such as ``Normalization`` derive its constants again, which compiled functions contain too."""
        before = dict(vars(layer))
        if type(layer).load_own_variables.__qualname__ != "Layer.load_own_variables":
            store: dict[str, Any] = {}
            layer.save_own_variables(store)
            layer.load_own_variables(store)
        elif hasattr(layer, "finalize_state"):
            layer.finalize_state()
        if any(value is not before.get(name) for name, value in vars(layer).items()):
            for purpose in ("train", "test", "predict"):
                if getattr(self.model, f"{purpose}_function", None) is not None:
                    getattr(self.model, f"make_{purpose}_function")(force=True)
