"""A random rotation that gives all values of an update a similar size, so that a few steps can represent them.

Each tensor is cut into *pieces*. A piece is padded with zeros and read as a matrix of ``BLOCK`` rows. Its elements get
random signs, and each column is multiplied by the orthonormal Hadamard matrix. A column has elements from the whole
piece, so the few rows of an embedding that have changed are spread over all columns.

The products are taken of whole numbers whose sums float32 holds exactly. The result therefore has the same bits with
any BLAS library, processor and number of threads.
Shape letters: N elements of a piece, R elements of a padded piece.
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import math

import numpy as np

from fl.arrays import F32

BLOCK = 256
PIECE = BLOCK * 1023
"""The largest N. Its scratch memory fits in the CPU cache, and its products are too small for BLAS to start threads."""
_ODD_FROM = 32
"""From this number of columns on it is odd, so that a column is a diagonal of a weight matrix and not one feature."""
_EXACT_BITS = 16
"""The sum of ``BLOCK`` whole numbers of this size is exact."""
_SIDE = 16
_HADAMARD = np.array([[(-1) ** (row & column).bit_count() for column in range(_SIDE)] for row in range(_SIDE)], "f4")
"""Sylvester's matrix, whose Kronecker square is that of ``BLOCK``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Piece:
    """Consecutive elements of one tensor, which share a range."""

    tensor: int
    span: slice
    """Its place in the model's vector."""

    @property
    def size(self) -> int:
        return int(self.span.stop - self.span.start)

    @property
    def padded_size(self) -> int:
        columns = -(-self.size // BLOCK)
        return BLOCK * (columns | 1 if columns >= _ODD_FROM else columns)


@functools.lru_cache(maxsize=2)
def pieces_of(sizes: tuple[int, ...]) -> tuple[Piece, ...]:
    """Return the pieces of tensors with these numbers of elements, in order."""
    pieces: list[Piece] = []
    stop = 0
    for tensor, size in enumerate(sizes):
        first, stop = stop, stop + size
        pieces += [Piece(tensor, slice(start, min(start + PIECE, stop))) for start in range(first, stop, PIECE)]
    return tuple(pieces)


class Rotation:
    """The rotation of a seed, with scratch memory for pieces of up to ``max_size`` padded elements."""

    def __init__(self, seed: int, max_size: int) -> None:
        random = hashlib.shake_128(seed.to_bytes(8, "big")).digest(max_size // 8)
        bits = np.unpackbits(np.frombuffer(random, np.uint8))
        self._signs = 1 - 2 * bits.astype(np.float32)
        self._scratch = np.empty(max_size, np.float32)

    def rotate(self, values_R: F32, scale: float, out_R: F32) -> None:
        """Write a rotated piece times ``scale``. The finite values are first rounded to 16 bits of the largest."""
        _, exponent = math.frexp(max(float(values_R.max()), -float(values_R.min())))
        factor = 2.0 ** min(_EXACT_BITS - exponent, 127)
        np.multiply(values_R, np.float32(factor), out=out_R)
        np.rint(out_R, out=out_R)
        out_R *= self._signs[: out_R.size]
        self._transform(out_R)
        with np.errstate(over="ignore"):
            out_R *= np.float32(min(scale / factor / _SIDE, 1e30))

    def restore(self, integers_R: F32, scale: float, out_N: F32) -> None:
        """Write the inverse rotation of 16-bit whole numbers times ``scale``, without the padding; overwrites them."""
        self._transform(integers_R)
        integers_R *= np.float32(scale / _SIDE)
        np.multiply(integers_R[: out_N.size], self._signs[: out_N.size], out=out_N)

    def _transform(self, values_R: F32) -> None:
        """Multiply each column by the Hadamard matrix, in place and without normalising."""
        values = values_R.reshape(_SIDE, _SIDE, -1)
        halfway = self._scratch[: values_R.size].reshape(values.shape)
        np.matmul(_HADAMARD, values, out=halfway)
        np.matmul(_HADAMARD, halfway.transpose(1, 0, 2), out=values.transpose(1, 0, 2))
