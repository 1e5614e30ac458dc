"""Runs an ``fl.analyses.Analysis`` as a workflow, and journals its estimates and its model.

A fit is only valid if all its sums cover the same rows. ``fl.workflows.fixed_cohort`` keeps its sites the same, and the
fit fails if the checksum of their rows changes. A resumed run replays the journaled sums, or starts the fit again if
the first one answered another query. A failed run has deleted them, so resuming it starts a new fit.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import hashlib
import inspect
import json
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from fl import __version__, analyses
from fl.aggregation import data_checks
from fl.aggregation.aggregator import Sum
from fl.aggregation.exchange import Exchange
from fl.analyses import controlled_cells, coverage, exclusions, incomplete
from fl.analyses.base import check_run_file
from fl.analyses.errors import TermError, naming
from fl.analyses.omissions import Omission
from fl.analyses.query import AnalysisQuery, fields_of_step
from fl.analyses.study import Study
from fl.arrays import Arrays
from fl.config import load, to_dict
from fl.data import row_rule
from fl.errors import FLError, RunError
from fl.journal import checkpoint, events, spool, upgrade
from fl.protocol.contributors import FEW_SITES
from fl.protocol.operations import OUTPUT_CONTROL, WITHHELD_SUBGROUPS
from fl.protocol.port import Reply
from fl.runfile import RunConfig, options
from fl.system.files import write_atomic
from fl.system.text import join_names, one_line
from fl.tasks import registry
from fl.workflows.analytics import Analytics, Participation
from fl.workflows.fixed_cohort import FixedCohortRunner
from fl.workflows.queries import SingleQuery
from fl.workflows.workflow import Result, Step, Workflow

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials

WORKFLOW = "measure"
"""The name of a fit's sums in the journal."""

_CONTRIBUTORS_HINT = (
    "check the sites' coding with fl data describe, widen task.filter, or add sites that have such rows"
)


@dataclasses.dataclass(frozen=True)
class _Progress:
    """The analysis's generator, its next step or its result, and the first sum, which all others must match."""

    generator: analyses.Fit[analyses.Estimates]
    pending: analyses.Step | analyses.Estimates
    number: int = 1
    first: tuple[Sum, dict[str, Any]] | None = None


@dataclasses.dataclass
class FitAnalysis(Workflow[_Progress]):
    """Drives an analysis's generator with the totals of the sites. Afterwards ``model`` has its model, if any."""

    analysis: analyses.Analysis
    options: analyses.FitOptions
    fit: str
    model: Arrays | None = None
    _counts_people: bool = dataclasses.field(default=False, init=False)
    _checks_recoded: bool = dataclasses.field(default=False, init=False)
    _tables: dict[str, Any] = dataclasses.field(default_factory=dict, init=False)
    _by_term: bool = dataclasses.field(default=False, init=False)
    _omission: Omission = dataclasses.field(default=Omission(), init=False)
    _site_notes: tuple[str, ...] = dataclasses.field(default=(), init=False)
    _warn: Callable[[str], None] | None = dataclasses.field(default=None, init=False)

    def __post_init__(self) -> None:
        self._by_term = bool(self.analysis._nullable())

    def start(self) -> _Progress:
        with _analysis_errors(self.analysis):
            generator = self.analysis.workflow(self.options)
            if not isinstance(step := next(generator, None), analyses.Step):
                raise TypeError("workflow must yield at least one Step")
        return _Progress(generator, step)

    def next(self, state: _Progress) -> Step | Result:
        with _analysis_errors(self.analysis):
            if isinstance(state.pending, analyses.Step):
                return Step(self._query(state), arrays=state.pending.arrays)
            found, self.model = json.loads(json.dumps(state.pending.to_dict())), state.pending.model
        if self.model and self._by_term:
            self.model = dict(sorted({**self.model, row_rule.TENSOR: np.ones(1, np.float32)}.items()))
        found["tables"] |= self._tables
        found["notes"] += self._site_notes
        assert state.first
        first, identity = state.first
        counts = {"rows": identity["rows"], "rows_dropped": identity["dropped"], "sums": state.number - 1}
        return Result(found | counts, first)

    def absorb(self, state: _Progress, total: Sum) -> _Progress:
        assert isinstance(state.pending, analyses.Step)
        _check_contributors(total)
        query = self._query(state)
        first, identity = _check_same_rows(query, total, state.first)
        if not identity["rows"] and self.analysis._criteria():
            raise RunError("no site has a complete row that meets the criteria", hint="check task.filter and subgroups")
        if not identity["rows"]:
            raise RunError(
                f"no row can be used: all {identity['dropped']:,} have a missing value",
                hint="fl data describe RUN.toml counts the missing values of each column",
            )
        with _analysis_errors(self.analysis):
            fields = fields_of_step(self.analysis, state.pending, state.number, self._counts_people)
            decoded = query.total(fields, total.vector_P, len(total.survivors))
            if coverage.FIELD in decoded.values:
                self._report_coverage(decoded)
            if controlled_cells.CELLS in decoded.values:
                cells, people = self.analysis._cells(), decoded[controlled_cells.CELLS]
                controlled_cells.check(cells, people, self.options.min_cell, checks_recoded=self._checks_recoded)
            if incomplete.FIELD in decoded.values:
                incomplete.check(self.analysis._gaps(), decoded[incomplete.FIELD], self.options.min_cell)
            if exclusions.FIELD in decoded.values:
                self._tables["exclusions"] = exclusions.table(self.analysis, decoded, self.options.min_cell)
            pending = _advance(state.generator, decoded, query.step)
        return _Progress(state.generator, pending, state.number + 1, (first, identity))

    def _report_coverage(self, total: analyses.Total) -> None:
        self._site_notes = tuple(coverage.notes(self.analysis, total))
        if self._warn:
            for warning in coverage.warnings(self.analysis, total):
                self._warn(warning)

    def _query(self, state: _Progress) -> AnalysisQuery:
        assert isinstance(state.pending, analyses.Step)
        return AnalysisQuery.of(
            self.analysis,
            state.pending,
            fit=self.fit,
            number=state.number,
            cells=self._counts_people,
            by_term=self._by_term,
        )


