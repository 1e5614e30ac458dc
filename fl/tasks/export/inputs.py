"""Infers a model's inputs from one example, and draws the synthetic batches on which an export is verified.

The example's values are never included, because the exported file stores some of these batches.
"""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fl import seeding
from fl.errors import TaskError
from fl.predict.manifest import Input
from fl.predict.schema import SCALAR_KINDS
from fl.system.text import one_line
from fl.tasks.data.loading.structure import DictBatch, Leading, call_model, target_key
from fl.tasks.export.export_file import GraphInputs
from fl.tasks.export.onnx_graph import arguments
from fl.tasks.export.outputs import tensors_of

Reference = tuple[GraphInputs, Any]
"""A batch of graph inputs, and its result in torch."""

_ROWS, _EXAMPLE_ROWS = 32, 7
_LENGTH, _MIN_LENGTH = 16, 4
"""The length of a variable axis without an example, and the least with one: torch treats a length of 1 as fixed."""


def widened(model: nn.Module) -> nn.Module:
    """Convert a model to float32, unless it has float64 parameters."""
    return model if any(it.dtype == torch.float64 for it in model.parameters()) else model.float()


class ExampleModule(nn.Module):
    """Calls a model with one tensor per input, arranged like an example."""

    def __init__(self, model: nn.Module, example: Any) -> None:
        super().__init__()
        is_narrow = any(it.dtype in (torch.float16, torch.bfloat16) for it in model.parameters())
        self.model, self.has_guessed_axes = (model.float() if is_narrow else model).eval(), False
        self.is_mapping = isinstance(example, Mapping)
        self.is_tuple = isinstance(example, tuple) or (isinstance(example, list) and any(map(torch.is_tensor, example)))
        if self.is_mapping:
            declared = inspect.signature(model.forward).parameters.values()
            hidden = {target_key(example)} - {it.name for it in declared if it.default is it.empty}
            parts = {name: part for name, part in example.items() if name not in hidden and not isinstance(part, str)}
        else:
            parts = {f"input_{at}": part for at, part in enumerate(example)} if self.is_tuple else {"input": example}
        self.container: Any = DictBatch if self.is_mapping else Leading
        self.fixed = self._with_indices([self._input(name, part) for name, part in parts.items()])

    @property
    def dtype(self) -> torch.dtype:
        """The type in which the model computes."""
        return next((it.dtype for it in self.parameters() if it.is_floating_point()), torch.float32)

    def forward(self, *tensors: Tensor) -> Any:
        """Apply the model to a batch."""
        return self._call(self.fixed, tensors)

    def describe(self, variable_axes: Mapping[str, Sequence[int]] | bool | None) -> tuple[Input, ...]:
        """Return the input schema; see ``ServingModule.from_example``."""
        shapes = {spec.name: spec.shape for spec in self.fixed}
        if variable_axes is None:
            is_recurrent = any(isinstance(layer, nn.RNNBase) for layer in self.modules())
            lengths = {it.shape[:1] for it in self.fixed if it.num_indices or (is_recurrent and len(it.shape) == 2)}
            guess = self.describe({name: [0] for name, shape in shapes.items() if shape and shape[:1] in lengths})
            with contextlib.suppress(Exception):  # the model needs the length of the example
                self.has_guessed_axes = bool(lengths and synthetic_references(self, guess, stack=False))
            return guess if self.has_guessed_axes else self.fixed
        if isinstance(variable_axes, bool):
            variable_axes = {name: [0] for name, shape in shapes.items() if shape and variable_axes}
        for name, axes in variable_axes.items():
            if name not in shapes or not set(axes) <= set(range(len(shapes[name]))):
                what = f"variable_axes has {list(axes)} for {name!r}, but the example has {_listed(self.fixed)}"
                raise TaskError(what, hint="count the axes of the example from 0")
            shapes[name] = tuple(-1 if axis in axes else size for axis, size in enumerate(shapes[name]))
        return tuple(dataclasses.replace(spec, shape=shapes[spec.name]) for spec in self.fixed)

    def _call(self, specs: Sequence[Input], tensors: Sequence[Tensor]) -> Any:
        cast = tuple(it.to(self.dtype) if it.is_floating_point() else it for it in tensors)
        named = {spec.name: tensor for spec, tensor in zip(specs, cast, strict=True)}
        if not (self.is_mapping or self.is_tuple):
            return self.model(*cast)
        return call_model(self.model, self.container(named if self.is_mapping else cast))

    def _input(self, name: str, part: Any) -> Input:
        try:
            tensor = part if isinstance(part, Tensor) else torch.from_numpy(np.array(part))
        except (TypeError, ValueError, RuntimeError):
            hint = "give the model's input for one record: a tensor or array, or a tuple or dictionary of them"
            raise TaskError(f"{name} in the example is a {type(part).__name__}, not numbers", hint=hint) from None
        dtype = str(self.dtype if tensor.is_floating_point() else tensor.dtype).removeprefix("torch.")
        return Input(name=name, kind="tensor", shape=tuple(tensor.shape), dtype=dtype)

    def _with_indices(self, specs: Sequence[Input]) -> tuple[Input, ...]:
        """Run the model once, and bound each input that an embedding receives unchanged by the embedding's size."""
        tensors = arguments({it.name: np.ones((_EXAMPLE_ROWS, *it.shape), it.dtype) for it in specs}, stack=False)
        sizes: dict[tuple[int, int], int] = {}

        def record(layer: Any, given: tuple[Tensor, ...]) -> tuple[Tensor, ...]:
            for indices in given[:1]:
                key = indices.data_ptr(), indices.numel()
                sizes[key] = min(sizes.get(key, layer.num_embeddings), layer.num_embeddings)
            return (*map(torch.zeros_like, given[:1]), *given[1:])

        with contextlib.ExitStack() as hooks, torch.no_grad():
            for layer in self.modules():
                if type(layer) in (nn.Embedding, nn.EmbeddingBag):
                    hooks.enter_context(layer.register_forward_pre_hook(record))
            # An example does not show whether it is a whole batch or the first of a pair, which are passed differently.
            for container in (DictBatch, dict, DictBatch) if self.is_mapping else (tuple, Leading):
                self.container = container
                with contextlib.suppress(Exception):  # synthetic_references tries other values, and reports the cause
                    self._call(specs, tensors)
                    break
        found = [sizes.get((tensor.data_ptr(), tensor.numel()), 0) for tensor in tensors]
        return tuple(dataclasses.replace(spec, num_indices=size) for spec, size in zip(specs, found, strict=True))


