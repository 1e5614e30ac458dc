r"""Quantises updates to integers, so that their sum under secure aggregation is exact.

An update becomes :math:`q_j = SR(w\, clip(\Delta_j, c_j)\, q_{max} / c_j)`, where SR is unbiased stochastic rounding.
It uses a cipher's keystream rather than an ordinary generator, because predictable rounding would leak digits of the
update. Shape letters: P parameters, T tensors, B elements of a block.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F32
from fl.updates.base import InvalidUpdateError, LocalUpdate, Step, Vector

BLOCK = 1 << 15
"""Elements per block, chosen so that two float64 scratch blocks and the dither fit in the L2 cache."""

DITHER = 2.0**-16


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Quantise(Step):
    """Clips each element of an update, weights it, and rounds it stochastically to an integer.

    Guarantees:
        The expected value of each element is ``weight * clip(update) * largest / clip`` to 2**-17, and it differs by
        less than 1 from it. Absolute values stay at or below ``largest``. Apart from float32's own rounding, each
        element of the mean differs from the mean of the clipped updates by less than ``n * clip / (largest * weight)``,
        with standard deviation at most half of ``sqrt(n)`` times that over n.
    """

    sizes_T: Sequence[int]
    """Elements of each tensor; they add up to P."""

    clips_T: Sequence[float]
    """The clipping range of each tensor, as an absolute value."""

    largest: int
    """The integer that represents the clipping limit at weight 1."""

    dtype: np.dtype[Any]
    """The unsigned integers of the sum; values are in two's complement."""

    dither: Callable[[memoryview], None] | None = None
    """At a site: fills a buffer with secret random bytes for rounding one update."""

    behind: int = 0
    """Extra elements to reserve after the parameters, for the sender to fill."""

    out: Vector | None = dataclasses.field(default=None, repr=False)
    """An output buffer to reuse across rounds; allocated if not given."""

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """Return the update as integers, shape ``(P + behind,)``.

        Raises:
            InvalidUpdateError: If it is not finite, is empty, has the wrong size, or has a weight outside (0, 1].
        """
        vector_P, size = update.vector_P, sum(self.sizes_T)
        if not vector_P.size or vector_P.shape != (size,):
            raise InvalidUpdateError(f"the update has {vector_P.size} parameters, but the model has {size}")
        if not 0 < update.weight <= 1:
            raise InvalidUpdateError(f"the update's weight is {update.weight:g}, must be above 0 and at most 1")
        out = np.empty(size + self.behind, self.dtype) if self.out is None else self.out
        if out.shape != (size + self.behind,) or out.dtype != self.dtype:
            raise ValueError(f"out has {out.size} {out.dtype}, {size + self.behind} are needed")
        assert self.dither
        signed = _signed(out)
        worker = _Quantiser(update.weight * self.largest, self.dither)
        error_P = np.empty(size if update.keep_error else 0, np.float32)
        for span, clip in _blocks(self.sizes_T, self.clips_T):
            worker.block(vector_P[span], clip, signed[span])
            if update.keep_error:  # without the clipping error, which would accumulate
                sent_B = signed[span] * (clip / (update.weight * self.largest))
                error_P[span] = np.clip(vector_P[span], -clip, clip) - sent_B
        if update.keep_error:
            update.keep_error([error_P])
        return dataclasses.replace(update, vector_P=out, clipped=update.clipped + worker.clipped)

    def at_server(self, sum_P: Vector, weight: float) -> F32:
        """Return the weighted mean of the updates from their integer sum, float32, shape ``(P,)``."""
        return self.decode(sum_P, weight, np.empty(sum(self.sizes_T), np.float32))

    def decode(self, sum_P: Vector, weight: float, mean_P: F32) -> F32:
        """Write the mean to ``mean_P``, which may be the sum's own memory, and return it."""
        signed = _signed(sum_P)
        scaled = np.empty(min(BLOCK, mean_P.size), np.float64)  # the integers have more digits than float32 keeps
        for span, clip in _blocks(self.sizes_T, self.clips_T):
            scaled_B = scaled[: span.stop - span.start]
            np.copyto(scaled_B, signed[span])
            scaled_B *= clip / (self.largest * weight)
            np.copyto(mean_P[span], scaled_B, casting="unsafe")
        return mean_P


class _Quantiser:
    """The loop's scratch memory and dither stream."""

    def __init__(self, limit: float, dither: Callable[[memoryview], None]) -> None:
        self._limit, self._fill = limit, dither
        self._scaled = np.empty(BLOCK, np.float64)
        self._noise = np.empty(BLOCK, np.float64)
        self._dither_bytes = memoryview(bytearray(2 * BLOCK))
        self._dither = np.frombuffer(self._dither_bytes, "<u2")
        self.clipped = 0

    def block(self, update_B: F32, clip: float, out_B: npt.NDArray[Any]) -> None:
        size = update_B.size
        scaled, noise, dither = self._scaled[:size], self._noise[:size], self._dither[:size]
        # Converted first: a multiplication of mixed types goes through a buffer of NumPy's own.
        np.copyto(scaled, update_B)
        scaled *= self._limit / clip
        if not (update_B.max() <= clip and update_B.min() >= -clip):  # true for NaN too
            if not np.isfinite(update_B).all():
                raise InvalidUpdateError(
                    "the update contains NaN or infinity",
                    hint="lower training.learning_rate, or check the site's data",
                )
            self.clipped += int(np.count_nonzero(np.abs(update_B) > clip))
            np.clip(scaled, -self._limit, self._limit, out=scaled)
        self._fill(self._dither_bytes[: 2 * size])
        np.copyto(noise, dither)
        noise *= DITHER
        scaled += noise
        np.floor(scaled, out=scaled)
        np.copyto(out_B, scaled, casting="unsafe")


def _signed(vector: Vector) -> Vector:
    """Reinterpret the bytes as signed integers."""
    return vector.view(np.int32 if vector.itemsize == 4 else np.int16)


def _blocks(sizes_T: Sequence[int], clips_T: Sequence[float]) -> Iterator[tuple[slice, float]]:
    """Yield each block with its clipping range. Adjacent tensors that have the same range share blocks."""
    end = 0
    for clip, tensors in itertools.groupby(zip(sizes_T, clips_T, strict=True), lambda tensor: tensor[1]):
        first, end = end, end + sum(size for size, _ in tensors)
        for start in range(first, end, BLOCK):
            yield slice(start, min(start + BLOCK, end)), clip
