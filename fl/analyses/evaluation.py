"""Evaluates the model of an analysis on a site's test set, with NumPy.

The result has the same form as that of a network, so queries, suppression, votes and gates treat both alike.

Shape letters: N rows, C classes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, Protocol

import numpy as np

from fl.analyses.rows import Rows
from fl.arrays import F64, Arrays
from fl.data import data_warnings
from fl.errors import TaskError
from fl.metrics import example_parts, pooled, ranking
from fl.queries.suppression import min_cell_of
from fl.tasks.interface.site import Site
from fl.tasks.shards import Part
from fl.tasks.trainer.loop import EvaluationResult


class Predictive(Protocol):
    """The methods of ``fl.analyses.Analysis`` that an evaluation uses."""

    def _outcome(self) -> tuple[str, tuple[Any, ...]]: ...
    def read(self, site: Site, part: Part) -> Rows: ...
    def predict(self, model: Arrays, rows: Rows) -> F64: ...
    def mean_metrics(self, predictions_N: F64, rows: Rows) -> Mapping[str, float]: ...
    def ratio_sums(self, predictions_N: F64, rows: Rows, min_cell: int) -> Mapping[str, tuple[float, float]]: ...


def evaluate(analysis: Predictive, model: Arrays, site: Site, asked: Sequence[str]) -> EvaluationResult:
    """Return the default metrics and the ``asked`` ones of a site's test set, without the rows that a fit would drop.

    Raises:
        TaskError: If the site's data or the model does not match the analysis.
    """
    target, classes = analysis._outcome()
    rows = analysis.read(site, "evaluation")
    if not len(rows):
        return EvaluationResult(0, {})
    targets_N, sums = rows[target], dict[str, float]()
    of_classes = pooled.of_classes(asked) if classes else []
    of_numbers = [] if classes else [name for name in asked if name in pooled.REGRESSION_METRICS]
    own_ranking: dict[str, float] = {}
    with np.errstate(all="ignore"):  # a metric that is not finite is reported as such
        predictions_N = np.asarray(analysis.predict(model, rows), np.float64)
        if predictions_N.shape != targets_N.shape or len(classes) > 2:
            raise TaskError("an analysis must predict one value, or the log-odds of two classes, per row", public=True)
        means = {name: float(value) for name, value in analysis.mean_metrics(predictions_N, rows).items()}
        if of_classes:
            logits_NC = np.stack([np.zeros(len(rows)), predictions_N], axis=1)
            sums |= pooled.classification_sums(of_classes, logits_NC, targets_N.astype(np.int64))
            own_ranking = ranking.own_values(of_classes, sums, logits_NC, targets_N.astype(np.int64))
        if of_numbers:
            sums |= pooled.regression_sums(predictions_N, targets_N)
        if ratios := [name for name in asked if name not in (*of_classes, *of_numbers)]:
            sums |= _ratio_sums(analysis, predictions_N, rows, ratios, min_cell_of(site))
    return EvaluationResult(len(rows), means | pooled.values(asked, sums) | own_ranking, sums=sums)


def _ratio_sums(
    analysis: Predictive, predictions_N: F64, rows: Rows, names: Sequence[str], min_cell: int
) -> dict[str, float]:
    if not np.isfinite(predictions_N).all():
        return {pooled.BAD: int((~np.isfinite(predictions_N)).sum())}
    if min_cell > 1 and "c_index" in names:  # at every such site, so that the warning reveals nothing
        text = f"a site with fewer than {min_cell} test events is left out of c_index (data.min_cell in its policy)"
        data_warnings.warn(text, public=text)
    found = analysis.ratio_sums(predictions_N, rows, min_cell)
    return {
        f"{name}/{part}": float(value)
        for name in names
        for part, value in zip(("above", "below"), found.get(name, (0, 0)), strict=True)
    }


def default_means(predictions_N: F64, targets_N: F64, *, is_classifier: bool) -> dict[str, float]:
    """Return the log loss and the accuracy of log-odds, or the mean squared and the mean absolute error of values."""
    if is_classifier:
        losses_N = np.logaddexp(0, np.where(targets_N == 1, -predictions_N, predictions_N))
        hits_N = ((predictions_N > 0) == (targets_N == 1)).astype(np.float64)
        return {"loss": example_parts.mean_of("loss", losses_N), "accuracy": example_parts.mean_of("accuracy", hits_N)}
    errors_N = predictions_N - targets_N
    return {"loss": example_parts.mean_of("loss", errors_N**2), "mae": example_parts.mean_of("mae", np.abs(errors_N))}


def poisson_loss(means_N: F64, counts_N: F64) -> float:
    """Return the mean negative log-likelihood of counts with these expected values."""
    counts, repeats = np.unique(counts_N, return_counts=True)
    log_factorials = sum(math.lgamma(count + 1) * times for count, times in zip(counts, repeats, strict=True))
    return float((means_N - _x_log_y(counts_N, means_N)).sum() + log_factorials) / len(counts_N)


def poisson_deviance(means_N: F64, counts_N: F64) -> float:
    """Return the total deviance of counts with these expected values."""
    return float(2 * (_x_log_y(counts_N, counts_N) - _x_log_y(counts_N, means_N) - counts_N + means_N).sum())


def _x_log_y(x_N: F64, y_N: F64) -> F64:
    """Return ``x * log(y)``, which is 0 where x is 0."""
    products_N: F64 = x_N * np.log(np.where(x_N == 0, 1, y_N))
    return products_N
