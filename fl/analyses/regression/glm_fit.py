"""The centre's part of ``glm``: the null model, the Newton iterations, the standard errors and the result.

A Gaussian target is standardised like the columns, so its fit is in units of the target's standard deviation.

Shape letters: P parameters, which are the intercept (except with site effects) and then the terms.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Iterator
from typing import Any

import numpy as np

from fl.analyses import dependence
from fl.analyses.codec import pack_float64
from fl.analyses.dependence import Dependence
from fl.analyses.estimates import Estimates
from fl.analyses.regression import by_site, firth, inference, newton
from fl.analyses.regression.design import Basis, check_binary, check_cell, is_constant
from fl.analyses.regression.glm_families import FAMILIES
from fl.analyses.regression.glm_options import GLMOptions
from fl.analyses.steps import Fit, FitOptions, Step, Total
from fl.arrays import F64
from fl.data import tables
from fl.errors import RunError
from fl.metrics import distributions
from fl.system.text import counted

MAX_DISPERSION, DISPERSION_P_VALUE = 1.5, 0.001
"""Counts are overdispersed if Pearson's dispersion is above the first, and its p-value below the second."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Problem:
    """A task with the total of its first sum.

    Attributes:
        mean: The mean target; for the Gaussian family, after subtracting the offset.
        scale: The standard deviation of a Gaussian target; otherwise 1.
        intercept: The null model's standardised intercept; approximate for a binomial model with an offset.
        events: The sum of a binomial or Poisson target.
        intercepts: The number of site intercepts.
        uninformative: The number of those that are infinite.
        saturated: The log likelihood of the saturated binomial or Poisson model, or the Gaussian weights' part.
        trials: The number of binomial trials; otherwise of rows.
        weight: The mean of ``task.weights``.
        dependence: Why the model's own standard errors do not apply.
    """

    task: GLMOptions
    basis: Basis
    rows: int
    mean: float
    scale: float
    intercept: float
    events: int
    intercepts: int
    uninformative: int
    saturated: float
    trials: int
    weight: float
    dependence: Dependence

    def step(self, name: str, coefficients_P: F64) -> Step:
        arguments = self.basis.arguments() | {"coefficients": coefficients_P.tolist(), "unit": [self.unit]}
        return Step(name, arguments | ({"target": [self.mean, self.scale]} if self.is_gaussian else {}))

    @property
    def is_gaussian(self) -> bool:
        return self.task.family == "gaussian"

    @property
    def is_robust(self) -> bool:
        return bool(self.task.robust or self.dependence)

    @property
    def has_dispersion(self) -> bool:
        """Whether the dispersion is estimated, so that tests use the t and F distributions."""
        return self.task.family in ("gaussian", "quasipoisson")

    def dispersion(self, solution: newton.Solution) -> float:
        """Return the factor that turns the inverse Hessian into the model-based covariance."""
        if not self.has_dispersion:
            return 1.0
        return (2 * solution.loss if self.is_gaussian else _pearson(solution.last.total)) / self.residual_df(solution)

    @property
    def unit(self) -> float:
        """The divisor that keeps the Hessian of large counts within the codec's range."""
        return self.weight * max(1.0, self.events / 2**24)

    def evaluate(self, coefficients_P: F64) -> Fit[newton.Evaluation | None]:
        found = newton.read((yield self.step("likelihood", coefficients_P)), self.unit)
        if found is None or not self.is_gaussian:
            return found
        squares = _pearson(found.total)  # unlike the loss, it stays accurate for a nearly perfect fit
        return dataclasses.replace(found, loss=squares / 2, dispersion=max(squares / self.rows, 1e-30))

    def penalty_gradient(self, coefficients_P: F64, covariance_PP: F64) -> Fit[F64]:
        step = self.step("firth", coefficients_P)
        total = yield dataclasses.replace(step, arrays={"bread": pack_float64(covariance_PP)})
        return total["gradient"]

    def minimise(self, start_P: F64, names: list[str], ridge: F64 | float = 0.0) -> Fit[newton.Solution]:
        """Apply Newton's method as if the mean weight were 1, which its tolerances assume."""

        def scaled(it: newton.Evaluation, by: float) -> newton.Evaluation:
            it = dataclasses.replace(it, loss=it.loss * by, dispersion=it.dispersion * (by if self.is_gaussian else 1))
            return dataclasses.replace(it, gradient_P=it.gradient_P * by, hessian_PP=it.hessian_PP * by)

        def evaluate(coefficients_P: F64) -> Fit[newton.Evaluation | None]:
            found = yield from self.evaluate(coefficients_P)
            return None if found is None else scaled(found, 1 / self.weight)

        it = yield from newton.minimise(evaluate, start_P, names, ridge=ridge / self.weight)
        it = dataclasses.replace(it, loss=it.loss * self.weight, covariance_PP=it.covariance_PP / self.weight)
        return dataclasses.replace(it, first=scaled(it.first, self.weight), last=scaled(it.last, self.weight))

    def residual_df(self, solution: newton.Solution) -> int:
        return self.rows - solution.rank - self.intercepts

    def is_perfect(self, solution: newton.Solution) -> bool:
        """Whether the residuals that estimate the dispersion are only rounding errors."""
        if self.task.family == "quasipoisson":
            return _pearson(solution.last.total) < 1e-12 * self.unit
        rounding = max(1e-12, 1e-15 * abs(self.mean) / self.scale)
        return self.is_gaussian and 2 * solution.loss < self.rows * self.weight * rounding**2


