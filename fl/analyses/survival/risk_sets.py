"""Cox's partial likelihood within one stratum, with Efron's approximation for tied events.

Rows are sorted by decreasing time, with censored rows before the events of the same time. Every risk set is then a
prefix. For the l-th of d tied events, Efron's risk set is a mixture of two prefixes: the whole risk set with the weight
1 - l/d, and its survivors with the weight l/d.

Total weights are kept as logarithms, so no risk score overflows. The information is a sum of squares with positive
weights (Welford's update), because the usual difference of two moments cancels when one row dominates a risk set.
Time is O(N log N + N·K²), and memory O(N·K).

Shape letters: N rows, E events, K terms, M prefixes (N + 1, by their length).
"""

from __future__ import annotations

import dataclasses

import numpy as np

from fl.analyses.survival.time_grid import merge_ties
from fl.arrays import F64, I64

MAX_LOG_RANGE = 300.0
"""Weights share a scale while the largest so far grows by less than this on the log scale; float64 allows 700."""


@dataclasses.dataclass(frozen=True, slots=True)
class RiskSets:
    """The risk set of each event.

    Attributes:
        order_N: The rows in sorted order.
        events_E: The position of each event in that order.
        survivors_E: The length of the prefix that outlives the event.
        at_risk_E: The length of the prefix that is at risk, which also has the tied events.
    """

    order_N: I64
    events_E: I64
    survivors_E: I64
    at_risk_E: I64

    @classmethod
    def of(cls, time_N: F64, event_N: F64) -> RiskSets:
        """Sort a stratum's rows."""
        time_N = merge_ties(time_N)
        order_N = np.lexsort((event_N, -time_N))
        events_E = np.flatnonzero(event_N[order_N])
        keys_E = -time_N[order_N[events_E]]
        first_E, last_E = np.searchsorted(keys_E, keys_E), np.searchsorted(keys_E, keys_E, "right") - 1
        return cls(order_N, events_E, events_E[first_E], events_E[last_E] + 1)


class PartialLikelihood:
    """The log partial likelihood of one stratum at given coefficients, and its derivatives."""

    def __init__(self, sets: RiskSets, terms_NK: F64, coefficients_K: F64) -> None:
        self._sets = sets
        self._terms_NK = terms_NK[sets.order_N]
        if len(sets.events_E):
            # A shift changes nothing within a stratum. This one resists outliers, and makes a constant exactly 0.
            self._terms_NK -= np.median(self._terms_NK[: sets.at_risk_E[-1]], axis=0)
        self._risk_N = self._terms_NK @ coefficients_K
        self._log_total_M, self._mean_MK = _running_means(self._risk_N, self._terms_NK)
        survivors_E, at_risk_E = sets.survivors_E, sets.at_risk_E
        fraction_E = (sets.events_E - survivors_E) / (at_risk_E - survivors_E)
        surviving_E = fraction_E * np.exp(self._log_total_M[survivors_E] - self._log_total_M[at_risk_E])
        self._log_denominator_E = self._log_total_M[at_risk_E] + np.log(1 - fraction_E + surviving_E)
        self._share_E = surviving_E / (1 - fraction_E + surviving_E)  # of the survivors' prefix in the mixture
        self._gap_EK = self._mean_MK[survivors_E] - self._mean_MK[at_risk_E]
        self._expected_EK = self._mean_MK[at_risk_E] + self._share_E[:, None] * self._gap_EK

    def log_likelihood(self) -> float:
        """Return the log partial likelihood."""
        return float((self._risk_N[self._sets.events_E] - self._log_denominator_E).sum())

    def score(self) -> F64:
        """Return the gradient of the log partial likelihood, shape ``(K,)``."""
        score_K: F64 = (self._terms_NK[self._sets.events_E] - self._expected_EK).sum(axis=0)
        return score_K

    def information(self) -> F64:
        """Return the negative Hessian: the sum of the covariance matrices of all risk sets, shape ``(K, K)``."""
        log_hazard_N = np.logaddexp.accumulate(self._log_hazards(self._per_prefix(1.0))[::-1])[::-1]
        weights_N = np.exp(self._risk_N + log_hazard_N + (self._log_total_M[:-1] - self._log_total_M[1:]))
        within_NK = (self._terms_NK - self._mean_MK[:-1]) * np.sqrt(weights_N)[:, None]
        between_EK = self._gap_EK * np.sqrt(self._share_E * (1 - self._share_E))[:, None]
        information_KK: F64 = within_NK.T @ within_NK + between_EK.T @ between_EK
        return information_KK

    def score_residuals(self) -> F64:
        """Return each row's part of the score (Lin and Wei, 1989), in the original order, shape ``(N, K)``."""
        sets, shares_N = self._sets, self._per_prefix(1.0)
        expected_NK, of_ties_NK = np.zeros((2, *self._terms_NK.shape))
        for term, expected_E in enumerate(self._expected_EK.T):
            expected_NK[:, term] = self._per_prefix(expected_E) / np.where(shares_N > 0, shares_N, 1)
        log_hazard_M, mean_MK = _running_means(self._log_hazards(shares_N)[::-1], expected_NK[::-1])
        residuals_NK = np.exp(self._risk_N + log_hazard_M[:0:-1])[:, None] * (mean_MK[:0:-1] - self._terms_NK)
        np.add.at(of_ties_NK, sets.survivors_E, self._expected_EK / (sets.at_risk_E - sets.survivors_E)[:, None])
        residuals_NK[sets.events_E] += self._terms_NK[sets.events_E] - of_ties_NK[sets.survivors_E]
        in_order_NK: F64 = residuals_NK[np.argsort(sets.order_N)]
        return in_order_NK

    def _per_prefix(self, values_E: F64 | float) -> F64:
        """Divide each event's value between its two prefixes, and add up by the last row of the prefix."""
        sets, size = self._sets, len(self._log_total_M)
        at_risk_M = np.bincount(sets.at_risk_E, (1 - self._share_E) * values_E, size)
        return (at_risk_M + np.bincount(sets.survivors_E, self._share_E * values_E, size))[1:].astype(np.float64)

    def _log_hazards(self, shares_N: F64) -> F64:
        """The logarithm of the baseline hazard that each prefix adds to all its rows."""
        return np.log(shares_N, out=np.full(len(shares_N), -np.inf), where=shares_N > 0) - self._log_total_M[1:]


def _running_means(log_weights_N: F64, values_NK: F64) -> tuple[F64, F64]:
    """Return the log total weight and the weighted mean of every prefix, shapes ``(M,)`` and ``(M, K)``."""
    size = len(log_weights_N)
    log_total_M, mean_MK = np.full(size + 1, -np.inf), np.zeros((size + 1, values_NK.shape[1]))
    largest_N = np.maximum.accumulate(log_weights_N)
    start = int(np.searchsorted(largest_N, -np.inf, "right"))
    while start < size:
        end = int(np.searchsorted(largest_N, largest_N[start] + MAX_LOG_RANGE, "right"))
        shift = largest_N[start]
        carried, weights = np.exp(log_total_M[start] - shift), np.exp(log_weights_N[start:end] - shift)
        totals = carried + np.cumsum(weights)
        sums = carried * mean_MK[start] + np.cumsum(weights[:, None] * values_NK[start:end], axis=0)
        log_total_M[start + 1 : end + 1], mean_MK[start + 1 : end + 1] = shift + np.log(totals), sums / totals[:, None]
        start = end
    return log_total_M, mean_MK
