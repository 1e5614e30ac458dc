"""Combines the sites' metrics, so that each has its exact meaning, another name, or no value.

A site reports a metric under the task's name for it, and says in its sums what kind it is:

* A mean over examples needs no sum.
* A ratio has ``NAME/above`` and ``NAME/below``, which are added over the sites.
* Any other value of the site's whole set has ``NAME/site_mean``. It is averaged, and called ``NAME_site_mean``.
* A value that exists only for batches has ``NAME/of_batches``, and is not reported.

A site may be unable to tell that a metric is not a mean, so one site's marker applies to all.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Collection, Iterable, Sequence
from typing import Protocol

from fl.metrics import SITE_MEAN as SITE_MEAN
from fl.metrics import Metrics, pooled, requested_name, weighted_mean
from fl.metrics.diagnostic import Tables

POOLING_HINT = "for the pooled value, use evaluation.metrics, or return sums from ratio_metrics or an evaluate method"

_PARTS = ("above", "below", "sites", "not_finite", "site_mean", "of_batches")

_NOT_A_MEAN = re.compile(
    r"(?<![a-z])((roc|pr)?auc|auroc|auprc?|f1(score)?|f[_ -]?(score|beta|measure)|precision|recall|sensitivity|"
    r"specificity|[pn]pv|[tf][pn]r|balanced[_ -]acc(uracy)?|r2|r_?squared|rmsl?e|c[_-]?index|concordance|kappa|mcc|"
    r"m?ap|miou|pearsonr?|spearmanr?|bleu|perplexity|ppl|ece|calibration_error|median|max|min|std|"
    r"variance|percentile|quantile|p9[059])(?![a-z])"
)
_MEAN_NONETHELESS = re.compile(r"(@|[_ ]at[_ ]?)(\d+|k)$|loss$")
"""A ranking's ``recall@10`` is a mean over queries."""


class SiteResult(Protocol):
    """One site's evaluation."""

    @property
    def num_examples(self) -> int: ...
    @property
    def metrics(self) -> Metrics: ...
    @property
    def sums(self) -> pooled.Sums: ...


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Combined:
    """The evaluation of several sites."""

    metrics: dict[str, float]
    undefined: dict[str, str]
    """The cause of each metric that is NaN although the model's outputs are finite."""
    tables: Tables | None
    sums: dict[str, float]


def is_known_non_mean(name: str) -> bool:
    """Whether a name is that of a metric which is not a mean over examples.

    Example:
        >>> [is_known_non_mean(name) for name in ("val/AUC", "macroF1", "layer2_norm", "recall@10")]
        [True, True, False, False]
    """
    snake_name = re.sub(r"(?<=[a-z])(?=[A-Z][A-Za-z0-9])", "_", name).lower()
    if name.endswith(SITE_MEAN) or _MEAN_NONETHELESS.search(snake_name):
        return False
    return bool(_NOT_A_MEAN.search(snake_name) or _NOT_A_MEAN.search(name.lower()))


def markers(site_means: Iterable[str] = (), of_batches: Iterable[str] = ()) -> dict[str, float]:
    """Return the sums with which a site marks its metrics that are neither means nor ratios."""
    keys = [f"{name}/site_mean" for name in site_means] + [f"{name}/of_batches" for name in of_batches]
    return dict.fromkeys(keys, 1.0)


def without_ratios(sums: pooled.Sums) -> dict[str, float]:
    """Return only markers, for a site that may not send counts. Its ratios can then only be averaged."""
    return markers([*_having(sums, "below"), *_having(sums, "site_mean")], _having(sums, "of_batches"))


def named(metrics: Metrics) -> dict[str, float]:
    """Rename the averages of plain numbers, such as training metrics, that are known not to be means."""
    return {name + SITE_MEAN if is_known_non_mean(name) else name: value for name, value in metrics.items()}


def mean_of_sites(reports: Iterable[tuple[int, Metrics]]) -> dict[str, float]:
    """Average the sites' plain numbers, as ``weighted_mean`` does, under names that say what the result is.

    Example:
        >>> mean_of_sites([(1, {"loss": 1.0, "auc": 0.5}), (3, {"loss": 2.0, "auc": 1.0})])
        {'auc_site_mean': 0.875, 'loss': 1.75}
    """
    reports = [(count, named(metrics)) for count, metrics in reports]
    names = {name for _, metrics in reports for name in metrics}
    return weighted_mean(
        (count, {name + SITE_MEAN if name + SITE_MEAN in names else name: value for name, value in metrics.items()})
        for count, metrics in reports
    )


