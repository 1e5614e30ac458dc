"""The built-in task ``cox``: proportional hazards regression, stratified by site.

The partial likelihood of a stratified model is a sum over sites, so ``fl.analyses.regression.newton`` maximises it like
any other likelihood. A fit asks for the columns' moments, then for the likelihood at each iterate, and last for the
diagnostics at the estimates.

Shape letters: N rows, T terms of a basis, C clusters.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np
import numpy.typing as npt

from fl.analyses import distributions
from fl.analyses._cells import ALL, Cell, of_columns, where
from fl.analyses.base import Scope
from fl.analyses.codec import Field, Integers, Reals
from fl.analyses.estimates import Estimates
from fl.analyses.regression import newton
from fl.analyses.regression.design import Basis, Design, check_cell, read_vector
from fl.analyses.regression.linear import LinearModel
from fl.analyses.rows import Rows
from fl.analyses.steps import Fit, FitOptions, Step, Total
from fl.analyses.survival.concordance import count_pairs
from fl.analyses.survival.risk_sets import PartialLikelihood, RiskSets
from fl.analyses.survival.time_to_event import TimeToEvent
from fl.arrays import F64, Arrays
from fl.config._bounds import NonNegative, check_bounds
from fl.errors import ConfigError, RunError, TaskError
from fl.system.text import counted

MOMENTS, LIKELIHOOD, DIAGNOSTICS = "moments", "likelihood", "diagnostics"
"""The names of the steps."""

_PAIRS_UNIT = 2.0**24
"""Pairs are counted in this unit, which keeps them exact, so that those of a very large site fit ``Reals``."""

MIN_EVENTS_PER_TERM, MIN_CLUSTERS = 10, 30
"""Below these, the result has a note that its intervals may be unreliable."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Cox(TimeToEvent):
    """Cox regression with a baseline hazard for each site, and Efron's approximation for tied times.

    The estimates are those of the pooled rows with the sites as strata. The model predicts the log hazard ratio against
    a row with the mean of every term.
    """

    kind: ClassVar[str] = "cox"

    ridge: NonNegative = 0.0
    """The penalty ``ridge * sum(b**2) / 2`` on the standardised coefficients. There are no intervals or tests then."""

    robust: bool = False
    """Whether standard errors are sandwich estimates (Lin and Wei), clustered by ``group`` if that is set."""

    stratified: bool = True
    """Whether each site has its own baseline hazard. Only ``true`` is supported."""

    def __post_init__(self) -> None:
        if not self.stratified:
            raise ConfigError(
                "task.stratified is false, but an unstratified fit needs the sums of the risk set at each event time, "
                "whose differences are the covariates of single patients",
                hint="leave it out: each site then has its own baseline hazard, and the hazard ratios are common",
            )
        if not self.columns:
            raise ConfigError("task.columns is empty", hint='name the covariates, or use name = "kaplan_meier"')
        check_bounds(self, "task.")
        if self.ridge and self.robust:
            raise ConfigError("task.robust is set, but a fit with task.ridge has no standard errors", hint="unset one")
        super().__post_init__()
        Design.of(self)

    def scope(self) -> Scope:
        """See ``Analysis``."""
        return Scope(terms=Design.of(self).size)

    def _cells(self) -> list[Cell]:
        return [ALL, self._events(), *of_columns(self.source(), self.columns)]

    def _events(self) -> Cell:
        return where(self.event, lambda events_N: events_N > 0, f"the event {self.event}", "add sites")

    def fields(self, step: Step) -> Mapping[str, Field]:
        """See ``Analysis``."""
        design = Design.of(self)
        if step.name == MOMENTS:
            return design.fields() | {"events": Integers(1)}
        if step.name not in (LIKELIHOOD, DIAGNOSTICS):
            raise TaskError(f"the task cox has only the steps {MOMENTS}, {LIKELIHOOD} and {DIAGNOSTICS}", public=True)
        terms = len(design.basis(step))
        if step.name == LIKELIHOOD:
            return newton.fields(terms)
        sandwich = {"scores": Reals(terms * (terms + 1) // 2), "clusters": Integers(1)} if self.robust else {}
        return {"pairs": Reals(2), **sandwich}

    def answer(self, step: Step, rows: Rows) -> Mapping[str, npt.ArrayLike]:
        """See ``Analysis``. A site without events has no risk sets, so only its moments are not 0."""
        design, time_N, event_N = Design.of(self), rows[self.time], rows[self.event]
        if step.name == MOMENTS:
            return design.answer(rows) | {"events": [np.count_nonzero(event_N)]}
        basis = design.basis(step)
        coefficients_T = read_vector(step, "coefficients", len(basis))
        values: dict[str, npt.ArrayLike] = {}
        if step.name == LIKELIHOOD or self.robust:
            likelihood = PartialLikelihood(RiskSets.of(time_N, event_N), basis.matrix(rows), coefficients_T)
            if step.name == LIKELIHOOD:
                return newton.answer(-likelihood.log_likelihood(), -likelihood.score(), likelihood.information())
            scores_CT = _sum_by_cluster(likelihood.score_residuals(), rows)
            values = {"scores": (scores_CT.T @ scores_CT)[np.triu_indices(len(basis))], "clusters": [len(scores_CT)]}
        risk_N = basis.model(coefficients_T).margin(rows.matrix(self.columns))
        return values | {"pairs": np.divide(count_pairs(time_N, event_N, risk_N), _PAIRS_UNIT)}

    def workflow(self, options: FitOptions) -> Fit[Estimates]:
        """See ``Analysis``."""
        total = yield Step(MOMENTS)
        events = int(total["events"][0])
        if not events:
            raise RunError(
                f"no row has an event in column {self.event}",
                hint="check that yes or 1 means an event; task.value_map recodes other values",
            )
        check_cell(events, options.min_cell, f"the event {self.event}", "add sites")
        basis = Design.of(self).standardise(total, options.min_cell)

        def step_at(name: str, coefficients_T: F64) -> Step:
            return Step(name, basis.arguments() | {"coefficients": coefficients_T.tolist()})

        def evaluate(coefficients_T: F64) -> Fit[newton.Evaluation | None]:
            return newton.read((yield step_at(LIKELIHOOD, coefficients_T)))

        solution = yield from newton.minimise(
            evaluate, np.zeros(len(basis)), basis.names, ridge=self.ridge, divergence="monotone likelihood"
        )
        # A penalty would give a term without any information the hazard ratio 1.
        is_aliased_T = solution.is_aliased_P | (np.diag(solution.first.hessian_PP) == 0)
        solution = dataclasses.replace(solution, is_aliased_P=is_aliased_T)
        if not solution.rank:
            raise RunError(
                "no term can be estimated: none varies among the rows of one site that are at risk at an event",
                hint="use columns that vary within sites, because each site has its own baseline hazard",
            )
        diagnostics = yield step_at(DIAGNOSTICS, solution.coefficients_P)
        return self._estimates(basis, solution, diagnostics, events, options)

    def predict(self, model: Arrays, rows: Rows) -> F64:
        """Return each row's log hazard ratio."""
        return LinearModel.from_arrays(model).margin(rows.matrix(self.columns))

    def mean_metrics(self, predictions_N: F64, rows: Rows) -> Mapping[str, float]:
        """Return nothing, because the partial likelihood is not a mean over rows."""
        return {}

    def ratio_sums(self, predictions_N: F64, rows: Rows, min_cell: int) -> Mapping[str, tuple[float, float]]:
        """Return the site's concordant and comparable pairs as ``c_index``, unless it has few events."""
        if 0 < self._events().people(rows) < min_cell:
            return {}
        return {"c_index": count_pairs(rows[self.time], rows[self.event], predictions_N)}

    def _estimates(
        self, basis: Basis, solution: newton.Solution, diagnostics: Total, events: int, options: FitOptions
    ) -> Estimates:
        concordant, comparable = diagnostics["pairs"]
        summary: dict[str, Any] = {"events": events, "log_likelihood": -solution.loss}
        notes = [
            *self._event_notes(has_censoring=events < diagnostics.rows),
            "Stratified by site: each site has its own baseline hazard. Tied times use Efron's approximation.",
            "The C-index compares rows of the same site. It describes the fitted rows, so it is optimistic.",
        ]
        variances_T = None
        if self.ridge:
            notes.append(f"The ridge penalty {self.ridge:g} biases the estimates, so there are no intervals or tests.")
        else:
            statistic = max(0.0, 2 * (solution.first.loss - solution.loss))
            p_value = distributions.chi_squared_sf(statistic, solution.rank)
            summary |= {"likelihood_ratio": statistic, "df": solution.rank, "p_value": p_value}
            variances_T = _sandwich(solution, diagnostics) if self.robust else np.diag(solution.covariance_PP)
            notes += self._inference_notes(solution, diagnostics, events)
        return Estimates(
            title=f"Cox regression of the time to {self.event}, stratified by site",
            tables={"coefficients": basis.table(solution, variances_T, options.confidence)},
            summary=summary | {"c_index": concordant / comparable if comparable else math.nan},
            ratio="hazard ratio",
            notes=[*notes, *basis.notes(solution)],
            model=basis.model(solution.coefficients_P).to_arrays(),
        )

    def _inference_notes(self, solution: newton.Solution, diagnostics: Total, events: int) -> list[str]:
        notes = []
        if self.robust:
            clusters = int(diagnostics["clusters"][0])
            clustered = f", with {counted(clusters, 'cluster')} by {self.group}" if self.group else ""
            notes.append(f"Standard errors are robust{clustered}. The likelihood ratio test is not.")
            if clusters < MIN_CLUSTERS:
                notes.append(f"With fewer than {MIN_CLUSTERS} clusters, robust standard errors tend to be too small.")
        elif self.group:
            notes.append(f"Rows with the same {self.group} are treated as independent; task.robust clusters them.")
        if events < MIN_EVENTS_PER_TERM * solution.rank:
            notes.append(f"With fewer than {MIN_EVENTS_PER_TERM} events per term, the intervals may be unreliable.")
        return notes


def _sum_by_cluster(values_NT: F64, rows: Rows) -> F64:
    if rows.groups is None:
        return values_NT
    keys_C, places_N = np.unique(rows.groups, return_inverse=True)
    sums_CT = np.zeros((len(keys_C), values_NT.shape[1]))
    np.add.at(sums_CT, places_N, values_NT)
    return sums_CT


def _sandwich(solution: newton.Solution, diagnostics: Total) -> F64:
    """Return the robust variances.

    Raises:
        RunError: If there are too few clusters. The clusters' scores add up to 0, so one of them is redundant.
    """
    if diagnostics["clusters"][0] <= solution.rank:
        raise RunError(
            f"robust standard errors need more clusters than the {counted(solution.rank, 'term')}",
            hint="use fewer columns or another task.group, or unset task.robust",
        )
    scores_TT, upper = np.zeros_like(solution.covariance_PP), np.triu_indices(len(solution.covariance_PP))
    scores_TT[upper] = scores_TT[upper[::-1]] = diagnostics["scores"]
    return np.diag(solution.covariance_PP @ scores_TT @ solution.covariance_PP)
