"""Sums and sums of squares of float64 values as integers, which add up over sites without rounding.

Sums are in units of ``2**-FLOAT_UNIT``, and sums of squares in the square of that unit. The centre subtracts the
squared mean in integer arithmetic, so a small spread around a large mean loses no digits.

Shape letters: N values.
"""

from __future__ import annotations

import math

import numpy as np

from fl.arrays import F64
from fl.queries.limbs import FLOAT_UNIT, fixed_point

HEADROOM = 400
"""Values are scaled to below ``2**400`` before they are added, so that their squares neither overflow nor vanish."""

_FEW_VALUES = 100
"""Up to this many values, ``math.fsum`` is faster than a pass of NumPy."""


def sums(values_N: F64) -> tuple[int, int]:
    """The sum of finite values to 106 bits, and their sum of squares to 53 bits of its part about the mean."""
    count = len(values_N)
    if not count:
        return 0, 0
    exponent = math.frexp(float(np.abs(values_N).max()))[1] - HEADROOM
    scaled_N = np.ldexp(values_N, -exponent)
    terms = _partial_sums(scaled_N)
    rounded = math.fsum(terms)
    remainder = math.fsum([*terms, -rounded])
    total = _shifted(fixed_point(rounded) + fixed_point(remainder), exponent)
    # The correctly rounded mean of a constant column is its value, which makes the variance exactly 0.
    mean = total / (count << FLOAT_UNIT)
    about_mean = float(np.square(scaled_N - math.ldexp(mean, -exponent)).sum())
    centre = fixed_point(mean)
    return total, _shifted(fixed_point(about_mean), FLOAT_UNIT + 2 * exponent) + centre * (2 * total - count * centre)


def mean_and_deviation(count: int, total: int, squares: int) -> tuple[float, float]:
    """The mean and the sample standard deviation (``ddof=1``, as in pandas), which is 0 for a single value.

    Raises:
        OverflowError: If the standard deviation is beyond the range of float64.
    """
    variance = max(0, count * squares - total * total) // (count * max(1, count - 1))
    return total / (count << FLOAT_UNIT), math.isqrt(variance) / (1 << FLOAT_UNIT)


def _partial_sums(values_N: F64) -> list[float]:
    """Return a few numbers that have exactly the same sum as the values, which must be far from overflowing.

    Adding and subtracting a large power of two splits off each value's leading bits, and those add up without rounding
    (ExtractVector of Rump, Ogita and Oishi, 2008).
    """
    terms = []
    while np.count_nonzero(is_left_N := values_N != 0) > _FEW_VALUES:
        largest = float(max(values_N.max(), -values_N.min()))
        power = math.ldexp(1, math.frexp(largest)[1] + len(values_N).bit_length() + 1)
        leading_N = values_N + power
        leading_N -= power
        terms.append(float(leading_N.sum()))
        values_N = np.subtract(values_N, leading_N, out=leading_N)
    return [*terms, *values_N[is_left_N].tolist()]


def _shifted(value: int, bits: int) -> int:
    return value << bits if bits >= 0 else value >> -bits
