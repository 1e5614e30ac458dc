"""Firth's correction: the minimum of ``loss - log(det(information)) / 2``, which is finite even under separation.

The penalty's gradient needs each row's leverage, and so the pooled information at the same point. An iteration
therefore takes two sums. Its Hessian would need products of three terms, which disclose more. It is estimated from the
gradients instead (symmetric rank-one updates), because Fisher scoring converges slowly in the sparse tables that need
the correction.

Shape letters: P parameters, A parameters that are not aliased.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import numpy as np

from fl.analyses.regression import newton
from fl.analyses.steps import Fit
from fl.arrays import F64
from fl.errors import RunError

_MAX_EVALUATIONS = 90
"""It keeps a fit within the default of ``analyses.max_sums``."""


def minimise(
    evaluate: Callable[[F64], Fit[newton.Evaluation | None]], penalty: Callable[[F64, F64], Fit[F64]], start_P: F64
) -> Fit[newton.Solution]:
    """Like ``newton.minimise``. ``penalty`` returns the penalty's gradient, given a point and its covariance."""
    first = yield from evaluate(start_P)
    if first is None:
        raise OverflowError
    active_A = newton.independent(first.hessian_PP, newton.negligible_curvature(first.hessian_PP))
    block, covariance_PP = np.ix_(active_A, active_A), np.zeros_like(first.hessian_PP)
    point_P, step_P, limit = start_P, np.zeros(len(start_P)), math.inf
    slope_A, curvature_AA = np.zeros(len(active_A)), np.zeros((len(active_A), len(active_A)))
    for evaluations in range(1, _MAX_EVALUATIONS + 1):
        trial = first if evaluations == 1 else (yield from evaluate(point_P + step_P))
        inverse_AA, condition = (None, math.inf) if trial is None else newton.invert(trial.hessian_PP[block])
        if trial is None or inverse_AA is None or (value := trial.loss + np.linalg.slogdet(inverse_AA)[1] / 2) > limit:
            if evaluations == 1:
                break
            step_P /= 2
            continue
        point_P, covariance_PP[block] = point_P + step_P, inverse_AA
        previous_A, slope_A = slope_A, (yield from penalty(point_P, covariance_PP))[active_A]
        gradient_A = trial.gradient_P[active_A] + slope_A
        if (decrement := gradient_A @ inverse_AA @ gradient_A) < 1e-15:
            return newton.Solution(
                coefficients_P=point_P,
                covariance_PP=covariance_PP,
                is_aliased_P=~np.isin(np.arange(len(start_P)), active_A),
                loss=trial.loss,
                first=first,
                last=trial,
                iterations=evaluations,
                condition=condition,
            )
        miss_A = slope_A - previous_A - curvature_AA @ step_P[active_A]
        if abs(along := miss_A @ step_P[active_A]) > 1e-6 * np.linalg.norm(miss_A) * np.linalg.norm(step_P):
            curvature_AA += np.outer(miss_A, miss_A) / along
        if (corrected_AA := newton.invert(trial.hessian_PP[block] + curvature_AA)[0]) is None:
            corrected_AA, curvature_AA = inverse_AA, np.zeros_like(curvature_AA)
        step_P[active_A] = -corrected_AA @ gradient_A
        limit = value + 1e-12 * abs(value) + (1e-3 if decrement < 1e-6 else 0)  # rounding errors can hide a small gain
    raise RunError(
        "the fit with task.firth did not converge",
        hint="remove nearly collinear columns, or use task.ridge; fl data describe RUN.toml shows extreme values",
    )
