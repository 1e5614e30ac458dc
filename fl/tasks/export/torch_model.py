"""Writes a trained model as one ONNX file with its preprocessing, manifest and self-test, and verifies the file.

The verification has two independent paths from the same synthetic records. One is the task's evaluation: its dataset,
its model in torch, and ``Task.predictions``. The other is prediction: the request parser, and the finished file in
onnxruntime. ``fl.tasks.export.export_file`` writes the file only if they agree.
"""

from __future__ import annotations

import dataclasses
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import Dataset

from fl import console
from fl.arrays import Arrays
from fl.data import data_warnings
from fl.errors import FLError, TaskError
from fl.metrics.operating_point import OperatingPoint
from fl.predict.encoding import Encoder
from fl.predict.manifest import Manifest
from fl.predict.schema import SCALAR_KINDS, TOKEN_INPUTS, Schema
from fl.system.error_details import (
    OnnxRuntimeFailure,
    detail_of,
)
from fl.system.text import one_line
from fl.tasks.base import Task
from fl.tasks.data import batches
from fl.tasks.data.loading.dtypes import Converter
from fl.tasks.data.loading.loaders import adapt
from fl.tasks.data.loading.structure import call_model
from fl.tasks.export import export_file, onnx_graph
from fl.tasks.export.export_file import Exported
from fl.tasks.export.inputs import ExampleModule, Reference, other_lengths, synthetic_references, widened
from fl.tasks.export.outputs import WithOutputs
from fl.tasks.export.serving import ServingModule
from fl.tasks.runtime.determinism import deterministic
from fl.tasks.trainer.output_capture import loss_and_outputs
from fl.tasks.trainer.parameters import load_model


def export_task(
    task: Task, arrays: Arrays, out: Path, *, name: str, lineage: Mapping[str, Any], point: OperatingPoint | None = None
) -> Exported:
    """Export a task's model, and replace ``out`` atomically. No site's data is read.

    The same arguments give the same bytes, with the same libraries on the same kind of CPU.

    Args:
        task: The task, with the options of the run and those in the model's header.
        arrays: The trained parameters.
        out: The ONNX file.
        name: The task's name in the run file.
        lineage: The manifest's lineage.
        point: The model's operating point.

    Raises:
        InputError: If the model cannot be exported, or the file fails its verification.
        StorageError: If the file cannot be written.
    """
    task.check_export()
    return export(task, task.serving_module, arrays, out, name, lineage, point)


def export(
    task: Task,
    describe: Callable[[nn.Module], ServingModule],
    arrays: Arrays,
    out: Path,
    name: str,
    lineage: Mapping[str, Any],
    point: OperatingPoint | None = None,
) -> Exported:
    with deterministic(0, torch.device("cpu"), cpu_threads=1), torch.no_grad():
        try:
            serving = describe(load_model(task, arrays).eval())
            serving.module.eval()
            manifest = _manifest(serving, name, lineage)
            references = _references(task, arrays, serving, manifest)
        except FLError:
            raise
        except Exception as err:  # a custom task may raise anything
            reason = one_line(f"{type(err).__name__}: {err}", 300)
            raise TaskError(
                f"the task {name} failed during the export: {reason}",
                hint="check its serving_module or example; fl --verbose shows the traceback",
            ) from err
        is_probability = point is not None and getattr(task, "_binary_outputs", "") == "probabilities"
        if not is_probability:
            serving = _matching_loss(task, serving, references[0][1])
        manifest = dataclasses.replace(_manifest(serving, name, lineage), is_multilabel=serving.is_multilabel)
        manifest = export_file.with_operating_point(manifest, point)
        return _write_simplest(serving, manifest, references, out, is_probability=is_probability)


def _matching_loss(task: Task, serving: ServingModule, result: Any) -> ServingModule:
    """Avoid a softmax over outputs that ``from_datasets`` trained with binary cross entropy."""
    if not (serving.classes and (kind := getattr(task, "_binary_outputs", ""))):
        return serving
    if kind == "probabilities":
        console.warn("a model trained with BCELoss returns probabilities, so they are exported without classes")
        return dataclasses.replace(serving, classes=(), is_multilabel=False)
    logits = result["logits"] if isinstance(result, Mapping) else result
    is_one_logit = len(serving.classes) == 2 and logits.shape[1:2] in ((), (1,))
    return dataclasses.replace(serving, is_multilabel=not is_one_logit)


def _write_simplest(
    serving: ServingModule, manifest: Manifest, references: list[Reference], out: Path, *, is_probability: bool
) -> Exported:
    """Write the file. If that fails, give up what was only inferred from an example: float64, or variable lengths."""
    try:
        return _write(serving, manifest, references, out, is_probability=is_probability)
    except TaskError as err:
        if not isinstance(module := serving.module, ExampleModule):
            raise
        if module.dtype == torch.float64 and detail_of(err.__cause__, OnnxRuntimeFailure) is not None:
            module.float()
            change = "computes in float32, because onnxruntime lacks one of its operators in float64"
        elif module.has_guessed_axes and len(references) > 1:
            manifest = dataclasses.replace(manifest, inputs=module.describe(False))
            references = synthetic_references(module, manifest.inputs, stack=False)
            change = "accepts only the length of its example, because torch cannot export it for other lengths"
        else:
            raise
    exported = _write_simplest(serving, manifest, references, out, is_probability=is_probability)
    console.warn(f"the exported model {change}")
    return exported


