"""The built-in task ``cox``: proportional hazards regression, stratified by site.

The partial likelihood of a stratified model is a sum over sites, so ``fl.analyses.regression.newton`` maximises it like
any other likelihood. A fit asks for the columns' moments, then for the likelihood at each iterate, and last for the
diagnostics at the estimates.

Shape letters: N rows, E events, T terms of a basis, C clusters.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, ClassVar, Literal

import numpy as np
import numpy.typing as npt

from fl.analyses import dependence
from fl.analyses.base import Scope
from fl.analyses.codec import Field, Integers, Moments, Reals
from fl.analyses.controlled_cells import ALL, Cell, of_columns, where
from fl.analyses.dependence import Dependence
from fl.analyses.errors import TermError
from fl.analyses.estimates import Estimates
from fl.analyses.formulas.reading import UNSET
from fl.analyses.regression import by_site, inference, newton
from fl.analyses.regression.design import Basis, check_cell, is_constant, read_vector
from fl.analyses.rows import Rows, TableSource
from fl.analyses.steps import Fit, FitOptions, Step, Total
from fl.analyses.survival import proportional_hazards
from fl.analyses.survival.concordance import count_pairs
from fl.analyses.survival.intervals import IntervalLikelihood, Intervals
from fl.analyses.survival.risk_sets import PartialLikelihood, RiskSets
from fl.analyses.survival.time_grid import merge_ties
from fl.analyses.survival.time_to_event import TimeToEvent
from fl.arrays import F64, Arrays
from fl.config.bounds import NonNegative, check_bounds
from fl.errors import ConfigError, RunError, TaskError
from fl.metrics import distributions
from fl.system.text import counted

MOMENTS, LIKELIHOOD, DIAGNOSTICS = "moments", "likelihood", "diagnostics"
"""The names of the steps."""

_PAIRS_UNIT = 2.0**24
"""Pairs are counted in this unit, which keeps them exact, so that those of a very large site fit ``Reals``."""

_MIN_MEAN_WEIGHT = 0.01
"""Below this, sums of squared weights lose digits in ``Reals``."""

MIN_EVENTS_PER_TERM, MIN_CLUSTERS = 10, 30
"""Below these, the result has a note that its intervals may be unreliable."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Cox(inference.Regression, TimeToEvent):
    """Cox regression with a baseline hazard for each site.

    The estimates are those of the pooled rows with the sites as strata. The model predicts the log hazard ratio against
    a row with the mean of every term.
    """

    kind: ClassVar[str] = "cox"

    time: str = UNSET
    """The column with the time to the event or to censoring: a number from 0, in the same unit at all sites."""

    event: str = UNSET
    """The column that says whether the event was observed, as yes and no or 1 and 0. Other codes need ``value_map``."""

    ridge: NonNegative = 0.0
    """The penalty ``ridge * sum(b**2) / 2`` on the standardised coefficients. There are no intervals or tests then."""

    robust: bool | None = None
    """Whether standard errors are sandwich estimates (Lin and Wei), clustered by patient.

    Unset: if a patient has several rows, or a weight is not a whole number.
    """

    stratified: bool = True
    """Whether each site has its own baseline hazard. Only ``true`` is supported."""

    entry: str | None = None
    """The column with the time after which a row is at risk, on the scale of ``time``. Unset: from the start."""

    strata: tuple[str, ...] | None = None
    """Columns whose combinations of values each have their own baseline hazard within each site."""

    weights: str | None = None
    """The column with each row's weight, above 0. Whole-number sampling weights need ``robust``."""

    ties: Literal["efron", "breslow"] | None = None
    """The approximation for tied times. Unset: ``efron``, as in R. SAS and Stata use ``breslow``."""

    ph_test: Literal["log", "identity"] | None = None
    """Test proportional hazards against a trend in this function of time, as R's ``cox.zph``. Unset: no test."""

    def __post_init__(self) -> None:
        self._apply_formula("time", "event")
        if not self.stratified:
            raise ConfigError(
                "task.stratified is false, but an unstratified fit needs the sums of the risk set at each event time, "
                "whose differences are the covariates of single patients",
                hint="leave it out: each site then has its own baseline hazard, and the hazard ratios are common",
            )
        if not self.columns or (self.formula and not self.design.terms):
            problem = "task.formula has no covariate" if self.formula else "task.columns is empty"
            raise ConfigError(problem, hint='name the covariates, or use name = "kaplan_meier"')
        check_bounds(self, "task.")
        if self.ridge and (self.robust or self.ph_test):
            key = "robust" if self.robust else "ph_test"
            raise ConfigError(f"task.{key} is set, but a fit with task.ridge has no standard errors", hint="unset one")
        for key, name in self._roles():
            if name in (self.time, self.event):
                raise ConfigError(f"task.{key} names {name}, which is the outcome", hint="name another column")
            if key != "strata" and name in (*self.categories, *self.dates, *self.yes_no):
                raise ConfigError(f"task.{key} is {name}, which has another type", hint="name a column of numbers")
        super().__post_init__()
        self._check_inference(has_intercept=False)

    def _roles(self) -> list[tuple[str, str]]:
        """Return the key and name of each column besides the outcome and the covariates."""
        named = [("entry", self.entry), ("weights", self.weights), *(("strata", it) for it in self.strata or ())]
        return [(key, name) for key, name in named if name is not None]

    def source(self) -> TableSource:
        """See ``Analysis``."""
        return self.table_with(*dict.fromkeys(name for _, name in self._roles() if name not in self.columns))

    def check_rows(self, rows: Rows) -> None:
        """Refuse invalid times and weights."""
        super().check_rows(rows)

        def refuse(is_bad_N: npt.NDArray[np.bool_], what: str, hint: str) -> None:
            if is_bad_N.any():
                raise TaskError(f"column {what}", hint=hint, public=True)

        fix = "correct it, or exclude such rows with task.filter"
        if self.entry:
            entry_N, time_N = np.split(merge_ties(np.concatenate([rows[self.entry], rows[self.time]])), 2)
            refuse(entry_N < 0, f"{self.entry} has a negative time", fix)
            refuse(entry_N >= time_N, f"{self.entry} has a time that is not before {self.time}", fix)
        if self.weights:
            refuse(rows[self.weights] <= 0, f"{self.weights} has a weight that is not above 0", fix)
        if self.ph_test == "log":
            is_at_zero_N = (rows[self.time] == 0) & (rows[self.event] > 0)
            refuse(is_at_zero_N, f"{self.time} has an event at 0, without a logarithm", 'set task.ph_test = "identity"')

    def scope(self) -> Scope:
        """See ``Analysis``."""
        return Scope(terms=self.design.size)

    def _cells(self) -> list[Cell]:
        cells = [ALL, self._events(), *of_columns(self.source(), self.columns), *self.design.cells]
        cells += of_columns(self.source(), [name for _, name in self._roles()])
        return [*cells, self._compared_events()] if self._roles() else cells

    def _compared_events(self) -> Cell:
        """Fine strata or short intervals can leave only a few events that inform the estimates."""
        return Cell(
            f"the event {self.event} with another row at risk",
            "use fewer strata, or add sites",
            lambda rows: np.isin(np.arange(len(rows)), self._intervals(rows).compared_events()),
        )

    def _outcomes(self, rows: Rows) -> list[F64]:
        return [rows[self.event]]

    def informative_outcomes(self, rows: Rows) -> list[F64]:
        return [rows[self.event] * self._compared_events().select(rows)]

    def _events(self) -> Cell:
        return where(self.event, lambda events_N: events_N > 0, f"the event {self.event}", "add sites")

    def _fit_fields(self, step: Step) -> Mapping[str, Field]:
        """See ``Analysis``."""
        design = self.design
        if step.name == MOMENTS:
            more = {name: Moments(1) for name, is_set in [("times", self.ph_test), ("weights", self.weights)] if is_set}
            counts = inference.level_fields(self, step) | dependence.fields(step)
            return design.fields() | {"events": Integers(1), **more} | counts
        if self._reveals_site() and step.name in by_site.STEPS:
            return by_site.fields(self, step)
        if step.name not in (LIKELIHOOD, DIAGNOSTICS):
            raise TaskError(f"the task cox has only the steps {MOMENTS}, {LIKELIHOOD} and {DIAGNOSTICS}", public=True)
        terms = len(design.basis(step))
        if step.name == LIKELIHOOD:
            return newton.fields(terms)
        fields: dict[str, Field] = {"pairs": Reals(2)}
        if self.robust or self._is_dependent(step):
            fields |= {"scores": Reals(terms * (terms + 1) // 2), "clusters": Integers(1)}
        if self.ph_test:
            fields |= proportional_hazards.fields(terms, is_robust=self._is_dependent(step))
        return fields

    def _is_dependent(self, step: Step) -> bool:
        """Whether the centre asks for the diagnostics of rows that are not independent."""
        return self.robust is not False and bool(step.arguments.get(dependence.KEY))

    def fit_answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """See ``Analysis``. A site without events has no risk sets, so only its moments are not 0."""
        if self._reveals_site() and step.name in by_site.STEPS:
            return by_site.answer(self, step, rows)
        design, time_N, event_N = self.design, rows[self.time], rows[self.event]
        values: dict[str, npt.ArrayLike] = {}
        if step.name == MOMENTS:
            if self.ph_test:
                values["times"] = self._transform(time_N[event_N > 0, None])
            if self.weights:
                values["weights"] = rows[self.weights][:, None]
            values |= inference.count_levels(self, step, rows) | dependence.answer(step, rows, self.weights)
            return design.answer(rows) | {"events": [np.count_nonzero(event_N)]} | values
        basis = design.basis(step)
        coefficients_T = read_vector(step, "coefficients", len(basis))
        if step.name == LIKELIHOOD or self.robust or self._is_dependent(step):
            likelihood = self._likelihood(rows, basis.matrix(rows), coefficients_T)
            if step.name == LIKELIHOOD:
                return newton.answer(-likelihood.log_likelihood(), -likelihood.score(), likelihood.information())
            scores_CT = dependence.sum_by_cluster(likelihood.score_residuals(), rows._cluster_keys())
            values = {"scores": (scores_CT.T @ scores_CT)[np.triu_indices(len(basis))], "clusters": [len(scores_CT)]}
        if self.ph_test:
            sets, (centre, scale) = self._intervals(rows), read_vector(step, "times", 2)
            tested = IntervalLikelihood(sets, basis.matrix(rows), coefficients_T, is_efron=self.ties != "breslow")
            time_E = (self._transform(time_N[sets.events_E]) - centre) / scale
            cluster_N = rows._cluster_keys() if self._is_dependent(step) else None
            values |= proportional_hazards.answer(tested, time_E, cluster_N)
        risk_N = basis.model(coefficients_T).margin(rows._matrix_by_column(basis.design.columns))
        return values | {"pairs": np.divide(self._pairs(rows, risk_N), _PAIRS_UNIT)}

    def _intervals(self, rows: Rows) -> Intervals:
        strata_N = np.zeros(len(rows), np.int64)
        for name in self.strata or ():
            levels_N = np.unique(rows[name], return_inverse=True)[1]
            strata_N = np.unique(strata_N * len(rows) + levels_N, return_inverse=True)[1]
        entry_N = rows[self.entry] if self.entry else None
        weights_N = rows[self.weights] if self.weights else np.ones(len(rows))
        return Intervals(entry_N, rows[self.time], rows[self.event], strata_N, weights_N)

    def _likelihood(self, rows: Rows, terms_NT: F64, coefficients_T: F64) -> PartialLikelihood | IntervalLikelihood:
        if self._roles() or self.ties == "breslow":
            return IntervalLikelihood(self._intervals(rows), terms_NT, coefficients_T, is_efron=self.ties != "breslow")
        return PartialLikelihood(RiskSets.of(rows[self.time], rows[self.event]), terms_NT, coefficients_T)

    def _pairs(self, rows: Rows, risk_N: F64) -> tuple[float, float]:
        if self._roles():
            return self._intervals(rows).count_pairs(risk_N)
        return count_pairs(rows[self.time], rows[self.event], risk_N)

    def _transform(self, time_E: F64) -> F64:
        return np.log(time_E) if self.ph_test == "log" else time_E

    def _fit(self, options: FitOptions) -> Fit[Estimates]:
        """See ``Analysis``."""
        total = yield inference.first_step(options, robust=self.robust, ridge=self.ridge)
        events = int(total["events"][0])
        if not events:
            raise RunError(
                f"no row has an event in column {self.event}",
                hint="check that yes or 1 means an event; task.value_map recodes other values",
            )
        check_cell(events, options.min_cell, f"the event {self.event}", "add sites")
        basis = self.design.standardise(total, options.min_cell)
        if self.weights and total["weights"][1, 0] < _MIN_MEAN_WEIGHT:
            raise TermError(
                f"the mean of the weights in {self.weights} is below {_MIN_MEAN_WEIGHT}, too small for accurate sums",
                hint="multiply them by the same number at all sites, so that their mean is near 1",
            )
        dependent = dependence.read(total, self.group, self.weights)
        if dependent and self._reveals_site():
            dependent.refuse("by_site")
        arguments = basis.arguments()
        if self.ph_test:
            _, centre, scale = total["times"][:, 0].tolist()
            arguments["times"] = [centre, 1.0 if is_constant(centre, scale) else scale]

        def step_at(name: str, coefficients_T: F64) -> Step:
            return Step(name, arguments | {"coefficients": coefficients_T.tolist()})

        def evaluate(coefficients_T: F64) -> Fit[newton.Evaluation | None]:
            return newton.read((yield step_at(LIKELIHOOD, coefficients_T)))

        solution = yield from newton.minimise(
            evaluate, np.zeros(len(basis)), basis.names, ridge=self.ridge, divergence="monotone likelihood"
        )
        # A penalty would give a term without any information the hazard ratio 1.
        is_aliased_T = solution.is_aliased_P | (np.diag(solution.first.hessian_PP) == 0)
        solution = dataclasses.replace(solution, is_aliased_P=is_aliased_T)
        if not solution.rank:
            raise TermError(
                "no term can be estimated: none varies among the rows of one site that are at risk at an event",
                hint="use columns that vary within sites and strata, because each has its own baseline hazard",
            )
        step = step_at(DIAGNOSTICS, solution.coefficients_P)
        diagnostics = yield Step(step.name, {**step.arguments, dependence.KEY: True}) if dependent else step
        found = self._estimates(basis, solution, diagnostics, events, options, dependent)
        found = inference.with_levels(found, self, total, options.min_cell)
        return (yield from by_site.extend(found, self, solution, step_at, options))

    def predict(self, model: Arrays, rows: Rows) -> F64:
        """Return each row's log hazard ratio."""
        return self._margins(model, rows)

    def mean_metrics(self, predictions_N: F64, rows: Rows) -> Mapping[str, float]:
        """Return nothing, because the partial likelihood is not a mean over rows."""
        return {}

    def ratio_sums(self, predictions_N: F64, rows: Rows, min_cell: int) -> Mapping[str, tuple[float, float]]:
        """Return the site's concordant and comparable pairs as ``c_index``, unless it has few events."""
        if 0 < (self._compared_events() if self._roles() else self._events()).people(rows) < min_cell:
            return {}
        return {"c_index": self._pairs(rows, predictions_N)}

    def _estimates(
        self,
        basis: Basis,
        solution: newton.Solution,
        diagnostics: Total,
        events: int,
        options: FitOptions,
        dependent: Dependence,
    ) -> Estimates:
        concordant, comparable = diagnostics["pairs"]
        summary: dict[str, Any] = {"events": events, "log_likelihood": -solution.loss}
        strata, unit = ", ".join(["site", *(self.strata or ())]), "stratum" if self.strata else "site"
        ties = (self.ties or "efron").title()
        notes = [
            *self._event_notes(has_censoring=events < diagnostics.rows),
            f"Stratified by {strata}: each {unit} has its own baseline hazard. Tied times use {ties}'s approximation.",
            f"The C-index compares rows of the same {unit}. It describes the fitted rows, so it is optimistic.",
        ]
        if self.entry:
            notes.append(f"A row is at risk after {self.entry}, up to and including {self.time}.")
        if self.weights:
            notes.append(f"Rows are weighted by {self.weights}. The numbers of rows and events are not.")
        if self.weights and not dependent:
            notes.append(
                "Tests that are not robust treat a weight as a number of rows, so they are invalid for sampling or "
                "propensity weights."
            )
        checks = {}
        if self.ph_test:
            labels = [term.label for term in basis.terms]
            kind = " This test is robust." if dependent else " This test is not robust." * bool(self.robust)
            checks["proportional_hazards"] = proportional_hazards.table(diagnostics, solution, labels)
            notes.append(
                f"Proportional hazards are tested against a trend in {'log ' * (self.ph_test == 'log')}time. A small "
                f"p-value suggests that a hazard ratio changes over time.{kind}"
            )
        variances_T, covariance_TT = None, None
        if self.ridge:
            notes.append(f"The ridge penalty {self.ridge:g} biases the estimates, so there are no intervals or tests.")
        else:
            covariance_TT = _sandwich(solution, diagnostics) if self.robust or dependent else solution.covariance_PP
            variances_T = np.diag(covariance_TT)
            summary["likelihood_ratio"] = statistic = max(0.0, 2 * (solution.first.loss - solution.loss))
            if dependent:  # the likelihood ratio then has no chi-squared distribution
                summary["wald"] = statistic = _wald(solution, covariance_TT)
            p_value = math.nan if math.isnan(statistic) else distributions.chi_squared_sf(statistic, solution.rank)
            summary |= {"df": solution.rank, "p_value": p_value, "aic": 2 * (solution.loss + solution.rank)}
            summary |= {"clusters": dependent.clusters} if dependent.clusters else {}
            summary |= {"robust": True} if dependent else {}
            notes += self._inference_notes(solution, diagnostics, events, dependent)
        found = Estimates(
            title=f"Cox regression of the time to {self.event}, stratified by {strata}",
            tables={"coefficients": basis.table(solution, variances_T, options.confidence), **checks},
            summary=summary | {"c_index": concordant / comparable if comparable else math.nan},
            ratio="hazard ratio",
            notes=[*notes, *basis.notes(solution)],
            model=basis.model(solution.coefficients_P).to_arrays(),
        )
        return inference.with_tests(found, self, basis, covariance_TT, options.confidence)

    def _inference_notes(
        self, solution: newton.Solution, diagnostics: Total, events: int, dependent: Dependence
    ) -> list[str]:
        notes = []
        if self.robust or dependent:
            clusters, unit = int(diagnostics["clusters"][0]), self.group or dependent.unit
            clustered = f", with {counted(clusters, 'cluster')} by {unit}" if unit else ""
            test = (
                "The model's p-value is that of the robust Wald test"
                if dependent
                else "The likelihood ratio test is not"
            )
            notes.append(f"Standard errors are robust{clustered}. {test}.")
            if not self.robust:
                notes.append(f"They are robust because {dependent.cause}; task.robust = false gives the model's own.")
            if clusters < MIN_CLUSTERS:
                notes.append(f"With fewer than {MIN_CLUSTERS} clusters, robust standard errors tend to be too small.")
        elif self.group and not dependent.is_checked:
            notes.append(f"Rows with the same {self.group} are treated as independent; task.robust clusters them.")
        if events < MIN_EVENTS_PER_TERM * solution.rank:
            notes.append(f"With fewer than {MIN_EVENTS_PER_TERM} events per term, the intervals may be unreliable.")
        return notes


def _wald(solution: newton.Solution, covariance_TT: F64) -> float:
    """Return the statistic of the test that all coefficients are 0; NaN if their covariance is singular."""
    estimable = np.flatnonzero(~solution.is_aliased_P)
    values, vectors = np.linalg.eigh(covariance_TT[np.ix_(estimable, estimable)])
    if values[0] <= 1e-14 * values[-1]:
        return math.nan
    return float((solution.coefficients_P[estimable] @ vectors) ** 2 @ (1 / values))


def _sandwich(solution: newton.Solution, diagnostics: Total) -> F64:
    """Return the robust covariance matrix.

    Raises:
        RunError: If there are too few clusters. The clusters' scores add up to 0, so one of them is redundant.
    """
    if diagnostics["clusters"][0] <= solution.rank:
        raise RunError(
            f"robust standard errors need more clusters than the {counted(solution.rank, 'term')}",
            hint="use fewer columns or another task.group, or set task.robust = false",
        )
    scores_TT, upper = np.zeros_like(solution.covariance_PP), np.triu_indices(len(solution.covariance_PP))
    scores_TT[upper] = scores_TT[upper[::-1]] = diagnostics["scores"]
    return solution.covariance_PP @ scores_TT @ solution.covariance_PP
