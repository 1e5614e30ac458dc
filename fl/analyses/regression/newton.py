"""Newton's method for a convex negative log likelihood that is a sum over sites.

``minimise`` is a generator for ``yield from``. Each evaluation costs one sum, so it has no line search beyond step
halving. It expects standardised columns, and either returns a finite optimum or raises.

The *decrement* ``g' H^-1 g`` is the squared length of a Newton step in standard errors. The *movement* is the step's
squared length under the first Hessian, which measures how much it changes the linear predictors. Near an optimum both
vanish. Under separation only the decrement does, because the Hessian vanishes along the step.

Shape letters: P parameters, A parameters that are not aliased, U entries of an upper triangle.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Reals
from fl.analyses.errors import TermError
from fl.analyses.steps import Fit, Total
from fl.arrays import F64, I64
from fl.errors import RunError
from fl.system.text import join_names

MAX_EVALUATIONS = 40
"""The limit on sums for one optimum, including halved steps."""

_CONVERGED, _SETTLED = 1e-14, 1e-13
"""The decrement and the movement below which the fit has converged. The movement bounds the error of the Hessian."""

_DIVERGED = 1e-10
"""A decrement below this, after three steps that did not shrink, means that the optimum is at infinity."""

_ALIASED, _SINGULAR, _RESOLUTION = 1e-11, 1e-13, 1e-9
"""Negligible curvature: relative to the largest in the first Hessian, in a later one, and for the codec's rounding."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Evaluation:
    """The negative log likelihood at one point, up to a constant and without the penalty.

    Attributes:
        loss: Its value.
        gradient_P: Its gradient, which is minus the score.
        hessian_PP: Its Hessian, which is the observed information.
        dispersion: The factor by which the inverse Hessian differs from the covariance; it scales the tolerances.
        total: The sum that it was read from, for any further fields.
    """

    loss: float
    gradient_P: F64
    hessian_PP: F64
    total: Total
    dispersion: float = 1.0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Solution:
    """The optimum.

    Attributes:
        coefficients_P: The estimates; 0 where aliased.
        covariance_PP: The inverse of the penalised Hessian; 0 in aliased rows and columns.
        is_aliased_P: Whether a parameter is a linear combination of earlier ones, and was dropped.
        loss: The loss at the estimates, without the penalty.
        first: The evaluation at the start.
        last: The last evaluation, a negligible step before the estimates.
        iterations: The number of evaluations.
        condition: The condition number of the Hessian, scaled to a unit diagonal.
    """

    coefficients_P: F64
    covariance_PP: F64
    is_aliased_P: npt.NDArray[np.bool_]
    loss: float
    first: Evaluation
    last: Evaluation
    iterations: int
    condition: float

    @property
    def rank(self) -> int:
        """The number of estimated parameters."""
        return int((~self.is_aliased_P).sum())

    def nearly_aliased(self) -> npt.NDArray[np.bool_]:
        """Return a mask of the dropped parameters that are not exact combinations of the others.

        A pivot is the square of a term's independent part, and so is lost in rounding errors long before its score is.
        """
        gradient_P, hessian_PP = self.last.gradient_P, self.last.hessian_PP
        score_P = gradient_P - hessian_PP @ (self.covariance_PP @ gradient_P)
        is_near_P: npt.NDArray[np.bool_] = score_P**2 > 1e-22 * np.diag(hessian_PP).max(initial=1)
        return self.is_aliased_P & is_near_P


