"""Computes each unit's influence on a metric: how much the pooled value changes because the unit is in the data.

A unit is a patient, or else a row. The variance of a metric is the sum of the squared influences, and that of a paired
difference the sum of their squared differences. ``docs/design/evidence.md`` has the formulas.

Shape letters: N examples, U units, K bins of a score histogram.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64
from fl.metrics import APPROXIMATE_AUROC, combining, diagnostic, pooled, score_bins
from fl.metrics.diagnostic import MAX_MATRIX_CLASSES

OF_HISTOGRAMS = ("auroc",)
OF_CONFUSION = (*diagnostic.OF_MATRIX, "balanced_accuracy", "f1")
OF_MATRIX = ("specificity", diagnostic.PPV, diagnostic.NPV, "f1")
"""Those of them whose influences depend on which class was predicted in place of the actual one."""

PROPORTIONS = ("accuracy", *diagnostic.OF_MATRIX, "precision", "recall")
UNBOUNDED = ("loss", "mae", "mse")

NOT_CORRECTED = "it is not corrected for merged bins"
NO_METHOD = "it is neither a mean, a ratio of sums nor the AUROC"

MAX_CLASSES = MAX_MATRIX_CLASSES
"""The pooled counts of each class are sent to the sites, so their number is limited."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Rows:
    """What each example of one site contributes to an evaluation."""

    units_N: I64
    """The example's unit, numbered from 0."""
    values: Mapping[str, tuple[F64, F64]]
    """By metric, the numerators and denominators."""
    cells: Mapping[str, I64]
    """``actual`` and ``predicted``, and under each class's number the score bins; empty without classes."""
    regression: tuple[F64, F64] | None
    """The predictions and the targets."""

    @property
    def num_units(self) -> int:
        return int(self.units_N.max(initial=-1)) + 1


@dataclasses.dataclass(frozen=True, slots=True)
class Influence:
    """The influence of a site's units on one metric."""

    values_U: F64
    num_informative: int
    """The units in the metric's rarest class or, for a ratio, with any numerator or denominator."""
    is_proportion: bool = False
    """Whether the metric is the share of some examples that have a property."""


class Side(NamedTuple):
    """The pooled positives or negatives of one class's ROC curve."""

    label: int
    is_positive: bool
    placements_K: F64
    """For each bin, the share of the other side that it outranks correctly."""
    size: float
    area: float
    num_curves: int

    def members(self, cells: Mapping[str, I64]) -> npt.NDArray[np.bool_]:
        """Return which of a site's examples are on this side."""
        return np.asarray((cells["actual"] == self.label) == self.is_positive)


class _Term(NamedTuple):
    """One class's part of a metric, or the whole of a ratio."""

    values_N: F64
    is_informative_N: npt.NDArray[np.bool_]
    size: float
    is_proportion: bool = False


def totals_of(metrics: Mapping[str, float | None], sums: pooled.Sums, rows: int, asked: Sequence[str]) -> pooled.Sums:
    """Return an evaluation's sums, in which each finite mean is a ratio too."""
    totals = {name: float(value) for name, value in sums.items() if not name.startswith("cell")}
    for name, value in metrics.items():
        is_mean = name not in (*asked, APPROXIMATE_AUROC) and f"{name}/below" not in totals
        if is_mean and value is not None and math.isfinite(value):
            totals[f"{name}/above"] = value * rows
            totals[f"{name}/below"] = float(rows)
    return totals


def obstacle(name: str, asked: Sequence[str], totals: pooled.Sums) -> str:
    """Return why there is no method for a metric; empty if there is one."""
    if name.endswith(combining.SITE_MEAN) or totals.get(f"{name}/site_mean"):
        return NO_METHOD
    if name == APPROXIMATE_AUROC:
        return NOT_CORRECTED
    if name == "brier" or name not in pooled.of_classes(asked, totals):
        return ""
    if name not in (*OF_HISTOGRAMS, *OF_CONFUSION):
        return NO_METHOD
    num_classes = len(pooled.histograms(totals) if name in OF_HISTOGRAMS else pooled.by_class(totals, "there"))
    return f"there are more than {MAX_CLASSES} classes" if num_classes > MAX_CLASSES else ""


