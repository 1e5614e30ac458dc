"""Selects a run's best round by an evaluation metric, for reports and for ``journal.keep_best``."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping

from fl.journal.state import RunState
from fl.metrics import is_better_higher, main_metric


@dataclasses.dataclass(frozen=True, slots=True)
class BestRound:
    """The best round and its metric value."""

    round: int
    metric: str
    value: float
    at: str
    """Where the value was measured: ``sites`` or ``centre``."""


def best_round(
    state: RunState, metric: str | None = None, *, directions: Mapping[str, str] | None = None
) -> BestRound | None:
    """Return the evaluated round with the best value of a metric, by default the loss. Ties go to the later round.

    The sites' evaluation decides if there is one, so that the centre's data remains an independent test set. A
    Flower app names its own metrics, so its default is whichever loss or accuracy it reports.
    """
    rounds = {number: entry for number, entry in state.rounds.items() if number or not state.is_app}
    if state.is_app and not metric:
        names = {name for entry in rounds.values() for event in entry.evaluated.values() for name in event.metrics}
        metric = main_metric("loss", names) or main_metric("accuracy", names)
    metric = metric or "loss"
    sign = 1 if is_better_higher(metric, directions=directions) else -1
    for at in ("sites", "centre"):
        values = (
            (entry.evaluated[at].metrics.get(metric, math.nan), number)
            for number, entry in rounds.items()
            if at in entry.evaluated
        )
        if finite := [(sign * value, number) for value, number in values if math.isfinite(value)]:
            value, number = max(finite)
            return BestRound(number, metric, sign * value, at)
    return None
