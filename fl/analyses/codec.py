"""Encodes a site's numbers as integers whose sum over all sites is exact, and decodes that sum.

A number is written in fixed point, as digits of ``BITS`` bits that carry its sign. A digit fits a float32 exactly, and
the digits of 4,096 sites add up within secure aggregation's 32-bit ring. Nothing saturates: a number that does not fit
raises ``OverflowError``.

Shape letters: N rows, C columns, V values of a field, D digits of a value, P digits of a field.
"""

from __future__ import annotations

import abc
import dataclasses
import math
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F32, F64, I64
from fl.queries import limbs, moments

BITS = 19
FRACTION_BITS, REAL_DIGITS = 48, 5
"""A real has a resolution of ``2**-48`` and a magnitude below ``2**47``."""

_MOMENT_DIGITS = tuple(
    -(-digits * limbs.BITS // BITS) for digits in (limbs.COUNT_DIGITS, limbs.FLOAT_SUM, limbs.FLOAT_SQUARES)
)


class Field(abc.ABC):
    """The type and length of one named part of a sum."""

    @property
    @abc.abstractmethod
    def size(self) -> int:
        """P: the number of digits."""

    @abc.abstractmethod
    def encode(self, values: npt.ArrayLike) -> I64:
        """Return the digits of a site's values, shape ``(P,)``.

        Raises:
            OverflowError: If a value is not finite or is out of range.
            ValueError: If the number of values is wrong.
        """

    @abc.abstractmethod
    def decode(self, sum_P: I64) -> npt.NDArray[Any]:
        """Decode the sum of all sites' digits."""


@dataclasses.dataclass(frozen=True, slots=True)
class Reals(Field):
    """Real numbers below ``2**47`` in magnitude, each rounded to ``2**-48``. The total is float64, shape ``(count,)``.

    Standardise the columns first, so that their sums suit this range.
    """

    count: int

    @property
    def size(self) -> int:
        return self.count * REAL_DIGITS

    def encode(self, values: npt.ArrayLike) -> I64:
        values_V = np.asarray(values, np.float64).reshape(self.count)
        if not (np.abs(values_V) < 2.0 ** (BITS * REAL_DIGITS - FRACTION_BITS)).all():
            raise OverflowError
        # Scaling by a power of two, floor and subtracting a number's leading bits are all exact.
        units_V = np.rint(np.ldexp(np.abs(values_V), FRACTION_BITS))
        leading_DV = np.floor(units_V * 2.0 ** (-BITS * np.arange(REAL_DIGITS + 1))[:, None])
        digits_DV = leading_DV[:-1] - leading_DV[1:] * (1 << BITS)
        digits_P: I64 = (np.sign(values_V) * digits_DV).astype(np.int64).T.ravel()
        return digits_P

    def decode(self, sum_P: I64) -> F64:
        total_V: Any = 0  # Python's integers, whose division is correctly rounded
        for digit_V in sum_P.reshape(-1, REAL_DIGITS).T[::-1]:
            total_V = (total_V << BITS) + digit_V.astype(object)
        return np.array(total_V / (1 << FRACTION_BITS), np.float64)


@dataclasses.dataclass(frozen=True, slots=True)
class Integers(Field):
    """Integers below ``2**bits`` in magnitude at each site. The total is int64, shape ``(count,)``."""

    count: int
    bits: int = 2 * BITS

    def __post_init__(self) -> None:
        if not 0 < self.bits <= 50:  # the total of 4,096 sites must fit an int64
            raise ValueError(f"bits is {self.bits}, must be 1 to 50")

    @property
    def size(self) -> int:
        return self.count * len(self._shifts)

    @property
    def _shifts(self) -> I64:
        return np.arange(0, self.bits, BITS, dtype=np.int64)

    def encode(self, values: npt.ArrayLike) -> I64:
        given_V = np.asarray(values).reshape(self.count)
        if not ((-(1 << self.bits) < given_V) & (given_V < 1 << self.bits)).all():
            raise OverflowError
        values_V = given_V.astype(np.int64)
        if not np.array_equal(values_V, given_V):
            raise ValueError("a value is not an integer")
        signs_V, magnitudes_V = np.sign(values_V), np.abs(values_V)
        # NumPy is slow along a last axis of two or three digits.
        digits = [signs_V * (magnitudes_V >> shift & ((1 << BITS) - 1)) for shift in self._shifts]
        return np.stack(digits, axis=1).ravel()

    def decode(self, sum_P: I64) -> I64:
        digits_DV = sum_P.reshape(self.count, len(self._shifts)).T
        total_V: I64 = np.sum(
            [digit_V << shift for digit_V, shift in zip(digits_DV, self._shifts, strict=True)], axis=0
        )
        return total_V


class RaggedColumns(tuple[F64, ...]):
    """Columns of different lengths, which ``Moments`` takes instead of a matrix."""


@dataclasses.dataclass(frozen=True, slots=True)
class Moments(Field):
    """The count, mean and sample standard deviation of columns, without rounding over the whole range of float64.

    A site gives the columns themselves, shape ``(N, count)``, with NaN for missing values; only their sums leave it.
    The total has the shape ``(3, count)``: counts, means and standard deviations, which are 0 for an empty column.
    """

    count: int

    @property
    def size(self) -> int:
        return self.count * sum(_MOMENT_DIGITS)

    def encode(self, values: npt.ArrayLike) -> I64:
        columns = values if isinstance(values, RaggedColumns) else np.atleast_1d(np.asarray(values, np.float64)).T
        if len(columns) != self.count or any(column_N.ndim != 1 for column_N in columns):
            raise ValueError(f"the shape is not (rows, {self.count})")
        digits: list[int] = []
        for column_N in columns:
            if np.isinf(column_N).any():
                raise OverflowError
            known_N = column_N[~np.isnan(column_N)]
            for total, length in zip((len(known_N), *moments.sums(known_N)), _MOMENT_DIGITS, strict=True):
                digits += limbs.digits_of(total, length, BITS)
        return np.array(digits, np.int64)

    def decode(self, sum_P: I64) -> F64:
        result = np.zeros((3, self.count))
        for column, digits in enumerate(sum_P.reshape(self.count, sum(_MOMENT_DIGITS))):
            parts = np.split(digits, np.cumsum(_MOMENT_DIGITS[:-1]))
            count, total, squares = (limbs.number_of(part.tolist(), BITS) for part in parts)
            try:
                result[:, column] = (count, *moments.mean_and_deviation(count, total, squares)) if count > 0 else 0
            except OverflowError:
                result[:, column] = count, math.inf, math.inf
        return result


def pack_float64(values: npt.ArrayLike) -> F32:
    """Store float64 values exactly in a float32 tensor, as model files need: each as four 16-bit words, lowest first.

    Example:
        >>> unpack_float64(pack_float64([0.1, -1e300])).tolist()
        [0.1, -1e+300]
    """
    return np.ascontiguousarray(np.asarray(values, "<f8")[..., None]).view("<u2").astype(np.float32)


def unpack_float64(words: F32) -> F64:
    """The inverse of ``pack_float64``."""
    values: F64 = np.ascontiguousarray(words, "<u2").view("<f8")[..., 0]
    return values
