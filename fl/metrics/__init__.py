"""The mathematics of metrics: combines the sites' values and sums, and derives intervals and thresholds from them.

Start with this module. A metric is a named float, and each site reports the mean over its ``num_examples`` examples, so
the mean over all examples is the weighted mean over the sites. ``pooled`` handles metrics that are not means, such as
the AUROC.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Literal

Metrics = Mapping[str, float]

PERSONALISED = "personalised_"

SITE_MEAN = "_site_mean"
"""The suffix of a mean of the sites' own values, weighted by their examples."""

APPROXIMATE_AUROC = "auroc_approx"
"""The name of an AUROC that merged score bins may have moved; see ``fl.metrics.merged_bins``."""

CLIPPED_LOSS = "clipped_loss"
"""The noised mean of the records' losses, each clipped to ``privacy.metric_limits``."""

_KNOWN_DIRECTIONS = {
    **dict.fromkeys(("accuracy", "acc", "balanced_accuracy", "f1", "auroc", "auc", "auprc"), "higher"),
    **dict.fromkeys(("sensitivity", "specificity", "precision", "recall", "r2", "c_index"), "higher"),
    **dict.fromkeys(("positive_predictive_value", "negative_predictive_value"), "higher"),
    **dict.fromkeys(("loss", "mse", "rmse", "mae", "brier", "calibration_error", "perplexity", "deviance"), "lower"),
    **dict.fromkeys(("poisson_deviance", "epsilon", CLIPPED_LOSS), "lower"),
}
"""The metrics whose direction is built in. That of any other is declared, or else unknown."""

_DATA_PREFIX = re.compile(r"\A(train(ing)?|val(id|idation)?|eval(uation)?|test|central(i[sz]ed)?|federated)[-_/]")
"""Names the data on which a metric was measured, as in ``val_loss``."""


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


def direction_of(metric: str, directions: Mapping[str, str] | None = None) -> str | None:
    """Return whether ``higher`` or ``lower`` values of a metric are better; ``None`` unless built in or declared.

    Args:
        metric: The metric's name.
        directions: A run's ``evaluation.directions``.

    Example:
        >>> direction_of("val_loss"), direction_of("weight_loss"), direction_of("l1_site_mean", {"l1": "lower"})
        ('lower', None, 'lower')
    """
    declared = directions or {}
    base = base_name(metric)
    for name in (metric, metric.removeprefix(PERSONALISED), base):
        if name in declared:
            return declared[name]
    return _KNOWN_DIRECTIONS.get(_DATA_PREFIX.sub("", base))


def direction_hint(metric: str) -> str:
    """Return how to declare a metric's direction."""
    return f'set evaluation.directions.{base_name(metric)} to "lower" or "higher"'


def base_name(metric: str) -> str:
    """Return the name that the task has given a metric, without what the run adds to it."""
    return requested_name(metric.removeprefix(PERSONALISED))


def requested_name(metric: str) -> str:
    """Return the name under which a reported metric is asked for.

    Example:
        >>> requested_name("auroc_approx"), requested_name("f1_site_mean"), requested_name("kl_approx")
        ('auroc', 'f1', 'kl_approx')
    """
    return "auroc" if metric == APPROXIMATE_AUROC else metric.removesuffix(SITE_MEAN)


def reported_name(metric: str, names: Collection[str]) -> str:
    """Return the one of ``names`` by which rounds or runs are compared for a requested metric; by default itself.

    Only a run's retained models have a corrected AUROC, so the approximate one comes first.
    """
    if metric == "auroc" and APPROXIMATE_AUROC in names:
        return APPROXIMATE_AUROC
    return metric + SITE_MEAN if metric not in names and metric + SITE_MEAN in names else metric


def declared_directions(config: Mapping[str, Any]) -> Mapping[str, str]:
    """Return the directions in a run's stored configuration, which include those of its task."""
    return (config.get("evaluation") or {}).get("directions") or {}


def main_metric(kind: Literal["loss", "accuracy"], names: Iterable[str]) -> str | None:
    """Return the name under which a Flower app reports its loss or accuracy, if it does.

    Example:
        >>> main_metric("loss", ["eval_loss", "eval_acc"]), main_metric("accuracy", ["eval_loss", "eval_acc"])
        ('eval_loss', 'eval_acc')
    """
    ending = r"loss" if kind == "loss" else r"acc(uracy)?"
    matching = (name for name in names if re.fullmatch(rf"(.*[\W_])?{ending}", name))
    return min(matching, key=lambda name: (name != kind, len(name), name), default=None)


def loss_name(names: Collection[str]) -> str:
    """Return ``loss``, or ``clipped_loss`` if these metrics have only that.

    Example:
        >>> loss_name(["accuracy", "clipped_loss"]), loss_name(["clipped_loss", "loss"]), loss_name([])
        ('clipped_loss', 'loss', 'loss')
    """
    return CLIPPED_LOSS if CLIPPED_LOSS in names and "loss" not in names else "loss"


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
