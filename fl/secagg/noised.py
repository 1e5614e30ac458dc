"""A private round in the ring of a masked sum: each site's vector as integers, with its share of the noise."""

from __future__ import annotations

import dataclasses
from functools import partial

import numpy as np

from fl.arrays import F32
from fl.privacy import noise
from fl.privacy.grid import Grid
from fl.privacy.terms import Terms
from fl.secagg.ciphers import cipher, fill
from fl.secagg.parameters import Thresholds
from fl.secagg.profiles import AES_SUITE
from fl.updates import LocalUpdate, Step, UnfitUpdateError
from fl.updates.base import Vector


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Noise(Step):
    """Rounds a sum over records to the round's grid, and adds noise. Every site counts the same."""

    grid: Grid
    """The round's."""

    behind: int = 0
    """How many elements the vector has behind them, for whoever sends it to fill."""

    key: bytes | None = dataclasses.field(default=None, repr=False)
    """32 secret random bytes for the noise of one vector; at the site."""

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """The sum as integers, shape ``(d + behind,)``.

        Raises:
            UnfitUpdateError: If it has another size than the round's.
        """
        if update.vector_P.shape != (self.grid.elements,):
            raise UnfitUpdateError(f"the sum has {update.vector_P.size} elements, the round {self.grid.elements}")
        sent = np.zeros(self.grid.elements + self.behind, np.uint32)
        sent[: self.grid.elements] = noised(update.vector_P, self.grid, self.key or b"")
        return dataclasses.replace(update, vector_P=sent, weight=1.0, clipped=0)

    def at_server(self, sum_P: Vector, weight: float) -> F32:
        """The sum over all sites' records, with its noise."""
        return noise.decode(sum_P[: self.grid.elements], self.grid)


def noised(vector: Vector, grid: Grid, key: bytes) -> noise.U32:
    """A site's vector as integers with noise, which hangs on a key of 32 secret bytes that is used once."""
    stream = cipher(key, 0, AES_SUITE, length_bytes=noise.keystream_bytes(grid.elements))
    return noise.encode(vector, grid, partial(fill, stream))


def noisy_sites(terms: Terms, limits: Thresholds) -> int:
    """How many sites' noise is in every sum of a session: all but the dropouts, and those that may add none.

    Example:
        >>> from fl.secagg.parameters import thresholds
        >>> terms = Terms(epsilon=4.0, delta=1e-5, answers=63, mode="distributed", clip=0.5, limits={})
        >>> noisy_sites(terms, thresholds(10, most_dropouts=terms.max_dropouts))
        6
    """
    return limits.honest_survivors if terms.mode == "distributed" else 1
