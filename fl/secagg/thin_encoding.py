"""Encodes and decodes the updates of a thin run; see ``docs/design/thin-transfers.md``.

A site adds its carried error to each piece of its update, rotates it (``fl.updates.rotation``), scales it by its share,
clips it and rounds it stochastically. Whatever that loses is its next error. Its side vector has the mean square of
each piece, whose sum gives the next round's ranges.

Shape letters: P parameters, N elements of a piece, R elements of a padded piece, V elements of a masked vector.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Sequence

import numpy as np

from fl.arrays import F32
from fl.secagg.ciphers import BLOCK_BYTES, cipher, fill
from fl.secagg.config import RoundConfig
from fl.secagg.errors import UpdateError
from fl.secagg.profiles import AES_SUITE, Vector
from fl.secagg.sidevector import COUNT, SUM, SideSum
from fl.secagg.thin_terms import ENOUGH_STEPS, SHARED_STEPS, ThinTerms, weight_of
from fl.updates import LocalUpdate
from fl.updates.rotation import Piece, Rotation, pieces_of

_HAS_STEPS = COUNT + "__thin__"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Spread:
    """What a sum reveals for the next round's terms.

    Attributes:
        mean_squares: For each piece, the weighted mean over the sites; 0 for a tensor in the wide encoding.
        sites_with_steps: The number of sites whose share has ``ENOUGH_STEPS``.
    """

    mean_squares: tuple[float, ...]
    sites_with_steps: int


def side_names(config: RoundConfig) -> tuple[str, ...]:
    """Return the names of the whole side vector: the metrics, and in a thin run the parts of a ``Spread``."""
    if not config.thin:
        return config.metrics
    return (*config.metrics, _HAS_STEPS, *map(_square_name, range(len(pieces_of(config.sizes)))))


def take_spread(config: RoundConfig, side: SideSum) -> Spread:
    """Remove a thin run's values from a decoded side vector, and return them."""
    names = map(_square_name, range(len(pieces_of(config.sizes))))
    return Spread(
        mean_squares=tuple(side.totals.pop(name, 0.0) / side.weight for name in names),
        sites_with_steps=round(side.totals.pop(_HAS_STEPS, 0)),
    )


def mean_square(values_N: F32, piece: Piece, scratch_N: F32 | None = None) -> float:
    """Return the mean square that a piece's values have after the rotation."""
    with np.errstate(over="ignore"):
        return float(np.square(values_N, out=scratch_N).sum()) / piece.padded_size  # unlike BLAS, in a fixed order