def _manifest(serving: ServingModule, name: str, lineage: Mapping[str, Any]) -> Manifest:
    if serving.stack_inputs and (other := next((it for it in serving.inputs if it.kind not in SCALAR_KINDS), None)):
        raise TaskError(f"the serving module has stack_inputs, but its input {other.name} is not a column")
    if serving.is_multilabel and not serving.classes:
        raise TaskError("is_multilabel is set, but there are no classes", hint="name the labels in classes")
    manifest = Manifest(
        task=name,
        inputs=tuple(serving.inputs),
        target=serving.target,
        classes=tuple(serving.classes),
        parser=dict(serving.parser),
        lineage=dict(lineage),
    )
    return export_file.describe(manifest)


def _references(task: Task, arrays: Arrays, serving: ServingModule, manifest: Manifest) -> list[Reference]:
    """Return batches of synthetic graph inputs, and what torch computes for the same records."""
    encoder, stack = Encoder(Schema(manifest), serving.tokenizer), serving.stack_inputs
    if serving.examples is None:
        return synthetic_references(serving.module, manifest.inputs, stack=stack)
    with tempfile.TemporaryDirectory() as directory, data_warnings.collect():  # warnings about synthetic data
        columns, dataset = serving.examples(Path(directory))
        inputs = encoder.encode(columns)
        try:
            direct = serving.module(*onnx_graph.arguments(inputs, stack=stack))
        except Exception as err:
            raise TaskError(f"the serving module fails on its examples: {one_line(str(err), 300)}") from err
        # A second copy of the model, because serving_module may have modified the first.
        evaluated = _evaluate(task, widened(load_model(task, arrays)).eval(), dataset, direct)
    return [(inputs, evaluated), *other_lengths(serving.module, manifest.inputs, inputs)]


def _evaluate(task: Task, model: nn.Module, dataset: Dataset[Any], like: Any) -> Any:
    """Return ``Task.predictions`` of a dataset. As in evaluation, the outputs are the model's during ``loss``.

    Metrics need one flat tensor, so the outputs themselves are returned if only they have the structure of ``like``.
    """
    dataset = adapt(task, dataset)
    inputs, targets = next(batches.batches(dataset, len(dataset)))  # type: ignore[arg-type]
    convert = Converter(model)
    _, result = convert.attempt(lambda: loss_and_outputs(task.loss, model, *convert((inputs, targets))))
    if result is None:
        result = call_model(model, convert(inputs))
    if not isinstance(like, torch.Tensor) or hasattr(task, "_held_data"):  # from_datasets exports the outputs
        return result
    predictions = task.predictions(result, targets)[0]
    is_flattened = getattr(predictions, "shape", ())[:1] != like.shape[:1]
    return result if is_flattened else predictions


def _write(
    serving: ServingModule, manifest: Manifest, references: list[Reference], out: Path, *, is_probability: bool
) -> Exported:
    num_classes = len(manifest.classes)
    module = WithOutputs(serving.module, num_classes, serving.is_multilabel, references, is_probability=is_probability)
    manifest = dataclasses.replace(manifest, outputs=module.eval().specs)
    checks = [(inputs, *module.expected(result)) for inputs, result in references]
    (inputs, expected, scores), stack = checks[0], serving.stack_inputs
    # Before tracing, so that a mistake in the module is not blamed on ONNX.
    direct = module.convert(serving.module(*onnx_graph.arguments(inputs, stack=stack)))
    hint = "make its preprocessing equal to that of evaluation_data"
    hint = hint if serving.examples else "the model must draw no random numbers in evaluation mode"
    if list(direct) != list(expected):
        raise TaskError(f"the serving module returns {', '.join(direct)}, but evaluation {', '.join(expected)}")
    for name, values in direct.items():
        export_file.compare(values.numpy(), expected[name], scores[name], "the serving module", hint)
    has_text = any(spec.kind == "text" for spec in manifest.inputs)
    axes = {it.name: [axis for axis, size in enumerate((-1, *it.shape)) if size == -1] for it in manifest.inputs}
    axes |= {name: [0, 1] for name in TOKEN_INPUTS if has_text}
    model = onnx_graph.trace_module(module, export_file.selftest_inputs(inputs), axes, list(expected), stack=stack)
    content = export_file.serialise(
        model, manifest, inputs, expected, tokenizer=serving.tokenizer if has_text else None
    )
    return export_file.write_verified(content, out, checks, is_preprocessing_verified=serving.examples is not None)
