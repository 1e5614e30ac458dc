"""Harrell's concordance index, as pair counts that add up over sites.

Shape letters: N rows, E events.
"""

from __future__ import annotations

import numpy as np

from fl.analyses.survival.risk_sets import RiskSets
from fl.arrays import F64, I64


def count_pairs(time_N: F64, event_N: F64, risk_N: F64) -> tuple[float, int]:
    """Return the numbers of concordant and of comparable pairs, in O(N log N) time and O(N) memory.

    An event is comparable with every row that has a later time, or is censored at the same time. The pair is concordant
    if the event has the higher risk, and counts half if the risks are equal. lifelines and R count in the same way.
    """
    sets = RiskSets.of(time_N, event_N)
    ranks_N = np.unique(risk_N, return_inverse=True)[1][sets.order_N]
    lower_E, equal_E = _count_in_prefixes(ranks_N, sets.survivors_E, ranks_N[sets.events_E])
    return int(2 * lower_E.sum() + equal_E.sum()) / 2, int(sets.survivors_E.sum())


def _count_in_prefixes(values_N: I64, lengths_E: I64, limits_E: I64) -> tuple[I64, I64]:
    """For each query, count the values in a prefix that are below its limit, and those that equal it.

    This is a wavelet matrix: the values are partitioned stably by each bit, highest first, and each query follows the
    range of those values in its prefix that agree with its limit so far.
    """
    start_E, end_E, lower_E = np.zeros_like(lengths_E), lengths_E, np.zeros_like(lengths_E)
    for bit in reversed(range(int(values_N.max(initial=0)).bit_length())):
        is_zero_N, is_one_E = (values_N >> bit) & 1 == 0, (limits_E >> bit) & 1 == 1
        zeros = np.concatenate([[0], np.cumsum(is_zero_N)])
        lower_E = lower_E + is_one_E * (zeros[end_E] - zeros[start_E])
        start_E, end_E = (np.where(is_one_E, zeros[-1] + at - zeros[at], zeros[at]) for at in (start_E, end_E))
        values_N = np.concatenate([values_N[is_zero_N], values_N[~is_zero_N]])
    return lower_E, end_E - start_E