@dataclasses.dataclass(frozen=True)
class _StudyProgress:
    parts: dict[str, tuple[FitAnalysis, _Progress]]
    omission: Omission
    first: tuple[Sum, dict[str, Any]] | None = None

    def query(self) -> tuple[AnalysisQuery, Arrays | None] | None:
        """Return the query and the tensors of the unfinished parts, if there are any."""
        pending = {
            name: (fit._query(state), state.pending.arrays)
            for name, (fit, state) in self.parts.items()
            if isinstance(state.pending, analyses.Step)
        }
        return AnalysisQuery.join(pending, self.omission) if pending else None


@dataclasses.dataclass
class _FitStudy(Workflow[_StudyProgress]):
    """Fits the parts of a study in the same sums, each with the options and the output control of ``settings``."""

    study: Study
    settings: FitAnalysis

    def start(self) -> _StudyProgress:
        parts = {}
        omission = self.settings._omission
        for name, part in self.study.parts_without(omission).items():
            fit = copy.copy(self.settings)
            fit.analysis = part
            fit.options = dataclasses.replace(fit.options, _is_in_study=True)
            fit._tables = {}
            with naming(name):
                parts[name] = fit, fit.start()
        return _StudyProgress(parts, omission)

    def next(self, state: _StudyProgress) -> Step | Result:
        if asked := state.query():
            return Step(asked[0], arrays=asked[1])
        results = {}
        for name, (fit, progress) in state.parts.items():
            result = fit.next(progress)
            assert isinstance(result, Result)
            results[name] = result.value | {"confidence": fit.options.confidence}
        assert state.first
        site_notes = {name: fit._site_notes for name, (fit, _) in state.parts.items()}
        found = analyses.Estimates(title="Study", tables={}).to_dict() | {
            "parts": self.study.combine(results, site_notes, state.omission)
        }
        counts = {key: max(result[key] for result in results.values()) for key in ("rows", "sums")}
        return Result(found | counts | {"rows_dropped": None}, state.first[0])

    def absorb(self, state: _StudyProgress, total: Sum) -> _StudyProgress:
        asked, parts = state.query(), dict(state.parts)
        assert asked
        _check_contributors(total)
        first = _check_same_rows(asked[0], total, state.first)
        subgroups = self.study.subgroups()
        failed = []
        for name, sum_P in asked[0].split(total.vector_P).items():
            fit, progress = parts[name]
            if cause := total.absent.get(AnalysisQuery.part_of(name)):
                del parts[name]
                self._warn_of_absence(name, cause)
                failed += [subgroups[name]] if name in subgroups else []
                continue
            own_total = dataclasses.replace(total, vector_P=sum_P)
            with naming(name):
                _check_same_rows(asked[0], own_total, progress.first)  # this ends the run in a subgroup too
                try:
                    parts[name] = fit, fit.absorb(progress, own_total)
                except RunError as err:
                    # An error with a cause reports a bug or an overflow, not a lack of data.
                    if name not in subgroups or err.__cause__:
                        raise
                    failed.append(subgroups[name])
                    if isinstance(err, TermError) and fit._warn:
                        fit._warn(subgroups[name].describe_failure(err))
        for name, subgroup in subgroups.items():
            if any(subgroup.reveals(other) for other in failed):
                parts.pop(name, None)
        if not parts.keys() - subgroups.keys():
            raise RunError(f"no analysis of the study has estimates: {FEW_SITES}", hint=_CONTRIBUTORS_HINT)
        return _StudyProgress(parts, state.omission, first)

    def _warn_of_absence(self, name: str, cause: str) -> None:
        """Name a subgroup's variable, but not its level."""
        subgroup = self.study.subgroups().get(name)
        subject = f"in {subgroup.parent}, a subgroup by {subgroup.by}" if subgroup else f"the analysis {name}"
        if self.settings._warn:
            self.settings._warn(f"{subject} has no estimates: {cause}")


