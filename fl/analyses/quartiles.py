"""Finds pooled quartiles, as R's ``quantile`` defines them, from histograms that narrow around them.

A quartile interpolates between two order statistics. By Cantelli's inequality, both are within two standard deviations
of the mean. Each sum counts the rounded values around the current estimate of each, with up to two more decimal places.

Shape letters: N rows, V distinct values, C numeric columns, G groups, R order statistics, B bins, Q quartiles.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from fl.analyses.steps import Fit, Step
from fl.arrays import F64, I64

STEP, MAX_SUMS = "quartiles", 3
RANKS, REACH = 6, 52
BINS = 2 * REACH + 1
"""The first and the last bin hold all values outside the window."""


def count(values_N: F64, centres_R: F64, exponent: float) -> I64:
    """At a site: count the known values, rounded to multiples of ``10**exponent``, around each centre in that unit."""
    rounded_V, rows_V = np.unique(np.rint(values_N[~np.isnan(values_N)] / 10.0**exponent), return_counts=True)
    bins = (np.clip(rounded_V - centre, -REACH, REACH).astype(np.int64) + REACH for centre in centres_R)
    return np.array([np.bincount(bin_V, rows_V, BINS) for bin_V in bins], np.int64)


def search(moments: F64, is_wanted_CG: npt.NDArray[np.bool_]) -> Fit[tuple[F64, F64]]:
    """Return the quartiles ``(C, G, Q)`` and resolutions ``(C,)``, from counts, means and deviations ``(3, C, G)``."""
    counts_CG, means_CG, deviations_CG = np.where(is_wanted_CG, moments, 0.0)
    places_CGQ = (counts_CG[..., None] - 1) * [0.25, 0.5, 0.75]
    ranks_CGR = np.concatenate([np.floor(places_CGQ), np.ceil(places_CGQ)], axis=2)
    values_CGR = np.repeat(means_CG[..., None], RANKS, axis=2)
    finest_C = np.maximum(np.abs(means_CG).max(axis=1) * 1e-12, 1e-300)  # float64 must resolve the bins
    spread_C = deviations_CG.max(axis=1)
    spread_C = np.where(spread_C > 0, spread_C, np.where(means_CG.any(axis=1), np.abs(means_CG).max(axis=1), 1))
    exponents_C = np.ceil(np.log10(np.maximum(spread_C / 25, finest_C)))
    quartiles_CGQ, resolutions_C = places_CGQ, spread_C
    for _ in range(MAX_SUMS if is_wanted_CG.any() else 0):
        resolutions_C = 10.0**exponents_C
        centres_CGR = np.where(is_wanted_CG[..., None], np.rint(values_CGR / resolutions_C[:, None, None]), 0)
        total = yield Step(STEP, {"centres": centres_CGR.ravel().tolist(), "exponents": exponents_C.tolist()})
        up_to_CGRB = total["bins"].reshape(*ranks_CGR.shape, BINS).cumsum(axis=3)
        offsets_CGR = (up_to_CGRB > ranks_CGR[..., None]).argmax(axis=3) - REACH
        values_CGR = (centres_CGR + offsets_CGR) * resolutions_C[:, None, None]
        lower_CGQ, upper_CGQ = np.split(values_CGR, 2, axis=2)
        quartiles_CGQ = lower_CGQ + places_CGQ % 1 * (upper_CGQ - lower_CGQ)
        range_C = np.where(is_wanted_CG, np.ptp(quartiles_CGQ, axis=2), np.inf).min(axis=1)
        finer_C = np.clip(np.floor(np.log10(np.maximum(range_C / 50, finest_C))), exponents_C - 2, exponents_C)
        if np.array_equal(finer_C, exponents_C):
            break
        exponents_C = finer_C
    return np.where(is_wanted_CG[..., None], quartiles_CGQ, np.nan), resolutions_C
