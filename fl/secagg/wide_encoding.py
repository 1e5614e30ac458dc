"""The wide encoding: 96-bit fixed point for buffers, whose scale is that of the data and not that of a learning rate.

The wide elements follow the trailer of a masked vector. They are the fields of one long little-endian integer, which
is masked and summed as a whole, with carries. The server thus learns one sum for each element. Separate sums of an
element's digits would reveal more, such as the number of sites with a large value. Each field has an offset that makes
it non-negative, and room for ``n_max`` sites, so that no field of the unmasked sum carries into the next.

Shape letters: P parameters, W wide elements, V elements of a masked vector.
"""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Sequence

import numpy as np

from fl.arrays import F32, F64
from fl.secagg.config import RoundConfig
from fl.secagg.errors import UpdateError
from fl.secagg.keystream import Stream, add_streams, keystream
from fl.secagg.profiles import WIDE_BYTES, WIDE_CLIP, Vector
from fl.secagg.shamir import Random
from fl.secagg.sidevector import U64
from fl.secagg.vector_file import CHUNK_BYTES, VectorFile, read_into
from fl.updates import LocalUpdate


def narrow_tensors(config: RoundConfig) -> tuple[Sequence[int], Sequence[float]]:
    """Return the sizes and ranges of the other tensors. One zero follows them, because a vector cannot be empty."""
    if not config.wide:
        return config.sizes, config.clips
    others = sorted(set(range(len(config.sizes))).difference(config.wide))
    return [*(config.sizes[index] for index in others), 1], [*(config.clips[index] for index in others), 1.0]


def split(config: RoundConfig, update: LocalUpdate) -> tuple[list[F32], F64, F32 | None]:
    """Separate an update into views of ``narrow_tensors``, the wide elements, and their new values if it has them.

    Raises:
        UpdateError: If it has the wrong size.
    """
    if not config.wide:
        return [update.vector_P], np.empty(0), None
    if update.vector_P.shape != (config.parameters,):
        raise UpdateError(f"the update has {update.vector_P.size} parameters, but the model has {config.parameters}")
    tensors, wide = np.split(update.vector_P, list(itertools.accumulate(config.sizes))[:-1]), set(config.wide)
    others = [tensor for index, tensor in enumerate(tensors) if index not in wide]
    wide_W, values_W = np.concatenate([tensors[index] for index in config.wide], dtype=np.float64), None
    if update.tensors:  # a float32 difference would lose a variance that falls from 1 to 1e-6
        pairs = (update.tensors[index] for index in config.wide)
        before_W, after_W = (np.concatenate(side, axis=None, dtype=np.float64) for side in zip(*pairs, strict=True))
        wide_W, values_W = after_W - before_W, after_W.astype(np.float32)
    return [*others, np.zeros(1, np.float32)], wide_W, values_W


def narrow_update(config: RoundConfig, update: LocalUpdate, parts: Sequence[F32]) -> LocalUpdate:
    """Return the update of ``narrow_tensors`` as one vector, given their views from ``split``."""
    if not config.wide:
        return update
    keep = update.keep_error
    no_error_W = np.zeros(config.wide_elements, np.float32)
    return dataclasses.replace(
        update,
        vector_P=np.concatenate(parts),
        keep_error=(lambda errors: keep(join(config, error, no_error_W) for error in errors)) if keep else None,
    )


def join(config: RoundConfig, narrow: F32, wide_W: F32, out: F32 | None = None) -> F32:
    """Return all tensors in the model's order; the inverse of ``split``. ``out`` may begin with ``narrow``."""
    vector_P = np.empty(config.parameters, np.float32) if out is None else out[: config.parameters]
    wide = set(config.wide or ())
    stop = config.parameters
    wide_stop = wide_W.size
    for index, size in reversed(list(enumerate(config.sizes))):  # so that no tensor overwrites one that has to move
        if index in wide:
            vector_P[stop - size : stop] = wide_W[wide_stop - size : wide_stop]
            wide_stop -= size
        else:
            vector_P[stop - size : stop] = narrow[stop - wide_stop - size : stop - wide_stop]
        stop -= size
    return vector_P


