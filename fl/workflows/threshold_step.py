"""Reads the chosen model's threshold from the pooled histograms of the validation sets.

No query depends on the target but the last, which measures what the threshold achieves. Crowded bins are first divided
at the pooled quantiles, as for an AUROC.
"""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from fl.aggregation.aggregator import Sum
from fl.arrays import F64
from fl.config import to_dict
from fl.errors import RunError
from fl.journal import events
from fl.metrics import decisions, pooled, ranking, score_bins
from fl.metrics.operating_point import OperatingPoint
from fl.queries import Evaluation
from fl.workflows.analytics import Analytics, Participation
from fl.workflows.workflow import Result, Step, Workflow

log = logging.getLogger(__name__)


def choose(
    queries: Analytics, answers: Participation, file: Path, number: int, threshold_for: Mapping[str, float]
) -> events.ThresholdChosen:
    """Return the event for the model of a round. If it has no threshold, the event has the cause."""
    ((metric, target),) = threshold_for.items()
    first = Evaluation(
        model=queries.prepare_model(file), metrics=(), asked=("auroc",), classes=2, counts_own_scores=True
    )
    try:
        point = OperatingPoint(**queries.run(_Threshold(first, file, metric, target), answers).value)
    except RunError as err:
        return events.ThresholdChosen(round=number, cause=err.message)
    log.info("threshold for a %s of %g: %g", metric, target, point.threshold)
    return events.ThresholdChosen(round=number, operating_point=point)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Progress:
    query: Evaluation
    num_passes: int = 0
    point: OperatingPoint | None = None
    last: Sum | None = None
    """The sum at the threshold."""


@dataclasses.dataclass(frozen=True)
class _Threshold(Workflow[_Progress]):
    first: Evaluation
    file: Path
    metric: str
    target: float

    def start(self) -> _Progress:
        return _Progress(query=self.first)

    def next(self, state: _Progress) -> Step | Result:
        return Result(to_dict(state.point), state.last) if state.last else Step(state.query, self.file)

    def absorb(self, state: _Progress, total: Sum) -> _Progress:
        query = state.query
        if state.point:
            metrics = query.read_without(total.vector_P, total.absent)["metrics"]
            if {metrics.get("sensitivity"), metrics.get("specificity")} == {0, 1}:
                raise RunError(f"a {self.metric} of {self.target:g} needs the same prediction for every case")
            achieved = metrics.get(self.metric)
            return dataclasses.replace(state, point=dataclasses.replace(state.point, achieved=achieved), last=total)
        sums = query.pooled_sums(total.vector_P)
        self._check(sums, total)
        if state.num_passes < score_bins.MAX_PASSES and pooled.has_crowded_bins(sums, is_first=not state.num_passes):
            finer = dataclasses.replace(query, score_edges=ranking.edges_at_quantiles(sums, query.score_edges))
            return _Progress(query=finer, num_passes=state.num_passes + 1)
        point = self._read(sums, query)
        check = Evaluation(model=query.model, metrics=(), asked=decisions.METRICS, classes=2, threshold=point.threshold)
        return _Progress(query=check, point=point)

    def _counts(self, sums: pooled.Sums) -> F64:
        return pooled.histograms(sums)[1][1 - decisions.class_of(self.metric)]

    def _check(self, sums: pooled.Sums, total: Sum) -> None:
        """Raise a ``RunError`` unless the sums have scores of the metric's class."""
        if sums.get(pooled.BAD):
            raise RunError("some of the model's outputs are not finite")
        if self._counts(sums).any():
            return
        if total.absent:
            raise RunError(f"the histograms of the scores are unavailable: {next(iter(total.absent.values()))}")
        if sums.get(pooled.WITHOUT_SCORES):
            raise RunError(pooled.SMALL_CLASSES)
        raise RunError(
            f"the validation sets have no {'positive' if decisions.class_of(self.metric) else 'negative'} case"
        )

    def _read(self, sums: pooled.Sums, query: Evaluation) -> OperatingPoint:
        edges_E = (query.score_edges or {}).get("1")
        is_merged = bool(sums.get(pooled.MERGED))
        threshold = decisions.from_histogram(self.metric, self.target, self._counts(sums), edges_E, is_merged=is_merged)
        if threshold is None:
            raise RunError(f"no finite threshold gives a {self.metric} of {self.target:g}")
        span = decisions.span_of(np.add(*pooled.histograms(sums)[1]), edges_E)
        is_log_odds = not sums.get(pooled.OWN_SCORES)
        return OperatingPoint.chosen(threshold, self.metric, self.target, span, is_log_odds=is_log_odds)
