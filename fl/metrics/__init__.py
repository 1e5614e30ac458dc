"""Aggregates sites' metrics as example-weighted means, and detects undefined and non-finite metrics.

A metric is a named float. Each site reports the mean over its ``num_examples`` examples, so the mean over all examples
is the weighted mean over the sites. ``pooled`` handles metrics that are not means, such as the AUROC.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from typing import Any, Literal

Metrics = Mapping[str, float]

_PERSONALISED = "personalised_"

_KNOWN_DIRECTIONS = {
    **dict.fromkeys(("accuracy", "balanced_accuracy", "f1", "auroc", "auprc"), "higher"),
    **dict.fromkeys(("sensitivity", "specificity", "r2", "c_index"), "higher"),
    **dict.fromkeys(("loss", "mse", "rmse", "mae", "brier", "calibration_error", "perplexity", "deviance"), "lower"),
}
"""The metrics that fedfleet defines. The direction of any other is declared, or else guessed."""

_COST = re.compile(
    r"loss|error|perplexity|mse|mae|brier|deviance|mape|msle|entropy|hausdorff|distance"
    r"|(?<![a-z])(err|nll|bce|ece|wer|cer|fpr|fnr|mase|crps|hd95)(?![a-z])"
)


def weighted_mean(reports: Iterable[tuple[int, Metrics]]) -> dict[str, float]:
    """Return each metric's mean over all examples, summed in the given order so that results are reproducible.

    Args:
        reports: ``(num_examples, metrics)`` for each site. A metric that a site lacks is averaged over the other sites.
            A metric that is not finite at one site is not finite overall.

    Returns:
        One value for each metric that any site reported.

    Example:
        >>> weighted_mean([(1, {"loss": 1.0}), (3, {"loss": 2.0})])
        {'loss': 1.75}
    """
    sums: dict[str, float] = {}
    weights: dict[str, int] = {}
    for num_examples, metrics in reports:
        for name, value in metrics.items():
            if num_examples > 0:
                sums[name] = sums.get(name, 0.0) + num_examples * value
                weights[name] = weights.get(name, 0) + num_examples
    return {name: sums[name] / weights[name] for name in sorted(sums)}


def is_better_higher(metric: str, *, directions: Mapping[str, str] | None = None) -> bool:
    """Whether a higher value of a metric is better: as declared, or else judged by its name.

    Args:
        metric: The metric's name.
        directions: A run's ``evaluation.directions``.
    """
    if direction := _direction(metric, directions):
        return direction == "higher"
    return metric.lower().endswith("accuracy") or not _COST.search(metric.lower())


def _direction(metric: str, directions: Mapping[str, str] | None) -> str | None:
    known = {**_KNOWN_DIRECTIONS, **(directions or {})}
    return known.get(metric) or known.get(metric.removeprefix(_PERSONALISED))


def _declared_directions(config: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the directions in a run's stored configuration, which include those of its task."""
    return (config.get("evaluation") or {}).get("directions") or {}


def _guessed_direction(metric: str, directions: Mapping[str, str] | None) -> str | None:
    """Return ``higher`` or ``lower`` if only the metric's name suggests its direction."""
    if _direction(metric, directions) or main_metric("loss", [metric]) or main_metric("accuracy", [metric]):
        return None
    return "higher" if is_better_higher(metric) else "lower"


def _guess_warning(metric: str, directions: Mapping[str, str] | None) -> str | None:
    """Return a warning if a metric's direction is a guess."""
    if not (guess := _guessed_direction(metric, directions)):
        return None
    return (
        f"the direction of {metric} is unknown, and guessed from its name: {guess} is better; "
        f'set evaluation.directions.{metric.removeprefix(_PERSONALISED)} to "lower" or "higher"'
    )


def main_metric(kind: Literal["loss", "accuracy"], names: Iterable[str]) -> str | None:
    """Return the name under which a Flower app reports its loss or accuracy, if it does.

    Example:
        >>> main_metric("loss", ["eval_loss", "eval_acc"]), main_metric("accuracy", ["eval_loss", "eval_acc"])
        ('eval_loss', 'eval_acc')
    """
    ending = r"loss" if kind == "loss" else r"acc(uracy)?"
    matching = (name for name in names if re.fullmatch(rf"(.*[\W_])?{ending}", name))
    return min(matching, key=lambda name: (name != kind, len(name), name), default=None)


def undefined_in(metrics: Mapping[str, float | None], names: Iterable[str]) -> dict[str, str]:
    """Return the cause of each named metric that is NaN although the loss is finite, so the model has not diverged.

    ``fl.metrics.pooled.undefined_causes`` is more specific, but needs the sums behind the metrics.

    Example:
        >>> undefined_in({"loss": 0.2, "r2": float("nan")}, ["r2"])
        {'r2': 'all targets of the evaluation set are equal'}
    """
    if "loss" not in metrics or "loss" in not_finite(metrics):
        return {}
    one_class = "the evaluation set has no positive case, or no negative case"
    causes = {"auroc": one_class, "auprc": one_class, "r2": "all targets of the evaluation set are equal"}
    causes |= {"sensitivity": "the evaluation set has no positive case"}
    causes |= {"specificity": "the evaluation set has no negative case"}
    nan = (name for name in names if (value := metrics.get(name, 0.0)) is None or math.isnan(value))
    return {name: causes.get(name, "its denominator is 0 on the evaluation set") for name in nan}


def not_finite(metrics: Mapping[str, float | None]) -> list[str]:
    """Return the sorted names of the metrics that are NaN or infinite, which JSON stores as ``null``.

    Example:
        >>> not_finite({"loss": float("nan"), "accuracy": 0.5})
        ['loss']
    """
    return sorted(name for name, value in metrics.items() if value is None or not math.isfinite(value))


def last_not_finite(rounds: Iterable[Mapping[str, Mapping[str, float | None]]]) -> list[str]:
    """Return the non-finite metrics of a run's last evaluation, or of a later training round that has any.

    Args:
        rounds: Each round's metrics by source (``training``, ``sites``, ``centre``), newest round first.

    Example:
        >>> last_not_finite([{"training": {"loss": 0.3}}, {"training": {"loss": 0.4}, "sites": {"loss": None}}])
        ['loss']
    """
    for places in rounds:
        evaluated = [values for place, values in places.items() if place != "training"]
        found = {name for values in evaluated or places.values() for name in not_finite(values)}
        if evaluated or found:
            return sorted(found)
    return []
