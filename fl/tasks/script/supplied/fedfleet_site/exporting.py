"""Carries out the orders of ``fl model export``, on the researcher's computer. ``fl.tasks.script.export`` gives them.

``call`` runs the script's ``export``. For ONNX, that returns a function of raw inputs, which ``predict`` and ``try``
apply, and ``convert`` traces unless the script has written the graph itself.
"""

from __future__ import annotations

import inspect
import os
import sys
import warnings
from typing import Any, Callable, Mapping

from . import api

VARIABLE = "FEDFLEET_SCRIPT_EXPORT"
"""Set if the script was started only for its export."""
OUTPUTS = ("logits", "probabilities", "scores", "predictions")

_OPSET = 18
_TRACED_OPSET = 17
"""The newest that the TorchScript exporter of torch 2.0 supports."""


def is_active() -> bool:
    """Whether the script was started only for its export."""
    return VARIABLE in os.environ


class Exporter:
    """Answers the steps of one export."""

    def __init__(self, weights: api.Weights) -> None:
        self._weights = weights
        self._uses_torch = weights.module is not None or (
            isinstance(weights.model, dict) and all(map(api.is_tensor, weights.model.values()))
        )
        self._function: Callable[..., Any] | None = None
        self._needs_float32 = False

    def answer(self, header: Mapping[str, Any], inputs: Mapping[str, api.Block]) -> tuple[dict[str, Any], Any]:
        """Return the header of a step's result, and its array or ``None``."""
        if header["step"] == "call":
            return self._call(header["path"]), None
        if header["step"] == "predict":
            return self._predict(inputs)
        if header["step"] == "try":
            try:
                return self._predict(inputs)
            except Exception:  # the function need not accept missing values, or values of every scale
                return {}, None
        if self._uses_torch:
            self._convert(self._arguments(inputs), header["path"])
        return {}, None

    def _call(self, path: str) -> dict[str, Any]:
        if api.run.export is None:
            return {"has_export": False}
        if self._weights.module is not None:
            self._weights.module.eval()
        returned = api.run.export(path)
        if not isinstance(returned, dict):
            return {"has_export": True, "entries": {}}
        entries = {}
        for key, value in returned.items():
            if key in OUTPUTS and callable(value):
                self._function = value.eval() if api.is_instance(value, "torch.nn", "Module") else value
                entries[key] = True
            else:
                entries[str(key)] = _forms(value) if key == "example" else _plain(value)
        return {"has_export": True, "entries": entries}

    def _arguments(self, inputs: Mapping[str, api.Block]) -> list[Any]:
        if not self._uses_torch:
            return [api.array_of(block) for block in inputs.values()]
        tensors = [api.tensor_of(block) for block in inputs.values()]
        return [it.float() if self._needs_float32 and it.is_floating_point() else it for it in tensors]

    def _predict(self, inputs: Mapping[str, api.Block]) -> tuple[dict[str, Any], Any]:
        assert self._function
        try:
            result = self._function(*self._arguments(inputs))
        except RuntimeError:  # torch does not multiply float64 inputs by float32 weights
            if self._needs_float32 or not self._uses_torch:
                raise
            result = self._function(*(it.float() if it.is_floating_point() else it for it in self._arguments(inputs)))
            self._needs_float32 = True
        if not hasattr(result, "shape"):
            return {"returned": type(result).__name__}, None
        return {}, api.block_of(result, as_float32=str(result.dtype).endswith("float16"))

    def _convert(self, arguments: list[Any], path: str) -> None:
        torch = sys.modules["torch"]
        function, module = self._function, self._weights.module

        class Traced(torch.nn.Module):  # type: ignore[misc, name-defined]
            def __init__(self) -> None:
                super().__init__()
                self.function = function
                self.model = module  # an exporter accepts only the parameters of the module that it is given

            def forward(self, inputs: list[Any]) -> Any:
                return self.function(*inputs)  # type: ignore[misc]

        traced = Traced().eval()
        has_dynamo = "dynamo" in inspect.signature(torch.onnx.export).parameters
        is_recurrent = any(isinstance(layer, torch.nn.RNNBase) for layer in traced.modules())
        methods = [_export_program, _export_trace] if has_dynamo else [_export_trace]
        errors = []
        for method in reversed(methods) if is_recurrent else methods:
            try:
                with torch.no_grad():
                    method(torch, traced, arguments, path)
                return
            except Exception as err:  # the exporters' errors have no common base class
                errors.append(err.__cause__ or err)
        raise errors[0]


def _export_program(torch: Any, module: Any, arguments: list[Any], path: str) -> None:
    shapes = [{0: torch.export.Dim.DYNAMIC} for _ in arguments]
    torch.onnx.export(module, (arguments,), path, dynamic_shapes=(shapes,), opset_version=_OPSET, dynamo=True)


def _export_trace(torch: Any, module: Any, arguments: list[Any], path: str) -> None:
    axes = {f"input/{index}": [0] for index in range(len(arguments))}
    options = {"dynamo": False} if "dynamo" in inspect.signature(torch.onnx.export).parameters else {}
    with warnings.catch_warnings():
        # A trace would keep only the branch that these inputs take.
        warnings.filterwarnings("error", "Converting a tensor|Iterating over|Using len", module=r"(?!torch\.)")
        torch.onnx.export(
            module, (arguments,), path, input_names=[*axes], dynamic_axes=axes, opset_version=_TRACED_OPSET, **options
        )


def _forms(example: Any) -> Any:
    """Return the type and shape of each input. The example's values stay in this process."""
    parts = example if isinstance(example, dict) else {"input": example}
    if not all(hasattr(part, "shape") and hasattr(part, "dtype") for part in parts.values()):
        return None
    blocks = {str(name): api.block_of(part) for name, part in parts.items()}
    return {name: {"dtype": block.dtype, "shape": block.shape} for name, block in blocks.items()}


def _plain(value: Any) -> Any:
    """Convert names and classes, which may come from NumPy or pandas, to JSON data."""
    if hasattr(value, "tolist"):
        return _plain(value.tolist())
    if isinstance(value, dict):
        return {str(key): _plain(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, range)):
        return [_plain(item) for item in value]
    return value if isinstance(value, (str, int, float)) else None
