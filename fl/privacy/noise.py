"""A site's vector as integers with noise, and back from their sum.

The noise is the discrete Gaussian: an integer x comes with probability proportional to exp(-x²/2σ²). Real noise of
floating-point numbers would betray low bits of what it hides; here all that leaves is an integer.

How it is drawn: the integers lie in buckets of 2**w. A bucket is chosen as if all its integers were as likely as the
one nearest to 0, by a uniform number of 128 bits; then one of them, evenly; and that one is kept as often as it is less
likely than the nearest, which is nearly always. So the draw is exact but for the 128 bits, a cut at 13 σ, and the last
bit of ``exp``, a relative error of 2**-52 that over 10**11 draws adds less than 1e-4 to ε.

Letters: d elements of a vector, B of a block.
"""

from __future__ import annotations

import bisect
import decimal
import functools
import itertools
from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.privacy.grid import Grid

U32 = npt.NDArray[np.uint32]
I64 = npt.NDArray[np.int64]

Keystream = Callable[[memoryview], None]
"""Writes the next bytes of a random stream into a buffer of at most 128 KiB.

At a site that is a cipher under a key that nobody else knows and that serves one vector only::

    context = cipher(os.urandom(32), 0, AES_SUITE, length_bytes=keystream_bytes(grid.elements))
    stream = functools.partial(fill, context)  # both of fl.secagg.ciphers
"""

BLOCK = 1 << 14
"""Elements at a time; their eight random bytes each are what a keystream gives at once."""

WITHIN = 1 - 2**-20
"""A length of 1, less what rounding in float64 can add."""

REACH = 13
"""Where the noise is cut, in σ; beyond lies a probability of 1e-37."""

ALWAYS = 0.75
"""An integer is kept with at least this probability: a bucket is narrower than σ/64."""


