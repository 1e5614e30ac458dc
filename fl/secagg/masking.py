"""Quantises and masks a site's update in one pass over chunks, so that no second vector of its size is needed.

The chunks' size has no effect on the result: the rounding reads one stream in order, and the masks are seekable.

Shape letters: P parameters, W wide elements, C elements of a chunk, T tensors.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F32, I64
from fl.secagg import clipping_flags, thin_encoding, wide_encoding
from fl.secagg.config import RoundConfig
from fl.secagg.errors import RangeError, UpdateError, WeightError
from fl.secagg.keystream import Stream, add_streams
from fl.secagg.profiles import WIDE_CLIP, Vector
from fl.secagg.quantise import masked_form, with_trailer
from fl.secagg.shamir import Random
from fl.secagg.sidevector import encode_side, words_of
from fl.updates import ClipNorm, InvalidUpdateError, LocalUpdate, Quantise, Step, Weigh, at_site

CHUNK = 1 << 21
"""C. Each chunk costs a new cipher for each mask, and its offset must be a multiple of 64 bytes."""


@dataclasses.dataclass(slots=True, kw_only=True)
class Masker:
    """Masks one update.

    Attributes:
        config: The proposal.
        steps: From ``steps_of``.
        dither_key: The key with which ``steps`` round.
        plus: The seeds of the masks to add.
        minus: Those of the masks to subtract.
        random: Secret random bytes.
        threads: For the masks.
        side: The masked side vector, once ``chunks`` is exhausted.
    """

    config: RoundConfig
    steps: Sequence[Step]
    dither_key: bytes = b""
    plus: Sequence[bytes]
    minus: Sequence[bytes]
    random: Random
    threads: int | None
    side: bytes = b""

    def chunks(self, update: LocalUpdate) -> Iterator[Vector]:
        """Yield the masked vector. Each chunk is valid until the next is requested.

        Raises:
            UpdateError: If the update is invalid. The earlier chunks must then be discarded.
            RangeError, WeightError: If something would be clipped that must not be. The same applies.
        """
        config = self.config
        if config.strict_cap and update.num_examples > config.weight_cap:
            raise WeightError(f"the site's weight exceeds the counted cap of {config.weight_cap}")
        thin = thin_encoding.Encoder(config, Weigh(config.weight_cap).at_site(update)) if config.thin else None
        if thin and not config.is_rotated:
            update = thin.measure()
        parts, wide_W, values_W = wide_encoding.split(config, update)
        quantised = self._rotated(thin, parts) if thin and config.is_rotated else self._quantised(update, parts)
        added = [Stream(seed, "vector", config.suite) for seed in self.plus]
        subtracted = [Stream(seed, "vector", config.suite) for seed in self.minus]
        offset_bytes = 0
        concealed = np.asarray(update.concealed, np.int64)
        for sent in quantised:
            self._randomise(sent.vector_P, concealed - offset_bytes // sent.vector_P.itemsize)
            add_streams(sent.vector_P, added, subtracted, threads=self.threads, offset_bytes=offset_bytes)
            offset_bytes += sent.vector_P.nbytes
            yield sent.vector_P

        wide = np.empty(0, config.ring.dtype)
        if config.wide:
            wide = wide_encoding.encode(config, wide_W, sent.weight, self.random, values_W).copy()
        # Only after the whole pass, so that the reply's time does not show which element is too large.
        if config.strict and (sent.clipped or (np.abs(wide_W) > WIDE_CLIP).any()):
            _check_ranges(config, update, parts)
        side = encode_side(
            thin_encoding.side_names(config),
            {**update.metrics, **thin.side_values} if thin else update.metrics,
            num_examples=update.num_examples,
            weight=sent.weight,
            clipped=sent.clipped,
            n_max=config.n_max,
            flags=[clipping_flags.NORM] if sent.is_norm_clipped else [],
        )
        self._randomise(side, words_of(config.metrics, update.concealed_metrics))
        wide_encoding.mask_rest(config, wide, side, self.plus, self.minus)
        self.side = side.astype("<u8").tobytes()
        if wide.size:
            yield wide

    def _randomise(self, words: npt.NDArray[Any], places: I64) -> None:
        """Replace the words at those of the places that lie within them, uniformly in the whole ring."""
        places = places[(places >= 0) & (places < words.size)]
        if places.size:
            words[places] = np.frombuffer(self.random(places.size * words.itemsize), words.dtype)

    def _rotated(self, encoder: thin_encoding.Encoder, parts: Sequence[F32]) -> Iterator[LocalUpdate]:
        """Like ``_quantised``, for a rotated round. Its integers are one chunk, because they are small."""
        config = self.config
        sent = encoder.encode(self.dither_key, shrink=thin_encoding.shrink_factor(parts, config.l2_clip))
        yield with_trailer(sent, config.ring, config.n_max)

    def _quantised(self, update: LocalUpdate, parts: Sequence[F32]) -> Iterator[LocalUpdate]:
        """Yield the narrow elements as integers. The last chunk has the trailer, and the count of clipped values."""
        config = self.config
        ring = config.ring
        size = sum(part.size for part in parts)
        *first_steps, quantise = self.steps
        needs_whole = config.l2_clip or update.keep_error or not isinstance(quantise, Quantise)
        if needs_whole or size <= CHUNK or size != sum(wide_encoding.narrow_tensors(config)[0]):  # the last is an error
            yield masked_form(self.steps, wide_encoding.narrow_update(config, update, parts), ring, config.n_max)
            return

        assert isinstance(quantise, Quantise)
        bounds_T = np.cumsum([0, *quantise.sizes_T])
        out = np.empty(CHUNK + ring.trailer, ring.dtype)
        sent = update
        for start in range(0, size, CHUNK):
            stop = min(start + CHUNK, size)
            behind = ring.trailer if stop == size else 0
            sizes_T = np.diff(np.clip(bounds_T, start, stop)).tolist()
            step = dataclasses.replace(quantise, sizes_T=sizes_T, behind=behind, out=out[: stop - start + behind])
            chunk = dataclasses.replace(update, vector_P=_slice_of(parts, start, stop), clipped=sent.clipped)
            if behind:
                sent = masked_form([*first_steps, step], chunk, ring, config.n_max)
            else:
                sent = _apply([*first_steps, step], chunk)
            yield sent


def _check_ranges(config: RoundConfig, update: LocalUpdate, parts: Sequence[F32]) -> None:
    """Raise a ``RangeError`` if a tensor in ``config.strict`` exceeds its range."""
    vector_P = update.vector_P
    narrow = (
        ClipNorm(config.l2_clip).at_site(wide_encoding.narrow_update(config, update, parts)) if config.l2_clip else None
    )
    wide = set(config.wide or ())
    strict = set(config.strict or ())
    start = narrow_start = 0
    for index, (size, clip) in enumerate(zip(config.sizes, config.clips, strict=True)):
        tensor = vector_P[start : start + size]
        start += size
        if narrow and index not in wide:
            tensor = narrow.vector_P[narrow_start : narrow_start + size]
            narrow_start += size
        if index in strict and size and max(tensor.max(), -tensor.min()) > clip:
            raise RangeError("the site's update exceeds the proposed ranges")


def _apply(steps: Sequence[Step], update: LocalUpdate) -> LocalUpdate:
    try:
        return at_site(steps, update)
    except InvalidUpdateError as err:
        raise UpdateError(err.message, hint=err.hint) from err


def _slice_of(parts: Sequence[F32], start: int, stop: int) -> F32:
    """Return a range of the parts' concatenation, without a copy if it lies within one part."""
    pieces = []
    for part in parts:
        if start < part.size and stop > 0:
            pieces.append(part[max(start, 0) : stop])
        start -= part.size
        stop -= part.size
    return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)
