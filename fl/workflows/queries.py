"""The built-in workflows: a single query, column statistics in two passes, and the evaluation of models."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from fl.aggregation.aggregator import Sum
from fl.errors import TooFewSitesError
from fl.queries import Evaluation, Query, Statistics
from fl.queries.noised import NoisedEvaluation, NoisedStatistics
from fl.queries.statistics import Description, Refinement
from fl.workflows.workflow import Result, Step, Workflow


@dataclasses.dataclass(frozen=True)
class SingleQuery(Workflow[Sum | None]):
    """One sum, as for a vote, global standardisation or private statistics."""

    step: Step

    def start(self) -> Sum | None:  # noqa: D102
        return None

    def next(self, state: Sum | None) -> Step | Result:  # noqa: D102
        return Result(_read(self.step.query, state), state) if state else self.step

    def absorb(self, state: Sum | None, total: Sum) -> Sum | None:  # noqa: D102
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

    def start(self) -> _Passes:  # noqa: D102
        return _Passes(self.query)

    def next(self, state: _Passes) -> Step | Result:  # noqa: D102
        if state.pending:
            return Step(state.pending)
        assert state.first
        first, description = state.first
        omitted = f"the second pass for quantiles failed ({state.cause}); repeat the query"
        return Result(description.as_dict(omitted) if state.cause else description.as_dict(), first)

    def absorb(self, state: _Passes, total: Sum) -> _Passes:  # noqa: D102
        if not (state.first and isinstance(state.pending, Refinement)):
            description = self.query.decode(total.vector_P)
            return _Passes(self.query.refinement(description), (total, description), state.failures)
        first, description = state.first
        if total.survivors == first.survivors and state.pending.matches(description, total.vector_P):
            state.pending.refine(description, total.vector_P)
            return _Passes(None, state.first)
        cause = _first_dropout(first, total.excluded) or "the sites' data changed between the passes"
        failures = state.failures + 1
        return _Passes(self.query if failures < self.attempts else None, state.first, failures, cause)

    def recover(self, state: _Passes, error: TooFewSitesError, excluded: Mapping[str, str]) -> _Passes:  # noqa: D102
        if not state.first:
            raise error
        return _Passes(None, state.first, cause=_first_dropout(state.first[0], excluded) or error.message)


@dataclasses.dataclass
class _Evaluations:
    """The results of the models so far, the last sum, and the query that is being asked."""

    models: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    last: Sum | None = None
    query: Query | None = None
    pooled: list[tuple[tuple[str, ...], dict[str, float]]] = dataclasses.field(default_factory=list)
    """For each model, its pooled metrics and their sums."""


@dataclasses.dataclass(frozen=True)
class EvaluateModels(Workflow[_Evaluations]):
    """Evaluates models at the same sites: if a site is lost in between, all are evaluated again without it.

    Attributes:
        files: The models.
        prepare: Sets the sites up for a model and returns its query.
    """

    files: Sequence[Path]
    prepare: Callable[[Path], Query]

    def start(self) -> _Evaluations:  # noqa: D102
        return _Evaluations()

    def next(self, state: _Evaluations) -> Step | Result:  # noqa: D102
        if state.last and len(state.models) == len(self.files):
            return Result({"rows": state.models[0]["rows"], "models": state.models, "pooled": state.pooled}, state.last)
        file = self.files[len(state.models)]
        state.query = self.prepare(file)
        return Step(state.query, file)

    def absorb(self, state: _Evaluations, total: Sum) -> _Evaluations:  # noqa: D102
        if state.models and state.last and total.survivors != state.last.survivors:
            return _Evaluations(last=total)
        query = state.query
        assert query
        per_site = {site: query.read(numbers_P) for site, numbers_P in total.per_site.items()}
        model = {"model": query.to_options()["model"], **_read(query, total), "sites": per_site}
        pooled = (query.asked, query._pooled_sums(total.vector_P)) if isinstance(query, Evaluation) else ((), {})
        return _Evaluations([*state.models, model], total, pooled=[*state.pooled, pooled])


def _read(query: Query, total: Sum) -> dict[str, Any]:
    if isinstance(query, NoisedEvaluation | NoisedStatistics):
        return query.read(total.vector_P, total.noise)
    return query.read(total.vector_P)


def _first_dropout(before: Sum, excluded: Mapping[str, str]) -> str:
    """Return the first site that dropped out since a sum, with its reason; later ones may have refused as a result."""
    return next((f"{site}: {reason}" for site, reason in excluded.items() if site not in before.excluded), "")
