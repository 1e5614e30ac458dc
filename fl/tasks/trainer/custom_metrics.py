"""Calls a task's own ``metrics``, and computes those that are not means over examples on the whole set.

The outputs and targets are stored up to a limit. A metric is a mean if its value on some joined batches is the weighted
mean of its values on each. Only the others, such as AUROC or F1, are computed again. If that is impossible, they
have no value.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import operator
import warnings
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np

from fl.data import data_warnings
from fl.errors import TaskError
from fl.metrics import weighted_mean
from fl.metrics.combining import POOLING_HINT, SITE_MEAN, is_known_non_mean
from fl.metrics.pooled import MEAN_METRICS
from fl.tasks.data import batches
from fl.tasks.runtime import memory

MAX_STORED_VALUES = 1 << 24
NUM_PROBED_BATCHES = 8

Metrics = Callable[[Any, Any], Mapping[str, Any]]


class OnEitherDevice:
    """A function of outputs and targets that gets copies on the CPU once it has failed on another device."""

    def __init__(self, function: Metrics, device_type: str) -> None:
        self._function = function
        self._is_on_cpu = device_type == "cpu"
        self._needs_cpu = False

    def __call__(self, outputs: Any, targets: Any) -> Mapping[str, Any]:
        """Call the function."""
        if not self._needs_cpu:
            try:
                return self._function(outputs, targets)
            except (RuntimeError, TypeError, ValueError):
                if self._is_on_cpu:
                    raise
        values = self._function(*batches.map_only_tensors((outputs, targets), lambda tensor: tensor.cpu()))
        self._needs_cpu = True
        return values


@dataclasses.dataclass(frozen=True)
class Examples:
    """The outputs and targets of some examples."""

    count: int
    pair: Any


@dataclasses.dataclass(frozen=True, kw_only=True)
class Corrections:
    """How the metrics of a whole set differ from the means of its batches."""

    values: Mapping[str, float] = dataclasses.field(default_factory=dict)
    not_means: Collection[str] = ()
    """The metrics that are not means over examples."""
    of_batches: Collection[str] = ()
    """The metrics that have no value for the whole set."""

    def apply(self, means: Mapping[str, float]) -> dict[str, float]:
        """Return the metrics of the whole set."""
        return {name: value for name, value in {**means, **self.values}.items() if name not in self.of_batches}

    def apply_to_training(self, means: Mapping[str, float]) -> dict[str, float]:
        """Rename them too, because the reply to a training has no sums that could mark them."""
        renamed = {name: name + SITE_MEAN for name in self.not_means}
        return {renamed.get(name, name): value for name, value in self.apply(means).items()}


class CustomMetrics:
    """The metrics of one epoch or evaluation.

    Args:
        function: The task's ``metrics``.
        pooled: The names in ``evaluation.metrics``, whose pooled values replace these.
    """

    def __init__(self, function: Metrics, pooled: Collection[str]) -> None:
        self._function = function
        self._pooled = pooled
        self._stored: list[Examples] = []
        self._num_values = 0
        self._error: Exception | None = None

    def of_batch(self, outputs: Any, targets: Any) -> Mapping[str, Any]:
        """Return a batch's metrics; none if they are undefined on it, as a C-index is without an event."""
        try:
            return self._function(*copied((outputs, targets)))
        except (ValueError, ArithmeticError, RuntimeError, IndexError, AssertionError) as err:
            if isinstance(err, TaskError) or memory.is_out_of_memory(err):
                raise
            self._error = err
            return {}

    def keep(self, examples: Examples) -> None:
        """Keep a measured batch. It is copied, because it may be a view of a large or reused tensor."""
        if self._num_values <= MAX_STORED_VALUES:
            self._num_values += sum(math.prod(getattr(leaf, "shape", ())) for leaf in batches.leaves(examples.pair))
        if self._num_values <= MAX_STORED_VALUES or not self._stored:
            self._stored.append(Examples(examples.count, copied(examples.pair)))

    def corrections(self, by_batch: Sequence[Mapping[str, float]], *, is_training: bool) -> Corrections:
        """Find the metrics that are not means, given the values of all batches, and compute them on the whole set."""
        if not by_batch:
            return Corrections()
        names = {name for values in by_batch for name in values} - {"loss"}
        incomplete = {name for name in names if any(name not in values for values in by_batch)}
        not_means = set(filter(is_known_non_mean, names))
        with warnings.catch_warnings(action="ignore"), contextlib.suppress(Exception):  # it may need a whole batch
            not_means |= self._not_means(by_batch, names)
        needs_whole = incomplete or not_means or self._error
        whole = self._of_whole_set(len(by_batch)) if needs_whole else None
        if not is_training:
            _warn_of_nan(by_batch, whole or {}, names.difference(self._pooled))
        if not needs_whole:
            return Corrections()
        if whole is None and self._error and not names:
            if not (is_training and isinstance(self._error, ValueError | ArithmeticError)):
                raise self._error
            warning = f"training reports only its loss, because the task's metrics raise {type(self._error).__name__}"
            data_warnings.warn(f"{warning}: {self._error}", public=warning)
            return Corrections()
        if whole is None:
            lacking = incomplete | not_means
            for name in () if is_training else sorted(lacking.difference(self._pooled)):
                cause = "it is not a mean over examples, and a site cannot compute it on its whole set"
                warning = f"the metric {name} is not reported, because {cause}; {POOLING_HINT}"
                data_warnings.warn(warning, public=warning)
            return Corrections(of_batches=lacking)
        # One failing metric takes the others of its batch with it, so a plain accuracy can be among the incomplete.
        incomplete |= whole.keys() - names
        not_means |= {name for name in incomplete if name not in MEAN_METRICS}
        values = {name: value for name, value in whole.items() if name in incomplete | not_means}
        return Corrections(values=values, not_means=not_means & values.keys(), of_batches=incomplete - values.keys())

    def _not_means(self, by_batch: Sequence[Mapping[str, float]], names: Collection[str]) -> set[str]:
        """Probe evenly spaced batches, and those in which a metric is extreme or undefined."""
        places = set(range(0, len(self._stored), math.ceil(len(self._stored) / NUM_PROBED_BATCHES)))
        for name in names:
            values = np.array([batch.get(name, math.nan) for batch in by_batch[: len(self._stored)]])
            places |= {int(values.argmin()), int(np.nan_to_num(values, nan=-math.inf).argmax())}
        parts = [self._stored[place] for place in sorted(places)]
        joined = _join(parts)
        if joined is None or len(parts) == 1:
            joined = parts[0]
            parts = halves(joined)
        together, *of_parts = self._values(joined, *parts)
        apart = weighted_mean(zip((part.count for part in parts), of_parts, strict=True))
        defined = [name for name in apart if math.isfinite(together[name])]
        return {
            name
            for name in defined
            if not _is_close(together[name], apart[name], [it.get(name, 0.0) for it in of_parts])
        }

    def _of_whole_set(self, num_batches: int) -> dict[str, float] | None:
        with contextlib.suppress(Exception):  # it is undefined, or needs too much memory
            if num_batches == 1:
                return self._values(self._stored[0])[0]
            if len(self._stored) == num_batches and (whole := _join(self._stored)):
                return self._values(whole)[0]
        return None

    def _values(self, *parts: Examples) -> list[dict[str, float]]:
        measured = batches.to_host([self._function(*copied(part.pair)) for part in parts])
        return [{name: float(value) for name, value in values.items() if name != "loss"} for values in measured]


