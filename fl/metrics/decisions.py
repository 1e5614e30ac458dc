"""Turns scores into predicted classes, and finds the threshold at which a proportion reaches its target.

Shape letters: N examples, C classes, K bins of a score histogram.
"""

from __future__ import annotations

import contextlib
import contextvars
import math
from collections.abc import Iterator, Sequence

import numpy as np

from fl.arrays import F64, I64
from fl.errors import ConfigError, FaultError
from fl.metrics import score_bins
from fl.metrics.diagnostic import MATRIX, NPV, PPV

METRICS = ("sensitivity", "specificity", PPV, NPV, MATRIX)
"""What every evaluation at a threshold reports."""

_MARGIN, _MAX_MARGIN = 1e-5, 1e-3
"""See ``with_margin``: as a share of the threshold, and at most of the range of the scores."""

TWO_CLASSES = "a threshold needs a model with two classes"

_threshold: contextvars.ContextVar[float | None] = contextvars.ContextVar("threshold", default=None)


@contextlib.contextmanager
def using(threshold: float | None) -> Iterator[None]:
    """Predict the second class from this score on in the enclosed evaluation.

    Raises:
        ConfigError: If it is not finite.
    """
    if threshold is not None and not math.isfinite(threshold):
        raise ConfigError("the request has an invalid threshold", public=True)
    token = _threshold.set(threshold)
    try:
        yield
    finally:
        _threshold.reset(token)


def has_threshold() -> bool:
    """Return whether the running evaluation has a threshold."""
    return _threshold.get() is not None


def with_metrics(names: Sequence[str]) -> tuple[str, ...]:
    """Add ``METRICS`` to the pooled metrics of an evaluation."""
    return tuple(dict.fromkeys([*names, *METRICS]))


def predicted(scores_NC: F64) -> I64:
    """Return each example's class: that with the highest logit, unless the evaluation has a threshold."""
    threshold = _threshold.get()
    if threshold is None:
        return np.asarray(scores_NC.argmax(1))
    return (binary_scores(scores_NC) >= threshold).astype(np.int64)


def binary_scores(scores_NC: F64) -> F64:
    """Return the scores to which a threshold applies; raises a ``FaultError`` unless there are two classes."""
    if scores_NC.shape[1] != 2:
        raise FaultError(TWO_CLASSES, hint="leave evaluation.threshold_for out", public=True)
    return np.asarray(scores_NC[:, 1] - scores_NC[:, 0])


def class_of(metric: str) -> int:
    """Return the class whose scores decide ``sensitivity`` or ``specificity``."""
    return int(metric == "sensitivity")


def from_scores(metric: str, target: float, scores_N: F64) -> float | None:
    """Return the threshold that just reaches a target on the scores of the metric's class; ``None`` without any.

    Example:
        >>> from_scores("sensitivity", 0.75, np.array([1.0, 2.0, 3.0, 4.0]))
        2.0
    """
    if not len(scores_N):
        return None
    ordered_N = np.sort(scores_N)
    needed = _needed(target, len(ordered_N))
    return float(ordered_N[-needed] if class_of(metric) else np.nextafter(ordered_N[needed - 1], math.inf))


def from_histogram(
    metric: str, target: float, counts_K: F64, edges_E: Sequence[float] | None, *, is_merged: bool
) -> float | None:
    """As ``from_scores``, from a pooled histogram with these edges, or else with the default ones.

    The threshold is an edge, so the histogram's counts hold for it exactly. Merged scores lie on both sides of their
    bin, and the threshold is then halfway to the next one that has any.
    """
    inner_E = score_bins.default_edges() if edges_E is None else np.asarray(edges_E)
    occupied = np.flatnonzero(counts_K[: len(inner_E) + 1] > 0)
    if not len(occupied):
        return None
    is_positive = bool(class_of(metric))
    ordered = occupied[::-1] if is_positive else occupied
    reached = np.cumsum(counts_K[ordered])
    place = int(np.searchsorted(reached, _needed(target, round(reached[-1]))))
    last, beyond = ordered[place], ordered[min(place + 1, len(ordered) - 1)]
    index = last - 1 if is_positive else last
    if is_merged and beyond != last:
        index = (last + beyond) // 2
    return float(inner_E[index]) if 0 <= index < len(inner_E) else None


def with_margin(metric: str, threshold: float, span: float, *, is_log_odds: bool) -> float:
    """Move a threshold off the scores that just reach the target, given the range of all scores.

    Equal inputs give scores that differ by the rounding of float32, between batches and in an exported model. Without
    a margin, that rounding would decide their label.
    """
    margin = min(_MARGIN * max(abs(threshold), is_log_odds), _MAX_MARGIN * span)
    return threshold - margin if class_of(metric) else threshold + margin


def span_of(counts_K: F64, edges_E: Sequence[float] | None) -> float:
    """Return the range of a histogram's scores, as far as its edges show it."""
    inner_E = score_bins.default_edges() if edges_E is None else np.asarray(edges_E)
    occupied = np.flatnonzero(counts_K > 0)
    lowest, highest = inner_E.take([occupied[0] - 1, occupied[-1]], mode="clip")
    return float(highest - lowest)


def _needed(target: float, count: int) -> int:
    """Return the fewest of ``count`` examples that make up the share ``target``."""
    return min(count, max(1, math.ceil(round(target * count, 6))))