def of_metric(name: str, asked: Sequence[str], rows: Rows, totals: pooled.Sums) -> Influence | None:
    """Return the influences on the value that these totals give; ``None`` if the rows lack the metric's values."""
    terms = list(_terms(name, asked, rows, totals))
    if not terms:
        return None
    values_U = np.bincount(rows.units_N, np.sum([term.values_N for term in terms], axis=0), rows.num_units)
    if not np.isfinite(values_U).all():
        return None
    rarest = min(terms, key=lambda term: term.size)
    num_informative = len(np.unique(rows.units_N[rarest.is_informative_N]))
    return Influence(values_U.astype(np.float64), num_informative, len(terms) == 1 and rarest.is_proportion)


def rarest_class_rows(totals: pooled.Sums) -> int:
    """Return the number of examples in the smallest class of an AUROC."""
    return round(min((counts_K.sum() for curve in _curves(totals).values() for counts_K in curve), default=0))


def _terms(name: str, asked: Sequence[str], rows: Rows, totals: pooled.Sums) -> Iterator[_Term]:
    if name in pooled.of_classes(asked, totals):
        if not rows.cells or obstacle(name, asked, totals):
            return
        if name == "auroc":
            yield from _of_auroc(rows.cells, totals)
        elif name == "brier":
            yield from _of_brier(rows.cells, totals)
        else:
            yield from _of_confusion(name, rows.cells, totals)
    elif name in asked and name in pooled.REGRESSION_METRICS:
        if rows.regression:
            yield from _of_regression(name, *rows.regression, totals)
    elif name in rows.values and totals.get(f"{name}/below"):
        above_N, below_N = rows.values[name]
        term = _ratio(above_N, below_N, totals.get(f"{name}/above", 0.0), totals[f"{name}/below"])
        yield term._replace(is_proportion=_are_counts(name, above_N, below_N))


def _are_counts(name: str, above_N: F64, below_N: F64) -> bool:
    """Whether each example counts hits among at most one case; for a known proportion, among any number."""
    are_whole = (above_N == above_N.round()).all() and (below_N == below_N.round()).all()
    are_cases = name in PROPORTIONS or (below_N <= 1).all()
    return bool(are_whole and are_cases and ((above_N >= 0) & (above_N <= below_N)).all() and name not in UNBOUNDED)


def _ratio(above_N: F64, below_N: F64, above: float, below: float, factor: float = 1.0) -> _Term:
    values_N = factor * (above_N - above / below * below_N) / below
    return _Term(values_N, (above_N != 0) | (below_N != 0), abs(below))


def _curves(totals: pooled.Sums) -> dict[int, tuple[F64, F64]]:
    """Return the histograms of the classes that count in the AUROC."""
    return {label: curve for label, curve in pooled.histograms(totals).items() if curve[0].any() and curve[1].any()}


def sides_of_auroc(totals: pooled.Sums) -> Iterator[Side]:
    """Yield the positives and the negatives of each curve."""
    curves = _curves(totals)
    for label, (positives_K, negatives_K) in curves.items():
        area = pooled.auroc(positives_K, negatives_K)
        lower_negatives_K = (np.cumsum(negatives_K) - negatives_K / 2) / negatives_K.sum()
        higher_positives_K = 1 - (np.cumsum(positives_K) - positives_K / 2) / positives_K.sum()
        yield Side(label, True, lower_negatives_K, float(positives_K.sum()), area, len(curves))
        yield Side(label, False, higher_positives_K, float(negatives_K.sum()), area, len(curves))


