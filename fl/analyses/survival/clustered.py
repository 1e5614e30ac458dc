"""Cluster-robust bands and log-rank tests of Kaplan-Meier curves, from a second sum.

The band's variance is the infinitesimal jackknife of R's ``survfit(cluster = id)``, and the test's is that of the
robust score test of ``coxph(ties = "breslow")``. Both need the pooled risk sets at the sites, which must not learn
more than the result publishes. So each time is first moved to the boundary of its published period. The centre then
corrects the variances by the factor with which that has changed the model-based ones. Without merged periods, it is 1.

Shape letters: N rows, G groups, T times, C clusters, Q pairs of groups.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from fl.analyses.codec import Field, Reals
from fl.analyses.regression.design import invalid_argument
from fl.analyses.steps import Step, Total
from fl.analyses.survival import log_rank
from fl.analyses.survival.survival_curve import greenwood
from fl.arrays import F64, I64

STEP = "clusters"
_TENSOR = "periods"


@dataclasses.dataclass(frozen=True, slots=True)
class Periods:
    """The pooled risk sets after the times have been moved, and the grid index to which each one moves."""

    entries_GT: I64
    exits_GT: I64
    events_GT: I64
    at_risk_GT: I64

    @classmethod
    def of(
        cls, ends: Sequence[Sequence[int]], events_GT: I64, leaving_GT: I64, at_risk_GT: I64, min_cell: int
    ) -> Periods:
        """Merge each group's counts into the periods with these last grid indices."""
        times = events_GT.shape[1]
        entering_GT = np.diff(at_risk_GT, prepend=0) + np.pad(leaving_GT[:, :-1], ((0, 0), (1, 0)))
        groups = []
        for own, events_T, leaving_T, entering_T in zip(ends, events_GT, leaving_GT, entering_GT, strict=True):
            last = np.array(own or [times - 1])
            period_T = np.minimum(np.searchsorted(last, np.arange(times)), len(last) - 1)
            exits_T = last[period_T]
            entries_T = np.append(0, last[:-1] + 1)[period_T] if min_cell > 1 else np.arange(times)
            left_T = np.bincount(exits_T, leaving_T, times)
            at_risk_T = np.cumsum(np.bincount(entries_T, entering_T, times) - left_T) + left_T
            groups.append([entries_T, exits_T, np.bincount(exits_T, events_T, times), at_risk_T])
        return cls(*np.array(groups, np.int64).swapaxes(0, 1))

    def step(self) -> Step:
        """Return the step that sends them to the sites."""
        return Step(STEP, arrays={_TENSOR: np.array(dataclasses.astuple(self), np.float32)})

    @classmethod
    def read(cls, step: Step, groups: int, times: int) -> Periods:
        """At a site: invert ``step``."""
        tensor = (step.arrays or {}).get(_TENSOR)
        if tensor is None or tensor.shape != (4, groups, times):
            raise invalid_argument(_TENSOR)
        if not ((tensor >= 0).all() and (tensor[:2] < times).all() and (tensor < 2.0**50).all()):
            raise invalid_argument(_TENSOR)
        return cls(*tensor.astype(np.int64))

    def variances(self, total: Total, events_GT: I64, at_risk_GT: I64) -> F64:
        """At the centre: return the variance of the log survival, shape ``(G, T)``; NaN if it has no estimate."""
        merged_GT = total["variances"].reshape(events_GT.shape)
        with np.errstate(divide="ignore", invalid="ignore"):
            effects_GT = merged_GT / greenwood(self.events_GT, self.at_risk_GT)
            effects_GT = np.take_along_axis(effects_GT, self.exits_GT, axis=1)
            return np.where(effects_GT > 1e-6, effects_GT * greenwood(events_GT, at_risk_GT), np.nan)

    def covariances(self, total: Total, model_based_Q: F64) -> F64:
        """At the centre: return the covariances of the unstratified log-rank test."""
        merged = log_rank.sums_of_counts(self.events_GT, self.at_risk_GT)[1].sum()
        return np.asarray(total["pooled"] * (model_based_Q.sum() / merged if merged else 0.0), np.float64)


def fields(groups: int, times: int) -> dict[str, Field]:
    """Return the fields of the step: the bands' variances, and the covariances of both tests."""
    pairs = groups * (groups - 1) // 2
    return {"variances": Reals(groups * times), "pooled": Reals(pairs), "stratified": Reals(pairs)}


def answer(periods: Periods, spells: log_rank.Spells, cluster_N: I64) -> dict[str, npt.ArrayLike]:
    """At a site: return ``variances`` and ``pooled`` for rows whose times are grid indices."""
    group_N = spells.group_N
    moved = dataclasses.replace(
        spells, first_N=periods.entries_GT[group_N, spells.first_N], last_N=periods.exits_GT[group_N, spells.last_N]
    )
    variances = [
        _variances(moved.select(group_N == group), cluster_N[group_N == group], events_T, at_risk_T)
        for group, (events_T, at_risk_T) in enumerate(zip(periods.events_GT, periods.at_risk_GT, strict=True))
    ]
    pooled_Q = log_rank.robust_covariances(moved, cluster_N, periods.events_GT, periods.at_risk_GT)
    return {"variances": variances, "pooled": pooled_Q}


def _variances(spells: log_rank.Spells, cluster_N: I64, events_T: I64, at_risk_T: I64) -> F64:
    """Return the sum of the clusters' squared influences on one group's log survival, at each time."""
    cluster_N = np.unique(cluster_N, return_inverse=True)[1]
    influences_C = np.zeros(cluster_N.max(initial=0) + 1)
    variances_T, latest_T = np.zeros(len(events_T)), np.zeros(len(events_T), np.int64)
    for time in np.flatnonzero((events_T > 0) & (events_T < at_risk_T)):
        is_at_risk_N = (spells.first_N <= time) & (time <= spells.last_N)
        residuals_N = (spells.is_event_N & (spells.last_N == time)) - is_at_risk_N * (events_T[time] / at_risk_T[time])
        influences_C += np.bincount(cluster_N, residuals_N, len(influences_C)) / (at_risk_T[time] - events_T[time])
        variances_T[time] = influences_C @ influences_C
        latest_T[time] = time
    return variances_T[np.maximum.accumulate(latest_T)]
