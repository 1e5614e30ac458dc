"""The log-rank test, from sums that add up over strata.

Shape letters: N rows, G groups, T times, Q pairs of groups.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.survival.time_grid import _merge_ties
from fl.arrays import F64
from fl.metrics import _distributions

RANK_TOLERANCE = 1e-10
"""An eigenvalue of the covariance counts as a degree of freedom above this fraction of the largest."""


def sums_of_counts(events_GT: npt.NDArray[Any], at_risk_GT: npt.NDArray[Any]) -> tuple[F64, F64]:
    """Return the observed minus the expected events, shape ``(G,)``, and their covariances, shape ``(Q,)``.

    The variances are left out, because each row of the covariance matrix adds up to 0.
    """
    events_T, at_risk_T = events_GT.sum(axis=0, dtype=np.float64), at_risk_GT.sum(axis=0, dtype=np.float64)
    shares_GT = at_risk_GT / np.maximum(at_risk_T, 1)
    weights_T = events_T * (at_risk_T - events_T) / np.maximum(at_risk_T - 1, 1)
    covariance_GG = -(shares_GT * weights_T) @ shares_GT.T
    return (events_GT - shares_GT * events_T).sum(axis=1), covariance_GG[np.triu_indices(len(events_GT), 1)]


def sums_of_rows(
    time_N: F64, is_event_N: npt.NDArray[np.bool_], group_N: F64, groups: int, *, entry_N: F64 | None = None
) -> tuple[F64, F64]:
    """As ``sums_of_counts``, from the exact times of one stratum."""
    if entry_N is None:
        time_N = _merge_ties(time_N)
    else:
        time_N, entry_N = np.split(_merge_ties(np.concatenate([time_N, entry_N])), 2)
    times_T = np.unique(time_N[is_event_N])
    events_GT, at_risk_GT = np.zeros((2, groups, len(times_T)), np.int32)
    for group in range(groups):
        own = np.sort(time_N[group_N == group])
        entered = len(own) if entry_N is None else np.searchsorted(np.sort(entry_N[group_N == group]), times_T)
        at_risk_GT[group] = entered - np.searchsorted(own, times_T)
        places = np.searchsorted(times_T, time_N[(group_N == group) & is_event_N])
        events_GT[group] = np.bincount(places, minlength=len(times_T))
    return sums_of_counts(events_GT, at_risk_GT)


def chi_squared_test(excess_G: F64, covariances_Q: F64) -> dict[str, Any]:
    """Return ``chi_squared``, ``df`` and ``p_value``. Groups that never share a risk set add no degree of freedom."""
    covariance_GG = np.zeros((len(excess_G), len(excess_G)))
    covariance_GG[np.triu_indices(len(excess_G), 1)] = covariances_Q
    covariance_GG += covariance_GG.T
    values_G, vectors_GG = np.linalg.eigh(covariance_GG - np.diag(covariance_GG.sum(axis=1)))
    is_kept = values_G > RANK_TOLERANCE * values_G.max()
    if not (df := int(is_kept.sum())):
        return {"chi_squared": None, "df": 0, "p_value": None}
    statistic = float(((excess_G @ vectors_GG[:, is_kept]) ** 2 / values_G[is_kept]).sum())
    return {"chi_squared": statistic, "df": df, "p_value": _distributions.chi_squared_sf(statistic, df)}
