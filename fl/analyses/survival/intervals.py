"""Cox's partial likelihood with entry times, strata, weights, and Efron's or Breslow's approximation for ties.

Each event time of a stratum has two risk sets: all rows at risk, and their survivors. Efron's approximation mixes them
as in ``risk_sets``, which is faster for a model without these options. A row is in a range of consecutive risk sets,
which a segment tree divides into O(log N) nodes. Sums over risk sets then only add: subtracting the rows that have not
entered yet would cancel if their risks are high.

Shape letters: N rows, E events, K terms, S risk sets, B nodes of one level of the tree, R pairs of a row and a node.
"""

from __future__ import annotations

import numpy as np

from fl.analyses.survival.time_grid import merge_ties
from fl.arrays import F64, I64


class Intervals:
    """The risk sets of rows that are each at risk in ``(entry, time]``. Strata are numbered from 0 without gaps."""

    def __init__(self, entry_N: F64 | None, time_N: F64, event_N: F64, strata_N: I64, weights_N: F64) -> None:
        size = len(time_N)
        times = time_N if entry_N is None else np.concatenate([time_N, entry_N])
        ranks = np.unique(merge_ties(times), return_inverse=True)[1] + 1
        origin_N = strata_N * (len(times) + 1)
        start_N, stop_N = origin_N + (0 if entry_N is None else ranks[size:]), origin_N + ranks[:size]
        self.strata_N, self.weights_N = strata_N, weights_N
        self.events_E = np.flatnonzero(event_N)[np.argsort(stop_N[event_N != 0], kind="stable")]
        keys, self.ties_E = np.unique(stop_N[self.events_E], return_inverse=True)
        self.sets_S = np.arange(2 * len(keys))
        low_N = 2 * np.searchsorted(keys, start_N, "right")
        high_N = 2 * np.searchsorted(keys, stop_N, "right") - (event_N != 0)
        self.levels: list[tuple[I64, I64, I64]] = []
        """For each level of the tree: rows, their nodes, and the node of each risk set."""
        while (is_open_N := low_N < high_N).any():
            left, right = np.flatnonzero(is_open_N & low_N % 2), np.flatnonzero(is_open_N & high_N % 2)
            nodes_R = np.concatenate([low_N[left], high_N[right] - 1])
            self.levels.append((np.concatenate([left, right]), nodes_R, self.sets_S >> len(self.levels)))
            low_N, high_N = (low_N + 1) // 2, high_N // 2

    def compared_events(self) -> I64:
        """Return the rows with an event at which another row is at risk."""
        rows_S = np.zeros_like(self.sets_S)
        for _, nodes_R, nodes_S in self.levels:
            rows_S += np.bincount(nodes_R, minlength=len(nodes_S))[nodes_S]
        return np.compress(rows_S[2 * self.ties_E] > 1, self.events_E)

    def count_pairs(self, risk_N: F64) -> tuple[float, float]:
        """As ``concordance.count_pairs``, where a pair counts as the product of its weights."""
        ranks_N, size = np.unique(risk_N, return_inverse=True)[1], len(risk_N)
        ranks_E, sums = ranks_N[self.events_E], np.zeros(3)
        for rows_R, nodes_R, nodes_S in self.levels:
            keys, places_R = np.unique(nodes_R * size + ranks_N[rows_R], return_inverse=True)
            below = np.append(0, np.cumsum(np.bincount(places_R, self.weights_N[rows_R])))
            first_E = nodes_S[2 * self.ties_E + 1] * size
            ends = below[np.searchsorted(keys, [first_E, first_E + ranks_E, first_E + ranks_E + 1, first_E + size])]
            sums += (ends[1:] - ends[0]) @ self.weights_N[self.events_E]
        return float(sums[:2].mean()), float(sums[2])


