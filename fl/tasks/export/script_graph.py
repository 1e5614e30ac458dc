"""Turns the ONNX graph of a script's function into a file for prediction, and compares the two.

The script's graph takes one matrix of columns, or its tensors, and has one output. This module adds an input for each
column and the conversion to probabilities, so the result is like that of any task.

Shape letters: N rows, C columns.
"""

from __future__ import annotations

import dataclasses
import hashlib
import math
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import onnx
from onnx import TensorProto, helper, inliner, numpy_helper

from fl import seeding
from fl.arrays import F64
from fl.config import load
from fl.errors import FLError, TaskError
from fl.metrics.operating_point import OperatingPoint
from fl.predict import onnx_file
from fl.predict.manifest import SCORE, Input, Manifest, Output
from fl.predict.runtime import Session
from fl.predict.schema import Schema
from fl.system.text import counted, one_line
from fl.tasks.export import export_file
from fl.tasks.export.export_file import Exported, GraphInputs

RETURN_HINT = 'end it with: return {"logits": function, "columns": names}, or with "example": one input'

TOLERANCE = 1e-4
"""The allowed difference between the script's graph and its function, relative to a batch's largest output."""

_MATRIX = "columns"
_ROWS = 16
_MAX_CENTRES = 4
_MIN_OPSET = 13
_OUTPUTS = ("logits", "probabilities", "scores", "predictions")
_GRAPH_HINT = "the graph must compute the returned function, in evaluation mode, for any number of rows"
_SIGMOID_ERROR = 1e-6

_Value = str | int | float | bool


class Function(Protocol):
    """The script's function, which takes the inputs of the script's graph."""

    def predict(self, inputs: GraphInputs) -> F64:
        """Return its outputs, or raise its error."""

    def try_predict(self, inputs: GraphInputs) -> F64:
        """Return its outputs, or NaN for each row."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Form:
    """The type and shape of one example input."""

    dtype: str
    shape: tuple[int, ...]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Interface:
    """What a script's ``export`` has returned. ``output`` is the key of its function."""

    output: str
    columns: tuple[str, ...] = ()
    categories: Mapping[str, tuple[_Value, ...]] = dataclasses.field(default_factory=dict)
    example: Mapping[str, Form] = dataclasses.field(default_factory=dict)
    classes: tuple[_Value, ...] = ()
    target: str = ""

    @classmethod
    def of(cls, entries: Mapping[str, Any]) -> Interface:
        """Validate the returned dictionary, in which a function is ``True``, or raise an ``InputError``."""
        outputs = [key for key in _OUTPUTS if entries.get(key) is True]
        if len(outputs) != 1:
            problem = f"for ONNX, the script's export must return one function as {' or '.join(_OUTPUTS)}"
            raise TaskError(problem, hint=RETURN_HINT)
        if bool(entries.get("columns")) == bool(entries.get("example")):
            problem = "the script's export must return either columns, or an array or tensor as its example"
            raise TaskError(problem, hint=RETURN_HINT)
        others = {key: value for key, value in entries.items() if key != outputs[0]}
        interface = load(cls, {**others, "output": outputs[0]}, table="export")
        if unknown := sorted(interface.categories.keys() - set(interface.columns)):
            raise TaskError(f"the script's export has categories for {unknown[0]}, which is not among its columns")
        if len(set(interface.columns)) < len(interface.columns):
            raise TaskError("the script's export names a column twice", hint="list each column once")
        return interface


@dataclasses.dataclass(frozen=True, kw_only=True)
class References:
    """Synthetic batches of the script's inputs with its function's outputs, and the inputs that may be missing."""

    batches: list[tuple[GraphInputs, F64]]
    optional: frozenset[str]


def references_of(interface: Interface, function: Function, pooled: Sequence[F64]) -> References:
    """Apply the function to random rows near the pooled values, and of several scales. No record is among them.

    Raises:
        TaskError: If it does not return a finite result for each row.
    """
    batches: list[tuple[GraphInputs, F64]] = []
    for inputs in _random_batches(interface, pooled):
        outputs = function.try_predict(inputs)
        is_finite_N = _finite_rows(outputs, _ROWS)
        if is_finite_N.sum() >= 2:
            kept = {name: values[is_finite_N] for name, values in inputs.items()}
            batches.append((kept, outputs if is_finite_N.all() else function.predict(kept)))
    if not batches:
        function.predict(next(_random_batches(interface, pooled)))
        hint = "check it for a division by 0; if training diverged, train again with a lower learning rate"
        raise TaskError("the function of the script's export has no finite results", hint=hint)
    inputs = batches[0][0]
    blanked = dict(_with_missing_values(interface, inputs))
    optional = frozenset(name for name, batch in blanked.items() if np.isfinite(function.try_predict(batch)).all())
    if optional:
        generator = seeding.generator(0, "export", "missing")
        sparse = {}
        for name, values in inputs.items():
            may_miss = [column in optional for column in interface.columns] if interface.columns else name in optional
            is_missing = (generator.random(values.shape) < 0.3) & may_miss
            is_missing[0] = may_miss  # so that each imputed value is compared
            sparse[name] = np.where(is_missing, np.nan, values).astype(values.dtype) if np.any(may_miss) else values
        if np.isfinite(outputs := function.try_predict(sparse)).all():
            batches.insert(0, (sparse, outputs))
    return References(batches=batches, optional=optional)


