"""The built-in workflows: a single query, column statistics in two passes, and the evaluation of models."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.aggregation.aggregator import Sum
from fl.errors import TooFewSitesError
from fl.metrics import ranking, score_bins
from fl.queries import Evaluation, Query, Statistics
from fl.queries.noised import NoisedEvaluation, NoisedStatistics
from fl.queries.statistics import Description, Refinement
from fl.workflows.workflow import Result, Step, Workflow


@dataclasses.dataclass(frozen=True)
class SingleQuery(Workflow[Sum | None]):
    """One sum, as for a vote, global standardisation or private statistics."""

    step: Step

    def start(self) -> Sum | None:
        return None

    def next(self, state: Sum | None) -> Step | Result:
        return Result(_read(self.step.query, state), state) if state else self.step

    def absorb(self, state: Sum | None, total: Sum) -> Sum | None:
        return total


@dataclasses.dataclass(frozen=True)
class _Passes:
    """The state of ``Describe``: the next query, the latest first pass, and the failures of the second pass."""

    pending: Query | None
    first: tuple[Sum, Description] | None = None
    failures: int = 0
    cause: str = ""


@dataclasses.dataclass(frozen=True)
class Describe(Workflow[_Passes]):
    """The statistics of all columns, with a second pass for quantiles that need a finer grid.

    Both passes must describe the same rows, so both are repeated if a site drops out or its data changes between them.
    If that fails, the last complete first pass is the result, without the quantiles that it cannot resolve. Under
    secure aggregation this is the outcome of a single dropout, because the other sites then refuse a sum that would
    reveal the missing site's answer.
    """

    query: Statistics
    attempts: int

    def start(self) -> _Passes:
        return _Passes(self.query)

    def next(self, state: _Passes) -> Step | Result:
        if state.pending:
            return Step(state.pending)
        assert state.first
        first, description = state.first
        omitted = f"the second pass for quantiles failed ({state.cause}); repeat the query"
        return Result(description.as_dict(omitted) if state.cause else description.as_dict(), first)

    def absorb(self, state: _Passes, total: Sum) -> _Passes:
        if not (state.first and isinstance(state.pending, Refinement)):
            description = self.query.decode(total.vector_P, total.absent)
            return _Passes(self.query.refinement(description), (total, description), state.failures)
        first, description = state.first
        if total.survivors == first.survivors and state.pending.matches(description, total.vector_P):
            state.pending.refine(description, total.vector_P)
            return _Passes(None, state.first)
        cause = _first_dropout(first, total.excluded) or "the sites' data changed between the passes"
        failures = state.failures + 1
        return _Passes(self.query if failures < self.attempts else None, state.first, failures, cause)

    def recover(self, state: _Passes, error: TooFewSitesError, excluded: Mapping[str, str]) -> _Passes:
        if not state.first:
            raise error
        return _Passes(None, state.first, cause=_first_dropout(state.first[0], excluded) or error.message)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PooledSums:
    """The pooled metrics of one model, and their sums."""

    asked: tuple[str, ...] = ()
    sums: Mapping[str, float] = dataclasses.field(default_factory=dict)
    finer_sums: Mapping[str, float] | None = None
    """The histograms of the last pass with finer bins, if there was one."""
    score_edges: dict[str, tuple[float, ...]] | None = None
    """Those bins."""
    threshold: float | None = None
    is_test: bool | None = None


@dataclasses.dataclass
class _Evaluations:
    """The results of the models so far, the last sum, and the query that is being asked."""

    models: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    last: Sum | None = None
    query: Query | None = None
    pooled: list[PooledSums] = dataclasses.field(default_factory=list)
    finer: Evaluation | None = None
    """The next pass for the last model, whose score bins were too coarse."""
    num_passes: int = 0


@dataclasses.dataclass(frozen=True)
class EvaluateModels(Workflow[_Evaluations]):
    """Evaluates models at the same sites: if a site is lost in between, all are evaluated again without it.

    An AUROC may need further passes (``fl.metrics.score_bins``). If a site is lost in those, it stays undefined.

    Attributes:
        files: The models.
        prepare: Sets the sites up for a model and returns its query.
    """

    files: Sequence[Path]
    prepare: Callable[[Path], Query]

    def start(self) -> _Evaluations:
        return _Evaluations()

    def next(self, state: _Evaluations) -> Step | Result:
        if state.finer:
            return Step(state.finer, self.files[len(state.models) - 1])
        if state.last and len(state.models) == len(self.files):
            return Result({"rows": state.models[0]["rows"], "models": state.models, "pooled": state.pooled}, state.last)
        file = self.files[len(state.models)]
        state.query = self.prepare(file)
        return Step(state.query, file)

    def absorb(self, state: _Evaluations, total: Sum) -> _Evaluations:
        if state.finer:
            return _with_finer_pass(state, total)
        if state.models and state.last and total.survivors != state.last.survivors:
            return _Evaluations(last=total)
        query = state.query
        assert query
        per_site = {site: query.read(numbers_P) for site, numbers_P in total.per_site.items()}
        model = {"model": query.to_options()["model"], **_read(query, total), "sites": per_site}
        if not isinstance(query, Evaluation):
            return _Evaluations([*state.models, model], total, pooled=[*state.pooled, PooledSums()])
        sums = query.pooled_sums(total.vector_P)
        pooled = PooledSums(asked=query.asked, sums=sums, threshold=query.threshold, is_test=query.is_test)
        finer = _finer_pass(query, pooled.sums) if ranking.is_unresolved(model.get("undefined", {})) else None
        return _Evaluations([*state.models, model], total, pooled=[*state.pooled, pooled], finer=finer)

    def recover(self, state: _Evaluations, error: TooFewSitesError, excluded: Mapping[str, str]) -> _Evaluations:
        if not state.finer:
            raise error
        return dataclasses.replace(state, finer=None)


def _finer_pass(query: Evaluation, sums: Mapping[str, float]) -> Evaluation | None:
    edges = ranking.finer_edges(sums, query.score_edges)
    return (
        dataclasses.replace(query, metrics=(), asked=ranking.among(query.asked), score_edges=edges) if edges else None
    )


def _with_finer_pass(state: _Evaluations, total: Sum) -> _Evaluations:
    """Replace the AUROC and AUPRC of the last model, at each site and overall."""
    query = state.finer
    assert query
    assert state.last
    model = state.models[-1]
    found = _read(query, total)
    if total.survivors != state.last.survivors or found["rows"] != model["rows"] or total.absent:
        return dataclasses.replace(state, finer=None)
    sites = {site: _with_ranking(own, query.read(total.per_site[site])) for site, own in model["sites"].items()}
    sums = query.pooled_sums(total.vector_P)
    pooled = dataclasses.replace(state.pooled[-1], finer_sums=sums, score_edges=query.score_edges)
    return dataclasses.replace(
        state,
        models=[*state.models[:-1], _with_ranking(model, found) | {"sites": sites}],
        pooled=[*state.pooled[:-1], pooled],
        finer=_finer_pass(query, sums) if state.num_passes + 1 < score_bins.MAX_PASSES else None,
        num_passes=state.num_passes + 1,
    )


def _with_ranking(result: Mapping[str, Any], finer: Mapping[str, Any]) -> dict[str, Any]:
    merged = {**result, "metrics": result["metrics"] | finer["metrics"]}
    undefined = {name: cause for name, cause in merged.pop("undefined", {}).items() if name not in finer["metrics"]}
    undefined |= finer.get("undefined", {})
    return merged | ({"undefined": undefined} if undefined else {})


def _read(query: Query, total: Sum) -> dict[str, Any]:
    if isinstance(query, NoisedEvaluation | NoisedStatistics):
        return query.read(total.vector_P, total.noise)
    return query.read_without(total.vector_P, total.absent)


def _first_dropout(before: Sum, excluded: Mapping[str, str]) -> str:
    """Return the first site that dropped out since a sum, with its reason; later ones may have refused as a result."""
    return next((f"{site}: {reason}" for site, reason in excluded.items() if site not in before.excluded), "")
