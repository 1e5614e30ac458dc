"""The built-in task ``kaplan_meier``: survival curves and log-rank tests from one sum.

If a patient has several rows, a second sum gives their variances; see ``survival.clustered``.

Shape letters: N rows, G groups, T grid times, K named times.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from fl.analyses import dependence
from fl.analyses.base import Scope
from fl.analyses.codec import Field, Integers, Reals
from fl.analyses.controlled_cells import SHARES, Cell
from fl.analyses.estimates import Estimates
from fl.analyses.formulas.reading import UNSET, WithFormula
from fl.analyses.regression.design import check_cell
from fl.analyses.rows import Rows, TableSource
from fl.analyses.steps import Fit, FitOptions, Step
from fl.analyses.survival import clustered, log_rank, private_survival
from fl.analyses.survival.survival_curve import Curve, count_at_risk, estimate_curve
from fl.analyses.survival.time_grid import TimeGrid, merge_ties
from fl.analyses.survival.time_to_event import TimeToEvent
from fl.arrays import F64, I64, Arrays
from fl.config.bounds import PositiveInt, check_bounds
from fl.data import people_counts, tables
from fl.errors import ConfigError, RunError, TaskError
from fl.privacy.noise import MAX_NORM
from fl.protocol.tags import Tag, with_tag
from fl.queries.noised import Noised, privacy_units
from fl.system.text import counted
from fl.tasks.base import Site, Task
from fl.tasks.builtin.row_filter import built_in_option
from fl.tasks.builtin.tabular_survey import NO_YES
from fl.tasks.data.survey import Survey
from fl.tasks.interface.training import TrainingConfig

COUNTS = "counts"
"""The name of the first step."""

_MAX_TIMES = 50

MIN_CLUSTERS = 30
"""Below this, the result has a note that its robust bands may be too narrow."""

MAX_ENTRY_BIAS = 0.01
"""A fit fails if rounding the entry times down raises a survival by more than about this."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class KaplanMeier(WithFormula, TimeToEvent):
    """Kaplan-Meier curves with confidence bands and medians, and log-rank tests between groups.

    Sites count the events and censorings of each group on a grid of times. The curves are those of the pooled rows with
    their times rounded up to the grid.
    """

    kind: ClassVar[str] = "kaplan_meier"
    _formula_sets_by: ClassVar[bool] = True

    formula: str | None = None
    """``Surv(time, status == 2) ~ arm``, or ``~ 1`` for one curve, in place of ``time``, ``event`` and ``by``."""

    time: str = UNSET
    """The column with the time to the event or to censoring: a number from 0, in the same unit at all sites."""

    event: str = UNSET
    """The column that says whether the event was observed, as yes and no or 1 and 0. Other codes need ``value_map``."""

    columns: tuple[str, ...] = ()
    """Not used: a curve has no covariates."""

    by: str | None = None
    """A column in ``categories`` or ``yes_no`` whose values each get a curve. Unset: one curve for all rows."""

    step: float
    """The spacing of the grid, in the unit of ``time``. Times are rounded up to its multiples."""

    until: float
    """The last time of the grid, a multiple of ``step``. Longer follow-up is censored at this time."""

    entry: str | None = None
    """The column with the time after which a row is at risk, for delayed entry. It is rounded down to the grid."""

    times: tuple[float, ...] | None = None
    """Multiples of ``step`` at which to report survival and the number at risk, such as ``[0, 365, 730]``."""

    robust: bool | None = None
    """Whether bands and tests are clustered by patient if one has several rows, in one more sum. Unset: they are."""

    def __post_init__(self) -> None:
        if self.columns:
            raise ConfigError(
                "task.columns is set, but Kaplan-Meier curves have no covariates",
                hint='compare groups with task.by, or adjust for columns with name = "cox"',
            )
        self._apply_formula("time", "event")
        derived = self.expansion.roles
        if self.by in (self.time, self.event):
            raise ConfigError(f"task.by is {self.by}, which is the outcome", hint="name a column that defines groups")
        if self.by is not None and self.by not in (*self.categories, *self.yes_no, *derived):
            raise ConfigError(
                f"task.by is {self.by}, which is not in task.categories or task.yes_no",
                hint=f'list its values, as in categories = {{ "{self.by}" = ["a", "b"] }}, or yes_no = ["{self.by}"]',
            )
        if self.by in derived and len(set(self.group_names())) < len(self.group_names()):
            raise ConfigError(f"task.formula: {self.by} has a level twice", hint="leave one out")
        used = (self.by, self.time, self.event, *self._filter_columns(), *self.read_for(*derived))
        for key in ("categories", "dates", "yes_no"):
            if unused := [name for name in getattr(self, key) if name not in used]:
                raise ConfigError(f"task.{key} names {unused[0]}, which is not task.by", hint="leave it out")
        if self.entry in (self.time, self.event, *self.categories, *self.dates, *self.yes_no):
            raise ConfigError(
                f"task.entry is {self.entry}, which has another role or type",
                hint="name a column of numbers in the unit of task.time",
            )
        super().__post_init__()
        grid = self.grid()
        if len(self.times or ()) > _MAX_TIMES:
            raise ConfigError(f"task.times has more than {_MAX_TIMES} values", hint="name fewer")
        for time in self.times or ():
            if not 0 <= time <= self.until or grid.indices(np.array(time)) != grid.round(np.array(time), np.floor):
                raise ConfigError(
                    f"task.times has {time:.15g}, which is not a multiple of task.step from 0 to task.until",
                    hint=f"name multiples of {self.step:.15g} up to {self.until:.15g}, or change those keys",
                )

    def source(self) -> TableSource:
        """See ``Analysis``."""
        return self.table_with(*filter(None, [self.by, self.entry]))

    def _cells(self) -> Sequence[Cell]:
        return self.expansion.design.cells

    def check_rows(self, rows: Rows) -> None:
        """Also refuse a row that is never at risk."""
        super().check_rows(rows)
        if self.entry:
            entry_N, time_N = np.split(merge_ties(np.concatenate([rows[self.entry], rows[self.time]])), 2)
            if ((entry_N < 0) | (entry_N >= time_N)).any():
                raise TaskError(
                    f"column {self.entry} has a time that is negative, or not before {self.time}",
                    hint="correct it, or exclude such rows with task.filter",
                    public=True,
                )

    def named(self) -> list[int]:
        """Return the grid indices of ``times`` in order."""
        return sorted(set(self.grid().indices(np.array(self.times or (), np.float64)).tolist()))

    def _entries(self, rows: Rows) -> I64:
        """Return the first grid index at which each row is at risk; T if it enters too late."""
        if not self.entry:
            return np.zeros(len(rows), np.int64)
        grid, entry_N = self.grid(), rows[self.entry]
        return np.minimum(grid.round(entry_N, np.floor) + (entry_N > 0), grid.indices(rows[self.time]))

    def group_names(self) -> tuple[str, ...]:
        """Return the name of each curve."""
        if self.by is None:
            return ("all",)
        if derived := self.expansion.roles.get(self.by):
            return derived.levels or ("FALSE", "TRUE")
        if self.by in self.categories:
            return tuple(str(tables.as_text(value)) for value in self.categories[self.by])
        return NO_YES

    def grid(self) -> TimeGrid:
        """Return the cells in which rows are counted."""
        return TimeGrid(self.step, self.until, len(self.group_names()))

    def outcomes(self, values: Mapping[str, F64]) -> tuple[F64, F64, F64]:
        """Return each row's time, event and group, from the columns by name."""
        time_N = values[self.time]
        return time_N, values[self.event], np.zeros(len(time_N)) if self.by is None else values[self.by]

    def scope(self) -> Scope:
        """See ``Analysis``. A formula that computes with times can resolve them more finely than any step."""
        derived = self.expansion.roles
        computes_with_times = {self.time, self.entry} & {*derived, *self.read_for(*derived)}
        return Scope(time_step=0.0 if computes_with_times else self.step)

    def fields(self, step: Step) -> Mapping[str, Field]:
        """The counts of all cells, and the sums of the log-rank test within each site."""
        groups = len(self.group_names())
        if step.name == clustered.STEP and built_in_option(self, "robust") is not False:
            return clustered.fields(groups, self.grid().shape[2])
        if step.name != COUNTS or step.arguments.keys() - {dependence.KEY} or step.arrays:
            raise TaskError(f"the task {self.kind} has no such step with these options", public=True)
        pairs = groups * (groups - 1) // 2
        fields = {"counts": Integers(self.grid().size), "excess": Reals(groups), "covariances": Reals(pairs)}
        if self.entry:
            fields["entries"] = Integers(groups * (self.grid().shape[2] + 1))
            fields["is_rounded"] = Integers(1)
        if self.times:
            fields["at_risk"] = Integers(len(self.named()) * 2 * groups)
        if self._cells():
            fields["rows in cells"] = Integers(len(self._cells()))
        return fields | dependence.fields(step)

    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """See ``fields``."""
        grid, (time_N, event_N, group_N) = self.grid(), self.outcomes(rows.values)
        is_event_N = (event_N == 1) & (grid.indices(time_N) < grid.shape[2])
        entry_N = rows[self.entry] if self.entry else None
        exact = log_rank.Spells.of(time_N, is_event_N, group_N, entry_N)
        if step.name == clustered.STEP:
            return self._answer_by_cluster(step, rows, exact)
        excess_G, covariances = log_rank.sums_of_counts(*exact.counts(grid.groups))
        counts = np.bincount(grid.cells(time_N, event_N, group_N), minlength=grid.size)
        found: dict[str, Any] = {"counts": counts, "excess": excess_G, "covariances": covariances}
        first_N, index_N, slots = self._entries(rows), group_N.astype(np.int64), grid.shape[2] + 1
        if entry_N is not None:
            is_rounded_N = grid.indices(entry_N) != grid.round(entry_N, np.floor)
            found["is_rounded"] = [int(is_rounded_N[entry_N < self.until].any())]
            found["entries"] = np.bincount(index_N * slots + first_N, minlength=grid.groups * slots)
        if self.times:
            last_N, people_N = grid.round(time_N, np.floor), rows._person_keys()
            found["at_risk"] = [
                (
                    np.bincount(index_N[it], minlength=grid.groups),
                    people_counts.count(index_N[it], people_N[it], grid.groups),
                )
                for it in ((first_N <= index) & (index <= last_N) for index in self.named())
            ]
        if self._cells():
            found["rows in cells"] = [np.count_nonzero(cell.select(rows)) for cell in self._cells()]
        return found | dependence.answer(step, rows)

    def _answer_by_cluster(self, step: Step, rows: Rows, exact: log_rank.Spells) -> dict[str, npt.ArrayLike]:
        grid, cluster_N = self.grid(), rows._cluster_keys()
        _, groups, times = grid.shape
        last_N = np.minimum(grid.indices(rows[self.time]), times - 1)
        rounded = dataclasses.replace(exact, first_N=self._entries(rows), last_N=last_N)
        is_observed_N = rounded.first_N < times
        periods = clustered.Periods.read(step, groups, times)
        found = clustered.answer(periods, rounded.select(is_observed_N), cluster_N[is_observed_N])
        return found | {"stratified": log_rank.robust_covariances(exact, cluster_N, *exact.counts(groups))}

    def _share_field(self, step: Step) -> Field | None:
        return Integers(self.grid().size, 50) if step.name == COUNTS else None

    def _shares(self, step: Step, rows: Rows) -> npt.ArrayLike:
        """For each group and time, the shares among all of the group's rows, and then among its events."""
        grid, people_N = self.grid(), rows._person_keys()
        times, size = grid.shape[2], grid.size // 2
        event_N, cells_N = np.divmod(grid.cells(*self.outcomes(rows.values)), size)
        return [
            np.bincount(cells_N[chosen], people_counts.shares(people_N[chosen], cells_N[chosen] // times), size)
            for chosen in (self._entries(rows) < times, event_N == 1)
        ]

    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        """See ``Analysis``."""
        total = yield Step(COUNTS, dependence.arguments(built_in_option(self, "robust"), options))
        grid, names = self.grid(), self.group_names()
        if total["counts"].min() < 0 or total["counts"].sum() != total.rows:
            raise RunError("the counts do not add up to the number of rows", hint="check each site's release and log")
        for index, cell in enumerate(self._cells()):
            check_cell(total["rows in cells"][index], options.min_cell, cell.what, cell.fix)
        censored_GT, events_GT = total["counts"].reshape(grid.shape).copy()
        waiting_GT = np.zeros_like(events_GT)
        if self.entry:
            later_GT = count_at_risk(total["entries"].reshape(len(names), -1))[:, 1:]
            censored_GT[:, -1] -= later_GT[:, -1]  # these rows enter after the curve ends
            waiting_GT = later_GT - later_GT[:, -1:]
        at_risk_GT = count_at_risk(censored_GT + events_GT) - waiting_GT
        rows_G, events_G = (censored_GT + events_GT).sum(axis=1), events_GT.sum(axis=1)
        self._check_totals(rows_G, events_G, options.min_cell)
        shares = [None] * len(names)
        if SHARES in total.values:
            shares = list(total[SHARES].reshape(grid.shape).swapaxes(0, 1))
            people_G, affected_G = total[SHARES].reshape(grid.shape).sum(axis=2) // people_counts.PERSON
            self._check_totals(people_G, affected_G, options.min_cell, ("people", "people who have an event"))
        if self.entry and total["is_rounded"].any():
            self._check_rounded_entries(events_GT, at_risk_GT, waiting_GT)

        def estimate(variances_GT: F64 | None = None) -> list[Curve]:
            return [
                estimate_curve(
                    events_GT[group],
                    censored_GT[group],
                    grid,
                    options.confidence,
                    options.min_cell,
                    shares=shares[group],
                    waiting_T=waiting_GT[group],
                    named=self.named(),
                    variance_T=None if variances_GT is None else variances_GT[group],
                )
                for group in range(len(names))
            ]

        curves = estimate()
        excess_G, pooled_Q = log_rank.sums_of_counts(events_GT, at_risk_GT)
        stratified_Q = total["covariances"]
        if dependent := dependence.read(total, self.group):
            ends = [curve.ends for curve in curves]
            periods = clustered.Periods.of(ends, events_GT, events_GT + censored_GT, at_risk_GT, options.min_cell)
            by_cluster = yield periods.step()
            curves = estimate(periods.variances(by_cluster, events_GT, at_risk_GT))
            pooled_Q, stratified_Q = periods.covariances(by_cluster, pooled_Q), by_cluster["stratified"]
        found = {
            "survival": [
                {"group": name} | row for name, curve in zip(names, curves, strict=True) for row in curve.rows
            ],
            "groups": [
                {"group": name, "rows": rows, "events": events} | curve.medians
                for name, rows, events, curve in zip(names, rows_G, events_G, curves, strict=True)
            ],
        }
        bounds = [curve.median_from not in (None, curve.medians["median"]) for curve in curves]
        if any(bounds):
            for row, is_bound in zip(found["groups"], bounds, strict=True):
                row["note"] = "median is an upper bound" if is_bound else ""
        notes = [self._grid_note(), *self._event_notes(has_censoring=bool(censored_GT.any()))]
        if censored_GT[:, -1].any() and not censored_GT[:, :-1].any():
            notes.append(f"No row is censored before {self.until:.15g}.")
        notes += [*self._group_notes(rows_G, events_G), *self._entry_notes(at_risk_GT, events_GT)]
        if self.times:
            found["survival_at"] = list(self._at_named_times(curves, total["at_risk"], options.min_cell))
            if any(row["note"] for row in found["survival_at"]):
                minimum = counted(options.min_cell, "person", "people")
                notes.append(
                    f"Figures at a named time are suppressed if fewer than {minimum} are at risk, or "
                    "have an event since the previous time or afterwards (analysis.min_cell)."
                )
        if any(curve.is_merged for curve in curves):
            notes += _output_control_notes(options.min_cell)
        notes += [
            f"The median{self._in_group(name)} lies between {curve.median_from:.15g} and the value shown, because "
            f"fewer than {options.min_cell} events lie on one side of it."
            for name, curve, is_bound in zip(names, curves, bounds, strict=True)
            if is_bound
        ]
        notes += [
            f"Survival{self._in_group(name)} is exactly 0.5 at the median, which is the first time with a survival of "
            "at most 0.5. R reports the midpoint between that time and the next event."
            for name, curve in zip(names, curves, strict=True)
            if any(abs(row["survival"] - 0.5) <= 1e-12 for row in curve.rows)
        ]
        if len(names) > 1:
            pooled = log_rank.chi_squared_test(excess_G, pooled_Q)
            stratified = log_rank.chi_squared_test(total["excess"], stratified_Q)
            found["tests"] = [{"test": "log-rank"} | pooled, {"test": "log-rank, stratified by site"} | stratified]
            notes.append("The log-rank test uses the rounded times, and the stratified test the exact times.")
            if min(pooled["df"], stratified["df"]) < np.count_nonzero(rows_G) - 1:
                notes.append(
                    "A test has fewer degrees of freedom or is undefined, because some groups are never at risk "
                    "together when an event occurs (for the stratified test: at the same site)."
                )
        notes += self._cluster_notes(dependent)
        summary = {"events": events_G.sum()} | ({"late_entries": True} if self.entry else {})
        summary |= {"clusters": dependent.clusters, "robust": True} if dependent else {}
        return Estimates(title=self._title(), tables=found, summary=summary, notes=notes)

    def _cluster_notes(self, dependent: dependence.Dependence) -> Iterator[str]:
        if dependent.clusters:
            yield f"Bands and tests are robust, with {counted(dependent.clusters, 'cluster')} by {dependent.unit}."
            if dependent.clusters < MIN_CLUSTERS:
                yield f"With fewer than {MIN_CLUSTERS} clusters, robust bands tend to be too narrow."
        elif self.group and not dependent.is_checked:
            yield f"Bands and tests treat rows as independent, also those with the same {self.group}."

    def _check_rounded_entries(self, events_GT: I64, at_risk_GT: I64, waiting_GT: I64) -> None:
        """Compare with the life table in which a row is at risk for half of the interval in which it enters."""
        entering_GT = -np.diff(waiting_GT, prepend=waiting_GT[:, :1])
        exposed_GT = np.maximum(at_risk_GT - entering_GT / 2, events_GT)
        rounded_GT, halved_GT = (
            np.cumprod(1 - events_GT / np.maximum(it, 1), axis=1) for it in (at_risk_GT, exposed_GT)
        )
        if (rounded_GT - halved_GT).max() > MAX_ENTRY_BIAS:
            raise RunError(
                f"{self.entry} has values between multiples of {self.step:.15g}, and rounding them down would "
                f"overstate survival by more than {MAX_ENTRY_BIAS}",
                hint="lower task.step, at most to the precision of the data",
                key="task.step",
            )

    def _at_named_times(self, curves: list[Curve], at_risk: I64, min_cell: int) -> Iterator[dict[str, Any]]:
        by_group = at_risk.reshape(-1, 2, len(curves)).T
        for name, curve, (rows_K, people_K) in zip(self.group_names(), curves, by_group, strict=True):
            for index, rows, people in zip(self.named(), rows_K, people_K, strict=True):
                exact = curve.named.get(index, {})
                is_shown = not rows or (people >= min_cell and bool(exact or not index))
                yield {
                    "group": name,
                    "time": self.grid().time(index),
                    "at_risk": rows if is_shown else None,
                    **{key: exact.get(key) for key in ("survival", "lower", "upper")},
                    "note": "suppressed" if rows and not (is_shown and exact) else "",
                }

    def _entry_notes(self, at_risk_GT: I64, events_GT: I64) -> Iterator[str]:
        if self.entry:
            yield (
                f"Rows are at risk after {self.entry}, which is rounded down to a multiple of {self.step:.15g}. Rows "
                f"that enter at {self.until:.15g} or later are in no curve."
            )
            for name, at_risk_T, events_T in zip(self.group_names(), at_risk_GT, events_GT, strict=True):
                observed = np.flatnonzero(at_risk_T)
                if len(observed) and (at_risk_T == events_T)[observed[0] : observed[-1]].any():
                    yield f"The curve{self._in_group(name)} is unreliable: no row is left at risk before others enter."

    def survey(self, site: Site) -> Survey:
        """See ``Task``. Under differential privacy no row is refused, because the refusal would reveal that row."""
        if site.secret or site.access.is_lenient:
            return self.source().survey(_as_lenient(site, self.group))
        return super().survey(site)

    def private_query(self) -> Noised:
        """Return the histogram of all cells."""
        if self.entry or self.times:
            raise ConfigError("task.entry and task.times do not support [privacy]", hint="leave them out", public=True)
        if built_in_option(self, "formula"):
            hint = "use task.time, task.event and task.by"
            raise ConfigError("task.formula does not support [privacy]", hint=hint, public=True)
        return NoisedSurvival(cells=self.grid().size)

    def private_estimates(self, sum_P: I64, noise: float, options: FitOptions) -> Estimates:
        """Return curves and medians without bands or tests. The noise takes the place of output control."""
        estimates = private_survival.estimate_curves(self._title(), self.grid(), self.group_names(), sum_P, noise)
        weighted = ["If patients are protected, all rows of a patient together count as one."] if self.group else []
        return dataclasses.replace(
            estimates, notes=[self._grid_note(), *self._event_notes(), *weighted, *estimates.notes]
        )

    def _title(self) -> str:
        return f"Kaplan-Meier estimate of the time to {self.event}" + (f", by {self.by}" if self.by else "")

    def _grid_note(self) -> str:
        note = f"Times ({self.time}) are rounded up to multiples of {self.step:.15g} and censored at {self.until:.15g}."
        return with_tag(note, Tag.ROUNDED_TIMES)

    def _group_notes(self, rows_G: I64, events_G: I64) -> list[str]:
        return [
            f"There are no {'events' if rows else 'rows'}{self._in_group(name)}."
            for name, rows, events in zip(self.group_names(), rows_G, events_G, strict=True)
            if not events
        ]

    def _in_group(self, name: str) -> str:
        return f" with {self.by} = {name}" if self.by else ""

    def _check_totals(
        self, rows_G: I64, events_G: I64, min_cell: int, units: tuple[str, str] = ("rows", "events")
    ) -> None:
        """Refuse a small group. Leaving it out would not help, because the totals and the tests would reveal it."""
        merge = "merge groups with task.value_map, " if self.by else ""
        for what, counts_G, fix in ((units[0], rows_G, merge), (units[1], events_G, merge + "raise task.until, ")):
            for name, count in zip(self.group_names(), counts_G, strict=True):
                if 0 < count < min_cell:
                    raise RunError(
                        f"there are fewer than {min_cell} {what}{self._in_group(name)} (analysis.min_cell)",
                        hint=f"{fix}{'or ' if fix else ''}add sites",
                    )


@dataclasses.dataclass(frozen=True, kw_only=True)
class NoisedSurvival(Noised):
    """The histogram of the task ``kaplan_meier``, with differential privacy.

    Each row is in one cell: its outcome, group and grid time. A record, or all rows of a patient together, therefore
    contribute a vector of L2 norm at most 1. A row with a missing or invalid value is a blank record: it is in the
    released number of records, and in no cell.
    """

    cells: PositiveInt
    """The size of the task's grid."""

    kind: ClassVar[str] = "noised survival"

    def __post_init__(self) -> None:
        check_bounds(self)

    @property
    def size(self) -> int:
        """See ``Query``."""
        return 1 + self.cells

    def bounded(
        self, task: Task, site: Site, training: TrainingConfig, model: Arrays | None, protects: str, seed: int
    ) -> tuple[F64, int, int]:
        """See ``Noised``."""
        if not isinstance(task, KaplanMeier) or task.grid().size != self.cells:
            raise TaskError("the query does not match the run's task", public=True)
        grid, survey = task.grid(), task.source().survey(_as_lenient(site, task.group))
        if survey.unreadable:
            raise TaskError("; ".join(survey.unreadable))
        owners_N = privacy_units(survey, protects)
        time_N, event_N, group_N = task.outcomes(survey.values)
        is_valid = (time_N >= 0) & (event_N >= 0) & (group_N < grid.groups)  # false for NaN
        if survey.groups is not None:
            is_valid &= survey.groups != tables.BLANK
        cells = grid.cells(time_N[is_valid], event_N[is_valid], group_N[is_valid])
        rows_of = np.bincount(owners_N)
        counts = np.bincount(cells, MAX_NORM / rows_of[owners_N[is_valid]], grid.size)
        return counts.astype(np.float64), len(rows_of), survey.rows

    def read(self, sum_P: I64, noise: float = 0.0) -> dict[str, Any]:
        """Return the number of records or patients; ``private_survival`` reads the rest."""
        return {"rows": int(sum_P[0])}


def _as_lenient(site: Site, group: str | None) -> Site:
    """Return a site that reads invalid values as missing ones, as it does by default in a private run."""
    if site.access.is_lenient:
        return site
    access = dataclasses.replace(site.access, invalid_rows="blank", id_column=site.access.id_column or group)
    return dataclasses.replace(site, access=access)


def _output_control_notes(min_cell: int) -> list[str]:
    return [
        with_tag(
            f"Times are merged into periods with at least {min_cell} events (analysis.min_cell). Survival and its "
            "band are exact at the end of each period. A median's interval is widened to whole periods.",
            Tag.MERGED_TIMES,
        ),
        "The number at risk is that at the start of a period. A curve's last period includes all later censoring.",
    ]
