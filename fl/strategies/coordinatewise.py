"""Byzantine-robust strategies that work coordinate-wise: median and trimmed mean.

Both are from Yin, Chen, Kannan, Bartlett: Byzantine-Robust Distributed Learning: Towards Optimal
Statistical Rates, ICML 2018. Like the other robust strategies, they weight all sites equally, because
``num_examples`` is self-reported and a malicious site could inflate it.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Sequence
from typing import Annotated, ClassVar

from fl.config.bounds import Range, check_bounds
from fl.strategies.base import Rule, Scan, Strategy, Update
from fl.strategies.sorting import MiddleMean


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Median(Strategy):
    """The coordinate-wise median of the updates.

    It tolerates fewer than half of the sites being malicious. For an even number, it averages the middle two values.
    """

    name: ClassVar[str] = "median"

    def rule(self, updates: Sequence[Update], scan: Scan) -> Rule:
        """Return the mean of the middle one or two values."""
        return MiddleMean(len(updates), cut=(len(updates) - 1) // 2)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrimmedMean(Strategy):
    """The coordinate-wise mean of the updates without the largest and smallest values.

    Of N updates, ``⌊βN⌋`` values are trimmed at each end, so it tolerates that many malicious sites.
    """

    name: ClassVar[str] = "trimmed_mean"

    trimmed_fraction: Annotated[float, Range(above=0, below=0.5)] = 0.2
    """β, the fraction of the sites that is trimmed at each end; below 0.5."""

    def __post_init__(self) -> None:
        check_bounds(self, "strategy.")

    def minimum_updates(self) -> int:
        """Require enough updates to trim one at each end; with fewer, this would silently be a plain mean."""
        return math.ceil(1 / self.trimmed_fraction - 1e-9)

    def rule(self, updates: Sequence[Update], scan: Scan) -> Rule:
        """Return the mean of the values that remain after trimming."""
        cut = math.floor(self.trimmed_fraction * len(updates) + 1e-9)  # 0.29 of 100 is 29, not 28.999…
        return MiddleMean(len(updates), cut)
