"""An update on its way, and a step that it goes through."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy.typing as npt

from fl.errors import InputError

Vector = npt.NDArray[Any]


class UnfitUpdateError(InputError):
    """An update that a step cannot take: NaN, infinity, another size than the model's."""

    is_public = True


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LocalUpdate:
    """What a site's training made, and what became of it on the way out."""

    vector_P: Vector
    """Local minus global parameters, shape ``(P,)``: float32 until a step makes something else of it."""

    num_examples: int
    """Examples behind it."""

    metrics: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Means over those examples."""

    weight: float = 1.0
    """What it counts in the sum."""

    clipped: int = 0
    """How many elements were cut to their bound."""

    keep_error: Callable[[Vector], None] | None = dataclasses.field(default=None, repr=False, compare=False)
    """Is given what rounding took away, float32, shape ``(P,)``, for the site's next update."""


class Step:
    """One thing that happens to every update: a frozen dataclass of its settings. By itself it changes nothing."""

    __slots__ = ()

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """What leaves the site in place of an update; the one that came is left as it was.

        Raises:
            UnfitUpdateError: If it cannot be taken.
        """
        return update

    def at_server(self, sum_P: Vector, weight: float) -> Vector:
        """What is folded in place of the sum of what left the sites.

        Args:
            sum_P: The sum, or what the steps behind this one made of it.
            weight: The sum of the updates' weights.
        """
        return sum_P


def at_site(steps: Sequence[Step], update: LocalUpdate) -> LocalUpdate:
    """An update after all steps."""
    for step in steps:
        update = step.at_site(update)
    return update


def at_server(steps: Sequence[Step], sum_P: Vector, weight: float) -> Vector:
    """A sum after all steps, from the last to the first."""
    for step in reversed(steps):
        sum_P = step.at_server(sum_P, weight)
    return sum_P
