"""Large integers as digits, each small enough that the sum over all sites is exact.

A float32 mean has 24 bits and secure aggregation supports 4,096 sites, so a digit has 11 bits. Digits carry the sign of
their number. Digit-wise sums are decoded with their carries.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from fl.arrays import I64
from fl.errors import TaskError

BITS = 11
COUNT_DIGITS = 3
"""Digits of a count: up to 8.5e9."""

FLOAT_UNIT = 1074
"""Every finite float64 is an integer multiple of ``2**-1074``, and smaller than ``2**1024``."""
FLOAT_SUM, FLOAT_SQUARES = (COUNT_DIGITS - power * (FLOAT_UNIT + 1024) // -BITS for power in (1, 2))
"""Digits that hold any sum of float64 values, and any sum of their squares, exactly."""

_PLACE_VALUES = 1 << np.arange(BITS)


def digits_of(value: int, number: int, bits: int = BITS) -> list[int]:
    """Encode an integer as ``number`` digits, least significant first.

    Raises:
        TaskError: If it does not fit.

    Example:
        >>> digits_of(-5000, 2)
        [-904, -2]
    """
    sign, size = _sign_and_size(value, number * bits)
    return [sign * (size >> bits * place & ((1 << bits) - 1)) for place in range(number)]


def digit_array(value: int, number: int) -> I64:
    """As ``digits_of``, but faster for hundreds of digits."""
    sign, size = _sign_and_size(value, number * BITS)
    data = np.frombuffer(size.to_bytes(BITS * number // 8 + 1, "little"), np.uint8)
    bits = np.unpackbits(data, count=BITS * number, bitorder="little").reshape(number, BITS)
    digits: I64 = sign * (bits @ _PLACE_VALUES)
    return digits


def number_of(digits: Sequence[int] | I64, bits: int = BITS) -> int:
    """Decode digits, or the digit-wise sum of many numbers.

    Example:
        >>> number_of([-904, -2])
        -5000
    """
    return sum(int(digit) << bits * place for place, digit in enumerate(np.asarray(digits).tolist()) if digit)


def fixed_point(value: float, exponent: int = FLOAT_UNIT) -> int:
    """``value * 2**exponent``, rounded down; exact with the default exponent."""
    numerator, denominator = value.as_integer_ratio()
    return (numerator << exponent) // denominator


def _sign_and_size(value: int, bits: int) -> tuple[int, int]:
    if abs(value) >> bits:
        raise TaskError(
            f"overflow: a count or sum needs more than the {bits} bits that the answer has for it",
            hint="express the values in a larger unit",
            public=True,
        )
    return -1 if value < 0 else 1, abs(value)