def cut(vector: npt.NDArray[np.floating[Any]], clip: float) -> npt.NDArray[np.float64]:
    """A vector over ``clip``, and shorter than 1; one that is not finite counts for nothing."""
    wide = vector.astype(np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        length = float(np.sqrt(np.square(wide).sum()))
    return wide * (WITHIN / max(length, clip)) if np.isfinite(length) else np.zeros(wide.shape)


def encode(vector: npt.NDArray[np.floating[Any]], grid: Grid, stream: Keystream) -> U32:
    """Round a site's vector to the grid at random, and add this site's noise.

    Args:
        vector: The sum over the site's records, of length 1 at most each; finite, shape ``(d,)``.
        grid: The round's.
        stream: Secret random bytes for this vector alone.

    Returns:
        Integers in two's complement, shape ``(d,)``, to be masked and summed modulo 2**32.
    """
    if vector.shape != (grid.elements,):
        raise ValueError(f"the vector has shape {vector.shape}, the grid {grid.elements} elements")
    gaussian = DiscreteGaussian.of(grid.sigma)
    out = np.empty(vector.size, np.uint32)
    for start in range(0, vector.size, BLOCK):
        block = vector[start : start + BLOCK].astype(np.float64)
        if not np.isfinite(block).all():
            raise ValueError("the vector holds NaN or infinity")
        block *= grid.scale
        np.clip(block, -grid.largest, grid.largest, out=block)
        below = np.floor(block)
        block -= below  # exact, so that the chance to be rounded up is, too
        up = _random(stream, block.size, np.uint32) * 2.0**-32 < block
        rounded = below.astype(np.int64) + up + gaussian.draw(block.size, stream)
        out[start : start + BLOCK] = rounded.astype(np.uint32)  # modulo 2**32
    return out


def decode(total: U32, grid: Grid) -> npt.NDArray[np.float32]:
    """The sum of the sites' vectors, with its noise, from the sum of what ``encode`` gave.

    Args:
        total: Sum modulo 2**32, without masks, shape ``(d,)``.
        grid: The round's.
    """
    return (total.view(np.int32) / grid.scale).astype(np.float32)


def keystream_bytes(count: int) -> int:
    """About how many bytes of keystream ``encode`` reads for so many elements."""
    return 19 * count


class DiscreteGaussian:
    """The integers with probabilities proportional to exp(-x²/2σ²)."""

    def __init__(self, sigma: float) -> None:
        """Compute the table of buckets, which takes some hundredths of a second; ``of`` remembers the last ones."""
        self._sigma = sigma
        self._width_bits = max(0, int(sigma / 64).bit_length() - 1)
        width = 1 << self._width_bits
        half = int(REACH * sigma) // width + 1
        first = np.arange(-half, half, dtype=np.int64) * width
        self._first = first
        self._nearest = np.where(first < 0, first + width - 1, first)
        self._thresholds = _thresholds(self._nearest.tolist(), sigma)
        self._high = np.array([threshold >> 64 for threshold in self._thresholds], np.uint64)
        # For each value of the first 16 bits the bucket that they alone decide on, or -1.
        starts = np.arange(2**16, dtype=np.uint64) << np.uint64(48)
        low = np.searchsorted(self._high, starts, "left")
        high = np.searchsorted(self._high, starts + np.uint64(2**48 - 1), "right")
        self._by_16_bits = np.where(low == high, low, -1).astype(np.int16)

    @classmethod
    @functools.lru_cache(maxsize=8)
    def of(cls, sigma: float) -> DiscreteGaussian:
        """The distribution of that σ, in steps of a grid."""
        return cls(sigma)

    def draw(self, count: int, stream: Keystream) -> I64:
        """So many independent integers, at most ``BLOCK``."""
        out = self._try(count, stream)
        while (missing := np.flatnonzero(out == _AGAIN)).size:
            out[missing] = self._try(missing.size, stream)
        return out

    def _try(self, count: int, stream: Keystream) -> I64:
        """Integers, or ``_AGAIN`` where one was not kept."""
        bucket = self._bucket(_random(stream, count, np.uint64), stream)
        bits = _random(stream, count, np.uint32)
        value: I64 = self._first[bucket] + (bits & np.uint32((1 << self._width_bits) - 1))
        doubtful = np.flatnonzero(bits >> np.uint32(30) == 3)  # the others are among the ALWAYS that are kept
        x, nearest = value[doubtful].astype(np.float64), self._nearest[bucket[doubtful]].astype(np.float64)
        likelihood = np.exp((nearest - x) * (nearest + x) / (2 * self._sigma**2))
        uniform = (_random(stream, doubtful.size, np.uint64) >> np.uint64(11)) * 2.0**-53
        value[doubtful[ALWAYS + (1 - ALWAYS) * uniform >= likelihood]] = _AGAIN
        return value

    def _bucket(self, number: npt.NDArray[np.uint64], stream: Keystream) -> I64:
        """The bucket for each uniform number, of which these are the first 64 bits."""
        bucket: I64 = self._by_16_bits[number >> np.uint64(48)].astype(np.int64)
        open_ = np.flatnonzero(bucket < 0)
        number = number[open_]
        found = np.searchsorted(self._high, number, "right")
        # Once in 10**16 draws the first 64 bits are those of a threshold, and the next 64 decide.
        for tie in np.flatnonzero(found != np.searchsorted(self._high, number, "left")):
            whole = int(number[tie]) << 64 | int(_random(stream, 1, np.uint64)[0])
            found[tie] = bisect.bisect_right(self._thresholds, whole)
        bucket[open_] = found
        return bucket


_AGAIN = np.iinfo(np.int64).min


def _thresholds(nearest: list[int], sigma: float) -> list[int]:
    """Where the buckets begin on the way from 0 to 2**128, but for the first; in proportion to their likelihood."""
    with decimal.localcontext(prec=60):
        scale = -1 / (2 * decimal.Decimal(sigma) ** 2)
        # The second differences of the squares take a handful of values, so that few exponentials are needed.
        factor = functools.cache(lambda exponent: (exponent * scale).exp())
        weight, ratio, before = [factor(nearest[0] ** 2)], decimal.Decimal(1), 0
        for x, following in itertools.pairwise(nearest):
            difference = following**2 - x**2
            ratio, before = ratio * factor(difference - before), difference
            weight.append(weight[-1] * ratio)
        sums = list(itertools.accumulate(weight))
        return [int(part / sums[-1] * 2**128) for part in sums[:-1]]


def _random(stream: Keystream, count: int, dtype: type[np.uint32] | type[np.uint64]) -> npt.NDArray[Any]:
    buffer = bytearray(count * np.dtype(dtype).itemsize)
    if buffer:
        stream(memoryview(buffer))
    return np.frombuffer(buffer, dtype)
