"""The log-rank test, from sums that add up over strata.

Shape letters: N rows, G groups, T times, Q pairs of groups, C clusters.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.analyses.dependence import sum_by_cluster
from fl.analyses.survival.time_grid import merge_ties
from fl.arrays import F64, I64
from fl.metrics import distributions

RANK_TOLERANCE = 1e-10
"""An eigenvalue of the covariance counts as a degree of freedom above this fraction of the largest."""


@dataclasses.dataclass(frozen=True, slots=True)
class Spells:
    """Rows that are each at risk from one index of the times to another, both included."""

    first_N: I64
    last_N: I64
    is_event_N: npt.NDArray[np.bool_]
    group_N: I64

    @classmethod
    def of(cls, time_N: F64, is_event_N: npt.NDArray[np.bool_], group_N: F64, entry_N: F64 | None) -> Spells:
        """Number one stratum's exact event times. A row that is at risk at none of them ends before it begins."""
        if entry_N is None:
            time_N, entry_N = merge_ties(time_N), np.full(len(time_N), -np.inf)
        else:
            time_N, entry_N = np.split(merge_ties(np.concatenate([time_N, entry_N])), 2)
        times_T = np.unique(time_N[is_event_N])
        first_N, end_N = np.searchsorted(times_T, [entry_N, time_N], "right")
        return cls(first_N, end_N - 1, is_event_N, group_N.astype(np.int64))

    def select(self, is_included_N: npt.NDArray[np.bool_]) -> Spells:
        """Return some of the rows."""
        return Spells(*(getattr(self, field.name)[is_included_N] for field in dataclasses.fields(self)))

    def counts(self, groups: int) -> tuple[I64, I64]:
        """Return the events and the rows at risk, each of shape ``(G, T)``."""
        times = self.last_N.max(initial=-1) + 1
        events_GT, at_risk_GT = np.zeros((2, groups, times), np.int64)
        for group in range(groups):
            own = self.select(self.group_N == group)
            changes = np.bincount(own.first_N, minlength=times + 1) - np.bincount(own.last_N + 1, minlength=times + 1)
            at_risk_GT[group] = np.cumsum(changes)[:times]
            events_GT[group] = np.bincount(own.last_N[own.is_event_N], minlength=times)
        return events_GT, at_risk_GT


def sums_of_counts(events_GT: npt.NDArray[Any], at_risk_GT: npt.NDArray[Any]) -> tuple[F64, F64]:
    """Return the observed minus the expected events, shape ``(G,)``, and their covariances, shape ``(Q,)``.

    The variances are left out, because each row of the covariance matrix adds up to 0.
    """
    events_T, at_risk_T = events_GT.sum(axis=0, dtype=np.float64), at_risk_GT.sum(axis=0, dtype=np.float64)
    shares_GT = at_risk_GT / np.maximum(at_risk_T, 1)
    weights_T = events_T * (at_risk_T - events_T) / np.maximum(at_risk_T - 1, 1)
    covariance_GG = -(shares_GT * weights_T) @ shares_GT.T
    return (events_GT - shares_GT * events_T).sum(axis=1), covariance_GG[np.triu_indices(len(events_GT), 1)]


def robust_covariances(spells: Spells, cluster_N: I64, events_GT: I64, at_risk_GT: I64) -> F64:
    """Return the covariances of ``sums_of_counts`` from the clusters' score residuals (Lin and Wei, 1989).

    The counts are those of the whole stratum, of which ``spells`` may be a part.
    """
    at_risk_T = np.maximum(at_risk_GT.sum(axis=0), 1)
    hazard_T, shares_TG = events_GT.sum(axis=0) / at_risk_T, (at_risk_GT / at_risk_T).T
    cumulative_TG = np.pad(np.cumsum(hazard_T[:, None] * shares_TG, axis=0), ((1, 0), (0, 0)))
    residuals_NG = cumulative_TG[spells.last_N + 1] - cumulative_TG[spells.first_N]
    residuals_NG[spells.is_event_N] -= shares_TG[spells.last_N[spells.is_event_N]]
    residuals_NG[np.arange(len(residuals_NG)), spells.group_N] -= residuals_NG.sum(axis=1)
    residuals_CG = sum_by_cluster(residuals_NG, cluster_N)
    covariances_Q: F64 = (residuals_CG.T @ residuals_CG)[np.triu_indices(len(events_GT), 1)]
    return covariances_Q


def chi_squared_test(excess_G: F64, covariances_Q: F64) -> dict[str, Any]:
    """Return ``chi_squared``, ``df`` and ``p_value``. Groups that never share a risk set add no degree of freedom."""
    covariance_GG = np.zeros((len(excess_G), len(excess_G)))
    covariance_GG[np.triu_indices(len(excess_G), 1)] = covariances_Q
    covariance_GG += covariance_GG.T
    values_G, vectors_GG = np.linalg.eigh(covariance_GG - np.diag(covariance_GG.sum(axis=1)))
    is_nonzero = values_G > RANK_TOLERANCE * values_G.max()
    if not (df := int(is_nonzero.sum())):
        return {"chi_squared": None, "df": 0, "p_value": None}
    statistic = float(((excess_G @ vectors_GG[:, is_nonzero]) ** 2 / values_G[is_nonzero]).sum())
    return {"chi_squared": statistic, "df": df, "p_value": distributions.chi_squared_sf(statistic, df)}