def _check_contributors(total: Sum) -> None:
    """Raise a ``RunError`` if too few sites have rows for the whole of a masked sum."""
    if cause := total.absent.get(""):
        raise RunError(f"the analysis has no estimates: {cause}", hint=_CONTRIBUTORS_HINT, code="few_contributors")


def _check_same_rows(
    query: AnalysisQuery, total: Sum, first: tuple[Sum, dict[str, Any]] | None
) -> tuple[Sum, dict[str, Any]]:
    """Return a fit's first sum and the identity of its rows, which this sum must share."""
    identity = query.read(total.vector_P)
    if first and (total.survivors, identity) != (first[0].survivors, first[1]):
        raise RunError(
            f"a site's data changed during the fit, between sums {query.number - 1} and {query.number}",
            hint="fl run resume starts the fit again with the current data",
        )
    return first or (total, identity)


def _advance(
    generator: analyses.Fit[analyses.Estimates], total: analyses.Total, name: str
) -> analyses.Step | analyses.Estimates:
    """Send a total to a workflow, and return its next step or its result."""
    try:
        pending: object = generator.send(total)
    except StopIteration as end:
        if not isinstance(end.value, analyses.Estimates):
            raise TypeError(f"workflow must return Estimates, not {type(end.value).__name__}") from None
        return end.value
    except OverflowError as err:
        if not total.has_overflow:
            raise
        raise RunError(
            f"a site's part of the sum {name} is not finite or is out of range",
            hint="fl data describe RUN.toml shows extreme values",
        ) from err
    if not isinstance(pending, analyses.Step):
        raise TypeError(f"workflow must yield a Step, not {type(pending).__name__}")
    return pending


@contextlib.contextmanager
def _analysis_errors(analysis: analyses.Analysis) -> Iterator[None]:
    """Turn an exception of an analysis's code into a one-line error, because a restart would only repeat it."""
    try:
        yield
    except FLError:
        raise
    except Exception as err:  # a custom analysis may raise anything
        frames = traceback.extract_tb(err.__traceback__)
        own = [frame for frame in frames if frame.filename == inspect.getsourcefile(type(analysis))]
        where = f" in {Path(own[-1].filename).name}, line {own[-1].lineno}" if own else ""
        cause = one_line(f"{type(err).__name__}: {err}", 500)
        raise RunError(f"the analysis {type(analysis).__name__} failed at the centre{where}: {cause}") from err


def run_analysis(exchange: Exchange, config: RunConfig, credentials: Credentials | None) -> events.Measured:
    """Fit the run's analysis, and journal its model and then its result.

    Raises:
        RunError: If a site cannot take part, or the data allows no valid estimates.
        TaskError: If the task is not an analysis.
    """
    section, state = config.analysis, exchange.journal.state
    assert section
    task = registry.create(config.task["name"], options(config.task))
    check_run_file(task, config.task["name"], has_table=True)
    assert isinstance(task, analyses.Analysis)
    exchange.is_fitting = True
    analytics = Analytics(exchange, config, credentials, linger_s=None)
    runner = FixedCohortRunner(analytics.aggregator, WORKFLOW, section.quorum)
    fit_options = analyses.FitOptions(confidence=section.confidence, min_cell=section.min_cell, seed=config.run.seed)
    fit = hashlib.sha256(f"{state.run_id} {state.failures}".encode()).hexdigest()[:32]
    workflow = FitAnalysis(task, fit_options, fit)
    workflow._warn = exchange.warn
    if config.privacy:
        total = runner.fit(SingleQuery(Step(task.private_query()))).basis
        found = task.private_estimates(total.vector_P, total.noise, fit_options).to_dict()
        found |= {"rows": int(total.vector_P[0]), "rows_dropped": None, "sums": 1}
    else:
        result = _fit_with_output_control(exchange, runner, workflow, is_masked=bool(analytics.aggregator.masking))
        found, total = result.value, result.basis
    answers = Participation(sites=total.survivors, without=total.excluded)
    if workflow.model is not None:
        path = _store_model(exchange, workflow.model, task.kind)
        found |= analytics.evaluate_fit(path, answers, len(task._outcome()[1]))
    tables = config.to_dict()  # for the labels and the methods paragraph
    found |= {key: tables[key] for key in ("task", "labels") if key in tables}
    found |= {"min_cell": workflow.options.min_cell, "fedfleet": __version__}
    return analytics.write("analysis", {"analysis": task.kind, "confidence": section.confidence, **found}, answers)