class IntervalLikelihood:
    """As ``risk_sets.PartialLikelihood``. ``factors_E`` multiplies each event's part, and is equal for tied events."""

    def __init__(self, sets: Intervals, terms_NK: F64, coefficients_K: F64, *, is_efron: bool) -> None:
        self._sets, events_E, ties_E = sets, sets.events_E, sets.ties_E
        self._terms_NK = _centre(terms_NK, sets.strata_N)
        self._risk_N = self._terms_NK @ coefficients_K
        log_weights_N, log_total_S = self._risk_N + np.log(sets.weights_N), np.full(len(sets.sets_S), -np.inf)
        logs = []
        for rows_R, nodes_R, nodes_S in sets.levels:
            log_total_B = np.full(nodes_S[-1] + 1, -np.inf)
            np.logaddexp.at(log_total_B, nodes_R, log_weights_N[rows_R])
            logs.append((log_weights_N[rows_R] - log_total_B[nodes_R], log_total_B[nodes_S]))
            log_total_S = np.logaddexp(log_total_S, log_total_B[nodes_S])
        # Each row's share of its node, and each node's share of a risk set, which may be empty.
        self._shares = [(np.exp(log_R), np.exp(log_S - np.nan_to_num(log_total_S))) for log_R, log_S in logs]
        fraction_E = is_efron * (np.arange(len(ties_E)) - np.searchsorted(ties_E, ties_E)) / np.bincount(ties_E)[ties_E]
        surviving_E = fraction_E * np.exp(log_total_S[2 * ties_E + 1] - log_total_S[2 * ties_E])
        self._log_denominator_E = log_total_S[2 * ties_E] + np.log(1 - fraction_E + surviving_E)
        self._share_E = surviving_E / (1 - fraction_E + surviving_E)
        self._weights_E = sets.weights_N[events_E]
        self._mean_weights_E = self._mean_of_ties(self._weights_E)
        self._expected_EK, self._schoenfeld_EK = np.zeros((len(events_E), terms_NK.shape[1])), self._terms_NK[events_E]
        for term, values_N in enumerate(self._terms_NK.T):
            self._expected_EK[:, term] = self._expect(values_N)
            self._schoenfeld_EK[:, term] -= self._mean_of_ties(self._expected_EK[:, term])

    def log_likelihood(self) -> float:
        observed = self._weights_E @ self._risk_N[self._sets.events_E]
        return float(observed - self._mean_weights_E @ self._log_denominator_E)

    def score(self, factors_E: F64 | float = 1.0) -> F64:
        return (factors_E * self._weights_E) @ self._schoenfeld_EK

    def information(self, factors_E: F64 | float = 1.0) -> F64:
        weights_E, terms_NK, expected_EK = factors_E * self._mean_weights_E, self._terms_NK, self._expected_EK
        return terms_NK.T * self._spread(weights_E) @ terms_NK - expected_EK.T * weights_E @ expected_EK

    def score_residuals(self, factors_E: F64 | float = 1.0) -> F64:
        weights_E = factors_E * self._mean_weights_E
        residuals_NK = -self._terms_NK * self._spread(weights_E)[:, None]
        for term, expected_E in enumerate(self._expected_EK.T):
            residuals_NK[:, term] += self._spread(weights_E * expected_E)
        residuals_NK[self._sets.events_E] += (factors_E * self._weights_E)[:, None] * self._schoenfeld_EK
        return residuals_NK

    def _mean_of_ties(self, values_E: F64) -> F64:
        ties_E = self._sets.ties_E
        return np.asarray(np.bincount(ties_E, values_E) / np.bincount(ties_E), np.float64)[ties_E]

    def _expect(self, values_N: F64) -> F64:
        """Return the mean in each event's risk set, weighted by the rows' hazards."""
        mean_S, ties_E = np.zeros(len(self._sets.sets_S)), self._sets.ties_E
        for (rows_R, nodes_R, nodes_S), (shares_R, shares_S) in zip(self._sets.levels, self._shares, strict=True):
            mean_S += shares_S * np.bincount(nodes_R, shares_R * values_N[rows_R], nodes_S[-1] + 1)[nodes_S]
        mean_E: F64 = (1 - self._share_E) * mean_S[2 * ties_E] + self._share_E * mean_S[2 * ties_E + 1]
        return mean_E

    def _spread(self, values_E: F64) -> F64:
        """Divide each event's value among its risk set by the rows' hazards: the transpose of ``_expect``."""
        parts = [np.bincount(self._sets.ties_E, it * values_E) for it in (1 - self._share_E, self._share_E)]
        values_S, sums_N = np.column_stack(parts).ravel(), np.zeros(len(self._risk_N))
        for (rows_R, nodes_R, nodes_S), (shares_R, shares_S) in zip(self._sets.levels, self._shares, strict=True):
            sums_N += np.bincount(rows_R, shares_R * np.bincount(nodes_S, shares_S * values_S)[nodes_R], len(sums_N))
        return sums_N


def _centre(terms_NK: F64, strata_N: I64) -> F64:
    """Subtract each stratum's medians, which changes no result, resists outliers, and makes a constant exactly 0."""
    sizes, centred_NK = np.bincount(strata_N), np.array(terms_NK, order="F")
    middles_N = (np.cumsum(sizes) - 1 - sizes // 2)[strata_N]
    for values_N in centred_NK.T:
        values_N -= values_N[np.lexsort((values_N, strata_N))[middles_N]]
    return centred_NK
