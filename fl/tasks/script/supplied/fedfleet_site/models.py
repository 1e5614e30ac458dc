"""Checks that the model which a script trains and evaluates is the one that the run's file gives."""

from __future__ import annotations

import contextlib
import math
import sys
from typing import Any, Iterator

from . import api, parts

_MAX_COPIED = 1 << 20
"""A larger buffer that the run does not share is a constant, such as a mask, unless training replaces it."""


def _is_parameter(value: Any) -> bool:
    return api.is_instance(value, "torch.nn", "Parameter")


def buffer_names(weights: api.Weights) -> list[str]:
    """Return the shared arrays that are running statistics."""
    arrays = weights.arrays().items()
    if weights.module is not None:
        return [name for name, array in arrays if not _is_parameter(array)]
    return [name for name, array in arrays if not getattr(array, "trainable", True)]


def frozen_names(weights: api.Weights) -> list[str]:
    """Return the shared parameters of torch that get no gradient."""
    return [name for name, array in weights.arrays().items() if _is_parameter(array) and not array.requires_grad]


def statistics_names(module: Any) -> list[str]:
    """Return the running statistics of a module's normalisation layers."""
    layers = [(name, layer) for name, layer in module.named_modules() if getattr(layer, "track_running_stats", False)]
    buffers = [pair for name, layer in layers for pair in layer.named_buffers(name)]
    return [api.plain_name(module, name) for name, buffer in buffers if buffer.is_floating_point()]


def writes(weights: api.Weights) -> list[tuple[int, int, bool]] | None:
    """Return what changes when a training reaches the model, even to no effect; ``None`` unless it is of torch."""
    tensors = list(weights.entries().values() if weights.module is None else weights.module.parameters())
    if not tensors or not all(api.is_tensor(tensor) and not tensor.is_inference() for tensor in tensors):
        return None
    return [(id(tensor), tensor._version, tensor.is_leaf and tensor.grad is None) for tensor in tensors]


def counters(weights: api.Weights) -> dict[str, Any]:
    """Return a module's integer buffers, which stay at the site."""
    entries = weights.entries().items() if weights.module is not None else ()
    return {name: value for name, value in entries if not (api.is_floating(value) or _is_parameter(value))}


def has_changed_counter(weights: api.Weights, before: dict[str, Any]) -> bool:
    """Whether training changed an integer buffer other than a batch counter. One with a new shape is a cache."""
    for name, counter in counters(weights).items():
        if name.endswith("num_batches_tracked") or name not in before or before[name].shape != counter.shape:
            continue
        if not counter.to_dense().equal(before[name].to_dense().to(counter)):
            return True
    return False


def reshard(weights: api.Weights) -> None:
    """Free the whole parameters that FSDP2 keeps after a forward pass, which would hide the next global model."""
    for layer in weights.module.modules() if weights.module is not None else ():
        if api.is_instance(layer, "torch.distributed.fsdp", "FSDPModule"):
            layer.reshard()


def _layers(weights: api.Weights) -> list[Any]:
    if weights.module is not None:
        return list(weights.module.modules())
    return [] if isinstance(weights.model, dict) else list(weights.model._flatten_layers())


def has_adapted_layer(weights: api.Weights) -> bool:
    """Whether a layer of Keras has taken a vocabulary or bins from the data, and keeps them outside its weights."""
    layers = [layer for layer in _layers(weights) if parts.is_layer(layer) and hasattr(layer, "adapt")]
    has_bins = any(getattr(layer, "num_bins", None) for layer in layers)
    return has_bins or not all(getattr(layer, "_has_input_vocabulary", True) for layer in layers)


def _content(array: Any) -> bytes:
    block = api.block_of(array, as_float32=True)
    return bytes(block.data)


class Copies:
    """The attributes of layers that equal one of their untrained tensors, such as a scaler's mean, when it is built."""

    def __init__(self, weights: api.Weights) -> None:
        arrays = weights.arrays()
        untrained = {id(arrays[name]) for name in (*buffer_names(weights), *frozen_names(weights))}
        registered = {id(array) for array in weights.entries().values()}
        self._found = []
        for layer in _layers(weights):
            attributes = {name: value for name, value in vars(layer).items() if id(value) not in registered}
            plain = {name: value for name, value in attributes.items() if _is_small_array(value)}
            own = (
                ()
                if not plain
                else layer.weights
                if parts.is_layer(layer)
                else layer.state_dict(keep_vars=True).values()
            )
            for array in (array for array in own if id(array) in untrained and _is_small_array(array)):
                content = _content(array)
                is_telling = len(set(memoryview(content).cast("f")) - {0.0, 1.0}) > 0
                names = [name for name, value in plain.items() if is_telling and _content(value) == content]
                self._found += [(layer, name, array, content) for name in names]

    def check(self) -> None:
        """Refuse a copy that has not followed its tensor."""
        for layer, name, array, built in self._found:
            copy = vars(layer).get(name)
            if _is_small_array(copy) and _content(copy) == built != _content(array):
                raise api.UsageError("layer_copy", f"{type(layer).__name__}.{name}")


def _is_small_array(value: Any) -> bool:
    is_array = hasattr(type(value), "shape") and api.is_floating(value) and not api.is_sharded(value)
    is_real = is_array and "KerasTensor" not in type(value).__name__ and not getattr(value, "is_meta", False)
    return bool(is_real and None not in tuple(value.shape) and math.prod(value.shape) <= _MAX_COPIED)


class BuiltValues:
    """The numbers and tensors that a module had when the script built it, and that the run's file lacks.

    Training may change them, as when it anneals a temperature, but ``load`` gives a model with the original ones.
    """

    def __init__(self, weights: api.Weights) -> None:
        self._weights = weights
        self._values: list[tuple[dict[str, Any], str, Any]] = []
        for layer in weights.module.modules() if weights.module is not None else ():
            slots = parts.slots_of(layer)
            self._add(vars(layer), {name: value for name, value in slots.items() if name != "training"})
            self._add(layer._buffers, layer._buffers)

    def _add(self, table: dict[str, Any], values: dict[str, Any]) -> None:
        for name, value in values.items():
            if isinstance(value, (int, float)):
                self._values.append((table, name, value))
            elif type(value) is sys.modules["torch"].Tensor and value.is_leaf:
                self._values.append((table, name, value.clone() if value.numel() <= _MAX_COPIED else value))

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        """Give the module these values in the block."""
        shared = {id(array) for array in self._weights.arrays().values()}
        replaced = []
        for table, name, built in self._values:
            present = table.get(name)
            if name not in table or id(present) in shared or present is built:
                continue
            replaced.append((table, name, present))
            is_moved = api.is_tensor(built) and api.is_tensor(present)
            table[name] = built.to(present, copy=True) if is_moved else built
        try:
            yield
        finally:
            for table, name, present in replaced:
                table[name] = present
