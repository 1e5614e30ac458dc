"""Sensitivity, specificity, predictive values and calibration, from the pooled counts of ``fl.metrics.pooled``.

Of two classes, the second is the positive one. With more, each class is taken against the rest and the results are
averaged. The calibration curve uses the score histograms of the AUROC, so it discloses nothing beyond them.

Shape letters: C classes, K bins of a score histogram, D risk groups of a calibration curve.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeVar

import numpy as np

from fl.arrays import F64

MATRIX, CURVE = "confusion_matrix", "calibration_curve"

PPV, NPV = "positive_predictive_value", "negative_predictive_value"

OF_MATRIX = ("sensitivity", "specificity", PPV, NPV)

TABLE_OF = {**dict.fromkeys(OF_MATRIX, MATRIX), "calibration_error": CURVE, "brier": CURVE}
"""The table behind each metric. Unless ``evaluation.metrics`` also names the table, a custom task's ratio metric
of the same name takes precedence."""

MAX_MATRIX_CLASSES = 30
"""A model with more classes has a sensitivity and a specificity, but no confusion matrix."""

RISK_GROUPS = 10

_Count = TypeVar("_Count", float, F64)


@dataclasses.dataclass(frozen=True, slots=True)
class RiskGroup:
    """One point of a calibration curve: the examples whose predicted risk is in one tenth of the range."""

    predicted: float
    """Their mean predicted risk."""
    observed: float
    """The fraction of them that is positive."""
    count: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Tables:
    """The results of an evaluation that are not single numbers; each is empty unless it was requested."""

    confusion_matrix: tuple[tuple[int, ...], ...] = ()
    """Counts of examples, with a row for each true class and a column for each predicted class."""
    calibration_curve: tuple[RiskGroup, ...] = ()
    """The risk groups that have examples, in ascending order."""
    left_out: dict[str, int] | None = None
    """For each metric that does not cover all sites, the number of sites at which a class is too small."""

    def __bool__(self) -> bool:
        return bool(self.confusion_matrix or self.calibration_curve or self.left_out)


def ratio_of(name: str, hits: _Count, actual: _Count, predicted: _Count, total: _Count) -> tuple[_Count, _Count]:
    """Return the numerator and denominator of one of ``OF_MATRIX`` for one class, from totals or for each example.

    Example:
        >>> ratio_of("specificity", 8, 10, 14, 100)
        (84, 90)
    """
    true_negatives = total - actual - predicted + hits
    return {
        "sensitivity": (hits, actual),
        "specificity": (true_negatives, total - actual),
        PPV: (hits, predicted),
        NPV: (true_negatives, total - predicted),
    }[name]


def proportion(
    name: str,
    actual: Mapping[int, float],
    hits: Mapping[int, float],
    predicted: Mapping[int, float],
    classes: Iterable[int],
) -> float:
    """Return the mean of one of ``OF_MATRIX`` over those of ``classes`` for which it is defined; NaN for none."""
    total = sum(actual.values())
    ratios = (ratio_of(name, hits.get(it, 0.0), actual.get(it, 0.0), predicted.get(it, 0.0), total) for it in classes)
    return mean(above / below for above, below in ratios if below)


def calibration_error(curves: Sequence[tuple[F64, F64]], risks_K: F64) -> float:
    """Return the expected calibration error: the example-weighted distance of the curve from the diagonal."""
    return mean(
        sum(group.count * abs(group.observed - group.predicted) for group in groups)
        / sum(group.count for group in groups)
        for groups in (calibration_curve([curve], risks_K) for curve in curves)
    )


def calibration_curve(curves: Sequence[tuple[F64, F64]], risks_K: F64) -> tuple[RiskGroup, ...]:
    """Return the calibration curve of all classes together, from each one's positive and negative histogram."""
    if not curves:
        return ()
    positives_K, negatives_K = np.sum(curves, axis=0)
    groups_K = np.minimum(risks_K * RISK_GROUPS, RISK_GROUPS - 1).astype(np.int64)
    counts_D, expected_D, observed_D = (
        np.bincount(groups_K, weights_K, RISK_GROUPS)
        for weights_K in (positives_K + negatives_K, (positives_K + negatives_K) * risks_K, positives_K)
    )
    return tuple(
        RiskGroup(float(expected / count), float(observed / count), round(count))
        for count, expected, observed in zip(counts_D, expected_D, observed_D, strict=True)
        if count > 0
    )


def mean(parts: Iterable[float]) -> float:
    """Return the mean, or NaN if there are no values."""
    terms = list(parts)
    return math.fsum(terms) / len(terms) if terms else math.nan
