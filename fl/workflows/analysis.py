"""Runs an ``fl.analyses.Analysis`` as a workflow, and journals its estimates and its model.

A fit is only valid if all its sums cover the same rows. The cohort is therefore fixed at the first sum, and a fit fails
rather than continue without a site or with changed data.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from fl import analyses
from fl.aggregation import data_checks
from fl.aggregation.aggregator import Sum
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import list_reasons
from fl.analyses.query import AnalysisQuery
from fl.arrays import Arrays
from fl.config import share_or_count
from fl.errors import RunError, TaskError, TooFewSitesError
from fl.journal import checkpoint, events, spool
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.workflows.analytics import Analytics, Participation
from fl.workflows.queries import SingleQuery
from fl.workflows.workflow import Result, Step, Workflow

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials


@dataclasses.dataclass
class _Progress:
    """The analysis's generator, its next step or its result, and the first sum, which all others must match."""

    generator: analyses.Fit[analyses.Estimates]
    pending: analyses.Step | analyses.Estimates
    number: int = 1
    first: tuple[Sum, dict[str, Any]] | None = None
    failures: int = 0


@dataclasses.dataclass
class FitAnalysis(Workflow[_Progress]):
    """Drives an analysis's generator with the totals of the sites. Afterwards ``model`` has its model, if any."""

    analysis: analyses.Analysis
    options: analyses.FitOptions
    fit: str
    attempts: int
    model: Arrays | None = None

    def start(self) -> _Progress:  # noqa: D102
        generator = self.analysis.workflow(self.options)
        return _Progress(generator, next(generator))

    def next(self, state: _Progress) -> Step | Result:  # noqa: D102
        if isinstance(state.pending, analyses.Step):
            return Step(self._query(state), arrays=state.pending.arrays, needs_all=state.first is not None)
        assert state.first
        first, identity = state.first
        self.model = state.pending.model
        counts = {"rows": identity["rows"], "rows_dropped": identity["dropped"], "sums": state.number - 1}
        return Result(state.pending.to_dict() | counts, first)

    def absorb(self, state: _Progress, total: Sum) -> _Progress:  # noqa: D102
        assert isinstance(state.pending, analyses.Step)
        query = self._query(state)
        identity = query.read(total.vector_P)
        first, expected = state.first or (total, identity)
        if (total.survivors, identity) != (first.survivors, expected):
            raise RunError(
                f"a site's data changed during the fit, between sums {state.number - 1} and {state.number}",
                hint="fl run resume starts the fit again with the current data",
            )
        if not identity["rows"]:
            raise RunError(
                f"no row can be used: all {identity['dropped']:,} have a missing value",
                hint="fl data describe RUN.toml counts the missing values of each column",
            )
        decoded = query.total(self.analysis.fields(state.pending), total.vector_P, len(total.survivors))
        try:
            pending: analyses.Step | analyses.Estimates = state.generator.send(decoded)
        except StopIteration as end:
            pending = end.value
        except OverflowError as err:
            raise RunError(
                f"a site's part of the sum {query.step} is not finite or is out of range",
                hint="fl data describe RUN.toml shows extreme values",
            ) from err
        return _Progress(state.generator, pending, state.number + 1, (first, expected))

    def recover(self, state: _Progress, error: TooFewSitesError, excluded: Mapping[str, str]) -> _Progress:  # noqa: D102
        if state.failures + 1 >= self.attempts:
            raise TooFewSitesError(
                f"sum {state.number} of the fit needs the same sites as the first: {error.message}",
                hint="fl run resume starts the fit again",
            ) from error
        return dataclasses.replace(state, failures=state.failures + 1)

    def _query(self, state: _Progress) -> AnalysisQuery:
        assert isinstance(state.pending, analyses.Step)
        return AnalysisQuery.of(self.analysis, state.pending, fit=self.fit, number=state.number)


def run_analysis(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> events.Measured:
    """Fit the run's analysis, and journal its model and then its result.

    Raises:
        RunError: If a site cannot take part, or the data allows no valid estimates.
    """
    section, journal = config.analysis, exchange.journal
    assert section
    task = registry.create(config.task["name"], options(config.task))
    if not isinstance(task, analyses.Analysis):
        raise TaskError(f"[analysis] is set, but the task {config.task['name']} is not an Analysis")
    analytics, answers = Analytics(exchange, config, credentials, linger_s=None), Participation()
    exchange.use_split(data_checks.effective(config.analysis_split(), is_private=bool(config.privacy)), None)
    asked = exchange.await_sites("the analysis", returning=config.round.sites)
    analytics.find_ready(answers, "refused", asked)
    analytics.aggregator.quorum = share_or_count(section.quorum, len(answers.ready) + len(answers.without))
    if len(answers.ready) < analytics.aggregator.quorum:
        raise TooFewSitesError(
            f"{len(answers.ready)} of {analytics.aggregator.quorum} needed sites can take part in the analysis"
            + list_reasons(answers.without),
            hint="fix it, list the other sites in round.sites, or lower analysis.quorum",
        )
    fit_options = analyses.FitOptions(confidence=section.confidence, min_cell=section.min_cell, seed=config.run.seed)
    if config.privacy:
        total = analytics.run(SingleQuery(Step(task.private_query())), answers).basis
        found = task.private_estimates(total.vector_P, total.noise, fit_options).to_dict()
        found |= {"rows": int(total.vector_P[0]), "rows_dropped": None, "sums": 1}
    else:
        fit = hashlib.sha256(journal.state.run_id.encode()).hexdigest()[:32]
        workflow = FitAnalysis(task, fit_options, fit, config.round.attempts)
        found = analytics.run(workflow, answers).value
        if workflow.model is not None:
            _store_model(exchange, workflow.model, task.kind)
    return analytics.write("analysis", {"analysis": task.kind, "confidence": section.confidence, **found}, answers)


def _store_model(exchange: Exchange, model: Arrays, kind: str) -> None:
    journal = exchange.journal
    journal.round_directory(0)
    path = checkpoint.model_path(journal.directory, 0)
    layout, digest = spool.spool(path, model, None, metadata=data_checks.as_header(exchange.split))
    journal.append(events.ModelCompleted(round=0, model_digest=digest, origin=kind, num_parameters=layout.size))