def combine(asked: Sequence[str], results: Iterable[SiteResult]) -> Combined:
    """Combine evaluations in the given order, with the pooled metrics ``asked``."""
    results = [result for result in results if result.num_examples > 0]
    sums = pooled.add_sums(result.sums for result in results)
    names = {name for result in results for name in reported_by(result.metrics, result.sums)}.difference(asked)
    totals = pooled.add_sums(to_sums(sorted(names), it.num_examples, it.metrics, it.sums) for it in results)
    means = weighted_mean((result.num_examples, result.metrics) for result in results)
    metrics = from_sums(totals)
    for name in _having(sums, "site_mean"):
        if name + SITE_MEAN in metrics and name in means:  # a ratio is among them if some site withholds its sums
            metrics[name + SITE_MEAN] = means[name]
    undefined = undefined_ratios(totals)
    if not (asked and results):
        return Combined(metrics=metrics, undefined=undefined, tables=None, sums=sums)
    return Combined(
        metrics=metrics | pooled.values(asked, sums),
        undefined=undefined | pooled.undefined_causes(asked, sums),
        tables=pooled.tables(asked, sums),
        sums=sums,
    )


def own_names(names: Iterable[str]) -> list[str]:
    """Return the names under which a site may have these metrics."""
    return list(dict.fromkeys(map(requested_name, names)))


def reported_by(metrics: Metrics, sums: pooled.Sums) -> list[str]:
    """Return the names of a site's metrics, including those that have no value there."""
    return own_names([*metrics, *_having(sums, "below"), *_having(sums, "of_batches")])


def sum_names(names: Iterable[str]) -> list[str]:
    """Return the keys of ``to_sums``, which do not depend on a site's data."""
    return [f"{name}/{part}" for name in own_names(names) for part in _PARTS]


def to_sums(names: Iterable[str], num_examples: int, metrics: Metrics, sums: pooled.Sums) -> dict[str, float]:
    """Express some of a site's metrics as finite numbers that can be added over sites, also under masks."""
    found: dict[str, float] = {}
    for name in own_names(names):
        own = name if name in metrics or name + SITE_MEAN not in metrics else name + SITE_MEAN
        is_ratio = f"{own}/below" in sums
        is_reported = num_examples > 0 and (is_ratio or own in metrics)
        above = sums.get(f"{own}/above", 0.0) if is_ratio else metrics.get(own, 0.0) * num_examples
        below = sums[f"{own}/below"] if is_ratio else num_examples
        is_finite = math.isfinite(above) and math.isfinite(below)
        parts = {
            "above": above if is_reported and is_finite else 0,
            "below": below if is_reported and is_finite else 0,
            "sites": is_reported,
            "not_finite": is_reported and not is_finite,
            "site_mean": own != name or f"{own}/site_mean" in sums,
            "of_batches": f"{own}/of_batches" in sums,
        }
        found |= {f"{name}/{part}": float(parts[part]) for part in _PARTS}
    return found


def from_sums(totals: pooled.Sums) -> dict[str, float]:
    """Return the metrics in the total of ``to_sums``. One that is undefined, or not finite at any site, is NaN."""
    metrics = {}
    for name in _having(totals, "sites"):
        if totals[f"{name}/sites"] and not totals.get(f"{name}/of_batches"):
            below = totals.get(f"{name}/below", 0.0)
            has_value = below and not totals.get(f"{name}/not_finite")
            metrics[_reported_name(name, totals)] = totals.get(f"{name}/above", 0.0) / below if has_value else math.nan
    return metrics


def undefined_ratios(totals: pooled.Sums) -> dict[str, str]:
    """Return the cause of each metric in the total of ``to_sums`` whose denominator is 0."""
    reported = from_sums(totals)
    return {
        _reported_name(name, totals): pooled.NO_DENOMINATOR
        for name in _having(totals, "sites")
        if _reported_name(name, totals) in reported
        and not (totals.get(f"{name}/below") or totals.get(f"{name}/not_finite"))
    }


def absence(name: str, metrics: Collection[str]) -> str:
    """Explain why an evaluation lacks a metric, if it has the mean of sites instead; otherwise return nothing."""
    if name in metrics or name + SITE_MEAN not in metrics:
        return ""
    return (
        f"{name} is not a mean over examples, so the sites' values give only their mean, {name}{SITE_MEAN}; "
        f"name that instead, or {POOLING_HINT}"
    )


def _reported_name(name: str, totals: pooled.Sums) -> str:
    return name + SITE_MEAN if totals.get(f"{name}/site_mean") else name


def _having(sums: pooled.Sums, part: str) -> list[str]:
    return [key.removesuffix(f"/{part}") for key in sums if key.endswith(f"/{part}")]
