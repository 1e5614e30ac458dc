"""Named parameter sets and cipher suites. ``secagg.profile`` selects a set; its values are not configurable.

``standard`` uses 32-bit integers: 4 bytes per parameter, with an error far below float32's own. ``packed16`` uses
16-bit integers: half the bytes, for up to 128 sites, with a rounding error that training tolerates (docs/secagg).
``thin`` uses 8-bit integers where it can, and selects ``fl.secagg.thin_encoding`` and a download of differences.
``tests_only`` switches to the sparse mask graph at 12 sites with a failure bound of 2**-6, so that tests reach that
code; a site refuses it unless its policy allows it.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.config import unknown
from fl.secagg.errors import RingError

Vector = npt.NDArray[np.uint32] | npt.NDArray[np.uint16] | npt.NDArray[np.uint8]

THIN = "thin"

CANARY = 0x01234567
AES_SUITE = "X25519-Ed25519-HKDFSHA256-AES256GCM-AES256CTR"
CHACHA_SUITE = "X25519-Ed25519-HKDFSHA256-AES256GCM-CHACHA20"
SUITES = (AES_SUITE, CHACHA_SUITE)
"""Cipher suites; they differ in the mask stream only. ChaCha20 is for processors without AES instructions."""

MAX_SITES = 4096
"""Largest cohort. Every site deals shares to every other, so key traffic grows quadratically."""

WIDE_BYTES, WIDE_CLIP = 12, 2.0**40
"""The size and the range of an element in the wide encoding, in every profile."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """One parameter set.

    Attributes:
        name: The name used in configuration files.
        ring_bits: b; the sum is taken modulo ``2**ring_bits``.
        q_min: The smallest ``q_max`` that still represents an update accurately enough.
        canaries: The number of constant check values at the end of the vector.
        sparse_above: Above this many sites the mask graph is sparse.
        graph_bits: The sparse graph fails with probability at most ``2**-graph_bits``.
    """

    name: str
    ring_bits: int
    q_min: int
    canaries: int
    sparse_above: int = 256
    graph_bits: int = 40

    @property
    def dtype(self) -> np.dtype[Any]:
        """The integer type of a vector, little-endian on the wire."""
        return np.dtype(f"<u{self.ring_bits // 8}")

    @property
    def largest(self) -> int:
        """The largest value that the ring holds as a signed integer."""
        return (1 << (self.ring_bits - 1)) - 1

    @property
    def trailer(self) -> int:
        """The number of elements after the parameters: weight, count, canaries."""
        return 2 + self.canaries

    @property
    def max_sites(self) -> int:
        """The largest number of sites whose sum cannot overflow."""
        return min(MAX_SITES, self.largest // self.q_min)

    def q_max(self, n_max: int) -> int:
        """Return the largest quantised value of one site, such that ``n_max`` of them cannot overflow.

        Raises:
            RingError: If that many sites do not fit, naming the limit.
        """
        if n_max > self.max_sites:
            raise RingError(
                f"the round has {n_max} sites, but the profile {self.name} supports at most {self.max_sites}",
                hint='lower round.cohort, or use profile = "standard"',
            )
        return self.largest // n_max

    def check_values(self, count: int) -> tuple[int, ...]:
        """Return the expected trailer after the weight in a sum of ``count`` sites: the count and the canaries."""
        modulus = 2**self.ring_bits
        return (count % modulus, *(CANARY * (1 + k) * count % modulus for k in range(self.canaries)))


PROFILES = {
    profile.name: profile
    for profile in (
        Profile(name="standard", ring_bits=32, q_min=2**16, canaries=1),
        Profile(name="packed16", ring_bits=16, q_min=255, canaries=3),
        Profile(name=THIN, ring_bits=8, q_min=12, canaries=7),
        Profile(name="tests_only", ring_bits=32, q_min=2**16, canaries=1, sparse_above=11, graph_bits=6),
    )
}


def profile_named(name: str) -> Profile:
    """Look up a profile by name.

    Raises:
        ConfigError: If it is unknown; the message suggests the closest name.
    """
    if name not in PROFILES:
        raise unknown("profile", name, PROFILES)
    return PROFILES[name]
