"""The score test of proportional hazards (Grambsch and Therneau, 1994), as ``cox.zph`` computes it in R's survival 3.

It tests the products of the terms with a function g of time. Their score and information are the model's own, with
each event's part multiplied by g or its square, so they add up over sites.

Shape letters: E events, T terms.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Reals
from fl.analyses.regression.newton import Solution
from fl.analyses.steps import Total
from fl.analyses.survival._intervals import IntervalLikelihood
from fl.arrays import F64
from fl.metrics import _distributions

_SINGULAR = 1e-9
"""The information of a product, relative to that of its term, below which there is no test."""


def fields(terms: int) -> dict[str, Field]:
    return {"time_score": Reals(terms), "time_information": Reals(3 * terms * (terms + 1) // 2)}


def answer(likelihood: IntervalLikelihood, time_E: F64) -> dict[str, npt.ArrayLike]:
    """At a site: return the values of ``fields``, given the standardised g of each event."""
    score_T = likelihood.score(time_E)
    blocks = [likelihood.information(time_E**power)[np.triu_indices(len(score_T))] for power in range(3)]
    return {"time_score": score_T, "time_information": blocks}


def table(total: Total, solution: Solution, labels: Sequence[str]) -> list[dict[str, Any]]:
    """Return a joint test of the estimated terms with each label, and then of all."""
    blocks, (rows, columns) = np.zeros((3, len(labels), len(labels))), np.triu_indices(len(labels))
    blocks[:, rows, columns] = blocks[:, columns, rows] = total["time_information"].reshape(3, -1)
    kept = np.flatnonzero(~solution.is_aliased_P)
    scales_T, labels_T = np.sqrt(np.diag(blocks[0])[kept]), np.array(labels)[kept]
    own_TT, mixed_TT, products_TT = blocks[:, kept[:, None], kept] / np.outer(scales_T, scales_T)
    score_T = total["time_score"][kept] / scales_T
    variance_TT = products_TT - mixed_TT @ np.linalg.solve(own_TT, mixed_TT)

    def test(label: str, places: npt.NDArray[np.intp]) -> dict[str, Any]:
        values, vectors = np.linalg.eigh(variance_TT[np.ix_(places, places)])
        statistic = float((score_T[places] @ vectors) ** 2 @ (1 / values)) if values[0] > _SINGULAR else None
        p_value = None if statistic is None else _distributions.chi_squared_sf(statistic, len(places))
        return {"term": label, "statistic": statistic, "df": len(places), "p_value": p_value}

    tests = [test(label, np.flatnonzero(labels_T == label)) for label in dict.fromkeys(labels_T.tolist())]
    return [*tests, test("GLOBAL", np.arange(len(kept)))]
