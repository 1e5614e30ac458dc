"""Sensitivity, specificity and calibration, computed from the pooled counts of ``fl.metrics.pooled``.

Of two classes, the second is the positive one. With more, each class is taken against the rest and the results are
averaged. The calibration curve uses the score histograms of the AUROC, so it discloses nothing beyond them.

Shape letters: C classes, K bins of a score histogram, D risk groups of a calibration curve.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterable, Mapping, Sequence

import numpy as np

from fl.arrays import F64

MATRIX, CURVE = "confusion_matrix", "calibration_curve"

TABLE_OF = {"sensitivity": MATRIX, "specificity": MATRIX, "calibration_error": CURVE, "brier": CURVE}
"""The table behind each metric. Unless ``evaluation.metrics`` also names the table, a custom task's ratio metric
of the same name takes precedence."""

MAX_MATRIX_CLASSES = 30
"""A model with more classes has a sensitivity and a specificity, but no confusion matrix."""

RISK_GROUPS = 10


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


def sensitivity(actual: Mapping[int, float], hits: Mapping[int, float], classes: Iterable[int]) -> float:
    """Return the mean recall of those of ``classes`` that occur; NaN if none does."""
    return mean(hits.get(label, 0) / actual[label] for label in classes if actual.get(label))


def specificity(
    actual: Mapping[int, float], hits: Mapping[int, float], predicted: Mapping[int, float], classes: Iterable[int]
) -> float:
    """Return the mean true negative rate of those of ``classes`` that have negative examples; NaN if none does."""
    total = sum(actual.values())
    negatives = {label: total - actual.get(label, 0) for label in classes}
    return mean(
        1 - (predicted.get(label, 0) - hits.get(label, 0)) / count for label, count in negatives.items() if count
    )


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
