"""The part of an export that needs no torch: the graph's interface, the manifest, the self-test and the verification.

An exporter provides a graph, synthetic inputs, and the scores that evaluation computes from them. The file is written
only if onnxruntime gives the same results, both for the whole batch and for single rows.

Shape letters: N rows, C classes.
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import onnx
from onnx import helper

import fl
from fl.arrays import F64
from fl.errors import FLError, TaskError
from fl.metrics.operating_point import OperatingPoint
from fl.predict import selftest
from fl.predict.manifest import KEY, TOKENIZER_KEY, Manifest
from fl.predict.predictor import Predictor
from fl.system.files import write_atomic
from fl.system.text import counted

OPSET = 20

MAX_BYTES = 2_000_000_000
"""Limit on the size of an exported file; a protobuf message cannot exceed 2 GiB."""

TOLERANCE = 1e-5
"""The allowed difference from evaluation. Like rounding errors, it grows with the largest score above 1."""

SELFTEST_ROWS, SELFTEST_BYTES = 8, 1 << 18
"""The size of the stored self-test, which runs at every load. It has at least two rows, however large they are."""

MAX_LOG_ODDS = 80.0
"""The largest threshold that a pair of float32 probabilities can express."""

_OPERATOR_HINT = "use only operators that onnxruntime computes like torch, and that treat each row separately"
GraphInputs = Mapping[str, npt.NDArray[Any]]
_Batch = tuple[GraphInputs, F64 | GraphInputs, F64 | GraphInputs]
"""Graph inputs, their expected outputs, and the scores that scale the tolerance."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Exported:
    """A verified ONNX file.

    Attributes:
        path: The file.
        digest: Its SHA-256, in hexadecimal.
        size_bytes: Its size.
        manifest: Its manifest.
        max_error: The largest absolute difference from evaluation, in probabilities or in the target's unit.
        is_preprocessing_verified: Whether the reference was the task's evaluation, and not only its serving module.
    """

    path: Path
    digest: str
    size_bytes: int
    manifest: Manifest
    max_error: float
    is_preprocessing_verified: bool


def describe(manifest: Manifest) -> Manifest:
    """Return a manifest as prediction will read it, with this release in its lineage.

    Raises:
        ConfigError: If it is invalid, as that of a custom task may be.
    """
    parser = json.loads(json.dumps(manifest.parser, default=str))  # TOML has dates
    lineage = {**manifest.lineage, "fedfleet": fl.__version__}
    return Manifest.from_json(dataclasses.replace(manifest, parser=parser, lineage=lineage).to_json())


def with_operating_point(manifest: Manifest, point: OperatingPoint | None) -> Manifest:
    """Add a model's threshold to the manifest of its graph.

    Raises:
        TaskError: If prediction could not apply it, because a file without it would give other labels than the test.
    """
    if point is None:
        return manifest
    if len(manifest.classes) != 2 or manifest.is_multilabel:
        raise TaskError(
            "the model has a threshold, but its export does not choose one of two classes",
            hint="name the two classes in the export's classes, and return their logits",
        )
    manifest = dataclasses.replace(manifest, operating_point=point)
    if manifest.has_probabilities and abs(point.threshold) > MAX_LOG_ODDS:
        raise TaskError(
            f"the model's threshold has the log odds {point.threshold:.3g}, which no probability can express",
            hint="if training diverged, train again with a lower training.learning_rate",
        )
    return manifest


