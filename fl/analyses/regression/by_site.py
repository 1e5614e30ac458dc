"""``task.by_site``: the model in which one term has its own coefficients at each site, and its test.

In the step ``profile``, each site maximises its likelihood over its own coefficients, so the centre fits the others
from ordinary totals. In ``site estimates``, each site fills only its own part of the sum, which masks do not hide.
Both steps have the arguments of the model's step ``likelihood``, and keep the unit of its sums.

Shape letters: N rows, P parameters, K coefficients of the term, A those that a site can estimate, S sites.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Integers, Reals, pack_float64, unpack_float64
from fl.analyses.estimates import Estimates
from fl.analyses.regression import newton
from fl.analyses.regression.design import Basis, estimate_row, invalid_argument, read_vector
from fl.analyses.regression.inference import Regression, statistic_row
from fl.analyses.rows import Rows
from fl.analyses.steps import Fit, FitOptions, Step, Total
from fl.arrays import F64, I64
from fl.errors import RunError, TaskError

STEPS = PROFILE, ESTIMATES = "profile", "site estimates"
_ESTIMATED, _WITHHELD = 1, 2
_MAX_EVALUATIONS = 200


def fields(task: Regression, step: Step) -> dict[str, Field]:
    basis = task.design.basis(step)
    if step.name == PROFILE:
        return newton.fields(len(basis)) | {"rank": Integers(1)}
    if not isinstance(sites := step.arguments.get("sites"), list | tuple):
        raise invalid_argument("sites")
    return {"estimates": Reals(len(sites) * 2 * len(_own(task, basis))), "states": Integers(len(sites))}


def answer(task: Regression, step: Step, rows: Rows) -> dict[str, npt.ArrayLike]:
    basis = task.design.basis(step)
    own_K = _own(task, basis)

    def evaluate(point_P: F64) -> newton.Evaluation:
        values = task.fit_answer(Step("likelihood", {**step.arguments, "coefficients": point_P.tolist()}), rows)
        arrays = {name: np.asarray(value) for name, value in values.items()}
        found = newton.read(Total(values=arrays, rows=len(rows), dropped=0, sites=1))
        assert found
        return found

    point_P, at, own_A, is_finite = _profile(evaluate, read_vector(step, "coefficients", len(basis)), own_K)
    inverse_AA = _inverse(at, own_A)
    slopes_AP = inverse_AA @ at.hessian_PP[own_A]
    if step.name == PROFILE:
        gradient_P = at.gradient_P - at.gradient_P[own_A] @ slopes_AP
        hessian_PP = at.hessian_PP - at.hessian_PP[:, own_A] @ slopes_AP
        gradient_P[own_K] = hessian_PP[own_K] = hessian_PP[:, own_K] = 0
        return newton.answer(at.loss, gradient_P, hessian_PP) | {"rank": [len(own_A)]}
    sites, tensor = list(step.arguments["sites"]), (step.arrays or {}).get("covariance")
    if tensor is None or tensor.shape != (len(basis), len(basis), 4):
        raise invalid_argument("covariance")
    if rows._site not in sites:
        raise TaskError("task.by_site needs the site's name at the centre as site in its node config", public=True)
    place, min_cell = sites.index(rows._site), max(rows._min_cell, read_vector(step, "min_cell", 1)[0])
    estimates_S2K, states_S = np.zeros((len(sites), 2, len(own_K))), np.zeros(len(sites))
    states_S[place] = _WITHHELD
    # If a level is absent, the others could be compared with a different reference.
    if is_finite and len(own_A) == len(own_K) and _is_large(task, rows, basis.matrix(rows)[:, own_K], min_cell):
        variances_K = np.diag(inverse_AA + slopes_AP @ unpack_float64(tensor) @ slopes_AP.T)
        estimates_S2K[place], states_S[place] = (point_P[own_K], np.sqrt(variances_K)), _ESTIMATED
    return {"estimates": estimates_S2K, "states": states_S}


def extend(
    found: Estimates,
    task: Regression,
    common: newton.Solution,
    step_at: Callable[[str, F64], Step],
    options: FitOptions,
    *,
    df: float = math.inf,
    scale: float = 1.0,
    unit: float = 1.0,
) -> Fit[Estimates]:
    """Add the test and the sites' estimates to the result of the common model, if the task asks for them.

    A linear model has ``df`` residual degrees of freedom and a target divided by ``scale``. Sums are in ``unit``.
    """
    if not task._reveals_site():
        return found
    basis = task.design.basis(step_at(PROFILE, common.coefficients_P))
    own_K = _own(task, basis)
    if not len(own_K) or common.is_aliased_P[own_K].any():
        raise RunError(
            f"task.by_site is {task.by_site}, which is aliased", hint="choose a term that varies within sites"
        )

    def evaluate(coefficients_P: F64) -> Fit[newton.Evaluation | None]:
        return newton.read((yield step_at(PROFILE, coefficients_P)), unit)

    solution = yield from newton.minimise(evaluate, common.coefficients_P, basis.names)
    if solution.rank + len(own_K) < common.rank:
        raise RunError(
            f"the sites' own coefficients of {task.by_site} are collinear with another term",
            hint="remove the terms that vary at only one site, or leave task.by_site out",
        )
    extra = int(solution.last.total["rank"][0]) - len(own_K)
    df -= extra
    if math.isfinite(df) and (df < 1 or solution.loss < 1e-9):
        raise RunError("the model of task.by_site fits perfectly, so it has no test", hint="leave the key out")
    dispersion = 2 * solution.loss / df if math.isfinite(df) else 1.0
    arguments = {"sites": list(options._sites), "min_cell": [options.min_cell]}
    arguments |= step_at(ESTIMATES, solution.coefficients_P).arguments
    total = yield Step(ESTIMATES, arguments, {"covariance": pack_float64(solution.covariance_PP * unit)})
    estimates_S2K = total["estimates"].reshape(-1, 2, len(own_K)) * scale / basis.scales_T[own_K]
    estimates_S2K[:, 1] *= math.sqrt(dispersion / unit)
    estimates_S2K[total["states"] != _ESTIMATED] = np.nan
    table: list[dict[str, Any]] = [
        {"site": site, **estimate_row(basis.names[index], estimate, error, options.confidence, df, bool(found.ratio))}
        | {"note": "" if state == _ESTIMATED else "too few data"}
        for site, state, own_2K in zip(options._sites, total["states"], estimates_S2K, strict=True)
        for index, estimate, error in zip(own_K, *own_2K, strict=True)
        if state
    ]
    statistic = max(0.0, 2 * (common.loss - solution.loss)) / dispersion
    test = statistic_row(f"site:{task.by_site}", "likelihood ratio", statistic, extra, df)
    note = (
        f"The estimates by site are from a model in which only {task.by_site} differs between sites. Its test includes "
        "any site with too few data for an estimate. Secure aggregation does not hide these estimates."
    )
    tables = {**found.tables, "site_estimates": table, "heterogeneity": [test]}
    return dataclasses.replace(found, tables=tables, notes=[*found.notes, note])


def _own(task: Regression, basis: Basis) -> I64:
    return np.flatnonzero([term.label == task.by_site for term in basis.terms])


def _inverse(at: newton.Evaluation, own_A: I64) -> F64:
    hessian_AA = at.hessian_PP[np.ix_(own_A, own_A)]
    if not np.isfinite(hessian_AA).all():
        return np.full(hessian_AA.shape, np.nan)
    return np.asarray(np.linalg.pinv(hessian_AA, hermitian=True), np.float64)


def _profile(
    evaluate: Callable[[F64], newton.Evaluation], point_P: F64, own_K: I64
) -> tuple[F64, newton.Evaluation, I64, bool]:
    """Return the site's optimum, its evaluation, the coefficients that were free, and whether they are finite.

    Unlike ``newton.minimise`` it accepts divergence, which is common at a small site and leaves the test valid.
    """
    first = at = evaluate(point_P)
    negligible = max(1e-9, 1e-11 * np.diag(at.hessian_PP).max(initial=0))
    own_A = own_K[newton.independent(at.hessian_PP[np.ix_(own_K, own_K)], negligible)]
    step_P, share = np.zeros(len(point_P)), 1.0
    for _ in range(_MAX_EVALUATIONS):
        step_P[own_A] = -_inverse(at, own_A) @ at.gradient_P[own_A]
        decrement, movement = -at.gradient_P @ step_P, step_P @ first.hessian_PP @ step_P
        if not np.isfinite(decrement):
            break
        has_diverged = movement > 1e-6 and decrement < 1e-11 * movement
        if has_diverged or movement < 1e-18:
            return point_P, at, own_A, not has_diverged
        step_P *= share / max(1.0, np.abs(step_P).max() / max(2.0, np.abs(point_P[own_A]).max() / 4))
        trial = evaluate(point_P + step_P)
        if trial.loss <= at.loss + 1e-12 * (1 + abs(at.loss)):
            point_P, at, share = point_P + step_P, trial, 1.0
        else:
            share /= 2
    return point_P, dataclasses.replace(at, loss=math.nan), own_A, False  # the sum then reports an overflow


def _is_large(task: Regression, rows: Rows, terms_NK: F64, min_cell: float) -> bool:
    """Whether each level has enough people with each outcome. For a number, those off its commonest value count."""
    _, levels_N, counts = np.unique(terms_NK, axis=0, return_inverse=True, return_counts=True)
    levels_N, is_factor = levels_N.ravel(), len(counts) <= terms_NK.shape[1] + 1
    cells = [levels_N == level for level in range(len(counts))] if is_factor else [levels_N != counts.argmax()]
    outcomes = task.informative_outcomes(rows)
    return all(rows._count_people(cell & (it > 0)) >= min_cell for cell in cells for it in outcomes)