def fit(task: GLMOptions, options: FitOptions) -> Fit[Estimates]:
    """See ``Analysis.workflow``."""
    first = yield inference.first_step(options, robust=task.robust, ridge=task.ridge)
    problem = _read_problem(task, first, options.min_cell)
    _check_robust_form(problem)
    basis, family = problem.basis, FAMILIES[task.family]
    solution = yield from _solve(problem)
    if problem.dependence.is_checked and not problem.is_robust and _is_overdispersed(problem, solution):
        problem = dataclasses.replace(problem, dependence=Dependence(cause="the counts are overdispersed"))
        _check_robust_form(problem)
    df = problem.residual_df(solution) if problem.has_dispersion and not task.ridge else math.inf
    variances_P, covariance_PP, clusters = None, None, None
    if not task.ridge and not problem.is_perfect(solution):
        variances_P = basis.variances(solution.covariance_PP) * problem.dispersion(solution)
        contrasts_PP = basis.contrasts(len(variances_P))
        covariance_PP = contrasts_PP @ solution.covariance_PP @ contrasts_PP.T
        if problem.is_robust:
            variances_P, covariance_PP, clusters = yield from _sandwich(problem, solution, variances_P, options)
            df = clusters - 1 if problem.has_dispersion and clusters else df
    coefficients_P = solution.coefficients_P * problem.scale
    if problem.is_gaussian and not task.site_effects:
        coefficients_P[0] += problem.mean
    table = basis.table(
        dataclasses.replace(solution, coefficients_P=coefficients_P / problem.scale),
        variances_P,
        options.confidence,
        has_ratio=bool(family.ratio),
        df=df,
        unit=problem.scale,
    )
    summary = _summarise(problem, solution) | ({"clusters": clusters} if clusters else {})
    if problem.dependence and variances_P is not None:
        summary["robust"] = True
    notes = [*_describe_model(problem), *basis.notes(solution), *_describe_inference(problem, solution, summary, df)]
    if variances_P is not None and np.isnan(variances_P[~solution.is_aliased_P]).any():
        notes.append("A robust standard error is left out where it is 0, as for a level with only a single cluster.")
    if not task.design.terms:
        notes.insert(0, _describe_overall(task, table[0], options.confidence))
    found = Estimates(
        title=f"{family.title} of {task.target}",
        tables={"coefficients": table},
        summary=summary,
        ratio=family.ratio,
        notes=notes,
        model=basis.model(coefficients_P).to_arrays() if task.has_model else None,
    )
    found = inference.with_tests(found, task, basis, covariance_PP, options.confidence, df)
    found = inference.with_levels(found, task, first, options.min_cell)
    sums = by_site.extend(found, task, solution, problem.step, options, df=df, scale=problem.scale, unit=problem.unit)
    return (yield from sums)


