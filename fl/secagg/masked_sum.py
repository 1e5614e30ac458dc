"""The running sum of masked vectors that ``AggregatorSession`` keeps, and the result of a round.

For any number of sites, one vector is in memory: the sum, which the mean overwrites. A masked vector that arrives
inside a message instead of as a file needs a second one.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import numpy as np

from fl.arrays import F32, F64, I64
from fl.secagg import thin_encoding, wide_encoding
from fl.secagg.config import RoundConfig
from fl.secagg.encoding import pieces
from fl.secagg.errors import UnmaskError, VectorError
from fl.secagg.profiles import Vector
from fl.secagg.quantise import check_trailer, steps_of
from fl.secagg.sidevector import SideSum, decode_side, side_length
from fl.secagg.vector_file import VectorFile
from fl.secagg.vectors import Pieces, gather, vector_digest
from fl.updates import Quantise, at_server

IN_SUM: Pieces = ()
"""Placeholder for a vector that is already included in a restored sum."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundSum:
    """The unmasked result of a round.

    Attributes:
        mean_P: Weighted mean of the survivors' updates, float32, shape ``(P,)``.
        side: Examples, weight and metrics of all survivors together.
        survivors: The sites whose updates are in the sum.
        dropped: The other sites of the cohort.
        receipt: The signed transcript.
        integers_P: The exact sum, if the session's quantisation leaves integers unchanged.
        wide_W: The elements of the mean that have the wide encoding, before they are rounded to float32.
        spread: In a thin run, the sums from which the next round's terms follow.
    """

    mean_P: F32
    side: SideSum
    survivors: tuple[str, ...]
    dropped: tuple[str, ...]
    receipt: bytes
    integers_P: I64 | None = None
    wide_W: F64 | None = None
    spread: thin_encoding.Spread | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    """Why a site was excluded from a session, or which of its shares were skipped.

    Attributes:
        stage: The stage in which it happened.
        error: The exception class of the failed check; for a refusal, the class that the site reports.
        reason: One line.
        refused: Whether the site itself refused.
    """

    stage: str
    error: str
    reason: str
    refused: bool = False


class MaskedSum:
    """The sum of masked vectors and side vectors.

    Attributes:
        vector: The sum so far, shape ``(P + trailer,)``; ``None`` before the first.
        wide_W, spread: After ``unmask``, the fields of these names of a ``RoundSum``.
    """

    def __init__(self, config: RoundConfig) -> None:
        self.vector: Vector | None = None
        self.wide_W: F64 | None = None
        self.spread: thin_encoding.Spread | None = None
        self._config = config
        self._side = np.zeros(side_length(thin_encoding.side_names(config)), np.uint64)
        self._buffer: Vector | None = None

    def check_side(self, side: bytes) -> None:
        """Refuse a side vector of the wrong length.

        Raises:
            MessageError: If its length does not match the configuration.
        """
        pieces(side, 8, self._side.size)

    def add(self, vector: Pieces, digest: bytes, site: str) -> None:
        """Add a site's masked vector, once it is complete and matches the signed digest.

        Raises:
            VectorError: If it does not; the sum is unchanged.
        """
        if vector is IN_SUM:
            return
        length, dtype = self._config.length, self._config.ring.dtype
        received: Vector | VectorFile
        if isinstance(vector, VectorFile):
            received = vector
            size_bytes = vector.path.stat().st_size
            if size_bytes != length * dtype.itemsize:
                raise VectorError(f"a masked vector of {size_bytes} bytes, {length * dtype.itemsize} were expected")
        else:
            received = gather(vector, length, dtype, self._buffer)
            self._buffer = None if received is vector else received
        if vector_digest(received, algorithm=self._config.algorithm) != digest:
            raise VectorError(f"the masked vector of {site} is not the one that it signed", code="vector_differs")

        if self.vector is None:
            self.vector = np.zeros(length, dtype)
        if isinstance(received, VectorFile):
            wide_encoding.add_file(self._config, self.vector, received)
        else:
            wide_encoding.add(self._config, self.vector, received)

    def add_side(self, side: bytes) -> None:
        """Add a site's side vector."""
        self._side += np.frombuffer(side, "<u8")

    def finish(self) -> None:
        """Release the receive buffer after the last vector."""
        self._buffer = None

    def unmask(
        self, plus: Sequence[bytes], minus: Sequence[bytes], *, count: int, threads: int | None
    ) -> tuple[F32, SideSum, I64 | None]:
        """Add and subtract the streams of these seeds, check the sum of ``count`` sites, and decode it.

        Returns:
            ``mean_P``, ``side`` and ``integers_P`` of a ``RoundSum``.

        Raises:
            UnmaskError: If the sum has the wrong check values.
        """
        config, vector = self._config, self.vector
        if vector is None:
            raise UnmaskError("the sum of the masked vectors is missing")
        wide_encoding.add_masks(config, vector, self._side, plus, minus, threads)
        check_trailer(vector[: config.narrow_length], count, config.ring, config.n_max)
        side = decode_side(thin_encoding.side_names(config), self._side, count=count)
        if config.thin:
            self.spread = thin_encoding.take_spread(config, side)
        self.vector = None
        is_scaled = config.terms or config.weight_cap or config.thin
        is_integral = not is_scaled and {*config.clips} == {config.ring.q_max(config.n_max)}
        signed_P = vector[: config.parameters].view(f"i{vector.itemsize}")
        integers_P = signed_P.astype(np.int64) if is_integral else None
        if config.wide:
            self.wide_W = wide_encoding.decode(config, vector, count, side.weight)
        return self._decode(vector, side.weight), side, integers_P

    def _decode(self, sum_V: Vector, weight: float) -> F32:
        """Return the mean, in the memory of the unmasked sum if their elements have the same size."""
        config = self._config
        if config.is_rotated:
            wide_W = None if self.wide_W is None else self.wide_W.astype(np.float32)
            return thin_encoding.decode(config, sum_V, weight, wide_W)
        steps = steps_of(config)
        quantise = steps[-1]
        if not isinstance(quantise, Quantise):
            return at_server(steps, sum_V, weight)
        out = sum_V.view(np.float32) if sum_V.itemsize == 4 else np.empty(config.parameters + 1, np.float32)
        narrow = quantise.decode(sum_V, weight, out[: sum(quantise.sizes_T)])
        if self.wide_W is None:
            return narrow
        return wide_encoding.join(config, narrow, self.wide_W.astype(np.float32), out)
