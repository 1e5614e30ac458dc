"""Builds a session's ``fl.updates`` steps, and the trailer whose check values show that the masks cancelled."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial

import numpy as np

from fl.arrays import F32
from fl.secagg.ciphers import cipher, fill
from fl.secagg.config import RoundConfig
from fl.secagg.errors import UnmaskError, UpdateError
from fl.secagg.noised import Noise, noisy_sites
from fl.secagg.parameters import Thresholds
from fl.secagg.profiles import AES_SUITE, Profile, Vector
from fl.secagg.wide_encoding import narrow_tensors
from fl.updates import ClipNorm, InvalidUpdateError, LocalUpdate, Quantise, Step, Weigh, at_site
from fl.updates.quantise import BLOCK

__all__ = ["BLOCK", "Quantised", "check_trailer", "decode_mean", "masked_form", "quantise", "steps_of"]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Quantised:
    """A quantised update.

    Attributes:
        vector: Shape ``(P + trailer,)``: signed integers in two's complement, then the trailer.
        clipped: The number of elements that were clipped.
    """

    vector: Vector
    clipped: int


def steps_of(
    config: RoundConfig, dither_key: bytes | None = None, limits: Thresholds | None = None
) -> tuple[Step, ...]:
    """Return the steps applied to each update of a session. Sites and server both derive them from the proposal.

    Args:
        config: The proposal.
        dither_key: At a site: 32 secret random bytes, used for one update only.
        limits: At a site: the session's thresholds, which determine how much noise it adds.
    """
    if config.terms:
        noisy = noisy_sites(config.terms, limits) if limits else 1
        grid = config.terms.grid(config.parameters, sites=config.n_max, noisy_sites=noisy)
        return (Noise(grid=grid, behind=config.ring.trailer, key=dither_key),)
    ring = _ring_step(*narrow_tensors(config), config.ring, config.n_max, dither_key)
    return ClipNorm(config.l2_clip), Weigh(config.weight_cap), ring


def masked_form(steps: Sequence[Step], update: LocalUpdate, profile: Profile, n_max: int) -> LocalUpdate:
    """Apply all steps to an update and append the trailer, so that it is ready to be masked.

    Raises:
        UpdateError: If the update is invalid.
    """
    try:
        sent = at_site(steps, update)
    except InvalidUpdateError as err:
        raise UpdateError(err.message, hint=err.hint) from err
    return with_trailer(sent, profile, n_max)


def with_trailer(sent: LocalUpdate, profile: Profile, n_max: int) -> LocalUpdate:
    """Fill the last elements of a quantised update, and return it."""
    trailer = [max(1, round(sent.weight * profile.q_max(n_max))), *profile.check_values(1)]
    sent.vector_P[-profile.trailer :] = np.array([value % 2**profile.ring_bits for value in trailer], profile.dtype)
    return sent


def quantise(
    update_P: F32,
    sizes_T: Sequence[int],
    clips_T: Sequence[float],
    *,
    weight: float,
    profile: Profile,
    n_max: int,
    dither_key: bytes,
    out: Vector | None = None,
) -> Quantised:
    """Quantise one site's update for summation, without L2 clipping or weighting by examples.

    Args:
        update_P: Local minus global parameters, float32, shape ``(P,)``.
        sizes_T: Elements of each tensor; they add up to P.
        clips_T: The clipping range of each tensor, as an absolute value.
        weight: w, in (0, 1].
        profile: Ring and trailer.
        n_max: Maximum number of sites; a sum of that many cannot overflow.
        dither_key: 32 secret random bytes, used for this update only.
        out: An output buffer to reuse across rounds; allocated if not given.

    Raises:
        UpdateError: If the update is not finite, is empty, has the wrong size, or has a weight outside (0, 1].
        RingError: If the ring is too small for ``n_max`` sites.
    """
    step = dataclasses.replace(_ring_step(sizes_T, clips_T, profile, n_max, dither_key), out=out)
    update = LocalUpdate(vector_P=update_P, num_examples=1, weight=weight)
    sent = masked_form([step], update, profile, n_max)
    return Quantised(vector=sent.vector_P, clipped=sent.clipped)


def check_trailer(sum_V: Vector, count: int, profile: Profile, n_max: int) -> int:
    """Check an unmasked sum's trailer, and return the sum of the rounded weights.

    Raises:
        UnmaskError: If it is not that of a sum of ``count`` sites: the masks did not cancel.
    """
    weight, *values = (int(value) for value in sum_V[-profile.trailer :])
    if tuple(values) != profile.check_values(count):
        raise UnmaskError(
            f"the sum does not have the check values of {count} sites: its masks did not cancel", code="check_values"
        )
    if not 0 < weight <= count * profile.q_max(n_max):
        raise UnmaskError(f"the sum's weight {weight} cannot come from {count} sites", code="impossible_weight")
    return weight


def decode_mean(
    sum_V: Vector,
    sizes_T: Sequence[int],
    clips_T: Sequence[float],
    *,
    total_weight: float,
    profile: Profile,
    n_max: int,
) -> F32:
    """Decode an integer sum with its trailer into the weighted mean of the updates, float32, shape ``(P,)``."""
    return _ring_step(sizes_T, clips_T, profile, n_max, None).at_server(sum_V, total_weight)


def _ring_step(
    sizes_T: Sequence[int], clips_T: Sequence[float], profile: Profile, n_max: int, dither_key: bytes | None
) -> Quantise:
    stream = dither_key and cipher(dither_key, 0, AES_SUITE, length_bytes=2 * sum(sizes_T))
    return Quantise(
        sizes_T=sizes_T,
        clips_T=clips_T,
        largest=profile.q_max(n_max),
        dtype=profile.dtype,
        dither=partial(fill, stream) if stream else None,
        behind=profile.trailer,
    )