def fields(parameters: int) -> dict[str, Field]:
    """Return the fields of one evaluation."""
    return {"loss": Reals(1), "gradient": Reals(parameters), "hessian": Reals(parameters * (parameters + 1) // 2)}


def answer(loss: float, gradient_P: F64, hessian_PP: F64) -> dict[str, npt.ArrayLike]:
    """At a site: return its negative log likelihood and the derivatives as the values of ``fields``."""
    return {"loss": [loss], "gradient": gradient_P, "hessian": hessian_PP[np.triu_indices(len(gradient_P))]}


def read(total: Total, unit: float = 1.0) -> Evaluation | None:
    """Decode a sum of ``answer`` whose values the sites divided by ``unit``; ``None`` after an overflow."""
    if total.has_overflow:
        return None
    gradient_P = total["gradient"] * unit
    rows_U, columns_U = np.triu_indices(len(gradient_P))
    hessian_PP = np.zeros((len(gradient_P), len(gradient_P)))
    hessian_PP[rows_U, columns_U] = hessian_PP[columns_U, rows_U] = total["hessian"] * unit
    return Evaluation(loss=float(total["loss"][0]) * unit, gradient_P=gradient_P, hessian_PP=hessian_PP, total=total)


def minimise(
    evaluate: Callable[[F64], Fit[Evaluation | None]],
    start_P: F64,
    names: Sequence[str],
    *,
    ridge: float | F64 = 0.0,
    divergence: str = "separation",
) -> Fit[Solution]:
    """Minimise ``loss + sum(ridge * coefficients**2) / 2``.

    Args:
        evaluate: Yields the step for a point, and returns ``read`` of its total.
        start_P: The null model. Aliasing is decided there, in the order of the parameters.
        names: The parameters' names for error messages; empty for an intercept.
        ridge: The penalty, for all parameters or for each.
        divergence: The model's term for an optimum at infinity, such as ``monotone likelihood``.

    Raises:
        RunError: If there is no finite optimum, or it is not reached within ``MAX_EVALUATIONS``.
        OverflowError: If the loss is not finite at the start.
    """
    first = yield from evaluate(start_P)
    if first is None:
        raise OverflowError
    ridge_P = np.zeros(len(start_P)) + ridge
    largest = float(np.diag(first.hessian_PP).max(initial=0))
    negligible = negligible_curvature(first.hessian_PP)
    active_A = independent(first.hessian_PP + np.diag(ridge_P), negligible)
    block = np.ix_(active_A, active_A)

    def objective(evaluation: Evaluation, at_P: F64) -> float:
        return evaluation.loss + float(ridge_P @ at_P**2) / 2

    current, point_P, step_P = first, start_P, np.zeros(len(start_P))
    evaluations, stalls, movement = 1, 0, math.inf
    while True:
        inverse_AA, condition = invert((current.hessian_PP + np.diag(ridge_P))[block])
        if inverse_AA is None:
            raise _diverged(divergence, names, step_P, ridge_P)
        gradient_P = current.gradient_P + ridge_P * point_P
        step_P[active_A] = -inverse_AA @ gradient_P[active_A]
        decrement = -float(gradient_P @ step_P) / current.dispersion
        previous, movement = movement, float(step_P @ first.hessian_PP @ step_P)
        is_rounding = movement <= 1e-26 * largest * (1 + point_P @ point_P)
        # After a step below 1e-8, quadratic convergence leaves only rounding errors.
        if is_rounding or (decrement < _CONVERGED and (movement < _SETTLED or max(previous, movement) < 1e-8)):
            break
        stalls = stalls + 1 if movement > previous / 4 else 0
        if stalls >= 3 and decrement < min(_DIVERGED, 1e-4 * movement) and not ridge_P.any():
            raise _diverged(divergence, names, step_P, ridge_P)
        # The loss of a large table cannot resolve the gain of a small step.
        limit = math.inf if np.abs(step_P).max() < 1e-6 else objective(current, point_P) + 1e-12 * abs(current.loss)
        while True:
            if evaluations == MAX_EVALUATIONS:
                raise _not_converged(divergence, names, step_P)
            trial = yield from evaluate(point_P + step_P)
            evaluations += 1
            if trial is not None and objective(trial, point_P + step_P) <= limit + 1e-12:
                break
            step_P /= 2
        current, point_P = trial, point_P + step_P

    is_aliased_P = ~np.isin(np.arange(len(start_P)), active_A)
    # The score of a term that is really redundant vanishes with the others.
    if (is_needed_P := is_aliased_P & ((gradient_P + current.hessian_PP @ step_P) ** 2 > 1e4 * negligible)).any():
        raise TermError(
            f"{_leading(names, is_needed_P.astype(np.float64))} cannot be estimated accurately: nearly collinear with "
            "other terms, or dominated by a few rows",
            hint="centre or remove such columns, or set task.ridge; fl data describe RUN.toml shows extreme values",
        )
    covariance_PP = np.zeros_like(first.hessian_PP)
    covariance_PP[block] = inverse_AA
    return Solution(
        coefficients_P=point_P + step_P,
        covariance_PP=covariance_PP,
        is_aliased_P=is_aliased_P,
        loss=current.loss + float((current.gradient_P + current.hessian_PP @ step_P / 2) @ step_P),
        first=first,
        last=current,
        iterations=evaluations,
        condition=condition,
    )


def negligible_curvature(hessian_PP: F64) -> float:
    return max(_ALIASED * float(np.diag(hessian_PP).max(initial=0)), _RESOLUTION)


def independent(hessian_PP: F64, negligible: float) -> I64:
    """Return the parameters whose Cholesky pivot, given the earlier ones of them, is not negligible."""
    factor_PP, included = np.zeros_like(hessian_PP), []
    for index in range(len(hessian_PP)):
        column = hessian_PP[index:, index] - factor_PP[index:] @ factor_PP[index]
        if column[0] > negligible:
            factor_PP[index:, index] = column / math.sqrt(column[0])
            included.append(index)
    return np.array(included, np.int64)


def invert(hessian_AA: F64) -> tuple[F64 | None, float]:
    """Return the inverse, or ``None`` if rounding errors would dominate it, and the condition number."""
    if not hessian_AA.size:
        return hessian_AA, 1.0
    if np.diag(hessian_AA).min() <= 0:
        return None, math.inf
    scales_A = np.sqrt(np.diag(hessian_AA))
    values_A, vectors_AA = np.linalg.eigh(hessian_AA / np.outer(scales_A, scales_A))
    if values_A[0] <= _SINGULAR:
        return None, math.inf
    root_AA = vectors_AA / np.sqrt(values_A) / scales_A[:, None]
    inverse_AA = root_AA @ root_AA.T
    return (inverse_AA if np.diag(inverse_AA).max() < 100 / _RESOLUTION else None), float(values_A[-1] / values_A[0])


def _leading(names: Sequence[str], step_P: F64) -> str:
    """List the terms whose step exceeds 1 % of the largest, the largest first."""
    sizes: Mapping[str, float] = {name: abs(size) for name, size in zip(names, step_P, strict=True) if name}
    least = max(sizes.values(), default=0) / 100
    found = sorted((name for name in sizes if sizes[name] > least), key=lambda name: -sizes[name])
    return join_names(found, 8) or "the model"


def _diverged(divergence: str, names: Sequence[str], step_P: F64, ridge_P: F64) -> RunError:
    if ridge_P.any() or not step_P.any():
        return TermError(
            "the information matrix is numerically singular, so there are no estimates",
            hint="remove nearly collinear columns or raise task.ridge; fl data describe RUN.toml shows extreme values",
        )
    remedy = "task.ridge or task.firth" if divergence == "separation" else "task.ridge"
    return RunError(
        f"{divergence}: the estimates diverge for {_leading(names, step_P)}, because some outcomes are predicted "
        "perfectly",
        hint=f"remove such columns, merge levels with task.value_map, or set {remedy}; an extreme value has the same "
        "effect, and fl data describe RUN.toml shows it",
    )


def _not_converged(divergence: str, names: Sequence[str], step_P: F64) -> RunError:
    return RunError(
        f"the fit did not converge in {MAX_EVALUATIONS} iterations; the estimates still change for "
        f"{_leading(names, step_P)}",
        hint=f"the usual causes are {divergence}, for which task.ridge helps, and extreme values, which "
        "fl data describe RUN.toml shows",
    )
