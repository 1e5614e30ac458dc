"""Small real model artifacts, built with onnx.helper in milliseconds and without torch.

The default model of ``tabular_artifact`` has the inputs ``age`` (a number) and ``ward`` (a category) and the classes 0
and 1. ``ROW`` is a valid request for it, and ``expected`` computes its probabilities with NumPy.
"""

from pathlib import Path

import numpy as np
from onnx import TensorProto, helper, numpy_helper

from fl.predict import selftest
from fl.predict.manifest import KEY, TOKENIZER_KEY, Input, Manifest

INPUTS = (Input(name="age", kind="number"), Input(name="ward", kind="category", values=("surgery", "medicine")))
WEIGHTS, BIAS = (0.05, 0.5), -3.0
ROW = {"age": [61.0], "ward": ["surgery"]}


def expected(*columns, weights=WEIGHTS, bias=BIAS):
    """The probabilities of two classes, shape (N, 2), for columns of graph inputs (a category is its index)."""
    positive = 1 / (1 + np.exp(-(np.nan_to_num(np.column_stack(columns)) @ np.array(weights) + bias)))
    return np.column_stack([1 - positive, positive])


def tabular_artifact(
    path,
    *,
    inputs=INPUTS,
    weights=None,
    bias=BIAS,
    classes=(0, 1),
    broken=None,
    parser=None,
    lineage=None,
    size_bytes=0,
):
    """Write a linear model, in which a missing value counts as 0, and return its path.

    Args:
        path: The file; its directory is created.
        inputs: Numbers, categories, dates and yes/no values.
        weights: One per input. Other weights or another bias give another digest and other predictions.
        bias: Added to the score. The logit of class k is k times the score.
        classes: Empty for a regression, whose value is the score.
        broken: "selftest" fails to load. "nonfinite" passes its self-test, but returns NaN if the first input exceeds
            1, as in ROW. "error" passes it too, but then fails in onnxruntime.
        parser: The manifest's parser settings.
        lineage: The manifest's lineage.
        size_bytes: Padding that makes the file larger, for transfers.
    """
    weights = np.resize(WEIGHTS, len(inputs)) if weights is None else np.array(weights, np.float64)
    nodes = [helper.make_node("Unsqueeze", [spec.name, "_axis"], [f"_{n}"]) for n, spec in enumerate(inputs)]
    nodes += [
        helper.make_node("Concat", [f"_{n}" for n in range(len(inputs))], ["_raw"], axis=1),
        helper.make_node("IsNaN", ["_raw"], ["_is_missing"]),
        helper.make_node("Where", ["_is_missing", "_zero", "_raw"], ["_filled"]),
        helper.make_node("Mul", ["_filled", "_weights"], ["_terms"]),
        helper.make_node("ReduceSum", ["_terms", "_axis"], ["_sum"]),
    ]
    constants = {"_axis": np.array([1]), "_zero": np.array(0.0), "_weights": weights, "_bias": np.array(float(bias))}
    if broken in ("nonfinite", "error"):
        constants |= {"_one": np.array(1.0), "_biases": np.array([bias, np.nan][: 1 + (broken == "nonfinite")], float)}
        del constants["_bias"]
        nodes += [
            helper.make_node("Greater", ["_0", "_one"], ["_is_large"]),
            helper.make_node("Cast", ["_is_large"], ["_index"], to=TensorProto.INT64),
            helper.make_node("Gather", ["_biases", "_index"], ["_bias"]),
        ]
    nodes.append(helper.make_node("Add", ["_sum", "_bias"], ["_score"]))
    samples = {spec.name: np.array([0.0, 1.0, n % 2]) for n, spec in enumerate(inputs)}
    scores = np.column_stack(list(samples.values())) @ weights + bias + 5 * (broken == "selftest")
    manifest = Manifest(
        task="tabular", inputs=tuple(inputs), target="ill", classes=classes, parser=parser or {}, lineage=lineage or {}
    )
    shapes = {spec.name: (TensorProto.DOUBLE, ["N"]) for spec in inputs}
    metadata = {"padding": np.random.default_rng(0).bytes(size_bytes // 2).hex()} if size_bytes else {}
    return _write(path, manifest, shapes, nodes, constants, samples, scores, metadata)


def mean_artifact(path, spec, *, classes=(), parser=None):
    """Write a model of one image or tensor, whose score is the mean of its values."""
    nodes = [
        helper.make_node("Cast", [spec.name], ["_double"], to=TensorProto.DOUBLE),
        helper.make_node("Flatten", ["_double"], ["_flat"]),
        helper.make_node("ReduceMean", ["_flat", "_axis"], ["_score"]),
    ]
    samples = {spec.name: np.stack([np.zeros(spec.shape, spec.dtype), np.ones(spec.shape, spec.dtype)])}
    shapes = {spec.name: (helper.np_dtype_to_tensor_dtype(np.dtype(spec.dtype)), ["N", *spec.shape])}
    manifest = Manifest(task="images", inputs=(spec,), classes=classes, parser=parser or {})
    return _write(path, manifest, shapes, nodes, {"_axis": np.array([1])}, samples, np.array([0.0, 1.0]), {})


def text_artifact(path, *, classes=(), max_tokens=4):
    """Write a model of the input ``text``. Its score is the mean token ID: "good" is 1, "bad" 2, "café" 3, others 0.

    The graph ignores the attention mask, so padding would change its result.
    """
    from tokenizers import Tokenizer, models, pre_tokenizers

    tokenizer = Tokenizer(models.WordLevel({"?": 0, "good": 1, "bad": 2, "café": 3}, unk_token="?"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    nodes = [
        helper.make_node("Cast", ["input_ids"], ["_double"], to=TensorProto.DOUBLE),
        helper.make_node("ReduceMean", ["_double", "_axis"], ["_score"]),
    ]
    samples = {"input_ids": np.array([[1, 2], [3, 0]]), "attention_mask": np.array([[1, 1], [1, 0]])}
    shapes = dict.fromkeys(samples, (TensorProto.INT64, ["N", "T"]))
    inputs = (Input(name="text", kind="text"),)
    manifest = Manifest(task="text", inputs=inputs, target="label", classes=classes, parser={"max_tokens": max_tokens})
    metadata = {TOKENIZER_KEY: tokenizer.to_str()}
    return _write(path, manifest, shapes, nodes, {"_axis": np.array([1])}, samples, np.array([1.5, 3.0]), metadata)


def _write(path, manifest, shapes, nodes, constants, samples, scores, metadata):
    """Add the output to a graph that computes ``_score``, shape (N, 1), and write the artifact."""
    if manifest.classes:
        steps = np.arange(len(manifest.classes), dtype=np.float64)
        constants = constants | {"_steps": steps}
        nodes = [
            *nodes,
            helper.make_node("Mul", ["_score", "_steps"], ["_logits"]),
            helper.make_node("Softmax", ["_logits"], ["_softmax"], axis=1),
            helper.make_node("Cast", ["_softmax"], ["probabilities"], to=TensorProto.FLOAT),
        ]
        output = helper.make_tensor_value_info("probabilities", TensorProto.FLOAT, ["N", len(steps)])
        logits = scores[:, None] * steps
        powers = np.exp(logits - logits.max(axis=1, keepdims=True))
        results = {"probabilities": powers / powers.sum(axis=1, keepdims=True)}
    else:
        nodes = [*nodes, helper.make_node("Squeeze", ["_score", "_axis"], ["value"])]
        output, results = helper.make_tensor_value_info("value", TensorProto.DOUBLE, ["N"]), {"value": scores}
    graph = helper.make_graph(
        nodes,
        "model",
        [helper.make_tensor_value_info(name, *form) for name, form in shapes.items()],
        [output],
        [numpy_helper.from_array(values, name) for name, values in constants.items()],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 20)], ir_version=10)
    helper.set_model_props(model, {KEY: manifest.to_json(), **selftest.encode(samples, results), **metadata})
    path = Path(path)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(model.SerializeToString())
    return path