def _finite_rows(outputs: F64, rows: int) -> Any:
    if outputs.shape[:1] != (rows,):
        problem = f"the function of the script's export returns the shape {list(outputs.shape)}"
        problem += f" for {counted(rows, 'row')}"
        raise TaskError(problem, hint="return one result for each row, on axis 0")
    return np.isfinite(outputs).reshape(rows, -1).all(axis=1)


def _random_batches(interface: Interface, pooled: Sequence[F64]) -> Iterator[GraphInputs]:
    forms = interface.example or {_MATRIX: Form(dtype="float64", shape=(len(interface.columns),))}
    generator = seeding.generator(0, "export", "inputs")
    centres = [values for values in pooled if any(values.size in form.shape for form in forms.values())]
    no_centre = np.zeros(1)
    spreads = [(centre, 0.1) for centre in centres[:_MAX_CENTRES]]
    for centre, spread in (*spreads, (no_centre, 1.0), (np.array([0.5]), 0.3), (np.array([100.0]), 0.3)):
        batch = {}
        for name, form in forms.items():
            shape = (_ROWS, *form.shape)
            if "float" not in form.dtype:
                batch[name] = generator.integers(0, 256 if form.dtype == "uint8" else 2, shape).astype(form.dtype)
                continue
            means = _along_its_axis(centre, form.shape)
            deviations = spread * np.where(means == 0, 1.0, np.abs(means))
            batch[name] = generator.normal(means, deviations, shape).astype(form.dtype)
        for index, column in enumerate(interface.columns):
            if column in interface.categories:
                batch[_MATRIX][:, index] = generator.integers(0, len(interface.categories[column]), _ROWS)
        yield batch


def _along_its_axis(values: F64, shape: tuple[int, ...]) -> F64:
    """Arrange values for broadcasting along the axis that has as many."""
    if values.size not in shape:
        return values if values.size == 1 else np.zeros(1)
    axis = shape.index(values.size)
    return np.nan_to_num(values).reshape(-1, *[1] * (len(shape) - axis - 1))


def _with_missing_values(interface: Interface, inputs: GraphInputs) -> Iterator[tuple[str, GraphInputs]]:
    """Yield for each column or tensor two rows in which only it is missing."""
    rows = {name: values[:2] for name, values in inputs.items()}
    for index, column in enumerate(interface.columns):
        matrix_NC = rows[_MATRIX].copy()
        matrix_NC[:, index] = np.nan
        yield column, {_MATRIX: matrix_NC}
    for name, form in interface.example.items():
        if "float" in form.dtype:
            yield name, rows | {name: np.full_like(rows[name], np.nan)}


def read(path: Path) -> onnx.ModelProto:
    """Read the script's graph with its external weights, and remove its traces of this computer.

    Raises:
        TaskError: If it is no ONNX file that can be extended.
    """
    try:
        model = onnx.load(path)
    except Exception as err:  # protobuf and onnx raise errors of many classes
        raise TaskError(f"the script's export wrote no valid ONNX file: {one_line(str(err), 200)}") from err
    opset = max((entry.version for entry in model.opset_import if entry.domain in ("", "ai.onnx")), default=0)
    if opset < _MIN_OPSET or not model.graph.output:
        problem = f"the script's ONNX file has no output, or an opset ({opset}) below {_MIN_OPSET}"
        raise TaskError(problem, hint="pass opset_version=18 to its exporter")
    export_file.check_size(sum(len(tensor.raw_data) for tensor in model.graph.initializer))
    if model.functions:  # prediction refuses them
        model = inliner.inline_local_functions(model)
    export_file.strip(model)
    constants = {tensor.name for tensor in model.graph.initializer}
    for value in [value for value in model.graph.input if value.name in constants]:
        model.graph.input.remove(value)
    del model.graph.output[1:]
    return model