def _read_problem(task: GLMOptions, total: Total, min_cell: int) -> _Problem:
    """Check that the first sum allows a fit, and apply output control."""
    (mean, offset), deviation = total["outcome"][1].tolist(), float(total["outcome"][2, 0])
    nonzero, intercepts, uninformative = total["counts"].tolist()
    rows = total.rows
    if not math.isfinite(deviation):
        raise OverflowError(task.target)
    if rows < min_cell:
        raise RunError(
            f"fewer than {counted(min_cell, 'row is', 'rows are')} complete, and estimates could disclose them",
            hint="add rows",
        )
    weight, weighted_mean, trials, mean_events, with_non_events = 1.0, mean, rows, mean, rows - nonzero
    if task.is_weighted:
        weight, prior, target, offset, mean_trials, mean_events, share = total["weighted"][1].tolist()
        weighted_mean, offset = target / prior, offset / prior
        trials, with_non_events = round(mean_trials * rows), round(share * rows)
        if rows / (1 + (total["weighted"][2, 0] / weight) ** 2 * (rows - 1) / rows) < min_cell:  # Kish's sample size
            raise RunError(
                f"the weights {task.weights} amount to fewer than {counted(min_cell, 'row')}, and estimates could "
                "disclose them",
                hint="truncate the largest weights",
            )
    if task.family == "gaussian":
        check_binary(task.target, rows, mean, deviation, min_cell)
    else:
        check_cell(nonzero, min_cell, f"an event in {task.target}", "add rows")
    if task.family == "binomial":
        what = f"a non-event in {task.target}" if task.trials else f"{task.target} = {tables.as_text(task.classes[0])}"
        check_cell(with_non_events, min_cell, what, "add rows")
    if mean == 0 if task.distribution == "poisson" else is_constant(mean, deviation):
        raise RunError(
            f"the target {task.target} is the same in all rows, so there is nothing to estimate",
            hint="check task.target; fl data describe RUN.toml shows its values",
        )
    if task.family == "binomial":
        odds = weighted_mean / (1 - weighted_mean) if task.is_weighted else nonzero / (rows - nonzero)
        events, intercept = round(mean_events * rows), math.log(odds) - offset
    elif task.distribution == "poisson":
        events, intercept = round(mean * rows), math.log(weighted_mean) - math.log(offset)
    else:
        events, intercept = 0, (weighted_mean - mean) / deviation
    basis = task.design.standardise(total, min_cell)
    if (parameters := len(basis) + (intercepts or 1)) >= rows and not task.ridge:
        raise RunError(
            f"the model has {parameters:,} parameters, but only {counted(rows, 'row')}",
            hint="use fewer columns or levels, or set task.ridge",
        )
    return _Problem(
        task=task,
        basis=basis,
        rows=rows,
        mean=mean,
        scale=deviation if task.family == "gaussian" else 1.0,
        intercept=intercept,
        events=events,
        intercepts=intercepts,
        uninformative=uninformative,
        saturated=float(total["saturated"][0]),
        trials=trials,
        weight=weight,
        dependence=dependence.read(total, task.group, task.weights),
    )


def _check_robust_form(problem: _Problem) -> None:
    if problem.dependence and problem.task.firth:
        problem.dependence.refuse("firth")
    if problem.dependence and problem.task._reveals_site():
        problem.dependence.refuse("by_site")


def _is_overdispersed(problem: _Problem, solution: newton.Solution) -> bool:
    """Whether counts vary clearly more than a Poisson or binomial model allows. Weights count as frequencies."""
    if problem.task.family != "poisson" and not problem.task.trials:
        return False
    statistic, df = _pearson(solution.last.total) / problem.weight, problem.residual_df(solution)
    return statistic > MAX_DISPERSION * df and distributions.chi_squared_sf(statistic, df) < DISPERSION_P_VALUE


def _solve(problem: _Problem) -> Fit[newton.Solution]:
    """Minimise from the null model, so that ``Solution.first`` has the null deviance."""
    task, basis = problem.task, problem.basis
    start = [] if task.site_effects else [problem.intercept]
    if start and task.family == "binomial" and task.offset:  # only this null model has no closed form
        null = dataclasses.replace(problem, basis=Basis(basis.design, (), np.zeros(0), np.zeros(0)))
        start = (yield from null.minimise(np.array(start), [""])).coefficients_P.tolist()
    start_P, ridge_P = np.array(start + [0.0] * len(basis)), np.array([0.0] * len(start) + [task.ridge] * len(basis))
    if task.firth:
        return (yield from firth.minimise(problem.evaluate, problem.penalty_gradient, start_P))
    solution = yield from problem.minimise(start_P, [""] * len(start) + basis.names, ridge_P)
    if task.site_effects and (not solution.rank or np.trace(solution.first.hessian_PP) < 1e-9 * problem.weight):
        raise RunError(
            "no term can be estimated with site effects: at each site, the columns or the target do not vary",
            hint="leave task.site_effects out, or use columns that vary within sites",
        )
    return solution


