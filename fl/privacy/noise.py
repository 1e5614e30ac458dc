"""Encodes a site's vector as noised integers, and decodes their sum; used for masked and for unmasked private answers.

The noise is the discrete Gaussian: an integer x has probability proportional to exp(-x²/2σ²). Floating-point noise
would leak the low bits of the value that it hides, so only integers leave the site.

Sampling: the integers are grouped into buckets of 2**w. A uniform 128-bit number selects a bucket, weighted as if all
its integers were as likely as the one nearest to 0. An integer is drawn uniformly from the bucket and accepted with
its probability relative to that one, which is close to 1. The sampler is exact except for the 128 bits, truncation at
13 σ, and the last bit of ``exp``, whose relative error of 2**-52 adds less than 1e-4 to ε over 10**11 samples.

Shape letters: d elements of a vector, B elements of a block.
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

from fl.privacy.quantisation import Quantisation

U32 = npt.NDArray[np.uint32]
I64 = npt.NDArray[np.int64]

Keystream = Callable[[memoryview], None]
"""Writes the next bytes of a random stream into a buffer of at most 128 KiB.

A deployed site uses a cipher with a secret key that is used for one vector only::

    context = cipher(os.urandom(32), 0, AES_SUITE, length_bytes=keystream_bytes(grid.elements))
    stream = functools.partial(fill, context)  # both from fl.secagg.ciphers
