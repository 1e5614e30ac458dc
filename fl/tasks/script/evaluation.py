"""Turns what a script's ``evaluate`` returned into metrics. The values for single examples go no further.

Shape letters: N examples, C classes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fl.arrays import F64
from fl.errors import FaultError, TaskError
from fl.metrics import decisions, example_parts, pooled, ranking
from fl.tasks.interface import opt_in
from fl.tasks.interface.results import EvaluationResult
from fl.tasks.script.messages import Array, Message, malformed

MAX_METRICS = 1000
MAX_NAME_CHARS = 100
SMALLEST_PROBABILITY = 1e-300
SUM_TOLERANCE = 0.02
"""How far the probabilities of an example may be from a sum of 1. It allows for bfloat16."""

_OF_CLASSES = ("logits", "probabilities", "scores")
_OUTPUTS = (*_OF_CLASSES, "predictions")
_CLASS_ENTRIES = '"labels", and "logits" or "probabilities"'


def metrics_of(message: Message) -> dict[str, Any]:
    """Return a result's metrics, each a number or a pair of numbers; raise a ``TaskError`` if they are invalid."""
    metrics = message.field("metrics", dict)
    _check_names([*metrics, *message.below("above")])
    converted = {name: tuple(value) if isinstance(value, list) else value for name, value in metrics.items()}
    for value in converted.values():
        numbers = value if isinstance(value, tuple) and len(value) == 2 else (value,)
        if not all(type(number) is float for number in numbers):
            raise malformed()
    return converted


def _check_names(names: Sequence[str]) -> None:
    if len(names) > MAX_METRICS or not all(name.isprintable() and len(name) <= MAX_NAME_CHARS for name in names):
        problem = f"the script has over {MAX_METRICS:,} metrics, or a name that is too long or cannot be printed"
        raise TaskError(problem, hint="give each metric a short, fixed name", public=True)


def _values_of(message: Message) -> dict[str, Any]:
    """Return the entries that have a value, or a pair of values, for each example."""
    denominators = message.below("below")
    values: dict[str, Any] = {}
    for name, numerators in message.below("above").items():
        above_N = _vector(numerators, "metrics")
        values[name] = (above_N, _vector(denominators[name], "metrics")) if name in denominators else above_N
    return values


def result_of(message: Message, names: Sequence[str]) -> EvaluationResult:
    """Return the evaluation, with the sums for the pooled metrics ``names``.

    Raises:
        TaskError: If the count is missing, the arrays do not match, or a pooled metric lacks its input.
    """
    metrics = metrics_of(message)
    num_examples = _count(metrics.pop("examples", None), message.arrays)
    if not num_examples:
        return EvaluationResult(0, {})
    returned = metrics | _values_of(message)
    own_metrics, own_sums = opt_in.split_metrics(returned, num_examples, names, message.field("site_means", list))
    derived = [name for name in pooled.derivable(names) if f"{name}/above" not in own_sums]
    classification = [*pooled.of_classes(names), *derived]
    regression = [name for name in names if name in pooled.REGRESSION_METRICS]
    arrays = message.arrays
    means: dict[str, float] = {}
    sums: dict[str, float] = {}
    own_ranking: dict[str, float] = {}
    if _has_classes(arrays):
        scores_NC = _logits(arrays)
        labels_N = _classes(arrays["labels"], scores_NC.shape[1])
        if "scores" in arrays:
            _check_ranking(classification)
        else:
            means |= _classification_means(scores_NC, labels_N, returned.keys())
        if classification:
            sums |= pooled.classification_sums(classification, scores_NC, labels_N)
            own_ranking = ranking.own_values(classification, sums, scores_NC, labels_N)
    elif classification:
        raise _lacks_input(classification[0], _CLASS_ENTRIES)
    if "predictions" in arrays:
        predictions_N = _vector(arrays["predictions"], "predictions")
        targets_N = _vector(arrays["labels"], "labels")
        if "mae" not in returned:
            means["mae"] = example_parts.mean_of("mae", np.abs(predictions_N - targets_N))
        if regression:
            sums |= pooled.regression_sums(predictions_N, targets_N)
    elif regression:
        raise _lacks_input(regression[0], '"labels" and "predictions"')
    means |= own_metrics
    sums |= own_sums
    for name in names:
        if name not in (*classification, *regression) and f"{name}/above" not in sums:
            raise _lacks_input(name, f'"{name}": (numerator, denominator)')
    return EvaluationResult(
        num_examples, means | pooled.values(names, sums) | own_ranking, sums=sums, has_own_scores="scores" in arrays
    )


def num_classes(message: Message) -> int:
    """Return the number of classes of an evaluation, or 0 if it has no examples; raises ``TaskError``."""
    arrays = message.arrays
    if not _count(metrics_of(message).get("examples"), arrays):
        return 0
    if not _has_classes(arrays):
        raise _lacks_input("a metric of classes", _CLASS_ENTRIES)
    return int(_logits(arrays).shape[1])