def _sandwich(
    problem: _Problem, solution: newton.Solution, variances_P: F64, options: FitOptions
) -> Fit[tuple[F64, F64 | None, int | None]]:
    """Return the robust variances, their scaled matrix, and the number of any clusters.

    Sites apply the bread themselves. They then send only each variance's ratio to the model-based one, which suits the
    codec whatever the scale of the residuals.
    """
    variances_P = variances_P * (1 if problem.has_dispersion else problem.weight)
    errors_P = np.sqrt(np.where(solution.is_aliased_P, 1, variances_P))
    bread_PP = problem.basis.contrasts(len(errors_P)) @ solution.covariance_PP / errors_P[:, None]
    step = problem.step("sandwich", solution.coefficients_P)
    arguments = {**step.arguments, "pairs": True}
    total = yield Step(step.name, arguments, {"bread": pack_float64(bread_PP)})
    unit = problem.task.group or problem.dependence.unit
    clusters = int(total["clusters"][0]) if unit else None
    if clusters is not None and clusters <= solution.rank:
        raise RunError(
            f"robust standard errors need more clusters than the {counted(solution.rank, 'coefficient')}, but "
            f"{unit} has {clusters}",
            hint="use a finer task.group or fewer columns, or set task.robust = false",
        )
    scaled_PP = np.diag(total["variances"])
    upper = np.triu_indices(len(errors_P), 1)
    scaled_PP[upper] = scaled_PP[upper[::-1]] = total["covariances"]
    return np.where(total["variances"] > 1e-9, total["variances"] * variances_P, np.nan), scaled_PP, clusters


def _pearson(total: Total) -> float:
    """Return the sum of the squared Pearson residuals."""
    count, mean, deviation = total["pearson"][:, 0].tolist()
    return float((count - 1) * deviation * deviation + count * mean * mean)


def _summarise(problem: _Problem, solution: newton.Solution) -> dict[str, Any]:
    rows, squared_scale, loss = problem.rows, problem.scale * problem.scale, max(solution.loss, 0.0)
    summary: dict[str, Any] = {} if problem.is_gaussian else {"events": problem.events}
    summary |= {"trials": problem.trials} if problem.task.trials else {}
    summary |= {"sum_of_weights": problem.weight * rows} if problem.task.weights else {}
    summary |= {"deviance": 2 * loss * squared_scale, "null_deviance": 2 * solution.first.loss * squared_scale}
    if problem.is_gaussian and solution.first.loss > 0:
        summary["r_squared"] = 1 - loss / solution.first.loss
    if not problem.task.ridge:
        df = problem.residual_df(solution)
        summary |= {"df_residual": df, "df_null": rows - (problem.intercepts or 1)}
        log_likelihood = problem.saturated - loss
        if problem.task.distribution == "poisson" or problem.task.trials:
            summary["dispersion"] = _pearson(solution.last.total) / df
        elif problem.is_gaussian:
            summary["dispersion"] = 2 * loss / df * squared_scale
            log_variance = math.nan if problem.is_perfect(solution) else math.log(2 * loss / rows)
            log_likelihood = -rows / 2 * (math.log(2 * math.pi) + log_variance + 2 * math.log(problem.scale) + 1)
            log_likelihood += problem.saturated
            summary |= _compare_with_null(problem, solution, df, summary["df_null"])
        if problem.task.family != "quasipoisson":
            summary |= {"log_likelihood": log_likelihood, "aic": 2 * (rows - df - log_likelihood)}
    return summary | {"iterations": solution.iterations}


def _compare_with_null(problem: _Problem, solution: newton.Solution, df: int, df_null: int) -> dict[str, float]:
    """Return a linear model's adjusted R², and its F test unless that would contradict robust standard errors."""
    if solution.first.loss <= 0:
        return {}
    unexplained, slopes = max(solution.loss, 0.0) / solution.first.loss, df_null - df
    found = {"adjusted_r_squared": 1 - unexplained * df_null / df}
    if slopes and not (problem.is_robust or problem.is_perfect(solution)):
        statistic = max(0.0, 1 / unexplained - 1) * df / slopes
        found |= {"f_statistic": statistic, "df": slopes, "p_value": distributions.f_sf(statistic, slopes, df)}
    return found