def mean_placements(cells: Mapping[str, I64], totals: pooled.Sums) -> float:
    """Return a site's part of A + B: the mean placements of the positives' and the negatives' unmerged scores.

    If the pooled histograms have merged bins, A + B minus their AUROC is the corrected AUROC. Its error is the product
    of the two histograms' errors.
    """
    return math.fsum(
        float(side.placements_K[cells[str(side.label)][side.members(cells)]].sum()) / (side.num_curves * side.size)
        for side in sides_of_auroc(totals)
    )


def _of_auroc(cells: Mapping[str, I64], totals: pooled.Sums) -> Iterator[_Term]:
    """Use DeLong's placement values, with his factor n / (n - 1) for each class."""
    for side in sides_of_auroc(totals):
        is_member_N = side.members(cells)
        divisor = side.num_curves * math.sqrt(side.size * max(side.size - 1, 1))
        values_N = is_member_N * (side.placements_K[cells[str(side.label)]] - side.area) / divisor
        yield _Term(values_N, is_member_N, side.size)


def _of_brier(cells: Mapping[str, I64], totals: pooled.Sums) -> Iterator[_Term]:
    risks_K = pooled.risks_of(score_bins.default_centres())
    labels = [int(name.removeprefix("risk")) for name in cells if name.startswith("risk")]
    if labels and totals.get(pooled.RISKS):
        errors_N = np.sum([(risks_K[cells[f"risk{it}"]] - (cells["actual"] == it)) ** 2 for it in labels], axis=0)
        yield _ratio(errors_N, np.ones(len(errors_N)), totals.get(pooled.RISK_ERROR2, 0.0), totals[pooled.RISKS])


def _of_confusion(name: str, cells: Mapping[str, I64], totals: pooled.Sums) -> Iterator[_Term]:
    """Each of these metrics is a mean of one ratio for each class."""
    actual = pooled.by_class(totals, "there")
    hits = pooled.by_class(totals, "hit")
    predicted = pooled.by_class(totals, "said")
    labels: Sequence[int] = sorted({*actual, *predicted})
    if name in diagnostic.OF_MATRIX:
        labels = pooled.classes_with_curves(min(pooled.num_classes(totals), MAX_CLASSES))
    ratios = []
    for label in labels:
        is_actual_N = (cells["actual"] == label).astype(np.float64)
        is_predicted_N = (cells["predicted"] == label).astype(np.float64)
        num_actual = actual.get(label, 0.0)
        num_hits = hits.get(label, 0.0)
        num_predicted = predicted.get(label, 0.0)
        is_hit_N = is_actual_N * is_predicted_N
        if name == "f1":
            above_N, below_N = 2 * is_hit_N, is_actual_N + is_predicted_N
            above, below = 2 * num_hits, num_actual + num_predicted
        else:
            kind = "sensitivity" if name == "balanced_accuracy" else name
            above_N, below_N = diagnostic.ratio_of(kind, is_hit_N, is_actual_N, is_predicted_N, np.ones(len(is_hit_N)))
            above, below = diagnostic.ratio_of(kind, num_hits, num_actual, num_predicted, sum(actual.values()))
        if below:
            ratios.append((above_N, below_N, above, below))
    for ratio in ratios:
        yield _ratio(*ratio, factor=1 / len(ratios))._replace(is_proportion=name != "f1")


def _of_regression(name: str, predictions_N: F64, targets_N: F64, totals: pooled.Sums) -> Iterator[_Term]:
    count = totals.get("examples", 0.0)
    error2 = totals.get("error2", 0.0)
    if not (count > 0 and error2 > 0):
        return
    errors2_N = (predictions_N - targets_N) ** 2
    if name == "rmse":
        yield _ratio(errors2_N, np.ones(len(errors2_N)), error2, count, factor=0.5 / math.sqrt(error2 / count))
        return
    mean = totals.get("target", 0.0) / count
    spread = totals.get("target2", 0.0) - count * mean**2
    if spread > 0:
        yield _ratio(errors2_N, (targets_N - mean) ** 2, error2, spread, factor=-1.0)