class Encoder:
    """Encodes one site's update, which has its weight and ``carried``.

    Attributes:
        side_values: The site's values for ``side_names``, after ``encode`` or ``measure``.
    """

    def __init__(self, config: RoundConfig, update: LocalUpdate) -> None:
        assert config.thin
        if update.carried is None:  # the squares of anything else, such as a query's answer, must not be revealed
            raise UpdateError("the proposal has thin terms, but the request is not a training of a thin run")
        if update.vector_P.shape != (config.parameters,):
            raise UpdateError(
                f"the update has {update.vector_P.size} parameters, but the model has {config.parameters}"
            )
        self._config = config
        self._terms = config.thin
        self._update = update
        self._carried = update.carried
        self._weight = weight_of(update.num_examples, config.weight_cap)
        self._clipped = 0
        self.side_values = {_HAS_STEPS: float(self._terms.steps_of(self._weight) >= ENOUGH_STEPS)}

    def measure(self) -> LocalUpdate:
        """For a round that is not rotated: fill ``side_values``, and return the update with its carried error."""
        update = self._update
        for index, piece in _narrow_pieces(self._config):
            self.side_values[_square_name(index)] = update.weight * mean_square(update.vector_P[piece.span], piece)
        if self._carried.error_P is None:
            return update
        return dataclasses.replace(update, vector_P=update.vector_P + self._carried.error_P)

    def encode(self, dither_key: bytes, *, shrink: float = 1.0) -> LocalUpdate:
        """Store the error, and return the update as integers with room for the trailer.

        Args:
            dither_key: 32 secret random bytes, used for this update only.
            shrink: The factor that brings the update within ``l2_clip``.

        Raises:
            UpdateError: If the update is not finite, or the site's share is unknown.
        """
        config = self._config
        assert self._update.keep_error
        sent_V = np.empty(config.narrow_length, config.ring.dtype)
        self._update.keep_error(self._errors(sent_V, self._limit(), dither_key, shrink))
        return dataclasses.replace(self._update, vector_P=sent_V, clipped=self._clipped, is_norm_clipped=shrink < 1)

    def _limit(self) -> int:
        """Return the largest integer that the site sends. The limits of all sites fit into the ring together."""
        config = self._config
        if config.ring.ring_bits > 8:
            return config.ring.q_max(config.n_max)
        if not self._carried.num_examples:
            raise UpdateError("the one-byte ring needs the site's weight in the previous round, which it does not have")
        # The total is that of the previous round, so a site whose data has grown must not take more steps than then.
        return self._terms.steps_of(min(self._weight, weight_of(self._carried.num_examples, config.weight_cap)))

    def _errors(self, sent_V: Vector, limit: int, dither_key: bytes, shrink: float) -> Iterator[F32]:
        """Fill ``sent_V``, and yield the new error of each piece in the model's order."""
        config = self._config
        pieces = pieces_of(config.sizes)
        ranges = _ranges_of(self._terms)
        max_size = max(piece.padded_size for piece in pieces)
        rotation = Rotation(self._terms.seed, max_size)
        stream = cipher(dither_key, 0, AES_SUITE, length_bytes=sent_V.size)
        buffers = np.empty((3, max_size), np.float32)
        dither = np.empty(max_size, np.uint8)
        steps = _full_steps(config) * self._weight / self._terms.total
        # The rounding error of a site with few steps grows with the ranges, so it must not widen them in turn.
        square_weight = self._update.weight * min(steps / ENOUGH_STEPS, 1.0) ** 2
        signed_V = sent_V.view(f"i{sent_V.itemsize}")
        wide = set(config.wide or ())
        start = 0
        for index, piece in enumerate(pieces):
            if piece.tensor in wide:
                yield np.zeros(piece.size, np.float32)
                continue
            values_R, rounded_R, noise_R = buffers[:, : piece.padded_size]
            self._load(piece, values_R, shrink)
            self.side_values[_square_name(index)] = square_weight * mean_square(values_R, piece, noise_R)

            rotation.rotate(values_R, steps / ranges[index], rounded_R)
            np.clip(rounded_R, -limit, limit, out=rounded_R)
            for first in range(0, noise_R.size, BLOCK_BYTES):
                fill(stream, dither[first : min(first + BLOCK_BYTES, noise_R.size)].data)
            np.copyto(noise_R, dither[: noise_R.size])
            noise_R += np.float32(0.5)
            noise_R *= np.float32(1 / 256)
            rounded_R += noise_R
            np.floor(rounded_R, out=rounded_R)
            np.copyto(signed_V[start : start + rounded_R.size], rounded_R, casting="unsafe")
            start += rounded_R.size

            error_N = values_R[: piece.size]
            sent_N = noise_R[: piece.size]
            rotation.restore(rounded_R, ranges[index] / steps, sent_N)
            error_N -= sent_N
            yield error_N

    def _load(self, piece: Piece, values_R: F32, shrink: float) -> None:
        """Write a padded piece with its carried error. What ``clips`` and ``l2_clip`` remove is not carried."""
        update_N = self._update.vector_P[piece.span]
        clip = self._config.clips[piece.tensor]
        if shrink < 1:
            update_N = update_N * np.float32(shrink)
        if not (update_N.max() <= clip and update_N.min() >= -clip):  # true for NaN too
            if not np.isfinite(update_N).all():
                raise UpdateError(
                    "the update contains NaN or infinity", hint="lower training.learning_rate, or check the site's data"
                )
            self._clipped += int(np.count_nonzero(np.abs(update_N) > clip))
            update_N = np.clip(update_N, -clip, clip)
        if self._carried.error_P is None:
            values_R[: piece.size] = update_N
        else:
            np.add(update_N, self._carried.error_P[piece.span], out=values_R[: piece.size])
        values_R[piece.size :] = 0


def decode(config: RoundConfig, sum_V: Vector, weight: float, wide_W: F32 | None) -> F32:
    """Return the weighted mean of a rotated round, given its unmasked sum, its weight and its wide elements."""
    assert config.thin
    pieces = pieces_of(config.sizes)
    ranges = _ranges_of(config.thin)
    buffer = np.empty(max(piece.padded_size for piece in pieces), np.float32)
    rotation = Rotation(config.thin.seed, buffer.size)
    steps = _full_steps(config) * weight * max(config.weight_cap, 1) / config.thin.total
    signed_V = sum_V.view(f"i{sum_V.itemsize}")
    mean_P = np.empty(config.parameters, np.float32)
    wide = set(config.wide or ())
    start = wide_start = 0
    for index, piece in enumerate(pieces):
        if wide_W is not None and piece.tensor in wide:
            mean_P[piece.span] = wide_W[wide_start : wide_start + piece.size]
            wide_start += piece.size
            continue
        values_R = buffer[: piece.padded_size]
        np.copyto(values_R, signed_V[start : start + values_R.size])
        start += values_R.size
        rotation.restore(values_R, ranges[index] / steps, mean_P[piece.span])
    return mean_P


def shrink_factor(parts: Sequence[F32], l2_clip: float) -> float:
    """Return the factor, at most 1, that brings the concatenated parts within a bound on their norm; 1 without one."""
    if not l2_clip:
        return 1.0
    norm = math.sqrt(sum(float(np.einsum("i,i", part, part, dtype=np.float64)) for part in parts))
    return l2_clip / norm if l2_clip < norm < math.inf else 1.0


def _full_steps(config: RoundConfig) -> int:
    """Return the integer that represents a piece's range at a share of 1."""
    return SHARED_STEPS if config.ring.ring_bits == 8 else config.ring.q_max(config.n_max)


def _ranges_of(terms: ThinTerms) -> tuple[float, ...]:
    assert terms.ranges is not None
    return terms.ranges


def _narrow_pieces(config: RoundConfig) -> Iterator[tuple[int, Piece]]:
    wide = set(config.wide or ())
    return ((index, piece) for index, piece in enumerate(pieces_of(config.sizes)) if piece.tensor not in wide)


def _square_name(index: int) -> str:
    return f"{SUM}__thin__/{index}"
