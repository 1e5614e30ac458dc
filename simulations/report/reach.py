"""Compute the cost to reach a target metric value (rounds, traffic, simulated time, energy) for the reports."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from functools import partial

from fl.report.facts import Place
from simulations.report.trial import Point, Trial, badness, directions_of
from simulations.report.variants import Stat, Variant

THRESHOLDS = (0.8, 0.9, 0.95)
"""Accuracy targets that are reported whenever a run reaches them."""


@dataclasses.dataclass(frozen=True, slots=True)
class Reached:
    """The cost to reach a target, over the seeds that reached it.

    Attributes:
        target: The metric value.
        count: Number of seeds that reached it.
        rounds: Number of rounds.
        size_bytes: Training traffic in both directions.
        at_s: Simulated seconds; ``None`` without simulated time.
        energy_j: Energy used for training.
    """

    target: float
    count: int
    rounds: Stat | None
    size_bytes: Stat | None
    at_s: Stat | None
    energy_j: Stat | None


def first(trial: Trial, place: Place, metric: str, target: float) -> Point | None:
    """Return the first measured round that reaches a target."""
    rank = partial(badness, metric, directions=trial.directions)
    goal = rank(target)
    return next((point for point, value in trial.curve(place, metric) if rank(value) <= goal), None)


def best(trial: Trial, place: Place, metric: str) -> float | None:
    """The best value of any round; ``None`` if there is none."""
    return min(
        (value for _, value in trial.curve(place, metric)),
        key=partial(badness, metric, directions=trial.directions),
        default=None,
    )


def best_common(trials: Sequence[Trial], place: Place, metric: str) -> float | None:
    """Return the best value that was reached by every run that measured the metric."""
    values = [value for trial in trials if (value := best(trial, place, metric)) is not None]
    return max(values, key=partial(badness, metric, directions=directions_of(trials)), default=None)


def reached(variant: Variant, place: Place, metric: str, target: float) -> Reached:
    """Return a variant's cost to reach a target."""
    found = [(trial, point) for trial in variant.trials if (point := first(trial, place, metric, target)) is not None]
    points = [point for _, point in found]
    return Reached(
        target=target,
        count=len(points),
        rounds=Stat.of(point.round for point in points),
        size_bytes=Stat.of(point.size_bytes for point in points),
        at_s=Stat.of(point.at_s for trial, point in found if trial.is_timed),
        energy_j=Stat.of(point.energy_j for point in points),
    )
