"""``LocalUpdate`` and ``Step``, the interface of update post-processing; see ``fl.updates``."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import numpy.typing as npt

from fl.errors import InputError

Vector = npt.NDArray[Any]


class InvalidUpdateError(InputError):
    """An update is invalid: it contains NaN or infinity, or its size differs from the model's."""

    is_public = True


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Carried:
    """What a site of a thin run has kept of its update in the previous round; nothing unless that was aggregated."""

    error_P: Vector | None = None
    num_examples: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class LocalUpdate:
    """The result of a site's local training, as it passes through the steps."""

    vector_P: Vector
    """Local minus global parameters, shape ``(P,)``; float32 unless a step has converted it."""

    num_examples: int
    """The number of training examples."""

    metrics: Mapping[str, float] = dataclasses.field(default_factory=dict)
    """Means over those examples."""

    weight: float = 1.0
    """The update's weight in the sum."""

    clipped: int = 0
    """The number of elements that were clipped."""

    is_norm_clipped: bool = False
    """Whether the update was scaled down to a bound on its norm."""

    tensors: Sequence[tuple[Vector, Vector]] = dataclasses.field(default=(), repr=False, compare=False)
    """Optionally each tensor before and after training, for an encoding that is more precise than float32."""

    keep_error: Callable[[Iterable[Vector]], None] | None = dataclasses.field(default=None, repr=False, compare=False)
    """Called with the consecutive parts of the rounding error, float32, to store it for error feedback."""

    carried: Carried | None = dataclasses.field(default=None, repr=False, compare=False)
    """Set in a thin run, whose encoding adds the error piece by piece."""

    concealed: Sequence[int] = dataclasses.field(default=(), repr=False, kw_only=True)
    """For a masked sum: the positions in the vector that are replaced by random numbers, as their sums then are."""

    concealed_metrics: frozenset[str] = dataclasses.field(default=frozenset(), repr=False, kw_only=True)
    """The same for names of the side vector."""


class Step:
    """A transformation of updates. Subclasses are frozen dataclasses of settings; the defaults change nothing."""

    __slots__ = ()

    def at_site(self, update: LocalUpdate) -> LocalUpdate:
        """Return the transformed update, without modifying the argument.

        Raises:
            InvalidUpdateError: If the update is invalid.
        """
        return update

    def at_server(self, sum_P: Vector, weight: float) -> Vector:
        """Return the transformed sum of the sites' updates.

        Args:
            sum_P: The sum, after ``at_server`` of the later steps.
            weight: The sum of the updates' weights.
        """
        return sum_P


def at_site(steps: Sequence[Step], update: LocalUpdate) -> LocalUpdate:
    """Apply all steps to an update, in order."""
    for step in steps:
        update = step.at_site(update)
    return update


def at_server(steps: Sequence[Step], sum_P: Vector, weight: float) -> Vector:
    """Apply all steps to a sum, in reverse order."""
    for step in reversed(steps):
        sum_P = step.at_server(sum_P, weight)
    return sum_P