def synthetic_references(module: nn.Module, specs: Sequence[Input], *, stack: bool) -> list[Reference]:
    """Run a module on a random batch, and on batches of other lengths if an input has a variable axis."""
    if text := next((spec for spec in specs if spec.kind == "text"), None):
        raise TaskError(f"the input {text.name} is a text, so the serving module needs examples")
    if not isinstance(module, ExampleModule):
        first = _run(module, specs, [(_ROWS, *(_LENGTH if n == -1 else n for n in it.shape)) for it in specs], stack)
        return [first, *other_lengths(module, specs, first[0])]
    shapes = [
        (_EXAMPLE_ROWS, *(max(n, _MIN_LENGTH) if it.shape[axis] == -1 else n for axis, n in enumerate(given.shape)))
        for it, given in zip(specs, module.fixed, strict=True)
    ]
    try:
        first = _run(module, specs, shapes, stack)
    except Exception as err:
        raise TaskError(
            f"the model fails on a batch like the example, {_listed(module.fixed)}: {one_line(str(err), 200)}",
            hint="give the model's input for one record, without the batch axis and the target",
        ) from err
    return [first, *other_lengths(module, specs, first[0])]


def other_lengths(module: nn.Module, specs: Sequence[Input], inputs: GraphInputs) -> list[Reference]:
    """Run a module on batches whose variable axes are longer and shorter than those of ``inputs``."""
    if not any(-1 in spec.shape for spec in specs):
        return []
    references = []
    for factor, offset in ((2, 0), (0.5, 0), (1, -1)):
        with contextlib.suppress(Exception):  # a model may have a maximum length, or need multiples of its stride
            axes = [zip(inputs[spec.name].shape, (0, *spec.shape), strict=True) for spec in specs]
            shapes = [tuple(max(2, int(n * factor) + offset) if size == -1 else n for n, size in it) for it in axes]
            references.append(_run(module, specs, shapes, False))
    if not references:
        raise TaskError(f"the model fails on other lengths of {_listed(specs)}", hint="declare fewer variable axes")
    return references


def _run(module: nn.Module, specs: Sequence[Input], shapes: Sequence[tuple[int, ...]], stack: bool) -> Reference:
    """Run a module on varied values or, if it rejects them, on values from 0 to 1."""
    sequences = [(-1 not in it.shape, shape[1]) for it, shape in zip(specs, shapes, strict=True) if it.shape]

    def run(length: int) -> Reference:
        generator = seeding.generator(0, "export", "inputs")
        inputs = {it.name: _random(it, shape, generator, length) for it, shape in zip(specs, shapes, strict=True)}
        return inputs, module(*arguments(inputs, stack=stack))

    with contextlib.suppress(Exception):
        inputs, result = run(min(sequences, default=(True, 2))[1])
        if all(tensor.isfinite().all() for _, tensor in tensors_of(result)):
            return inputs, result
    return run(0)


def _random(spec: Input, shape: tuple[int, ...], generator: np.random.Generator, length: int) -> Any:
    """Draw an input. Unless ``length`` is 0, a single integer is drawn as a length, and a row of them as a mask."""
    levels = spec.num_indices or {"category": len(spec.values) + 1, "yes_no": 2, "image": 256}.get(spec.kind)
    values: Any
    if not levels and np.dtype(spec.dtype).kind == "f":
        values = generator.normal(size=shape) if length else generator.random(shape)
    elif not levels and length and len(shape) == 1 and spec.dtype != "bool":
        values = np.linspace(length, 1, shape[0]).round()  # descending, as pack_padded_sequence expects
    elif not levels and length and len(shape) == 2:
        values = np.arange(shape[1]) < generator.integers(1, max(2, shape[1]), (shape[0], 1))
    else:
        values = generator.integers(0, levels or 2, shape)
    if spec.kind not in SCALAR_KINDS:
        return values.astype(spec.dtype)
    return np.where(spec.is_optional & (generator.random(shape) < 0.2), np.nan, values)


def _listed(specs: Sequence[Input]) -> str:
    return ", ".join(f"{spec.name} {spec.dtype} {list(spec.shape)}" for spec in specs)
