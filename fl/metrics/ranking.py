"""Repeats an evaluation with finer bins until its AUROC and AUPRC are accurate; see ``fl.metrics.score_bins``.

Shape letters: N examples, C classes.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence

from fl.arrays import F64, I64
from fl.metrics import combining, example_parts, pooled, requested_name, score_bins
from fl.metrics.combining import Combined, SiteResult
from fl.metrics.score_bins import Edges


def among(names: Iterable[str]) -> tuple[str, ...]:
    """Return the metrics that depend only on the order of the scores."""
    return tuple(name for name in names if name in pooled.RANKING_METRICS)


def is_unresolved(undefined: Mapping[str, str]) -> bool:
    """Whether finer bins would give some of an evaluation's undefined metrics a value."""
    return score_bins.TOO_COARSE in undefined.values()


def finer_edges(sums: pooled.Sums, edges: Edges | None) -> dict[str, tuple[float, ...]] | None:
    """Return the bins for the next pass, given the sums and the bins of the last; ``None`` if none is needed."""
    if sums.get(pooled.BAD) or not pooled.has_coarse_bins(sums, is_strict=edges is not None):
        return None
    return edges_at_quantiles(sums, edges)


def edges_at_quantiles(sums: pooled.Sums, edges: Edges | None) -> dict[str, tuple[float, ...]]:
    """Return the bins that divide the pooled scores evenly, given the sums and the bins of the last pass."""
    return {
        str(label): score_bins.at_quantiles(positives_K + negatives_K, (edges or {}).get(str(label)))
        for label, (positives_K, negatives_K) in sorted(pooled.histograms(sums).items())
    }


def resolve(
    asked: Sequence[str], first: Combined, evaluate: Callable[[Edges], Sequence[SiteResult] | None]
) -> Combined:
    """Complete an unmasked evaluation. ``evaluate`` repeats it, and returns ``None`` unless the same sites answer."""
    if not is_unresolved(first.undefined):
        return first
    last = first
    edges = None
    for _ in range(score_bins.MAX_PASSES):
        edges = finer_edges(last.sums, edges)
        results = evaluate(edges) if edges else None
        if results is None:
            break
        last = combining.combine(among(asked), results)
    finer = {name: value for name, value in last.metrics.items() if requested_name(name) in among(asked)}
    undefined = {name: cause for name, cause in first.undefined.items() if name not in finer}
    return dataclasses.replace(
        first,
        metrics=first.metrics | finer,
        undefined=undefined | {name: last.undefined[name] for name in finer if name in last.undefined},
    )


def own_values(names: Iterable[str], sums: pooled.Sums, scores_NC: F64, targets_N: I64) -> dict[str, float]:
    """Return the ranking metrics among ``names`` of examples whose scores are at hand, and which have these sums."""
    names = among(names)
    if names and pooled.has_coarse_bins(sums):
        with example_parts.paused(), score_bins.using_own():
            sums = pooled.classification_sums(names, scores_NC, targets_N)
    return pooled.values(names, sums)
