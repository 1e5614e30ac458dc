"""Thresholds on metrics, for scenarios, model gates and owners' policies."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from fl.config import check_range, load
from fl.errors import ConfigError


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

    def holds(self, value: float | None) -> bool:
        """Whether a value is finite and within the interval."""
        return value is not None and math.isfinite(value) and Interval.holds(self, value)

    def in_words(self) -> str:
        """Describe the bound, such as ``at least 0.9``."""
        return str(self).replace(" and ", ", ")


def bounds_of(metrics: Mapping[str, Any], table: str) -> dict[str, Bound]:
    """Load the bounds in a configuration table, by metric.

    Raises:
        ConfigError: If an entry is not a valid bound.
    """
    for name, bound in metrics.items():
        if not isinstance(bound, Mapping):
            raise ConfigError(f"{table}.{name} is {bound!r}, must be a table", hint=f"[{table}.{name}]\nat_least = 0.9")
    return {name: load(Bound, bound, table=f"{table}.{name}") for name, bound in metrics.items()}
