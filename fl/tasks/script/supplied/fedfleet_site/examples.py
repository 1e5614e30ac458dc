"""Splits a library's loss of a batch into the parts of its examples, so that sites can pool it exactly.

A split counts only if it adds up to the library's own number. The first candidates are cheap; failing those, each
example is evaluated alone. A loss that not even this reproduces, such as a contrastive one, has no intervals.

Shape letters: B examples of a batch, N all examples, C classes.
"""

from __future__ import annotations

import collections.abc
import math
from typing import Any, Callable, Iterator, Mapping, NamedTuple, Sequence

import numpy as np

from . import api
from .evaluation import SiteMean

_TOLERANCE = 2e-4
_IGNORED_LABEL = -100


class Split(NamedTuple):
    """A loss for each example, as a numerator and a denominator, such as its number of tokens."""

    above_B: Any
    below_B: Any
    outputs: Mapping[str, Any] = {}
    """``labels``, and ``logits`` or ``predictions``, if each example has one label."""
    tolerance: float = _TOLERANCE

    @classmethod
    def unknown(cls, size: int, outputs: Mapping[str, Any]) -> Split:
        """Return a split that has only outputs."""
        return cls(np.full(size, math.nan), np.ones(size), outputs)

    def gives(self, loss: float) -> bool:
        """Whether the parts add up to a batch's loss. That of a batch without tokens is not a number."""
        total = float(np.sum(self.below_B))
        if not total or not math.isfinite(loss):
            return not total or not np.isfinite(self.above_B).all()
        return abs(float(np.sum(self.above_B)) / total - loss) <= self.tolerance * abs(loss) + 1e-7


class Example(NamedTuple):
    """One example's part of an evaluation."""

    above: float
    below: float
    is_exact: bool
    outputs: Mapping[str, Any]


def _leaves(batch: Any) -> Iterator[Any]:
    if isinstance(batch, collections.abc.Mapping):
        batch = list(batch.values())
    if isinstance(batch, (list, tuple)):
        for part in batch:
            yield from _leaves(part)
    elif batch is not None:
        yield batch


def size_of(batch: Any) -> int | None:
    """Return the number of examples in a batch, from its first array."""
    if hasattr(batch, "num_graphs"):
        return int(batch.num_graphs)
    return next((int(leaf.shape[0]) for leaf in _leaves(batch) if len(getattr(leaf, "shape", ()))), None)


def part_of(batch: Any, start: int, stop: int, size: int) -> Any:
    """Return some examples of a batch that has ``size``."""
    if isinstance(batch, collections.abc.Mapping):
        return {name: part_of(part, start, stop, size) for name, part in batch.items()}
    if isinstance(batch, (list, tuple)):
        if len(batch) == size and not any(_has_rows(leaf, size) for leaf in _leaves(batch)):
            return batch[start:stop]
        pieces = [part_of(part, start, stop, size) for part in batch]
        return type(batch)(*pieces) if hasattr(batch, "_fields") else type(batch)(pieces)
    return batch[start:stop] if _has_rows(batch, size) else batch


def _has_rows(value: Any, size: int) -> bool:
    return tuple(getattr(value, "shape", ()))[:1] == (size,)


def as_array(value: Any) -> Any:
    """Return a tensor of any library as an array of NumPy."""
    if api.is_tensor(value):
        value = value.detach().cpu()
        return (value.double() if value.is_floating_point() else value).numpy()
    return np.asarray(value)


def token_counts(labels: Any, size: int, ignored: int = _IGNORED_LABEL) -> list[Any]:
    """Return the ways in which a loss may count an example's tokens: with a shift by one, and without."""
    if len(getattr(labels, "shape", ())) != 2 or labels.shape[0] != size or api.is_floating(labels):
        return []
    is_counted_BT = as_array(labels) != ignored
    return [is_counted_BT[:, 1:].sum(1), is_counted_BT.sum(1)]


