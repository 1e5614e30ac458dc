"""Weights a site's update by its number of examples, before it is quantised for a masked sum."""

from __future__ import annotations

import dataclasses
import math

from fl.updates.base import LocalUpdate, Step

WEIGHT_UNIT = 2**32
"""A site's weight, in (0, 1], is a multiple of ``1 / WEIGHT_UNIT``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Weigh(Step):
    """Sets an update's weight to ``min(num_examples / cap, 1)``, or to 1 if ``cap`` is 0."""

    cap: int

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """Return the update with its weight set."""
        return dataclasses.replace(update, weight=site_weight(update.num_examples, self.cap))


def site_weight(num_examples: int, cap: int) -> float:
    """Return a site's weight, rounded up to a multiple of ``1 / WEIGHT_UNIT``."""
    if not cap:
        return 1.0
    return math.ceil(min(num_examples, cap) / cap * WEIGHT_UNIT) / WEIGHT_UNIT


def rounded_up(num_examples: int) -> int:
    """Return a site's part of the count of rows: a power of two, so that two counts do not reveal a site's size."""
    return 1 << (num_examples - 1).bit_length() if num_examples > 0 else 0
