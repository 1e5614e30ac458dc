"""Cluster-robust bands and log-rank tests of Kaplan-Meier curves, from a second sum.

The band's variance is the infinitesimal jackknife of R's ``survfit(cluster = id)``, and the test's is that of the
robust score test of ``coxph(ties = "breslow")``. Both need the pooled risk sets at the sites, which must not learn
more than the result publishes. So each time is first moved to the boundary of its published period. The centre then
corrects the variances by the factor with which that has changed the model-based ones. Without merged periods, it is 1.

Shape letters: N rows, G groups, T times, Q pairs of groups, E entries and exits.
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
    """Return the sum of the clusters' squared influences on one group's log survival, at each time.

    A cluster's influence is ``offset - rows * hazard``, with its rows at risk and a weighted cumulative hazard. The
    offset and the rows change only when a row enters or exits, so the squares' three terms are running sums.
    """
    is_counted_T = (events_T > 0) & (events_T < at_risk_T)
    weights_T = is_counted_T / np.maximum(at_risk_T - events_T, 1)
    hazard_T = np.cumsum(weights_T * events_T / np.maximum(at_risk_T, 1))
    entering_N = np.append(0.0, hazard_T)[spells.first_N]
    exiting_N = spells.is_event_N * weights_T[spells.last_N] - hazard_T[spells.last_N]

    time_E = np.concatenate([spells.first_N, spells.last_N])
    cluster_E = np.tile(cluster_N, 2)
    order_E = np.lexsort((time_E, cluster_E))
    time_E = time_E[order_E]
    cluster_E = cluster_E[order_E]
    start_E = np.searchsorted(cluster_E, cluster_E)

    def around(changes_E: F64) -> F64:
        """Return a cluster's total before and after each change, shape ``(2, E)``."""
        totals = np.append(0.0, np.cumsum(changes_E[order_E]))
        return np.asarray([totals[:-1] - totals[start_E], totals[1:] - totals[start_E]], np.float64)

    def running(terms_2E: F64) -> F64:
        return np.cumsum(np.bincount(time_E, terms_2E[1] - terms_2E[0], len(events_T)), dtype=np.float64)

    offset_2E = around(np.concatenate([entering_N, exiting_N]))
    rows_2E = around(np.repeat([1.0, -1.0], len(cluster_N)))
    variances_T = (
        running(offset_2E**2) - 2 * hazard_T * running(offset_2E * rows_2E) + hazard_T**2 * running(rows_2E**2)
    )
    return np.asarray(np.maximum(variances_T, 0.0), np.float64)