class Splitter:
    """Splits the batches of one evaluation."""

    def __init__(self) -> None:
        self._may_try_alone = True

    def split(
        self,
        size: int,
        loss: float | None,
        candidates: list[Split],
        loss_alone: Callable[[int], float],
        counts: Sequence[Any] = (),
    ) -> list[Example]:
        """Return the examples of a batch.

        Args:
            size: The number of examples.
            loss: The library's loss, if it has one.
            candidates: Splits that may give it, and that have the outputs.
            loss_alone: Returns the loss of one example, by its index.
            counts: Further denominators that the loss may have.
        """
        outputs = candidates[0].outputs if len(candidates) == 1 else {}
        if loss is None:
            return _examples(Split.unknown(size, outputs)._replace(below_B=np.zeros(size)), is_exact=False)
        for candidate in candidates:
            for below_B in (candidate.below_B, *counts):
                if candidate._replace(below_B=below_B).gives(loss):
                    # The larger count includes padding, or the label that a language model's shift drops.
                    return _examples(candidate._replace(below_B=np.minimum(below_B, candidate.below_B)), is_exact=True)
        denominators = [*(candidate.below_B for candidate in candidates), *counts, np.ones(size)]
        losses_B = self._losses_alone(size, loss_alone)
        tolerance = max([_TOLERANCE, *(candidate.tolerance for candidate in candidates)])
        for below_B in denominators if losses_B is not None else ():
            split = Split(np.where(below_B > 0, losses_B, 0) * below_B, below_B, outputs, tolerance)
            if split.gives(loss):
                return _examples(split, is_exact=True)
        self._may_try_alone = False
        return _examples(Split(loss * denominators[0], denominators[0], outputs), is_exact=False)

    def _losses_alone(self, size: int, loss_alone: Callable[[int], float]) -> Any:
        if not self._may_try_alone:
            return None
        try:
            return np.array([loss_alone(index) for index in range(size)])
        except Exception:  # the script's code need not accept a part of its batch
            return None


def _examples(split: Split, *, is_exact: bool) -> list[Example]:
    outputs = [dict(zip(split.outputs, values)) for values in zip(*split.outputs.values())]
    pairs = enumerate(zip(split.above_B, split.below_B))
    return [Example(float(above), float(below), is_exact, outputs[i] if outputs else {}) for i, (above, below) in pairs]


def outputs_of(kind: str, outputs: Any, labels: Any, size: int) -> dict[str, Any]:
    """Return ``labels`` with ``logits`` or ``predictions``, if each example has one class or one target."""
    if not size or math.prod(labels.shape) != size or outputs.shape[0] != size or len(outputs.shape) > 2:
        return {}
    outputs_BC = as_array(outputs).reshape(size, -1)
    labels_B = as_array(labels).reshape(size)
    if kind == "predictions":
        return {kind: outputs_BC[:, 0], "labels": labels_B} if outputs_BC.shape[1] == 1 else {}
    are_classes = np.isin(labels_B, np.arange(max(2, outputs_BC.shape[1]))).all()
    return {kind: outputs_BC.astype(np.float32), "labels": labels_B.astype(np.int64)} if are_classes else {}


def logits_of(probabilities: Any) -> Any:
    """Return logits for the probabilities of classes, or of the second of two."""
    probabilities = np.clip(as_array(probabilities).astype(np.float64), 1e-30, 1)
    if probabilities.ndim == 2 and probabilities.shape[1] > 1:
        return np.log(probabilities)
    return np.log(probabilities) - np.log(np.maximum(1 - probabilities, 1e-30))


def result_of(examples: list[Example], metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return what ``evaluate`` would. The library's other ``metrics`` are known only for the site as a whole."""
    result: dict[str, Any] = {"examples": len(examples)}
    if not examples:
        return result
    above_N = [example.above for example in examples]
    below_N = [example.below for example in examples]
    if all(example.is_exact for example in examples):
        result["loss"] = above_N if set(below_N) == {1.0} else (above_N, below_N)
    elif any(below_N):
        result["loss"] = (sum(above for above, below in zip(above_N, below_N) if below), sum(below_N))
    shapes = {tuple((name, np.shape(value)) for name, value in example.outputs.items()) for example in examples}
    if len(shapes) == 1:
        result.update({name: np.array([it.outputs[name] for it in examples]) for name in examples[0].outputs})
    exact = _exact_means(result)
    for name, value in metrics.items():
        if name in result or np.size(as_array(value)) != 1 or isinstance(value, str):
            continue
        number = api.as_number(value, name)
        if name not in exact:
            result[name] = SiteMean(number)
        elif not math.isclose(number, exact[name], rel_tol=1e-3, abs_tol=1e-6):  # it has another definition
            result[f"{name}_site_mean"] = number
    return result


def _exact_means(result: Mapping[str, Any]) -> dict[str, float]:
    """Return the means that the site computes from the outputs."""
    if "predictions" in result:
        return {"mae": float(np.abs(result["predictions"] - result["labels"]).mean())}
    if "logits" not in result:
        return {}
    logits_NC = result["logits"]
    scores_NC = np.hstack([0 * logits_NC, logits_NC]) if logits_NC.shape[1] == 1 else logits_NC
    losses_N = np.logaddexp.reduce(scores_NC, axis=1) - scores_NC[np.arange(len(scores_NC)), result["labels"]]
    return {"accuracy": float(np.mean(scores_NC.argmax(1) == result["labels"])), "loss": float(losses_N.mean())}
