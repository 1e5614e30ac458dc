"""Collects each example's part of an evaluation. These values never leave the site.

Code that evaluates adds to ``current()``, if there is one. Shape letters: N examples.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from fl.arrays import F64, I64

GROUP_KEYS = ("groups", "patients")
"""The keys under which a user's evaluation may return each example's group, such as its patient."""

Values = dict[str, tuple[F64, F64]]
"""By metric, each example's numerator and denominator. Those of a mean have the denominator 1."""


@dataclasses.dataclass(slots=True, kw_only=True)
class Examples:
    """The values of one evaluation, in the order of evaluation."""

    wants_values: bool
    """Whether means and ratios are needed too, which may cost a call for each example."""
    wants_scores: bool = False
    scores: list[tuple[F64, I64]] = dataclasses.field(default_factory=list)
    """If they are wanted, for each batch: the logits and the classes."""
    cells: list[dict[str, I64]] = dataclasses.field(default_factory=list)
    """For each batch: the classes, the predictions, and the score bins of each class."""
    regression: list[tuple[F64, F64]] = dataclasses.field(default_factory=list)
    """For each batch: the predictions and the targets."""
    values: Values = dataclasses.field(default_factory=dict)
    loop_values: Values | None = None
    """The same from the built-in loop, if it has run. ``cells`` and ``regression`` are then in its order too."""
    patients_N: npt.NDArray[Any] | None = None
    """The patients of ``values``, if the user's evaluation has named them."""
    places_N: I64 | None = None
    """Each example's place in the dataset, if a batch sampler has changed the order."""
    is_shuffled: bool = False
    """Whether the order of ``values`` is unknown."""


_current: contextvars.ContextVar[Examples | None] = contextvars.ContextVar("examples", default=None)


def current() -> Examples | None:
    """Return the collection of the running evaluation."""
    return _current.get()


def for_values() -> Examples | None:
    """Return that collection if it wants means and ratios."""
    examples = _current.get()
    return examples if examples and examples.wants_values else None


def mean_of(name: str, values_N: F64) -> float:
    """Return a metric's mean, and collect its values."""
    if examples := for_values():
        examples.values[name] = values_N, np.ones(len(values_N))
    return float(values_N.mean())


@contextlib.contextmanager
def collecting(*, wants_values: bool) -> Iterator[Examples]:
    """Collect the evaluation in the block. A nested block shares the outer one's collection."""
    examples = _current.get() or Examples(wants_values=wants_values)
    token = _current.set(examples)
    try:
        yield examples
    finally:
        _current.reset(token)


@contextlib.contextmanager
def paused() -> Iterator[None]:
    """Keep the block out of the running collection."""
    token = _current.set(None)
    try:
        yield
    finally:
        _current.reset(token)