def _has_classes(arrays: Mapping[str, Array]) -> bool:
    return any(name in arrays for name in _OF_CLASSES)


def _check_ranking(names: Sequence[str]) -> None:
    """Refuse the metrics that need a threshold or a probability, which scores of any scale do not have."""
    allowed = {*pooled.RANKING_METRICS, *(pooled.NEED_COUNTS if decisions.has_threshold() else ())}
    if other := next((name for name in names if name not in allowed), None):
        problem = f"evaluation.metrics has {other}, but the script's scores give only auroc and auprc"
        hint = 'leave it out and set evaluation.threshold_for, or return "logits", such as the scores minus a threshold'
        raise FaultError(problem, hint=hint, public=True, key="evaluation.metrics")


def _count(stated: Any, arrays: Mapping[str, Array]) -> int:
    outputs = [name for name in _OUTPUTS if name in arrays]
    paired = {name for name in arrays if not name.startswith(("above/", "below/"))}
    if paired and not (len(outputs) == 1 and paired == {"labels", *outputs}):
        hint = f'return "labels" and one of {", ".join(_OUTPUTS)}'
        raise TaskError("the script's evaluate does not pair its labels with one output", hint=hint, public=True)
    counts = {float(len(array)) if array.ndim else -1.0 for array in arrays.values()}
    if stated is not None:
        counts.add(stated)
    if not counts:
        hint = 'add "examples": len(dataset) to its result'
        raise TaskError("the script's evaluate does not state its number of examples", hint=hint, public=True)
    count = counts.pop()
    if counts or not (type(count) is float and 0 <= count <= opt_in.MAX_WEIGHT and count.is_integer()):
        hint = "give each array one entry for each example, joined over all batches"
        raise TaskError("the script's evaluate has no single, whole number of examples", hint=hint, public=True)
    return int(count)


def _logits(arrays: Mapping[str, Array]) -> F64:
    """Return a logit for each class. A single value is that of the second of two classes."""
    name = next(name for name in _OF_CLASSES if name in arrays)
    values: F64 = arrays[name].astype(np.float64)
    if values.ndim > 2 or not values.size:
        hint = "for a segmentation, return sums such as those of the Dice score"
        raise TaskError(f"the script's {name} have more axes than examples and classes", hint=hint, public=True)
    values_NC = values.reshape(len(values), -1)
    is_single = values_NC.shape[1] == 1
    if name == "scores" and not is_single:
        hint = 'return one for each example, which is higher for the label 1, or name them "logits"'
        raise TaskError("the script's scores have several values for an example", hint=hint, public=True)
    if name != "probabilities":
        return np.hstack([np.zeros_like(values_NC), values_NC]) if is_single else values_NC
    if is_single:
        values_NC = np.hstack([1 - values_NC, values_NC])
    if (values_NC < 0).any() or (np.abs(values_NC.sum(1) - 1) > SUM_TOLERANCE).any():
        hint = 'if they are logits, name them "logits", or else "scores"'
        raise TaskError("the script's probabilities are not distributions over classes", hint=hint, public=True)
    logits_NC: F64 = np.log(np.maximum(values_NC, SMALLEST_PROBABILITY))
    return logits_NC


def _classes(labels: Array, num_classes: int) -> Array:
    labels_N = _vector(labels, "labels")
    if not np.isin(labels_N, np.arange(num_classes)).all():
        hint = "number the classes from 0, in the order of the model's outputs"
        raise TaskError("the script's labels are not the numbers of its model's classes", hint=hint, public=True)
    return labels_N.astype(np.int64)


def _vector(values: Array, name: str) -> F64:
    if values.size != len(values):
        hint = "return one number for each example, such as its class"
        raise TaskError(f"the script's {name} have several values for an example", hint=hint, public=True)
    return values.astype(np.float64).reshape(-1)


def _classification_means(scores_NC: F64, labels_N: Array, own: Collection[str]) -> dict[str, float]:
    """Return the loss and the accuracy, unless the script has its ``own``."""
    with np.errstate(invalid="ignore"):
        losses_N = np.logaddexp.reduce(scores_NC, axis=1) - scores_NC[np.arange(len(labels_N)), labels_N]
    hits_N = np.where(np.isnan(scores_NC).any(1), np.nan, scores_NC.argmax(1) == labels_N)
    values = {"loss": losses_N, "accuracy": hits_N}
    return {name: example_parts.mean_of(name, values_N) for name, values_N in values.items() if name not in own}


def _lacks_input(metric: str, entries: str) -> TaskError:
    problem = f"evaluation.metrics has {metric}, but the script's evaluate does not return what it needs"
    return FaultError(problem, hint=f"add {entries} to its result", public=True, key="evaluation.metrics")
