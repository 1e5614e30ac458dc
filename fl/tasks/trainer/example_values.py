"""Splits the loss, metrics and ratios of each evaluated batch into one value for each example, for intervals.

A task states them for a batch. Vectorised forms are used where they give the batch's value; otherwise the task is
called for each example. Whoever uses the values checks that they add up to the reported metric.

Shape letters: N examples of a batch.
"""

from __future__ import annotations

import collections
import contextlib
import math
import operator
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np

from fl.arrays import F64
from fl.metrics import example_parts
from fl.metrics.example_parts import Values
from fl.tasks.base import Task
from fl.tasks.data import batches
from fl.tasks.trainer import own_loss
from fl.tasks.trainer.custom_metrics import Metrics, copied


class ExampleValues:
    """The values of one evaluation.

    Args:
        task: The task.
        metrics: Its ``metrics``, for the device.
        ratios: Returns the sums of its ratio metrics for outputs and targets; ``None`` if none is requested.
    """

    def __init__(self, task: Task, metrics: Metrics, ratios: Metrics | None) -> None:
        self._task = task
        self._metrics = metrics
        self._ratios = ratios
        self._batches: dict[str, list[tuple[F64, F64]]] = collections.defaultdict(list)

    def of_batch(
        self, means: Mapping[str, Any], pair: tuple[Any, Any], count: int, loss_of: Callable[[int], Any] | None
    ) -> Values:
        """Split a batch's ``means``, given its outputs and targets. ``loss_of`` computes one example's loss."""
        found: dict[str, F64] = {}
        for name, values_N in self._vectorised(*pair):
            is_candidate = name in means and name not in found and values_N.shape == (count,)
            if is_candidate and math.isclose(values_N.mean(), float(means[name]), rel_tol=1e-5, abs_tol=1e-7):
                found[name] = values_N
        if means.keys() - found.keys() - {"loss"}:
            found = _of_each(self._metrics, pair, count) | found
        values = {name: (values_N, np.ones(count)) for name, values_N in found.items()}
        parts = _of_each(self._ratios, pair, count) if self._ratios else {}
        for name in {key.rpartition("/")[0] for key in parts}:
            values[name] = parts[f"{name}/above"], parts[f"{name}/below"]
        if "loss" not in found and loss_of:  # last, because it runs the model again
            with contextlib.suppress(Exception):  # a loss that needs its whole batch may raise anything
                values["loss"] = np.array([float(loss_of(place)) for place in range(count)]), np.ones(count)
        return values

    def keep(self, values: Values) -> None:
        """Add a completed batch."""
        for name, pair in values.items():
            self._batches[name].append(pair)

    def add_to(self, examples: example_parts.Examples) -> None:
        """Hand over all batches."""
        examples.loop_values = {}
        for name, pairs in self._batches.items():
            above, below = zip(*pairs, strict=True)
            examples.loop_values[name] = np.concatenate(above), np.concatenate(below)

    def _vectorised(self, outputs: Any, targets: Any) -> Iterator[tuple[str, F64]]:
        """Yield the task's own values for each record, and those of the usual losses."""
        from torch.nn import functional

        def cross_entropy() -> Mapping[str, Any]:
            logits = own_loss.logits_in(outputs).float()
            return {"loss": functional.cross_entropy(logits, targets, reduction="none")}

        def squared_error() -> Mapping[str, Any]:
            return {"loss": (outputs.reshape(targets.shape) - targets) ** 2}

        candidates: list[Callable[[], Mapping[str, Any]]] = [lambda: self._task.record_metrics(outputs, targets)]
        if _are_valid_labels(outputs, targets):
            candidates.append(cross_entropy)
        candidates.append(squared_error)
        for candidate in candidates:
            with contextlib.suppress(Exception):  # the outputs and targets may be anything
                for name, values in candidate().items():
                    yield name, values.detach().cpu().double().reshape(len(values), -1).mean(1).numpy()


def _are_valid_labels(outputs: Any, targets: Any) -> bool:
    """On a GPU, cross entropy with another label would end the process instead of raising an error."""
    with contextlib.suppress(Exception):  # the outputs and targets may be anything
        num_classes = own_loss.logits_in(outputs).shape[1]
        return not targets.is_floating_point() and bool(((targets >= 0) & (targets < num_classes)).all())
    return False


def _of_each(function: Metrics, pair: tuple[Any, Any], count: int) -> dict[str, F64]:
    """Call a function of outputs and targets for each example; return nothing if that is impossible."""
    if any(tuple(leaf.shape[:1]) != (count,) for leaf in batches.leaves(pair) if getattr(leaf, "ndim", 0)):
        return {}
    with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):  # it may need a whole batch
        results = batches.to_host([function(*copied(_example(pair, place))) for place in range(count)])
        return {name: np.array([float(result[name]) for result in results]) for name in results[0]}
    return {}


def _example(pair: tuple[Any, Any], place: int) -> Any:
    take = operator.itemgetter(slice(place, place + 1))
    return batches.map_tensors(pair, lambda leaf: take(leaf) if _has_rows(leaf) else leaf)


def _has_rows(leaf: Any) -> bool:
    return isinstance(leaf, list | tuple) or bool(getattr(leaf, "ndim", 0))
