"""Chooses the metrics that a masked sum reveals: by default those that the same run reports without masks."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Sequence

from fl.journal import events
from fl.journal.state import RunState
from fl.metrics import PERSONALISED, combining, pooled, ranking
from fl.protocol import metric_parts
from fl.protocol.contributors import UNCOUNTED, Count
from fl.runfile import RunConfig, SecAggSection
from fl.secagg.sidevector import EVALUATION, WITHHELD, SideSum
from fl.system.text import counted


def revealed(section: SecAggSection, in_code: Iterable[str]) -> tuple[str, ...]:
    """Return the names in ``secagg.metrics``. Its default also stands for those in the code."""
    if section.only_listed or tuple(section.metrics) != SecAggSection().metrics:
        return section.metrics
    return tuple(dict.fromkeys((*section.metrics, *pooled.MEAN_METRICS, *in_code)))


def of_run(config: RunConfig, in_code: Iterable[str]) -> tuple[str, ...]:
    """Return the task's metrics that a secure run asks for. They include the one that chooses its best round."""
    assert config.secagg
    evaluation = config.evaluation
    names = list(revealed(config.secagg, (*(evaluation.directions or ()), *in_code)))
    if evaluation.best_by or evaluation.patience:
        names.append((evaluation.best_by or "loss").removeprefix(PERSONALISED))
    return tuple(combining.own_names(names))


def for_query(config: RunConfig, in_code: Iterable[str]) -> tuple[str, ...]:
    """Return those of them that an ``Evaluation`` query does not compute from ``evaluation.metrics``."""
    return tuple(name for name in of_run(config, in_code) if name not in (config.evaluation.metrics or ()))


def warnings(side: SideSum) -> Sequence[str]:
    """Return the warning about the metrics that the sum omits, if there are any."""
    if not (sites := int(side.totals.get(WITHHELD, 0))):
        return []
    return [
        f"secure aggregation withholds some metrics: {counted(sites, 'site has', 'sites have')} a list, or a name that "
        "is computed or not in secagg.metrics; report single numbers, and list all their names there"
    ]


def absence_warnings(absent: Mapping[str, str]) -> list[str]:
    """Return the causes of a round's absent training metrics. Those of the evaluation are part of its result."""
    parts = (name for name in absent if name.startswith(metric_parts.TRAINING))
    return [f"the {name} is left out of some rounds: {absent[name]}" for name in parts]


def last_count(state: RunState, number: int, *, evaluates: bool) -> Count | None:
    """Return the count of the latest sum before a round that had the same metrics."""
    sums = (total for before in range(number - 1, 0, -1) if (total := state.round(before).sum))
    latest = next(sums, None)
    if latest and evaluates:
        has_evaluation = (
            total for total in itertools.chain([latest], sums) if total.evaluation_rows or total.undefined
        )
        latest = next(has_evaluation, latest)
    return latest.count if latest else None


def needs_repeating(sum_event: events.SumLanded) -> bool:
    """Return whether a query must repeat the evaluation in a round's sum: with finer bins, or to open its parts."""
    return ranking.is_unresolved(sum_event.undefined) or UNCOUNTED in sum_event.undefined.values()


def evaluation_in(sum_event: events.SumLanded) -> events.Evaluated:
    """Return the evaluation metrics in a round's sum as the evaluation of the previous round."""
    metrics = {
        name.removeprefix(EVALUATION): value for name, value in sum_event.metrics.items() if name.startswith(EVALUATION)
    }
    return events.Evaluated(
        round=sum_event.round - 1,
        at="sites",
        num_examples=sum_event.evaluation_rows,
        sites=len(sum_event.survivors) - sum_event.failed_evaluations,
        metrics=metrics,
        tables=sum_event.tables,
        undefined=sum_event.undefined,
    )
