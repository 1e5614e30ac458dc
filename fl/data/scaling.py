"""Feature standardisation and mean imputation for the task ``tabular``.

Shape letters: N rows.
"""

from __future__ import annotations

import math

import numpy as np
import numpy.typing as npt

from fl.arrays import F32, F64, I64

EPSILON = float(np.finfo(np.float64).eps)

Z_SCORE_BOUNDS = (10.0, 100.0)
"""Range of the bound at which z-scores are clipped, in standard deviations: for few rows, and for many.

Within this range, the bound is the square root of the number of training rows, which no training row can exceed. Other
rows can exceed it if the column is nearly constant, and would then dominate all other features.
"""


def standardised(values: F64, rows: I64, *, by: I64, is_alone: bool = False) -> F32:
    """Standardise some rows of a column by the mean and standard deviation of others; missing values become 0.

    Args:
        values: The column, shape ``(N,)``, NaN where a value is missing.
        rows: The rows to return.
        by: The rows from which the mean and standard deviation are computed.
        is_alone: Whether this is the only input. NumPy sums a single column in a different order, which must be kept
            so that earlier models remain bit-identical.

    Returns:
        float32, shape ``(len(rows),)``; all 0 if the column is constant in the rows ``by``.
    """
    known = values[by]
    is_known = ~np.isnan(known)
    count = max(int(is_known.sum()), 1)
    # Scaling by a power of two changes no bit of the result, and keeps the squares within the range of float64.
    exponent = math.frexp(float(np.abs(known[is_known]).max(initial=0.0)))[1]
    known, origin = np.ldexp(known, -exponent), 0.0
    mean, deviation = _moments(known, is_known, is_alone)
    if deviation <= 1024 * count * EPSILON * abs(mean):  # the rounding error of the sum may rival the deviation
        origin = mean
        mean, deviation = _moments(known - origin, is_known, is_alone)
    if is_constant(origin + mean, deviation):
        return np.zeros(len(rows), np.float32)
    with np.errstate(over="ignore"):
        scaled: F64 = np.nan_to_num((np.ldexp(values[rows], -exponent) - origin - mean) / deviation, nan=0.0)
    furthest = float(np.clip(math.sqrt(count), *Z_SCORE_BOUNDS))
    return np.clip(scaled, -furthest, furthest).astype(np.float32)


def scaled(values: F64, mean: float, deviation: float) -> F32:
    """Standardise a column by a given mean and standard deviation; missing values become 0."""
    with np.errstate(over="ignore"):
        found: F64 = np.nan_to_num((values - mean) / deviation, nan=0.0)
    return np.clip(found, -Z_SCORE_BOUNDS[1], Z_SCORE_BOUNDS[1]).astype(np.float32)


def filled(values: F64, rows: I64, *, by: I64, is_alone: bool = False) -> F32:
    """Return some rows of a 0/1 column unscaled, so that all sites agree; impute missing values with the mean."""
    known = values[by][~np.isnan(values[by])]
    chosen: F64 = np.nan_to_num(values[rows], nan=known.mean() if len(known) else 0.0)
    return chosen.astype(np.float32)


def is_constant(mean: float, deviation: float) -> bool:
    """Whether a column varies by no more than the rounding of its values, as between 0.3 and 0.1 + 0.2."""
    return deviation <= 2 * EPSILON * abs(mean)


def _moments(values: F64, is_known: npt.NDArray[np.bool_], is_alone: bool) -> tuple[float, float]:
    """Return the mean and the population standard deviation of the known values."""
    count = max(int(is_known.sum()), 1)
    mean = _total(np.where(is_known, values, 0), is_alone) / count
    return mean, math.sqrt(_total(np.where(is_known, values - mean, 0) ** 2, is_alone) / count)


def _total(values: F64, is_alone: bool) -> float:
    if not len(values):
        return 0.0
    return float(values.sum() if is_alone else np.cumsum(values)[-1])