def encode(config: RoundConfig, wide_W: F64, weight: float, random: Random, values_W: F32 | None = None) -> Vector:
    """Clip, weight and encode the wide elements.

    Each is moved at random within its float32 rounding interval, or that of its new value in ``values_W`` if that is
    smaller. Its low bits would otherwise be known, and the sum would show those of the site with the smallest value.

    Raises:
        UpdateError: If a value is not finite.
    """
    if not np.isfinite(wide_W).all():
        raise UpdateError(
            "the update contains NaN or infinity", hint="lower training.learning_rate, or check the site's data"
        )
    offset, clipped_W = _offset(config), np.clip(wide_W, -WIDE_CLIP, WIDE_CLIP)
    scale = np.float64(weight * offset / WIDE_CLIP)
    values = map(round, (clipped_W.astype(np.float64) * scale).tolist())
    size_W = np.minimum(np.abs(clipped_W), np.inf if values_W is None else np.abs(values_W)).astype(np.float32)
    radii = map(int, (np.spacing(size_W).astype(np.float64) * scale / 2).tolist())
    fields = (
        min(max(offset + value + noise % (2 * radius + 1) - radius, 0), 2 * offset).to_bytes(WIDE_BYTES, "little")
        for value, radius, noise in zip(values, radii, _fields(random(WIDE_BYTES * wide_W.size)), strict=True)
    )
    return np.frombuffer(b"".join(fields), config.ring.dtype)


def decode(config: RoundConfig, sum_V: Vector, count: int, weight: float) -> F64:
    """Return the weighted mean of the wide elements from the unmasked sum of ``count`` sites."""
    offset = _offset(config)
    totals = [float(field - count * offset) for field in _fields(sum_V[config.narrow_length :].tobytes())]
    return np.array(totals) * (WIDE_CLIP / offset) / weight


def add(config: RoundConfig, sum_V: Vector, vector_V: Vector) -> None:
    """Add a masked vector to a sum, in place."""
    end = config.narrow_length
    np.add(sum_V[:end], vector_V[:end], out=sum_V[:end])
    _add_integer(sum_V[end:], int.from_bytes(vector_V[end:].tobytes(), "little"))


def add_file(config: RoundConfig, sum_V: Vector, vector: VectorFile) -> None:
    """Like ``add``, for a file of the sum's length. Raises ``OSError``, after which the sum is useless."""
    end = config.narrow_length
    buffer = np.empty(CHUNK_BYTES // sum_V.itemsize, sum_V.dtype)
    with vector.path.open("rb") as file:
        for start in range(0, end, buffer.size):
            part = sum_V[start : min(start + buffer.size, end)]
            part += read_into(file, buffer[: part.size])
        _add_integer(sum_V[end:], int.from_bytes(file.read(), "little"))


def add_masks(
    config: RoundConfig,
    vector_V: Vector,
    side: U64,
    plus: Sequence[bytes],
    minus: Sequence[bytes],
    threads: int | None,
) -> None:
    """Add the masks of the seeds ``plus`` to a vector and its side vector, and subtract those of ``minus``."""
    added, subtracted = ([Stream(seed, "vector", config.suite) for seed in seeds] for seeds in (plus, minus))
    add_streams(vector_V[: config.narrow_length], added, subtracted, threads=threads)
    mask_rest(config, vector_V[config.narrow_length :], side, plus, minus)


def mask_rest(config: RoundConfig, wide: Vector, side: U64, plus: Sequence[bytes], minus: Sequence[bytes]) -> None:
    """The part of ``add_masks`` for the words of the wide elements, and for the side vector."""
    added, subtracted = ([Stream(seed, "aux", config.suite) for seed in seeds] for seeds in (plus, minus))
    add_streams(side, added, subtracted)
    if wide.size:

        def mask(seed: bytes) -> int:
            return int.from_bytes(keystream(seed, "wide", wide.size, wide.dtype, config.suite).tobytes(), "little")

        _add_integer(wide, sum(map(mask, plus)) - sum(map(mask, minus)))


def _add_integer(wide: Vector, addend: int) -> None:
    total = (int.from_bytes(wide.tobytes(), "little") + addend) & ((1 << 8 * wide.nbytes) - 1)
    wide[:] = np.frombuffer(total.to_bytes(wide.nbytes, "little"), wide.dtype)


def _offset(config: RoundConfig) -> int:
    """Return the integer that represents ``WIDE_CLIP`` at weight 1."""
    return 1 << (8 * WIDE_BYTES - 1 - config.n_max.bit_length())


def _fields(data: bytes) -> list[int]:
    return [int.from_bytes(data[start : start + WIDE_BYTES], "little") for start in range(0, len(data), WIDE_BYTES)]