def _fit_with_output_control(
    exchange: Exchange, runner: FixedCohortRunner, workflow: FitAnalysis, *, is_masked: bool
) -> Result:
    """Fit with the sites' output control and omission, which are stored for a run that replays its sums."""
    # The name sorts before those of the sums, so that a backup has it whenever it has one of them.
    path, asked = exchange.journal.directory / spool.SUMS / "control.json", workflow.options

    def apply(control: Mapping[str, Any]) -> None:
        workflow.options = dataclasses.replace(
            asked,
            min_cell=control["min_cell"],
            _sites=tuple(control["sites"]),
            _checks_dependence=control["checks_dependence"],
        )
        workflow._counts_people = control["counts_people"]
        workflow._checks_recoded = control["checks_recoded"]
        workflow._omission = load(Omission, control.get("omission", {}))

    def prepare(checks: Sequence[Reply]) -> None:
        minimums = {it.site: value for it in checks if isinstance(value := it.report.get(OUTPUT_CONTROL), int)}
        min_cell = max([asked.min_cell, *minimums.values()])
        if min_cell > asked.min_cell:
            sites = join_names([site for site, value in minimums.items() if value == min_cell])
            exchange.warn(f"analysis.min_cell is raised from {asked.min_cell} to {min_cell} by the policy of {sites}")
        checks_recoded = any(value > 1 for value in minimums.values())
        stored: dict[str, Any] = {
            "min_cell": min_cell,
            "counts_people": bool(minimums),
            "checks_recoded": checks_recoded,
            "checks_dependence": True,
            "sites": sorted(check.site for check in checks),
        }
        if isinstance(workflow.analysis, Study):
            omission = _agree_on_omission(workflow.analysis, checks, is_masked=is_masked)
            for warning in _omission_warnings(workflow.analysis, omission):
                exchange.warn(warning)
            if omission.columns:
                stored["omission"] = to_dict(omission)
        apply(stored)
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomic(path, json.dumps(stored).encode(), mode=0o600)

    if path.exists():
        apply(upgrade.fit_control(json.loads(path.read_bytes())))
    if isinstance(workflow.analysis, Study):
        return runner.fit(_FitStudy(workflow.analysis, workflow), prepare=prepare)
    return runner.fit(workflow, prepare=prepare)


def _agree_on_omission(study: Study, checks: Sequence[Reply], *, is_masked: bool) -> Omission:
    """Return the smallest omission that all sites accept, according to their data checks."""
    named = []
    for check in checks:
        if isinstance(withheld := check.report.get(WITHHELD_SUBGROUPS), list):
            named += withheld
    columns = tuple(sorted(column for column in study.subgroup_columns() if column in named))
    return Omission(columns, includes_table_one=not is_masked)


def _omission_warnings(study: Study, omission: Omission) -> Iterator[str]:
    """Name each Table 1 that has no result, and therefore no note."""
    for name, table in study.reduced_tables(omission).items():
        if not table["columns"]:
            yield f"the table {name} is left out, because it would reveal withheld subgroups; [secagg] prevents that"


def _store_model(exchange: Exchange, model: Arrays, kind: str) -> Path:
    journal = exchange.journal
    journal.round_directory(0)
    path = checkpoint.model_path(journal.directory, 0)
    header = data_checks.as_header(exchange.split) | {data_checks.ANALYSIS_HEADER: kind}
    try:
        layout, digest = spool.spool(path, model, None, metadata=header)
    except spool.UnusableError as err:
        raise RunError(f"the model of the analysis cannot be stored: {err.message}") from err
    if journal.state.completed_models.get(0) != digest:
        journal.append(events.ModelCompleted(round=0, model_digest=digest, origin=kind, num_parameters=layout.size))
    return path
