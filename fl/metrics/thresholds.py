"""Thresholds on metrics, for scenarios, model gates and owners' policies."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from fl.config import check_range, load
from fl.errors import ConfigError

_ROUNDING = 2.0**-23
"""The relative rounding error of a metric. Networks compute theirs in float32, where 9 / 10 is 0.89999998."""

_MIN_ROWS_FOR_VARIANCE = 10

_MAX_STD_RATIO = 1.25
"""How far a computed ``target_std`` may exceed the standard deviation of the evaluation targets."""

CORRECTED_LOSS = "corrected_loss"
"""The metric that centralised evaluation adds if ``target_std`` is inflated."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Interval:
    """A closed interval; an end that is not set is unbounded."""

    at_least: float | None = None
    """Lowest value."""

    at_most: float | None = None
    """Highest value."""

    def holds(self, value: float) -> bool:
        """Whether a value is within the interval; NaN fails any bound that is set."""
        return (self.at_least is None or value >= self.at_least) and (self.at_most is None or value <= self.at_most)

    def __str__(self) -> str:
        ends = (("at least", self.at_least), ("at most", self.at_most))
        return " and ".join(f"{name} {end:g}" for name, end in ends if end is not None)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Bound(Interval):
    """An interval that gates a model: it has at least one end, and its ends and values must be finite."""

    def __post_init__(self) -> None:
        check_range("at_least", self.at_least)
        check_range("at_most", self.at_most)
        if self.at_least is None and self.at_most is None:
            raise ConfigError("a metric has neither at_least nor at_most", hint="at_least = 0.9")

    def holds(self, value: float | None, *, magnitude: float = 0.0) -> bool:
        """Whether a value is finite, and within the interval or equal to an end up to rounding.

        For a difference, ``magnitude`` is the size of its operands, which determines the rounding error.
        """
        if value is None or not math.isfinite(value):
            return False
        error = _ROUNDING * max(abs(value), magnitude)
        # A tiny end, as in at_least = 1e-9, asks for more than 0.
        ends = (end for end in (self.at_least, self.at_most) if end is not None)
        return Interval.holds(self, value) or any(abs(value - end) <= min(error, abs(end) / 2 or error) for end in ends)

    def in_words(self) -> str:
        """Describe the bound, such as ``at least 0.9``."""
        return str(self).replace(" and ", ", ")


def loss_correction(metrics: Mapping[str, float | None], rows: int, *, max_ratio: float = _MAX_STD_RATIO) -> float:
    """Return the factor that corrects a regression's loss for an inflated ``target_std``; usually 1.

    The loss is the mean squared error over ``target_std`` squared, so outliers in the training targets make any model
    look good. If ``target_std`` exceeds ``max_ratio`` times the standard deviation of the evaluation targets, that
    becomes the unit instead, and the loss is 1 - R².
    """
    loss, r2 = metrics.get("loss"), metrics.get("r2")
    if not loss or not r2 or rows < _MIN_ROWS_FOR_VARIANCE:  # equal targets have an R² of 0
        return 1.0
    factor = (1 - r2) / loss
    return factor if factor > max_ratio**2 else 1.0


def bounds_of(metrics: Mapping[str, Any], table: str) -> dict[str, Bound]:
    """Load the bounds in a configuration table, by metric.

    Raises:
        ConfigError: If an entry is not a valid bound.
    """
    for name, bound in metrics.items():
        if not isinstance(bound, Mapping):
            raise ConfigError(f"{table}.{name} is {bound!r}, must be a table", hint=f"[{table}.{name}]\nat_least = 0.9")
    return {name: load(Bound, bound, table=f"{table}.{name}") for name, bound in metrics.items()}
