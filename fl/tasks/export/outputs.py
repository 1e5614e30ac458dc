"""Turns the result of a serving module into the graph's named outputs."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fl.errors import TaskError
from fl.predict.manifest import Output
from fl.system.text import counted
from fl.tasks.export.export_file import GraphInputs

_DTYPES: Mapping[torch.dtype, Any] = {getattr(torch, name): name for name in ("bool", "int64", "float32", "float64")}


def tensors_of(result: Any, name: str = "") -> Iterator[tuple[str, Tensor]]:
    """Yield the named tensors of a result. Scalars, such as a loss, and other objects are omitted."""
    if isinstance(result, Tensor):
        yield from [(name or "value", result)] if result.ndim else []
    elif isinstance(result, Mapping):
        for key, part in result.items():
            yield from tensors_of(part, f"{name}_{key}" if name else str(key))
    elif dataclasses.is_dataclass(result) or hasattr(result, "_fields"):
        keys = getattr(result, "_fields", None) or [field.name for field in dataclasses.fields(result)]
        yield from tensors_of({key: getattr(result, key) for key in keys}, name)
    elif isinstance(result, tuple | list):
        yield from tensors_of(dict(enumerate(result)), name or "output")


class WithOutputs(nn.Module):
    """A serving module that returns the graph's outputs, which are inferred from its results on some batches.

    Attributes:
        specs: The manifest's ``outputs``; empty if format 1 can express them.
        is_probability: Whether the module's only output is the probability of the second class, and not its logit.

    Raises:
        TaskError: If the results do not have one entry per row, or one logit per class.
    """

    def __init__(
        self,
        module: nn.Module,
        num_classes: int,
        is_multilabel: bool,
        references: Sequence[tuple[GraphInputs, Any]],
        *,
        is_probability: bool = False,
    ) -> None:
        super().__init__()
        self.is_probability = is_probability
        self.module, self.num_classes, self.is_multilabel = module, num_classes, is_multilabel
        rows = len(next(iter(references[0][0].values())))
        results = [dict(tensors_of(result)) for _, result in references]
        _check_rows(results[0], rows)
        name = "logits" if "logits" in results[0] else next(iter(results[0]))
        shape = _row_shape(results, name) or (1,)
        self.is_number = not num_classes and list(results[0]) == ["value"] and shape == (1,)
        self.is_one_logit = num_classes == 2 and not is_multilabel and shape[0] == 1
        self.class_axis = 1 if self.is_one_logit or shape[0] == num_classes else len(shape)
        if num_classes and not self.is_one_logit and shape[self.class_axis - 1] != num_classes:
            raise TaskError(
                f"the model's output for {counted(rows, 'row')} has the shape {list(results[0][name].shape)}, "
                f"but must be {[rows, num_classes, *shape[1:]]}",
                hint="return one logit for each class on axis 1, or leave out the classes to export the values",
            )
        outputs = [self.convert(result) for _, result in references]
        specs = [
            Output(name=key, shape=_row_shape(outputs, key), dtype=_DTYPES[it.dtype]) for key, it in outputs[0].items()
        ]
        is_classifier = num_classes and not is_multilabel and len(specs) == len(shape) == 1
        self.specs = () if self.is_number or is_classifier else tuple(specs)

    def forward(self, inputs: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """Apply the module to one tensor per graph input."""
        return tuple(self.convert(self.module(*inputs)).values())

    def convert(self, result: Any) -> dict[str, Tensor]:
        """Return the graph's outputs for a result of the module."""
        outputs = self._scores(result)
        if self.num_classes:
            logits = outputs["probabilities"].float()
            outputs["probabilities"] = logits.sigmoid() if self.is_multilabel else logits.softmax(dim=1)
        return outputs

    def expected(self, result: Any) -> tuple[GraphInputs, GraphInputs]:
        """Return the outputs that the file must reproduce, and the scores that scale the tolerance."""
        scores = {name: tensor.double().numpy() for name, tensor in self._scores(result).items()}
        if not all(np.isfinite(values).all() for values in scores.values()):
            raise TaskError(
                "cannot export this model: its outputs are not finite",
                hint="if training diverged, train again with a lower training.learning_rate",
            )
        if self.specs:  # a value near 0 can be the difference of large terms
            scores = {name: np.abs(values).max(keepdims=True) for name, values in scores.items()}
        return {name: tensor.double().numpy() for name, tensor in self.convert(result).items()}, scores

    def _scores(self, result: Any) -> dict[str, Tensor]:
        tensors = {
            name: it if it.dtype in _DTYPES else it.float() if it.is_floating_point() else it.long()
            for name, it in tensors_of(result)
        }
        if not (self.num_classes and tensors):
            return {name: it.double().flatten() for name, it in tensors.items()} if self.is_number else tensors
        logits = tensors.pop("logits" if "logits" in tensors else next(iter(tensors)))
        logits = logits.reshape(-1, 1) if logits.ndim == 1 else logits
        if self.is_one_logit:
            logits = torch.logit(logits, eps=1e-7) if self.is_probability else logits
            logits = torch.cat([torch.zeros_like(logits), logits], dim=1)
        elif self.class_axis != 1:
            logits = logits.permute(0, self.class_axis, *range(1, self.class_axis))
        others = {f"output_{name}" if name in ("label", "probabilities") else name: it for name, it in tensors.items()}
        return {"probabilities": logits, **others}


def _check_rows(tensors: Mapping[str, Tensor], rows: int) -> None:
    hint = "return a tensor with the rows on axis 0, or a tuple or dictionary of such tensors"
    if rows < 2:
        raise TaskError(f"the serving module has {rows} example, but needs at least 2")
    if not tensors:
        raise TaskError("the model returns no tensor with one entry per row", hint=hint)
    for name, tensor in tensors.items():
        if tensor.is_complex():
            raise TaskError(f"the model's output {name} is complex", hint="apply torch.view_as_real to it")
        if len(tensor) != rows:
            what = f"the model's output {name} for {counted(rows, 'row')} has the shape {list(tensor.shape)}"
            raise TaskError(what, hint=hint)


def _row_shape(results: Sequence[Mapping[str, Tensor]], name: str) -> tuple[int, ...]:
    axes = zip(*(result[name].shape[1:] for result in results), strict=False)
    return tuple(sizes[0] if len(set(sizes)) == 1 else -1 for sizes in axes)
