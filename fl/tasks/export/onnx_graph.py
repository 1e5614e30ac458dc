"""Converts a serving module to an ONNX graph that has no trace of the computer that exported it."""

from __future__ import annotations

import contextlib
import io
import itertools
import logging
import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy.typing as npt
import onnx
import torch
from onnx import inliner
from packaging.version import Version
from torch import Tensor, nn

from fl.errors import TaskError
from fl.predict.schema import TOKEN_INPUTS
from fl.tasks.export.export_file import OPSET, check_size, name_inputs_and_outputs, strip


def arguments(inputs: Mapping[str, npt.NDArray[Any]], *, stack: bool) -> list[Tensor]:
    """Convert graph inputs to the arguments of a serving module; see ``ServingModule.stack_inputs``."""
    tensors = [torch.tensor(values) for values in inputs.values()]
    return [torch.stack(tensors, dim=1)] if stack else tensors


def trace_module(
    module: nn.Module,
    inputs: Mapping[str, npt.NDArray[Any]],
    axes: Mapping[str, Sequence[int]],
    outputs: Sequence[str],
    *,
    stack: bool,
) -> onnx.ModelProto:
    """Trace a module.

    Args:
        module: The module, in evaluation mode.
        inputs: An example of each graph input, by name, with at least two rows.
        axes: The dynamic axes of each input.
        outputs: The names of the outputs.
        stack: Whether the module takes the inputs as the columns of one tensor.

    Raises:
        TaskError: If the module is too large, or torch cannot export it.
    """
    check_size(sum(tensor.nbytes for tensor in itertools.chain(module.parameters(), module.buffers())))
    tensors = arguments(inputs, stack=stack)
    dynamic = [axes[name] for name in inputs][: len(tensors)]
    model = _trace_recurrent(module, tensors, dynamic) or _export(module, tensors, dynamic)
    if model.functions:  # prediction refuses them
        model = inliner.inline_local_functions(model)
    strip(model)
    name_inputs_and_outputs(model.graph, list(inputs), outputs, stack=stack)
    for value in (*model.graph.input, *model.graph.output):
        for axis, dimension in enumerate(value.type.tensor_type.shape.dim):
            if not axis:
                dimension.dim_param = "batch"
            elif dimension.dim_param:  # onnxruntime assumes that axes of the same name are equally long
                dimension.dim_param = "tokens" if value.name in TOKEN_INPUTS and axis == 1 else f"{value.name}_{axis}"
    return model


def _trace_recurrent(module: nn.Module, tensors: list[Tensor], axes: list[Sequence[int]]) -> onnx.ModelProto | None:
    """Convert a recurrent network with the TorchScript exporter, because ``torch.export`` has no packed sequences.

    Returns ``None`` for other modules, and if the trace fails or would freeze a branch that depends on the inputs.
    """
    if not (layers := [layer for layer in module.modules() if isinstance(layer, nn.RNNBase)]):
        return None
    padded: list[Tensor] = []

    def keep(_layer: nn.Module, _inputs: Any, result: Any) -> None:
        """The exporter fails on a packed result that is never used, so each becomes a temporary output."""
        if isinstance(result[0], nn.utils.rnn.PackedSequence):
            padded.append(nn.utils.rnn.pad_packed_sequence(result[0])[0])

    file: Any = io.BytesIO()
    dynamic = {f"input/{index}": list(its) for index, its in enumerate(axes)}
    with contextlib.suppress(Exception), _quiet(), contextlib.ExitStack() as stack:  # _export then reports the cause
        for layer in layers:
            stack.enter_context(layer.register_forward_hook(keep))
        stack.enter_context(module.register_forward_hook(lambda _module, _inputs, result: (result, *padded)))
        discarded = stack.enter_context(Path(os.devnull).open("wb"))
        for descriptor in (1, 2):  # this exporter prints from C++
            stack.callback(os.close, saved := os.dup(descriptor))
            stack.callback(os.dup2, saved, descriptor)
            os.dup2(discarded.fileno(), descriptor)
        warnings.filterwarnings("error", "Converting a tensor|Iterating over|Using len", module=r"(?!torch\.)")
        torch.onnx.export(
            module, (tensors,), file, input_names=[*dynamic], dynamic_axes=dynamic, opset_version=OPSET, dynamo=False
        )
        model = onnx.load_from_string(file.getvalue())
        del model.graph.output[len(model.graph.output) - len(padded) :]
        return model if len(model.graph.input) == len(tensors) else None
    return None


def _export(module: nn.Module, tensors: list[Tensor], axes: list[Sequence[int]]) -> onnx.ModelProto:
    shapes = [dict.fromkeys(its, torch.export.Dim.DYNAMIC) for its in axes]
    try:
        with _quiet():
            if Version(torch.__version__).release < (2, 9):
                program = _export_with_older_torch(module, tensors, shapes)
            else:
                program = torch.onnx.export(
                    module, (tensors,), dynamic_shapes=(shapes,), opset_version=OPSET, verbose=False
                )
    except torch.onnx.OnnxExporterError as err:
        cause = str(err.__cause__ or err).strip().partition("\n")[0][:300]
        raise TaskError(
            f"torch cannot export the model to ONNX: {cause}",
            hint="the serving module must support torch.export: no branches or shapes that depend on input values",
        ) from err
    assert program is not None
    model: onnx.ModelProto = program.model_proto
    return model


def _export_with_older_torch(
    module: nn.Module, tensors: list[Tensor], shapes: list[dict[int, Any]]
) -> torch.onnx.ONNXProgram | None:
    """Take the exporter's steps separately, because it would change the opset before it has inlined its functions."""
    from onnxscript import version_converter

    with contextlib.ExitStack() as stack:
        # PyTorch 2.6 cannot multiply an input of dynamic shape by a frozen matrix, as in Llama's linear layers.
        for parameter in module.parameters():
            if parameter.is_floating_point() and not parameter.requires_grad:
                parameter.requires_grad_(True)
                stack.callback(parameter.requires_grad_, False)
        program = torch.onnx.export(_capture(module, tensors, shapes), dynamo=True, optimize=True, verbose=False)
    if program is not None:
        version_converter.convert_version(program.model, OPSET, fallback=True)
    return program


def _capture(module: nn.Module, tensors: list[Tensor], shapes: list[dict[int, Any]]) -> torch.export.ExportedProgram:
    """Run ``torch.export`` for an older exporter, which would fall back to a trace that freezes branches on values."""
    hooks = nn.modules.module._global_buffer_registration_hooks
    earlier_hooks = set(hooks)
    errors = []
    for strict in (False, True):
        try:
            return torch.export.export(module, (tensors,), dynamic_shapes=(shapes,), strict=strict)
        except Exception as err:  # its errors have no common base class
            errors.append(err)
            for leaked in hooks.keys() - earlier_hooks:  # it would turn off the simulator's vectorised engine
                del hooks[leaked]
    raise torch.onnx.OnnxExporterError from errors[0]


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
