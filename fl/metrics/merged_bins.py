"""Bounds how far merged score bins (``data.min_cell``) can have moved a metric.

A site that merges moves fewer than ``min_cell`` examples of a class across any threshold. The pooled number of
positives, and that of negatives, above any score is therefore wrong by at most ``moved``: the sum of the sites'
``min_cell``. A *curve* is the pair of a class's pooled histograms, of positives and of negatives.

Shape letters: K bins, Q ranks among the positives.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from fl.arrays import F64
from fl.metrics.diagnostic import RISK_GROUPS, RiskGroup, mean

TOLERANCE = 0.01
"""A metric that merging can move further is corrected, named as approximate, or absent."""

_NUM_RANKS = 4096

_MAX_PRODUCT = 0.1
"""Above this product of the two classes' movable shares, the corrected AUROC's bias was measured to exceed 0.01."""


def can_move(name: str, curves: Sequence[tuple[F64, F64]], moved: float) -> bool:
    """Whether merging can move ``auroc``, ``auprc`` or ``calibration_error`` by more than the tolerance."""
    if name != "calibration_error":
        curves = [curve for curve in curves if curve[0].any() and curve[1].any()]
    if not (moved and curves):
        return False
    bound = {"auroc": _of_auroc, "auprc": _of_auprc, "calibration_error": _of_calibration_error}[name]
    return math.isinf(moved) or mean(bound(*curve, moved) for curve in curves) > TOLERANCE


def is_correctable(curves: Sequence[tuple[F64, F64]], moved: float) -> bool:
    """Whether the corrected AUROC is accurate. Its error is the product of the errors of a curve's two histograms."""
    pairs = [float(positives_K.sum() * negatives_K.sum()) for positives_K, negatives_K in curves]
    return mean(moved**2 / count for count in pairs if count) <= _MAX_PRODUCT


def accurate_groups(groups: Sequence[RiskGroup], moved: float) -> tuple[RiskGroup, ...]:
    """Return the points of a calibration curve that stay within the tolerance. Each has two borders."""
    return tuple(group for group in groups if 2 * moved <= TOLERANCE * group.count)


def _of_auroc(positives_K: F64, negatives_K: F64, moved: float) -> float:
    return moved / float(positives_K.sum()) + moved / float(negatives_K.sum())


def _of_auprc(positives_K: F64, negatives_K: F64, moved: float) -> float:
    """Shift the number of negatives above each positive as far as possible, in either direction."""
    true_positives_K = np.append(0, np.cumsum(positives_K[::-1]))
    false_positives_K = np.append(0, np.cumsum(negatives_K[::-1]))
    ranks_Q = (np.arange(_NUM_RANKS) + 0.5) / _NUM_RANKS * positives_K.sum()

    def area(shift: float) -> float:
        false_positives_Q = np.interp(ranks_Q + shift, true_positives_K, false_positives_K) + shift
        return float(np.mean(ranks_Q / (ranks_Q + np.maximum(false_positives_Q, 0))))

    return max(area(-moved) - area(0), area(0) - area(moved))


def _of_calibration_error(positives_K: F64, negatives_K: F64, moved: float) -> float:
    """For each class, the residuals within all risk groups have a total variation of ``RISK_GROUPS + 1``."""
    return 2 * (RISK_GROUPS + 1) * moved / float(positives_K.sum() + negatives_K.sum())
