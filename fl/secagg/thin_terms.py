"""The part of a proposal that the profile ``thin`` adds; see ``docs/design/thin-transfers.md``.

A site's *weight* here is in examples: their number up to the cap, or 1 without a cap. Its *share* is that weight
divided by ``total``.
"""

from __future__ import annotations

import dataclasses
from typing import Annotated

from fl.config import check_range
from fl.config.bounds import Range, check_bounds

MIN_RANGE, MAX_RANGE = 1e-30, 1e30

SHARED_STEPS = 117
"""The steps of the one-byte ring that are divided by share. Each of ten sites gets one more, which makes 127."""

ENOUGH_STEPS = 4
"""A site with fewer steps in the one-byte ring hardly hides the updates of the others."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ThinTerms:
    """How the sites of a thin run encode their updates in one round."""

    total: Annotated[int, Range(at_least=1, below=2**53)]
    """The expected sum of the sites' weights. In the one-byte ring it is an upper bound."""

    seed: Annotated[int, Range(at_least=0, below=2**64)] = 0
    """Selects the rotation."""

    ranges: tuple[float, ...] | None = None
    """For each piece, the largest rotated value that is sent. ``None`` if the round is not rotated."""

    def __post_init__(self) -> None:
        check_bounds(self)
        for value in self.ranges or ():
            check_range("ranges", value, at_least=MIN_RANGE, at_most=MAX_RANGE)

    def steps_of(self, weight: int) -> int:
        """Return the largest integer that a site may send in the one-byte ring."""
        return 1 + SHARED_STEPS * min(weight, self.total) // self.total


def weight_of(num_examples: int, cap: int) -> int:
    """Return a site's weight in examples."""
    return min(num_examples, cap) if cap else 1