def _describe_overall(task: GLMOptions, intercept: dict[str, Any], confidence: float) -> str:
    """State the intercept of a model without covariates on the scale of the outcome."""
    values = np.array([intercept[key] for key in ("coefficient", "lower", "upper")], np.float64)
    measure = "mean"
    if task.family == "binomial":
        measure = "risk"
        values = (1 + np.tanh(values / 2)) / 2  # the inverse logit, without overflow
    elif task.distribution == "poisson":
        measure = "rate" if task.offset or task.exposure else "mean count"
        with np.errstate(over="ignore"):
            values = np.exp(values)
    estimate, lower, upper = values
    interval = "" if np.isnan(lower) else f" ({100 * confidence:g}% CI {lower:.5g} to {upper:.5g})"
    where = f" where {task.offset} is 0" if task.offset else ""
    if measure == "rate" and (exposure := re.fullmatch(r"log\(([^(),]+)\)", task.offset or "")):
        where = f" per unit of {exposure[1]}"
    return f"The overall {measure} is {estimate:.5g}{interval}{where}."


def _describe_model(problem: _Problem) -> Iterator[str]:
    task = problem.task
    if task.weights:
        yield f"Rows are weighted by {task.weights}. Counts of rows and events, and test metrics, are not."
    if task.trials:
        yield f"{task.target} counts the events among the trials in {task.trials}."
    elif task.family == "binomial":
        yield task.describe_event(task.target, task.classes)
    if task.exposure:
        yield f"Rates are per unit of {task.exposure}, whose logarithm is the offset."
    if task.offset:
        yield f"The offset is {task.offset}."
    for column, day in task.dates.items():
        if column in task.columns:
            yield f"{column} counts days since {day}."
    if task.site_effects:
        yield "Each site has its own intercept, also in the null model. The intercepts stay at the sites."
    if problem.uninformative:
        reason = "no events or only events" if task.family == "binomial" else "no events"
        yield f"{counted(problem.uninformative, 'site has', 'sites have')} {reason}, and thus no effect on the slopes."
    if task.family == "binomial" and problem.trials < 20 * problem.intercepts:
        yield "Sites have fewer than 20 rows on average, so their intercepts bias the slopes away from 0."


def _describe_inference(
    problem: _Problem, solution: newton.Solution, summary: dict[str, Any], df: float
) -> Iterator[str]:
    task, slopes = problem.task, solution.rank - (not problem.task.site_effects)
    if task.ridge:
        yield f"The ridge penalty {task.ridge:g} shrinks the estimates, so they have no standard errors or p-values."
        return
    if problem.is_perfect(solution):
        yield "The fit is perfect up to rounding, so there are no standard errors. Is the target derived from a column?"
        return
    distribution = f"t distribution with {counted(df, 'degree')} of freedom" if problem.has_dispersion else ""
    yield f"Intervals and p-values are Wald's, from the {distribution or 'normal distribution'}."
    if problem.is_robust:
        unit = task.group or problem.dependence.unit
        clustering = f", clustered by {unit} within each site" if unit else ""
        yield f"Standard errors are robust (HC0){clustering}, without a small-sample correction."
        if not task.robust:
            yield f"They are robust because {problem.dependence.cause}; task.robust = false gives the model's own."
        if summary.get("clusters", problem.rows) < 50:
            yield f"With fewer than 50 {'clusters' if unit else 'rows'}, they tend to be too small."
    elif task.group and not problem.dependence.is_checked:
        yield f"Standard errors assume independent rows; task.robust would cluster them by {task.group}."
    if task.weights and not problem.is_robust:
        meaning = "inverse variances" if problem.has_dispersion else "frequencies"
        yield f"Standard errors treat the weights as {meaning}; sampling or propensity weights need task.robust."
    if task.family == "quasipoisson" and not problem.is_robust:
        yield "Variances are multiplied by the dispersion, which is estimated from the Pearson residuals."
    if not problem.is_robust and _is_overdispersed(problem, solution):
        yield "The counts are overdispersed (dispersion above 1.5), so the intervals are too narrow; set task.robust."
    if task.firth:
        yield "Estimates have Firth's correction. Wald intervals are only rough for a term that separates the outcomes."
        return
    rarer = min(problem.events, problem.trials - problem.events) if task.family == "binomial" else problem.events
    if not problem.is_gaussian and rarer < 10 * slopes:
        what = "events" if rarer == problem.events else "non-events"
        yield f"There are fewer than 10 {what} per term, so the estimates may be biased and the intervals unreliable."