"""

BLOCK = 1 << 14
"""Elements per block; at eight random bytes each, this is the most that a keystream returns per call."""

MAX_NORM = 1 - 2**-20
"""A norm of 1, minus a margin for float64 rounding."""

TRUNCATION_SIGMAS = 13
"""Where the noise is truncated, in units of σ; the tail has a probability of 1e-37."""

MIN_ACCEPTANCE = 0.75
"""Lower bound on the acceptance probability, because a bucket is narrower than σ/64."""


def clip_to_unit_norm(vector: npt.NDArray[np.floating[Any]], clip: float) -> npt.NDArray[np.float64]:
    """Divide a vector by ``clip`` and clip it to an L2 norm below 1. A non-finite vector becomes zero."""
    wide = vector.astype(np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        length = float(np.sqrt(np.square(wide).sum()))
    return wide * (MAX_NORM / max(length, clip)) if np.isfinite(length) else np.zeros(wide.shape)


def encode(vector: npt.NDArray[np.floating[Any]], grid: Quantisation, stream: Keystream) -> U32:
    """Quantise a site's vector with stochastic rounding, and add this site's noise.

    Args:
        vector: The sum of per-record vectors, each of L2 norm at most 1; finite, shape ``(d,)``.
        grid: The round's quantisation.
        stream: Secret random bytes, used for this vector only.

    Returns:
        Integers in two's complement, shape ``(d,)``, to be masked and summed modulo 2**32.
    """
    if vector.shape != (grid.elements,):
        raise ValueError(f"the vector has shape {vector.shape}, expected {grid.elements} elements")
    gaussian = DiscreteGaussian.of(grid.sigma)
    out = np.empty(vector.size, np.uint32)
    for start in range(0, vector.size, BLOCK):
        block = vector[start : start + BLOCK].astype(np.float64)
        if not np.isfinite(block).all():
            raise ValueError("the vector contains NaN or infinity")
        block *= grid.scale
        np.clip(block, -grid.largest, grid.largest, out=block)
        below = np.floor(block)
        block -= below  # exact, so the probability of rounding up is exact too
        up = _random(stream, block.size, np.uint32) * 2.0**-32 < block
        rounded = below.astype(np.int64) + up + gaussian.draw(block.size, stream)
        out[start : start + BLOCK] = rounded.astype(np.uint32)  # modulo 2**32
    return out


def decode(total: U32, grid: Quantisation) -> npt.NDArray[np.float32]:
    """Convert the sum of the sites' ``encode`` results to the noised sum of their vectors.

    Args:
        total: Sum modulo 2**32, without masks, shape ``(d,)``.
        grid: The round's quantisation.
    """
    return (total.view(np.int32) / grid.scale).astype(np.float32)


def keystream_bytes(count: int) -> int:
    """Estimate how many bytes of keystream ``encode`` reads for ``count`` elements."""
    return 19 * count


class DiscreteGaussian:
    """A sampler of integers with probabilities proportional to exp(-x²/2σ²)."""

    def __init__(self, sigma: float) -> None:
        """Compute the bucket table, which takes tens of milliseconds; ``of`` caches it."""
        self._sigma = sigma
        self._width_bits = max(0, int(sigma / 64).bit_length() - 1)
        width = 1 << self._width_bits
        half = int(TRUNCATION_SIGMAS * sigma) // width + 1
        first = np.arange(-half, half, dtype=np.int64) * width
        self._first = first
        self._nearest = np.where(first < 0, first + width - 1, first)
        self._thresholds = _thresholds(self._nearest.tolist(), sigma)
        self._high = np.array([threshold >> 64 for threshold in self._thresholds], np.uint64)
        # Lookup table: the bucket for each 16-bit prefix, or -1 if the prefix does not determine it.
        starts = np.arange(2**16, dtype=np.uint64) << np.uint64(48)
        low = np.searchsorted(self._high, starts, "left")
        high = np.searchsorted(self._high, starts + np.uint64(2**48 - 1), "right")
        self._by_16_bits = np.where(low == high, low, -1).astype(np.int16)

    @classmethod
    @functools.lru_cache(maxsize=8)
    def of(cls, sigma: float) -> DiscreteGaussian:
        """Return a cached sampler for ``sigma``, in quantisation steps."""
        return cls(sigma)

    def draw(self, count: int, stream: Keystream) -> I64:
        """Sample ``count`` independent integers, at most ``BLOCK``."""
        out = self._propose(count, stream)
        while (missing := np.flatnonzero(out == _REJECTED)).size:
            out[missing] = self._propose(missing.size, stream)
        return out

    def _propose(self, count: int, stream: Keystream) -> I64:
        """Sample candidates; a rejected one is ``_REJECTED``."""
        bucket = self._bucket(_random(stream, count, np.uint64), stream)
        bits = _random(stream, count, np.uint32)
        value: I64 = self._first[bucket] + (bits & np.uint32((1 << self._width_bits) - 1))
        to_test = np.flatnonzero(bits >> np.uint32(30) == 3)  # the other 75 % are accepted without a test
        x, nearest = value[to_test].astype(np.float64), self._nearest[bucket[to_test]].astype(np.float64)
        likelihood = np.exp((nearest - x) * (nearest + x) / (2 * self._sigma**2))
        uniform = (_random(stream, to_test.size, np.uint64) >> np.uint64(11)) * 2.0**-53
        value[to_test[MIN_ACCEPTANCE + (1 - MIN_ACCEPTANCE) * uniform >= likelihood]] = _REJECTED
        return value

    def _bucket(self, number: npt.NDArray[np.uint64], stream: Keystream) -> I64:
        """Return the bucket for each uniform 128-bit number, given its first 64 bits."""
        bucket: I64 = self._by_16_bits[number >> np.uint64(48)].astype(np.int64)
        undecided = np.flatnonzero(bucket < 0)
        number = number[undecided]
        found = np.searchsorted(self._high, number, "right")
        # Once in 10**16 samples the first 64 bits equal those of a threshold, and the next 64 break the tie.
        for tie in np.flatnonzero(found != np.searchsorted(self._high, number, "left")):
            whole = int(number[tie]) << 64 | int(_random(stream, 1, np.uint64)[0])
            found[tie] = bisect.bisect_right(self._thresholds, whole)
        bucket[undecided] = found
        return bucket


_REJECTED = np.iinfo(np.int64).min


def _thresholds(nearest: list[int], sigma: float) -> list[int]:
    """Return the boundaries between buckets on the range 0 to 2**128, spaced in proportion to the buckets' weights."""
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
