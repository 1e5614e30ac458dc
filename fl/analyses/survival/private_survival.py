"""Derives survival curves from a histogram with differential privacy. All of it is post-processing.

Shape letters: G groups, T grid times, P numbers of an answer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np

from fl.analyses.estimates import Estimates
from fl.analyses.survival.survival_curve import HALF
from fl.analyses.survival.time_grid import TimeGrid
from fl.arrays import F64, I64
from fl.errors import RunError
from fl.privacy.noise import MAX_NORM
from fl.queries.noised import SIGNIFICANT_SIGMAS, UNIT

AT_RISK_SIGMAS = 4.0
"""A curve ends when the number at risk falls below this many standard deviations of its noise."""


def estimate_curves(title: str, grid: TimeGrid, names: Sequence[str], sum_P: I64, noise: float) -> Estimates:
    """Return the curves from the sum of ``kaplan_meier.NoisedSurvival``, given its standard deviation ``noise``.

    Negative counts are kept until the end, because setting them to 0 would add events to every empty cell.

    Raises:
        RunError: If no group has clearly more rows than noise.
    """
    counts = sum_P[1:] / UNIT / MAX_NORM
    censored_GT, events_GT = counts.reshape(grid.shape)
    threshold_T = np.maximum(AT_RISK_SIGMAS * noise * np.sqrt(2 * np.arange(grid.shape[2], 0, -1)), 0.5)
    blank = sum_P[0] - max(counts.sum(), 0)
    invalid = round(blank) if blank > SIGNIFICANT_SIGMAS * noise * math.sqrt(grid.size) else 0
    survival, groups, notes, errors = [], [], [], []
    for name, events_T, censored_T in zip(names, events_GT, censored_GT, strict=True):
        rows, error = _curve(grid, events_T, censored_T, threshold_T, noise)
        survival += [{"group": name} | row for row in rows]
        median = next((row["time"] for row in rows if row["survival"] <= HALF), None)
        size, events = (rows[0]["at_risk"], sum(row["events"] for row in rows)) if rows else (None, None)
        medians = {"median": median, "median_lower": None, "median_upper": None}
        groups.append({"group": name, "rows": size, "events": events} | medians)
        errors.append(error)
        if not rows:
            notes.append(f"The group {name} has no curve, because its rows cannot be distinguished from noise.")
    if not survival and invalid > sum_P[0] / 2:
        raise RunError(
            "most rows have a missing or invalid time, event or group, or a group that task.categories does not list",
            hint="each site's owner can find them with fl data inspect",
        )
    if not survival:
        raise RunError(
            f"the noise hides the rows: each of the {grid.size:,} counts has a standard deviation of {noise:.3g}",
            hint="raise task.step or privacy.epsilon, or lower task.until; this run's budget is spent",
        )
    notes += [
        "Rows with a missing or invalid value are in the number of rows, but in no curve. "
        + (f"There are about {invalid:,} of them." if invalid else "The noise hides whether there are any."),
        f"Each count of an interval has noise with a standard deviation of {noise:.3g}, which changes the survival by "
        f"up to about {max(errors):.2g} (one standard deviation). Counts and curves are then "
        "made monotone. A curve and its count of events end where the number at risk is too uncertain.",
        "There are no confidence bands or tests, because Greenwood's formula and the log-rank test ignore the noise.",
    ]
    return Estimates(
        title=title,
        tables={"survival": survival, "groups": groups},
        summary={"events": sum(group["events"] or 0 for group in groups), "noise_per_count": noise},
        notes=notes,
    )


def _curve(
    grid: TimeGrid, events_T: F64, censored_T: F64, threshold_T: F64, noise: float
) -> tuple[list[dict[str, Any]], float]:
    """Return a group's rows of the table ``survival``, and the approximate noise of its last value."""
    at_risk_T = np.cumsum((events_T + censored_T)[::-1])[::-1]
    length = int(np.argmin(np.append(at_risk_T > threshold_T, False)))
    if not length:
        return [], 0.0
    at_risk_T, events_T = at_risk_T[:length], events_T[:length]
    survival_T = np.clip(_decreasing(np.cumprod(1 - np.minimum(events_T / at_risk_T, 1))), 0, 1)
    # Whole numbers that agree with each other: the rows at risk fall by the events and the censorings.
    size = round(at_risk_T[0])
    had_event_T = np.clip(np.rint(-_decreasing(-np.cumsum(events_T))), 0, size)
    censored_by_T = np.clip(np.rint(-_decreasing(-np.cumsum(censored_T[:length]))), 0, size - had_event_T[-1])
    events, censored = (np.diff(so_far, prepend=0).astype(int) for so_far in (had_event_T, censored_by_T))
    at_risk = size - np.cumsum(events + censored) + events + censored
    rows = [
        {"time": grid.time(index), "at_risk": at_risk[index], "events": events[index], "censored": censored[index]}
        | {"survival": survival_T[index], "lower": None, "upper": None}
        for index in range(length)
    ]
    return rows, noise * float((np.append(1.0, survival_T[:-1]) * np.sqrt(np.cumsum(at_risk_T**-2))).max())


def _decreasing(values_T: F64) -> F64:
    """Return the closest sequence that does not increase: isotonic regression, by pooling adjacent violators."""
    means, sizes = list[float](), list[int]()
    for value in values_T.tolist():
        mean, size = value, 1
        while means and means[-1] < mean:
            mean = (means.pop() * sizes[-1] + mean * size) / (sizes[-1] + size)
            size += sizes.pop()
        means.append(mean)
        sizes.append(size)
    return np.repeat(means, sizes)
