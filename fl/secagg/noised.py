"""Distributed differential privacy in a masked sum: the step that quantises a site's vector and adds its noise."""

from __future__ import annotations

import dataclasses
from functools import partial

import numpy as np

from fl.arrays import F32
from fl.privacy import noise
from fl.privacy.quantisation import Quantisation
from fl.privacy.terms import Terms
from fl.secagg.ciphers import cipher, fill
from fl.secagg.parameters import Thresholds
from fl.secagg.profiles import AES_SUITE
from fl.updates import InvalidUpdateError, LocalUpdate, Step
from fl.updates.base import Vector


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Noise(Step):
    """Quantises a sum over records, and adds noise. All sites have the same weight."""

    grid: Quantisation
    """The round's quantisation."""

    behind: int = 0
    """Extra elements to reserve at the end of the vector, for the sender to fill."""

    key: bytes | None = dataclasses.field(default=None, repr=False)
    """At a site: 32 secret random bytes for the noise of one vector."""

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """Return the noised sum as integers, shape ``(d + behind,)``.

        Raises:
            InvalidUpdateError: If it has the wrong size.
        """
        if update.vector_P.shape != (self.grid.elements,):
            raise InvalidUpdateError(f"the sum has {update.vector_P.size} elements, expected {self.grid.elements}")
        sent = np.zeros(self.grid.elements + self.behind, np.uint32)
        sent[: self.grid.elements] = noised(update.vector_P, self.grid, self.key or b"")
        return dataclasses.replace(update, vector_P=sent, weight=1.0, clipped=0)

    def at_server(self, sum_P: Vector, weight: float) -> F32:
        """Return the noised sum over all sites' records."""
        return noise.decode(sum_P[: self.grid.elements], self.grid)


def noised(vector: Vector, grid: Quantisation, key: bytes) -> noise.U32:
    """Quantise a site's vector and add noise generated from ``key``, 32 secret bytes that are used only once."""
    stream = cipher(key, 0, AES_SUITE, length_bytes=noise.keystream_bytes(grid.elements))
    return noise.encode(vector, grid, partial(fill, stream))


def noisy_sites(terms: Terms, limits: Thresholds) -> int:
    """Return how many sites' noise is guaranteed to be in a sum: all except dropouts and possibly corrupt sites.

    Example:
        >>> from fl.secagg.parameters import thresholds
        >>> terms = Terms(epsilon=4.0, delta=1e-5, answers=63, mode="distributed", clip=0.5, limits={})
        >>> noisy_sites(terms, thresholds(10, most_dropouts=terms.max_dropouts))
        6
    """
    return limits.honest_survivors if terms.mode == "distributed" else 1
