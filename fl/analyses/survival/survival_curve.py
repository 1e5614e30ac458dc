"""One group's Kaplan-Meier curve from its counts, with Greenwood's log-log band and with output control.

Output control merges consecutive grid times into periods with at least ``min_cell`` events. The survival at the end of
a period is exact. All other published figures describe whole periods, so that no smaller count of events follows
from their differences. Small counts of censored rows are published, because the exact survival would reveal them.

Shape letters: T grid times, R published rows.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from fl.analyses.survival.time_grid import TimeGrid
from fl.arrays import F64, I64
from fl.data.people_counts import PERSON
from fl.metrics.distributions import normal_isf

HALF = 0.5 + 1e-12
"""The median is the first time with a survival of at most one half, which a product may miss by rounding."""


@dataclasses.dataclass(frozen=True, slots=True)
class Curve:
    """The publishable part of a curve.

    Attributes:
        rows: The group's rows of the table ``survival``.
        medians: ``median``, ``median_lower`` and ``median_upper``; ``None`` if not reached.
        is_merged: Whether output control merged times.
        median_from: The start of the median's period, if the median is only known to lie within that period.
    """

    rows: list[dict[str, Any]]
    medians: dict[str, float | None]
    is_merged: bool = False
    median_from: float | None = None
    named: dict[int, dict[str, float]] = dataclasses.field(default_factory=dict, kw_only=True)
    """Survival and its band at the named grid indices that output control allows."""
    ends: tuple[int, ...] = dataclasses.field(default=(), kw_only=True)
    """The grid index of each of ``rows``."""


def count_at_risk(leaving: I64) -> I64:
    """Return the number at risk at each time, from the events plus censorings along the last axis."""
    return np.cumsum(leaving[..., ::-1], axis=-1)[..., ::-1]


def estimate_curve(
    events_T: I64,
    censored_T: I64,
    grid: TimeGrid,
    confidence: float,
    min_cell: int,
    *,
    shares: I64 | None = None,
    waiting_T: I64 | int = 0,
    named: Sequence[int] = (),
    variance_T: F64 | None = None,
) -> Curve:
    """Return a group's curve. Its events and its rows must each number 0 or at least ``min_cell``.

    With the ``shares`` of people among its rows and among its events, shape ``(2, T)``, the minimum counts people.
    ``waiting_T`` counts the rows that have yet to enter. Periods end at the ``named`` grid indices where possible.
    ``variance_T`` replaces Greenwood's variance of the log survival.
    """
    remaining_T, min_cell = count_at_risk(events_T + censored_T), max(min_cell, 1)
    at_risk_T = remaining_T - waiting_T
    if not remaining_T[0]:
        return Curve([], dict.fromkeys(("median", "median_lower", "median_upper")))
    if variance_T is None:
        variance_T = greenwood(events_T, at_risk_T)
    survival_T, lower_T, upper_T = _product_limit(events_T, at_risk_T, variance_T, confidence)
    counts_T = events_T if min_cell > 1 else events_T + censored_T
    if shares is not None and min_cell > 1:
        remaining_T, counts_T, min_cell = count_at_risk(shares[0]), shares[1], min_cell * PERSON
    cuts, median = [0, len(counts_T)], int(np.argmax(survival_T <= HALF))
    for index in (*named, median):  # a period ends there, if that leaves no small count
        tried = sorted({*cuts, index + 1})
        if not any(0 < part.sum() < min_cell for part in np.split(counts_T, tried)):
            cuts = tried
    ends = {low + end for low, high in itertools.pairwise(cuts) for end in _period_ends(counts_T[low:high], min_cell)}
    # The curve ends with the last event, or later while enough rows are at risk: the longest follow-up is one row's.
    ends.add(last := max([*ends, int(np.flatnonzero(remaining_T >= min_cell)[-1])]))
    allowed = [index for index in named if index + 1 in cuts and index <= last]
    ends_R = np.array(sorted({*ends, *filter(None, allowed)}))
    starts_R = np.concatenate([[0], ends_R[:-1] + 1])
    events_R, censored_R = np.add.reduceat(events_T, starts_R), np.add.reduceat(censored_T, starts_R)
    rows = [
        {
            "time": grid.time(end),
            "at_risk": at_risk_T[starts_R[row]],
            "events": events_R[row],
            "censored": censored_R[row],
            "survival": survival_T[end],
            "lower": lower_T[end],
            "upper": upper_T[end],
        }
        for row, end in enumerate(ends_R.tolist())
    ]

    def crossing(values_T: F64, *, rounds_down: bool = False) -> float | None:
        """The first time at or below one half, moved to a boundary of its period."""
        if not (is_below := values_T <= HALF).any():
            return None
        row = int(np.searchsorted(ends_R, is_below.argmax()))
        is_spread = events_T[ends_R[row]] < events_R[row]
        return grid.time(int(starts_R[row] if rounds_down and is_spread else ends_R[row]))

    medians = {
        "median": crossing(survival_T),
        "median_lower": crossing(np.where(survival_T == 0, 0.0, lower_T), rounds_down=True),
        "median_upper": crossing(upper_T),
    }
    is_merged = np.flatnonzero(events_T + censored_T).tolist() != sorted(ends)
    median_from = None if median + 1 in cuts else crossing(survival_T, rounds_down=True)
    exact = {it: {"survival": survival_T[it], "lower": lower_T[it], "upper": upper_T[it]} for it in allowed}
    return Curve(rows, medians, is_merged, median_from, named=exact, ends=tuple(ends_R.tolist()))


def greenwood(events: I64, at_risk: I64) -> F64:
    """Return the variance of the log survival of independent rows, for counts with the times on the last axis."""
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.cumsum(np.where(events > 0, events / np.maximum(at_risk, 1) / (at_risk - events), 0.0), axis=-1)


def _product_limit(events_T: I64, at_risk_T: I64, variance_T: F64, confidence: float) -> tuple[F64, F64, F64]:
    """Return the survival and its band. The band is NaN where the survival is 0 or 1, as its variance is undefined."""
    hazard_T = events_T / np.maximum(at_risk_T, 1)
    survival_T = np.cumprod(1 - hazard_T, dtype=np.float64)
    with np.errstate(divide="ignore", invalid="ignore"):
        log_survival_T = np.cumsum(np.log1p(-hazard_T))
        factor_T = np.exp(-normal_isf((1 - confidence) / 2) * np.sqrt(variance_T) / log_survival_T)
    is_defined = (survival_T > 0) & (survival_T < 1)
    lower_T, upper_T = (np.where(is_defined, survival_T**power, math.nan) for power in (factor_T, 1 / factor_T))
    return survival_T, lower_T, upper_T


def _period_ends(counts: I64, minimum: int) -> list[int]:
    """Return the last index of each period with at least ``minimum`` counts. A smaller remainder joins the last one."""
    ends, pending, places = list[int](), 0, np.flatnonzero(counts).tolist()
    for place in places:
        pending += counts[place]
        if pending >= minimum:
            ends.append(place)
            pending = 0
    return ends[:-1] + places[-1:] if ends else []
