"""Follows an evaluation whose AUROC is approximate with the sum that corrects it for merged score bins.

The sum needs the consent for intervals at all sites of the evaluation. Without it, the metric keeps its name
``auroc_approx``, and a warning has the cause. ``docs/design/evidence.md`` has the method.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

from fl.aggregation.aggregator import Aggregator
from fl.errors import RunError
from fl.metrics import APPROXIMATE_AUROC, merged_bins, pooled
from fl.queries.placements import MeanPlacements
from fl.queries.suppression import HISTOGRAM
from fl.workflows import interval_step
from fl.workflows.interval_step import Evaluated
from fl.workflows.queries import SingleQuery
from fl.workflows.workflow import Step


def not_corrected(cause: str) -> str:
    """Return the warning about an AUROC that stays approximate."""
    return f"{APPROXIMATE_AUROC} is not corrected for merged bins (data.min_cell), so it cannot pass a gate: {cause}"


def coverage_warnings(left_out: Mapping[str, int] | None, num_sites: int) -> Iterator[str]:
    """Say how many of an evaluation's sites each metric covers, unless it covers all."""
    by_count: dict[int, list[str]] = {}
    for name, count in sorted((left_out or {}).items()):
        by_count.setdefault(num_sites - count, []).append(name)
    for count, names in by_count.items():
        subject = f"{', '.join(names)} {'covers' if len(names) == 1 else 'cover'}"
        yield f"{subject} {count} of {num_sites} sites: at the others, a class has fewer cases than data.min_cell"


def correct(
    aggregator: Aggregator, model: Evaluated, sites: Sequence[str], prepare: Callable[[Path], str]
) -> Evaluated:
    """Return an evaluation at these sites with ``auroc`` in place of ``auroc_approx``, if that is possible.

    ``prepare`` sets the sites up for a model, and returns its digest.
    """
    left_out = model.result.get("tables", {}).get("left_out", {})
    for warning in coverage_warnings(left_out, len(sites)):
        aggregator.exchange.warn(warning)
    metrics = model.result["metrics"]
    if metrics.get(APPROXIMATE_AUROC) is None:
        return model
    try:
        curves = list(pooled.histograms(model.sums).values())
        if not merged_bins.is_correctable(curves, model.sums.get(pooled.MERGED, 0.0)):
            raise RunError("both classes have too few test cases at each site; hold out more examples")
        auroc = _ask(aggregator, model, sites, prepare)
    except RunError as err:
        aggregator.exchange.warn(not_corrected(err.message))
        return model
    corrected = dict(("auroc", auroc) if name == APPROXIMATE_AUROC else (name, it) for name, it in metrics.items())
    return dataclasses.replace(model, result={**model.result, "metrics": corrected})


def _ask(aggregator: Aggregator, model: Evaluated, sites: Sequence[str], prepare: Callable[[Path], str]) -> float:
    if refusal := interval_step.check_sites(aggregator, sites):
        raise RunError(refusal)
    histograms = {name: count for name, count in model.totals.items() if HISTOGRAM.fullmatch(name)}
    query = MeanPlacements(model=prepare(model.file), totals=histograms, **model.settings)
    name = f"corrected auroc {query.model[:8]}"
    result = interval_step.run_at_all(aggregator, name, SingleQuery(Step(query, model.file)), sites)
    found = result.value
    if found["rows"] != model.result["rows"] or result.basis.absent:
        raise RunError(interval_step.DATA_CHANGED)
    return float(found["auroc"])