def _warn_of_nan(by_batch: Sequence[Mapping[str, float]], whole: Mapping[str, float], names: Collection[str]) -> None:
    if not all(math.isfinite(values["loss"]) for values in by_batch):  # the model has diverged
        return
    for name in sorted(names):
        if any(math.isnan(values.get(name, 0.0)) for values in ([whole] if whole else by_batch)):
            warning = f"the metric {name} is NaN, as when a site has only one class; {POOLING_HINT}"
            data_warnings.warn(warning, public=warning)


def copied(pair: Any) -> Any:
    """Copy outputs and targets, which a metric may change in place."""
    return batches.map_only_tensors(pair, lambda tensor: tensor.clone())


def _is_close(value: float, mean: float, parts: Sequence[float]) -> bool:
    is_rounded = value != 0 and all(it == round(it, 4) for it in (value, *parts))  # as by round(accuracy, 3)
    return math.isclose(value, mean, rel_tol=1e-4, abs_tol=1e-3 if is_rounded else 1e-6)


def halves(examples: Examples) -> list[Examples]:
    """Return both halves of a batch; nothing unless it has several examples, and each tensor has a row for each."""
    shapes = {tuple(getattr(leaf, "shape", ()))[:1] for leaf in batches.leaves(examples.pair)}
    if examples.count < 2 or shapes != {(examples.count,)}:
        return []
    middle = examples.count // 2
    parts = (slice(0, middle), slice(middle, examples.count))
    return [Examples(it.stop - it.start, batches.map_tensors(examples.pair, operator.itemgetter(it))) for it in parts]


def _join(parts: Sequence[Examples]) -> Examples | None:
    """Concatenate batches along their first axis; ``None`` if their shapes do not allow that."""
    import torch

    joined: list[Any] = []
    counts = [part.count for part in parts]
    for leaves in zip(*(batches.leaves(part.pair) for part in parts), strict=True):
        if not getattr(leaves[0], "ndim", 0) and not isinstance(leaves[0], list | tuple):
            joined.append(None)  # such as the loss among a model's outputs
        elif list(map(len, leaves)) != counts:
            return None
        elif not torch.is_tensor(leaves[0]):
            joined.append([item for leaf in leaves for item in leaf])
        elif len({leaf.shape[1:] for leaf in leaves}) > 1:
            return None
        else:
            joined.append(torch.cat(leaves))
    remaining = iter(joined)
    return Examples(sum(counts), batches.map_tensors(parts[0].pair, lambda _: next(remaining)))