def tensor_digests(message: Any) -> list[str]:
    """Return the digests of all tensors in a graph, in an order that does not depend on their names."""
    if isinstance(message, TensorProto):
        return [hashlib.sha256(numpy_helper.to_array(message).tobytes()).hexdigest()]
    digests = []
    for field, value in message.ListFields():
        if field.message_type:
            for child in [value] if hasattr(value, "ListFields") else value:
                digests += tensor_digests(child)
    return sorted(digests)


def write(
    model: onnx.ModelProto,
    interface: Interface,
    references: References,
    out: Path,
    *,
    name: str,
    lineage: Mapping[str, Any],
    point: OperatingPoint | None,
) -> Exported:
    """Complete the script's graph, and replace ``out`` atomically if it gives the results of the script's function.

    Raises:
        InputError: If it does not, or if it does not fit the interface or the threshold.
    """
    inputs, outputs = references.batches[0]
    manifest = _manifest(interface, references, name, lineage, point)
    _cast_inputs(model.graph, inputs)
    _compare(model, references, _least_scale(interface.output, point))
    _add_output(model.graph, interface.output, outputs.shape[1:], manifest.graph_outputs[0])
    names = [spec.name for spec in manifest.inputs]
    export_file.name_inputs_and_outputs(model.graph, names, [manifest.output_name], stack=bool(interface.columns))
    checks = []
    for inputs, outputs in references.batches:
        named = dict(zip(names, inputs[_MATRIX].T.copy(), strict=True)) if interface.columns else inputs
        expected = _expected(interface.output, outputs, manifest.graph_outputs[0])
        largest = max(1.0, float(np.abs(outputs).max())) * TOLERANCE / export_file.TOLERANCE
        checks.append((named, expected, np.full((1,) * expected.ndim, largest)))
    content = export_file.serialise(model, manifest, *checks[0][:2])
    return export_file.write_verified(content, out, checks, is_preprocessing_verified=True)


def _manifest(
    interface: Interface, references: References, name: str, lineage: Mapping[str, Any], point: OperatingPoint | None
) -> Manifest:
    inputs = [
        Input(name=key, kind="tensor", shape=form.shape, dtype=form.dtype) for key, form in interface.example.items()
    ]
    for column in interface.columns:
        values = interface.categories.get(column, ())
        inputs.append(
            Input(name=column, kind="category" if values else "number", values=values, is_strict=bool(values))
        )
    classes, outputs = _classes_and_outputs(interface, references.batches[0][1].shape[1:], point)
    manifest = Manifest(
        task=name,
        inputs=tuple(dataclasses.replace(spec, is_optional=spec.name in references.optional) for spec in inputs),
        target=interface.target,
        classes=classes,
        outputs=outputs,
        lineage=dict(lineage),
    )
    manifest = export_file.describe(export_file.with_operating_point(manifest, point))
    Schema(manifest)  # refuses an input that prediction could not read
    return manifest


def _classes_and_outputs(
    interface: Interface, shape: tuple[int, ...], point: OperatingPoint | None
) -> tuple[tuple[_Value, ...], tuple[Output, ...]]:
    kind, is_number = interface.output, shape in ((), (1,))
    if point and kind not in (kinds := _kinds_of(point)):
        problem = f"the model's threshold is for {' or '.join(kinds)}, but the script's export returns {kind}"
        raise TaskError(problem, hint="return the same quantity as the script's evaluate")
    if kind == "predictions":
        return (), () if is_number else (Output(name="value", shape=shape),)
    if kind == "scores" and not is_number:
        raise TaskError(f"the script's export returns scores of the shape {list(shape)} for each row, not one number")
    count = 2 if is_number or shape[0] == 1 else shape[0]
    classes = interface.classes or tuple(range(count))
    if len(classes) != count:
        problem = f"the script's export names {len(classes)} classes, but its {kind} are those of {count}"
        raise TaskError(problem, hint="return a value for each class on axis 1, or one for the second of two")
    if kind == "scores":
        return classes if point else (), (Output(name=SCORE),)
    return classes, (Output(name="probabilities", shape=(count, *shape[1:]), dtype="float32"),) if shape[1:] else ()


def _kinds_of(point: OperatingPoint) -> tuple[str, ...]:
    """Return the outputs to which a threshold can apply. One that came with the model may be log odds."""
    if point.probability is not None:
        return "logits", "probabilities"
    return ("scores",) if point.metric else ("scores", "logits", "probabilities")


