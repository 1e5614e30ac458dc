"""Writes a trained model as one ONNX file with its preprocessing, manifest and self-test, and verifies the file.

The verification has two independent paths from the same synthetic records. One is the task's evaluation: its dataset,
its model in torch, and ``Task.predictions``. The other is prediction: the request parser, and the finished file in
onnxruntime. ``fl.tasks.export_file`` writes the file only if they agree.
"""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import nn
from torch.utils.data import Dataset, default_collate

from fl import seeding
from fl.arrays import F64, Arrays
from fl.data import data_warnings
from fl.errors import FLError, TaskError
from fl.predict.encoding import Encoder
from fl.predict.manifest import Input, Manifest
from fl.predict.schema import SCALAR_KINDS, TOKEN_INPUTS, Schema
from fl.system._formatting import one_line
from fl.tasks import export_file, onnx_graph
from fl.tasks.base import Task
from fl.tasks.export_file import Exported as Exported
from fl.tasks.export_file import GraphInputs
from fl.tasks.serving import ServingModule
from fl.tasks.trainer.determinism import deterministic
from fl.tasks.trainer.parameters import load_model

_RANDOM_ROWS = 32


def export_task(task: Task, arrays: Arrays, out: Path, *, name: str, lineage: Mapping[str, Any]) -> Exported:
    """Export a task's model, and replace ``out`` atomically. No site's data is read.

    The same arguments give the same bytes, with the same libraries on the same kind of CPU.

    Args:
        task: The task, with the options of the run and those in the model's header.
        arrays: The trained parameters.
        out: The ONNX file.
        name: The task's name in the run file.
        lineage: The manifest's lineage.

    Raises:
        InputError: If the model cannot be exported, or the file fails its verification.
        StorageError: If the file cannot be written.
    """
    task.check_export()
    with deterministic(0, torch.device("cpu"), cpu_threads=1), torch.no_grad():
        try:
            serving = task.serving_module(load_model(task, arrays).eval())
            serving.module.eval()
            manifest = _manifest(serving, name, lineage)
            inputs, scores = _reference(task, arrays, serving, manifest)
        except FLError:
            raise
        except Exception as err:  # a custom task may raise anything
            reason = one_line(f"{type(err).__name__}: {err}", 300)
            raise TaskError(
                f"the task {name} failed during the export: {reason}",
                hint="check its serving_module; fl --verbose shows the traceback",
            ) from err
        expected = export_file.expected_outputs(scores, manifest, len(next(iter(inputs.values()))))
        content = _serialise(serving, manifest, inputs, expected, scores)
    has_examples = serving.examples is not None
    return export_file.write_verified(content, out, inputs, expected, scores, is_preprocessing_verified=has_examples)


def _manifest(serving: ServingModule, name: str, lineage: Mapping[str, Any]) -> Manifest:
    if serving.stack_inputs and (other := next((it for it in serving.inputs if it.kind not in SCALAR_KINDS), None)):
        raise TaskError(f"the serving module has stack_inputs, but its input {other.name} is not a column")
    manifest = Manifest(
        task=name,
        inputs=tuple(serving.inputs),
        target=serving.target,
        classes=tuple(serving.classes),
        parser=dict(serving.parser),
        lineage=dict(lineage),
    )
    return export_file.describe(manifest)


def _reference(task: Task, arrays: Arrays, serving: ServingModule, manifest: Manifest) -> tuple[GraphInputs, F64]:
    """Return synthetic graph inputs, and the logits or predictions that torch computes for the same records."""
    encoder = Encoder(Schema(manifest), serving.tokenizer)
    if serving.examples is None:
        generator = seeding.generator(0, "export", "inputs")
        inputs = {spec.name: _random(spec, generator) for spec in manifest.inputs}
        return inputs, serving.module(*onnx_graph.arguments(inputs, stack=serving.stack_inputs)).double().numpy()
    with tempfile.TemporaryDirectory() as directory, data_warnings.collect():  # warnings about synthetic data
        columns, dataset = serving.examples(Path(directory))
        # A second copy of the model, because serving_module may have modified the first.
        return encoder.encode(columns), _evaluate(task, load_model(task, arrays).float().eval(), dataset)


def _random(spec: Input, generator: np.random.Generator) -> npt.NDArray[Any]:
    shape = (_RANDOM_ROWS, *spec.shape)
    if spec.kind == "text":
        raise TaskError(f"the input {spec.name} is a text, so the serving module needs examples")
    levels = {"category": len(spec.values) + 1, "yes_no": 2, "image": 256}.get(spec.kind)
    is_real = levels is None and np.dtype(spec.dtype).kind == "f"
    values = generator.normal(size=shape) if is_real else generator.integers(0, levels or 2, shape)
    if spec.kind not in SCALAR_KINDS:
        return values.astype(spec.dtype)
    return np.where(spec.is_optional & (generator.random(shape) < 0.2), np.nan, values)


def _evaluate(task: Task, model: nn.Module, dataset: Dataset[Any]) -> F64:
    """Return ``Task.predictions`` of a dataset. As in evaluation, the outputs are the model's last during ``loss``."""
    inputs, targets = default_collate([dataset[row] for row in range(len(dataset))])  # type: ignore[arg-type]
    outputs: list[Any] = []
    model.register_forward_hook(lambda _module, _inputs, result: outputs.append(result))
    task.loss(model, inputs, targets)
    return task.predictions(outputs[-1] if outputs else model(inputs), targets)[0].double().numpy()


def _serialise(serving: ServingModule, manifest: Manifest, inputs: GraphInputs, expected: F64, scores: F64) -> bytes:
    has_text = any(spec.kind == "text" for spec in manifest.inputs)
    module = onnx_graph.WithOutput(serving.module, is_classifier=bool(manifest.classes)).eval()
    # Before tracing, so that a mistake in the module is not blamed on ONNX.
    try:
        direct = module(onnx_graph.arguments(inputs, stack=serving.stack_inputs)).numpy()
    except Exception as err:
        raise TaskError(f"the serving module fails on its examples: {one_line(str(err), 300)}") from err
    hint = "make its preprocessing equal to that of evaluation_data"
    export_file.compare(direct, expected, scores, "the serving module", hint)
    stored = export_file.selftest_inputs(inputs)
    model = onnx_graph.convert(module, stored, sequences=TOKEN_INPUTS if has_text else (), stack=serving.stack_inputs)
    return export_file.serialise(model, manifest, inputs, expected, tokenizer=serving.tokenizer if has_text else None)
