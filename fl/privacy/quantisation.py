"""The integer scale on which the vectors of a private round are summed and noised; ``fl.privacy.noise`` applies it.

One record changes the sum by a vector of L2 norm at most 1. That is ``scale`` quantisation steps, plus a margin for
rounding, which gives ``sensitivity``. Two sums that differ in one record can be rounded with the same random numbers,
so their difference is that record's vector, stochastically rounded. The bound of Kairouz, Liu and Steinke 2021
(theorem 1) therefore holds with probability 1 - β, without resampling vectors whose norm is too large.

Notation: S ``scale``, q_max ``largest``, D ``sensitivity``, σ ``sigma``, d ``elements``, z noise multiplier, m sites
whose noise is guaranteed to be in the sum.
"""

from __future__ import annotations

import dataclasses
import math

from fl.errors import ConfigError

MAX_SUM = 2**31 - 1
"""The largest sum that does not overflow a signed 32-bit integer."""

ALIGNED_RECORDS = 2**15
"""How many of a site's records may have the same direction before their sum is clipped."""

MIN_SIGMA = 8.0
"""Below this σ, a sum of discrete Gaussians differs measurably from a discrete Gaussian."""

MAX_ROUNDING_FACTOR = 4 / 3
"""Largest factor by which rounding may increase a record's L2 norm; beyond it the scale is too coarse."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Quantisation:
    """The parameters with which a site encodes its vector and the server decodes the sum."""

    elements: int
    """d: elements of a vector, parameters and metrics together."""

    scale: int
    """S: quantisation steps per unit."""

    largest: int
    """q_max: the largest value of an element before noise, in steps."""

    sensitivity: float
    """D: the L2 sensitivity of the rounded vector to one record, in steps."""

    sigma: float
    """σ of the discrete Gaussian that this site adds to each element, in steps."""

    @classmethod
    def of(
        cls,
        *,
        sites: int,
        elements: int,
        noise_multiplier: float,
        beta: float,
        noisy_sites: int = 1,
        aligned: int = ALIGNED_RECORDS,
    ) -> Quantisation:
        """Choose the quantisation of a round.

        Args:
            sites: Maximum number of sites in the sum (the proposal's ``n_max``); 1 for an unmasked vector.
            elements: d, parameters and metrics together.
            noise_multiplier: z, from ``Cost``.
            beta: β, from ``Cost``.
            noisy_sites: m, the number of sites whose noise is guaranteed to be in the sum; 1 in mode ``local``.
            aligned: Maximum number of parallel unit vectors in a site's sum; 1 for site-level privacy.

        Raises:
            ConfigError: If there are too many sites and parameters for 32-bit integers, or too little noise.
        """
        if min(sites, elements, noisy_sites, aligned) < 1 or noisy_sites > sites or not noise_multiplier > 0:
            raise ValueError(f"cannot quantise {elements} elements for {sites} sites, of which {noisy_sites} add noise")
        max_per_site = MAX_SUM // sites
        scale = int(max_per_site / (aligned + 16 * noise_multiplier))
        sensitivity = _sensitivity(scale, elements, beta)
        if sensitivity > MAX_ROUNDING_FACTOR * scale:
            raise ConfigError(
                f"{sites} sites and {elements} trained parameters are too many for [privacy]: "
                "quantisation would increase the sensitivity too much",
                hint="lower round.cohort, or train fewer parameters",
                code="quantisation_too_coarse",
            )
        sigma = noise_multiplier * sensitivity / math.sqrt(noisy_sites)
        if sigma < MIN_SIGMA:
            raise ConfigError(
                f"each site's noise would be {sigma:.1f} quantisation steps, but {MIN_SIGMA:g} are needed",
                hint="lower privacy.epsilon",
                code="noise_too_small",
            )
        largest = max_per_site - math.ceil(12 * sigma)
        return cls(elements=elements, scale=scale, largest=largest, sensitivity=sensitivity, sigma=sigma)


def _sensitivity(scale: int, elements: int, beta: float) -> float:
    """Return D, which bounds a vector of norm ``scale`` after stochastic rounding, with probability 1 - β."""
    root = math.sqrt(elements)
    likely = scale**2 + elements / 4 + math.sqrt(2 * math.log(1 / beta)) * (scale + root / 2)
    return min(scale + root, math.sqrt(likely))