def _cast_inputs(graph: onnx.GraphProto, inputs: GraphInputs) -> None:
    """Give the graph inputs of the interface's types, with any number of rows."""
    if len(graph.input) != len(inputs):
        problem = f"the script's graph has {len(graph.input)} inputs, but its export describes {len(inputs)}"
        raise TaskError(problem, hint="give the graph one matrix for all columns, or one input for each example")
    for index, (value, array) in enumerate(zip(graph.input, inputs.values(), strict=True)):
        name = f"fedfleet/input{index}"
        graph.node.insert(0, helper.make_node("Cast", [name], [value.name], to=value.type.tensor_type.elem_type))
        element = helper.np_dtype_to_tensor_dtype(array.dtype)
        value.CopyFrom(helper.make_tensor_value_info(name, element, ["batch", *array.shape[1:]]))
    graph.output[0].type.tensor_type.ClearField("shape")


def _least_scale(kind: str, point: OperatingPoint | None) -> float:
    """Return the scale for a batch whose outputs are all near 0. A probability needs 1 % of its threshold's size."""
    if kind != "probabilities":
        return abs(point.threshold) if point else 0.0
    return min(1.0, 0.01 / TOLERANCE * math.exp(-abs(point.threshold))) if point else 1.0


def _compare(model: onnx.ModelProto, references: References, least_scale: float) -> None:
    """Compare the outputs before a softmax can hide a difference, and relative to their own scale."""
    content = model.SerializeToString()
    try:
        onnx_file.read_metadata(content)
        session = Session(content, 1)
        results = [session.run(dict(zip(session.inputs, it.values(), strict=True))) for it, _ in references.batches]
    except FLError as err:
        raise TaskError(f"export verification failed: {err.message}", hint=_GRAPH_HINT) from err
    for found, (_, expected) in zip(results, references.batches, strict=True):
        if found.shape != expected.shape:
            problem = f"the ONNX file returns the shape {list(found.shape)}, but the script {list(expected.shape)}"
            raise TaskError(f"export verification failed: {problem}", hint=_GRAPH_HINT)
        error = np.abs(found - expected).max()
        if not error <= TOLERANCE * max(least_scale, np.abs(expected).max()):
            problem = f"the ONNX file differs from the script's model by {error:.2g}"
            hint = _GRAPH_HINT if error > _SIGMOID_ERROR else f'{_GRAPH_HINT}; export tiny probabilities as "logits"'
            raise TaskError(f"export verification failed: {problem}", hint=hint)


def _add_output(graph: onnx.GraphProto, kind: str, shape: tuple[int, ...], output: Output) -> None:
    """Replace the graph's output by the manifest's."""

    def add(operator: str, *inputs: Any, **attributes: Any) -> str:
        names = []
        for given in inputs:
            if not isinstance(given, str):
                graph.initializer.append(numpy_helper.from_array(np.array(given), f"fedfleet/{len(graph.initializer)}"))
            names.append(given if isinstance(given, str) else graph.initializer[-1].name)
        graph.node.append(helper.make_node(operator, names, [f"fedfleet/node{len(graph.node)}"], **attributes))
        return str(graph.node[-1].output[0])

    result = add("Cast", graph.output.pop().name, to=TensorProto.DOUBLE)
    if output.name != "probabilities":
        result = add("Reshape", result, [-1, *output.shape])
    else:
        if not shape or shape[0] == 1:
            second = add("Reshape", result, [-1, 1, *shape[1:]])
            first = add("Mul", second, 0.0) if kind == "logits" else add("Sub", 1.0, second)
            result = add("Concat", first, second, axis=1)
        result = add("Cast", add("Softmax", result, axis=1) if kind == "logits" else result, to=TensorProto.FLOAT)
    element = helper.np_dtype_to_tensor_dtype(np.dtype(output.dtype))
    graph.output.append(helper.make_tensor_value_info(result, element, ["batch", *output.shape]))


def _expected(kind: str, outputs: F64, output: Output) -> F64:
    """Compute in NumPy what ``_add_output`` adds."""
    if output.name != "probabilities":
        return outputs.reshape(-1, *output.shape)
    if outputs.shape[1:2] in ((), (1,)):
        second = outputs.reshape(-1, 1, *outputs.shape[2:])
        outputs = np.concatenate([0 * second if kind == "logits" else 1 - second, second], axis=1)
    if kind == "logits":
        weights = np.exp(outputs - outputs.max(axis=1, keepdims=True))
        return np.asarray(weights / weights.sum(axis=1, keepdims=True))
    if outputs.min() < -TOLERANCE or np.abs(outputs.sum(axis=1) - 1).max() > 1e-3:
        problem = "the probabilities of the script's export are negative, or do not add up to 1"
        raise TaskError(problem, hint='return the function as "logits", or as "predictions" to export it unchanged')
    return outputs
