"""Converts a serving module to an ONNX graph that has no trace of the computer that exported it."""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import warnings
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy.typing as npt
import onnx
import torch
from onnx import inliner
from torch import Tensor, nn

from fl.errors import TaskError
from fl.tasks.export_file import OPSET, check_size, name_interface


class WithOutput(nn.Module):
    """Turns a serving module's result into the graph's output: ``probabilities`` ``(N, C)``, or ``value`` ``(N,)``."""

    def __init__(self, module: nn.Module, *, is_classifier: bool) -> None:
        super().__init__()
        self.module, self.is_classifier = module, is_classifier

    def forward(self, inputs: Sequence[Tensor]) -> Tensor:
        """Apply the module to one tensor per graph input."""
        outputs: Tensor = self.module(*inputs)
        return outputs.float().softmax(dim=1) if self.is_classifier else outputs.double().flatten()


def arguments(inputs: Mapping[str, npt.NDArray[Any]], *, stack: bool) -> list[Tensor]:
    """Convert graph inputs to the arguments of a serving module; see ``ServingModule.stack_inputs``."""
    tensors = [torch.tensor(values) for values in inputs.values()]
    return [torch.stack(tensors, dim=1)] if stack else tensors


def convert(
    module: WithOutput, inputs: Mapping[str, npt.NDArray[Any]], *, sequences: Sequence[str] = (), stack: bool = False
) -> onnx.ModelProto:
    """Trace a module, with a dynamic batch size.

    Args:
        module: The module, in evaluation mode.
        inputs: An example of each graph input, by name, with at least two rows.
        sequences: The inputs whose second dimension is dynamic too.
        stack: Whether the module takes the inputs as the columns of one tensor.

    Raises:
        TaskError: If the module is too large, or torch cannot export it.
    """
    tensors = itertools.chain(module.parameters(), module.buffers())
    check_size(sum(tensor.nbytes for tensor in tensors))
    dynamic = torch.export.Dim.DYNAMIC
    shapes = [{0: dynamic, 1: dynamic} if name in sequences else {0: dynamic} for name in inputs]
    try:
        with _quiet():
            program = torch.onnx.export(
                module,
                (arguments(inputs, stack=stack),),
                dynamic_shapes=(shapes[:1] if stack else shapes,),
                opset_version=OPSET,
                verbose=False,
            )
    except torch.onnx.OnnxExporterError as err:
        cause = str(err.__cause__ or err).strip().partition("\n")[0][:300]
        raise TaskError(
            f"torch cannot export the model to ONNX: {cause}",
            hint="the serving module must support torch.export: no branches or shapes that depend on input values",
        ) from err
    assert program is not None
    model: onnx.ModelProto = program.model_proto
    if model.functions:  # prediction refuses them
        model = inliner.inline_local_functions(model)
    _strip(model)
    name_interface(model.graph, list(inputs), "probabilities" if module.is_classifier else "value", stack=stack)
    for value in (*model.graph.input, *model.graph.output):
        for axis, dimension in enumerate(value.type.tensor_type.shape.dim):
            if dimension.dim_param:
                dimension.dim_param = "tokens" if axis else "batch"
    return model


def _strip(message: Any) -> None:
    """Remove all comments and metadata, in which the exporter records stack traces with local paths."""
    for field, value in message.ListFields() if not isinstance(message, onnx.TensorProto) else ():
        if field.message_type:
            for child in [value] if hasattr(value, "ListFields") else value:
                _strip(child)
    for name in set(message.DESCRIPTOR.fields_by_name) & {"doc_string", "metadata_props", "value_info"}:
        message.ClearField(name)


@contextlib.contextmanager
def _quiet() -> Iterator[None]:
    """Silence the exporter, which warns about torch's own internals and prints the graph when it fails."""
    disabled = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with warnings.catch_warnings(action="ignore"), contextlib.redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(disabled)