def expected_outputs(scores: F64, manifest: Manifest, rows: int) -> F64:
    """Convert logits or predictions to the graph's output.

    Raises:
        TaskError: If they have the wrong shape, or are not finite.
    """
    shapes = [(rows, len(manifest.classes))] if manifest.classes else [(rows,), (rows, 1)]
    if rows < 2:
        raise TaskError(f"the serving module has {rows} example, but needs at least 2")
    if scores.shape not in shapes:
        raise TaskError(
            f"the model's output for {counted(rows, 'row')} has the "
            f"shape {list(scores.shape)}, but must be {list(shapes[0])}",
            hint="a serving module returns one logit for each of its classes, or one value if it has no classes",
        )
    if not np.isfinite(scores).all():
        raise TaskError(
            "cannot export this model: its outputs are not finite",
            hint="if training diverged, train again with a lower training.learning_rate",
        )
    if not manifest.classes:
        return scores.reshape(rows)
    weights_NC = np.exp(scores - scores.max(axis=1, keepdims=True))
    probabilities_NC: F64 = weights_NC / weights_NC.sum(axis=1, keepdims=True)
    return probabilities_NC


def selftest_inputs(inputs: GraphInputs) -> GraphInputs:
    """Return the first rows of the synthetic inputs, which the file stores."""
    row_bytes = sum(values[0].nbytes for values in inputs.values())
    rows = min(max(2, SELFTEST_BYTES // row_bytes), SELFTEST_ROWS)
    return {name: values[:rows] for name, values in inputs.items()}


def name_inputs_and_outputs(
    graph: onnx.GraphProto, inputs: Sequence[str], outputs: Sequence[str], *, stack: bool
) -> None:
    """Name a graph's inputs and outputs. With ``stack``, its only input has the inputs as columns."""
    while not set(inputs).isdisjoint(outputs):
        outputs = [f"{name}_" for name in outputs]
    if stack:
        _split_input(graph, len(inputs))
    _rename(graph, inputs, outputs)


def strip(message: Any) -> None:
    """Remove all comments and metadata, in which the exporter records stack traces with local paths."""
    for field, value in message.ListFields() if not isinstance(message, onnx.TensorProto) else ():
        if field.message_type:
            for child in [value] if hasattr(value, "ListFields") else value:
                strip(child)
    for name in set(message.DESCRIPTOR.fields_by_name) & {"doc_string", "metadata_props", "value_info"}:
        message.ClearField(name)


def serialise(
    model: onnx.ModelProto,
    manifest: Manifest,
    inputs: GraphInputs,
    expected: F64 | GraphInputs,
    *,
    tokenizer: str | None = None,
) -> bytes:
    """Add the manifest and the self-test to a graph, and return the file's content.

    Raises:
        TaskError: If the file would be too large.
    """
    outputs = _named(expected, manifest)
    rows = min(len(values) for part in (inputs, outputs) for values in selftest_inputs(part).values())
    stored = [{name: values[:rows] for name, values in part.items()} for part in (inputs, outputs)]
    metadata = {KEY: manifest.to_json(), **selftest.encode(*stored)}
    for key, value in (metadata | ({} if tokenizer is None else {TOKENIZER_KEY: tokenizer})).items():
        model.metadata_props.add(key=key, value=value)
    check_size(model.ByteSize())
    return bytes(model.SerializeToString(deterministic=True))


def _named(values: F64 | GraphInputs, manifest: Manifest) -> GraphInputs:
    return values if isinstance(values, Mapping) else {manifest.output_name: values}


def write_verified(
    content: bytes, out: Path, batches: Sequence[_Batch], *, is_preprocessing_verified: bool
) -> Exported:
    """Load a file as prediction does, compare its outputs with each batch's, and replace ``out`` atomically.

    Raises:
        TaskError: If the file fails its verification.
        StorageError: If it cannot be written.
    """
    try:
        predictor = Predictor(content)
        max_error = max(_verify(predictor, batch) for batch in batches)
    except TaskError:
        raise
    except FLError as err:  # its hint is to export again, which would fail in the same way
        raise TaskError(f"export verification failed: {err.message}", hint=_OPERATOR_HINT) from err
    write_atomic(out, content)
    return Exported(
        path=out,
        digest=predictor.digest,
        size_bytes=len(content),
        manifest=predictor.manifest,
        max_error=max_error,
        is_preprocessing_verified=is_preprocessing_verified,
    )


def check_size(size_bytes: int) -> None:
    """Refuse a model that does not fit into one ONNX file.

    Raises:
        TaskError: With the size.
    """
    if size_bytes > MAX_BYTES:
        raise TaskError(
            f"cannot export this model: it has {size_bytes / 1e9:.2f} GB, but an ONNX file is limited to 2 GB",
            hint="train a smaller model, or use fl model download and fl.load_model",
        )


def _verify(predictor: Predictor, batch: _Batch) -> float:
    """Compare the file with evaluation, on the whole batch and on each row alone. Return the largest difference."""
    inputs, expected, scores = (_named(part, predictor.manifest) for part in batch)
    together, count = predictor.run(inputs), len(next(iter(inputs.values())))
    rows = [predictor.run({name: values[row : row + 1] for name, values in inputs.items()}) for row in range(count)]
    alone = {name: np.concatenate([row[name] for row in rows]) for name in expected}
    return max(
        compare(found[name], expected[name], scores[name], what, hint)
        for found, what, hint in (
            (together, "the ONNX file", _OPERATOR_HINT),
            (alone, "a row on its own", "a row's output must not depend on the other rows"),
        )
        for name in expected
    )


def compare(found: npt.NDArray[Any], expected: F64, scores: F64, what: str, hint: str) -> float:
    """Return the largest difference from the expected outputs, or raise if a row exceeds its limit."""
    if found.shape != expected.shape:
        raise TaskError(f"{what} returns the shape {list(found.shape)}, but evaluation {list(expected.shape)}")
    errors_N = np.abs(found - expected).reshape(len(expected), -1).max(axis=1)
    # A prediction near 0 can be the difference of large terms, so the largest prediction sets the limit.
    scale = np.abs(scores).max(axis=1 if expected.ndim == 2 else None)
    if not (errors_N <= TOLERANCE * np.maximum(1.0, scale)).all():
        raise TaskError(
            f"export verification failed: {what} differs from the task's evaluation by {errors_N.max():.2g}", hint=hint
        )
    return float(errors_N.max())


def _split_input(graph: onnx.GraphProto, count: int) -> None:
    """Replace the only input, of shape ``(N, count)``, by one input per column."""
    names = [f"column/{index}" for index in range(count)]
    nodes = [helper.make_node("Unsqueeze", [name, "column/axis"], [f"{name}/2d"]) for name in names]
    nodes.append(helper.make_node("Concat", [f"{name}/2d" for name in names], [graph.input.pop().name], axis=1))
    for position, node in enumerate(nodes):
        graph.node.insert(position, node)
    graph.initializer.append(helper.make_tensor("column/axis", onnx.TensorProto.INT64, [1], [1]))
    graph.input.extend(helper.make_tensor_value_info(name, onnx.TensorProto.DOUBLE, ["batch"]) for name in names)


def _rename(graph: onnx.GraphProto, inputs: Sequence[str], outputs: Sequence[str]) -> None:
    """Name the inputs and outputs, and prefix all other values, so that any column name is allowed."""
    prefix = "_"
    while any(name.startswith(prefix) for name in (*inputs, *outputs)):
        prefix += "_"
    names = {"": ""}  # the empty name is an omitted optional input
    names |= {value.name: name for value, name in zip(graph.input, inputs, strict=True)}
    names |= {value.name: name for value, name in zip(graph.output, outputs, strict=True)}
    graphs = [graph]
    for current in graphs:
        values: list[Any] = [*current.input, *current.output, *current.initializer]
        for value in values:
            value.name = names.get(value.name, prefix + value.name)
        for node in current.node:
            node.input[:] = [names.get(name, prefix + name) for name in node.input]
            node.output[:] = [names.get(name, prefix + name) for name in node.output]
            graphs += [attribute.g for attribute in node.attribute if attribute.HasField("g")]
