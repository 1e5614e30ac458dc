"""The score test of proportional hazards (Grambsch and Therneau, 1994), as ``cox.zph`` computes it in R's survival 3.

It tests the products of the terms with a function g of time. Their score and information are the model's own, with
each event's part multiplied by g or its square, so they add up over sites. If the rows are not independent, the
score's variance comes from the clusters' score residuals instead.

Shape letters: N rows, E events, T terms, C clusters, U terms and then their products.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Reals
from fl.analyses.dependence import sum_by_cluster
from fl.analyses.regression.newton import Solution
from fl.analyses.steps import Total
from fl.analyses.survival.intervals import IntervalLikelihood
from fl.arrays import F64, I64
from fl.metrics import distributions

_SINGULAR = 1e-9
"""The information of a product, relative to that of its term, below which there is no test."""


def fields(terms: int, *, is_robust: bool) -> dict[str, Field]:
    found: dict[str, Field] = {"time_score": Reals(terms), "time_information": Reals(3 * terms * (terms + 1) // 2)}
    return found | ({"time_residuals": Reals(terms * (2 * terms + 1))} if is_robust else {})


def answer(likelihood: IntervalLikelihood, time_E: F64, cluster_N: I64 | None) -> dict[str, npt.ArrayLike]:
    """At a site: return the values of ``fields``, given the standardised g of each event, and clusters if robust."""
    score_T = likelihood.score(time_E)
    blocks = [likelihood.information(time_E**power)[np.triu_indices(len(score_T))] for power in range(3)]
    found: dict[str, npt.ArrayLike] = {"time_score": score_T, "time_information": blocks}
    if cluster_N is not None:
        residuals_NU = np.hstack([likelihood.score_residuals(), likelihood.score_residuals(time_E)])
        residuals_CU = sum_by_cluster(residuals_NU, cluster_N)
        found["time_residuals"] = (residuals_CU.T @ residuals_CU)[np.triu_indices(2 * len(score_T))]
    return found


def table(total: Total, solution: Solution, labels: Sequence[str]) -> list[dict[str, Any]]:
    """Return a joint test of the estimated terms with each label, and then of all."""
    blocks, (rows, columns) = np.zeros((3, len(labels), len(labels))), np.triu_indices(len(labels))
    blocks[:, rows, columns] = blocks[:, columns, rows] = total["time_information"].reshape(3, -1)
    estimable = np.flatnonzero(~solution.is_aliased_P)
    scales_T, labels_T = np.sqrt(np.diag(blocks[0])[estimable]), np.array(labels)[estimable]
    own_TT, mixed_TT, products_TT = blocks[:, estimable[:, None], estimable] / np.outer(scales_T, scales_T)
    score_T = total["time_score"][estimable] / scales_T
    variance_TT = products_TT - mixed_TT @ np.linalg.solve(own_TT, mixed_TT)
    if "time_residuals" in total.values:
        squares_UU, upper = np.zeros((2 * len(labels),) * 2), np.triu_indices(2 * len(labels))
        squares_UU[upper] = squares_UU[upper[::-1]] = total["time_residuals"]
        both = np.concatenate([estimable, estimable + len(labels)])
        projection_TU = np.hstack([-np.linalg.solve(own_TT, mixed_TT).T, np.eye(len(estimable))]) / np.tile(scales_T, 2)
        variance_TT = projection_TU @ squares_UU[np.ix_(both, both)] @ projection_TU.T

    def test(label: str, places: npt.NDArray[np.intp]) -> dict[str, Any]:
        values, vectors = np.linalg.eigh(variance_TT[np.ix_(places, places)])
        statistic = float((score_T[places] @ vectors) ** 2 @ (1 / values)) if values[0] > _SINGULAR else None
        p_value = None if statistic is None else distributions.chi_squared_sf(statistic, len(places))
        return {"term": label, "statistic": statistic, "df": len(places), "p_value": p_value}

    tests = [test(label, np.flatnonzero(labels_T == label)) for label in dict.fromkeys(labels_T.tolist())]
    return [*tests, test("GLOBAL", np.arange(len(estimable)))]
