"""Selects a run's best round by an evaluation metric, for reports and for ``journal.keep_best``."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping
from typing import Any

from fl.journal.state import RunState
from fl.metrics import Metrics, direction_of, loss_name, main_metric, reported_name, selection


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
    Flower app names its own metrics, so its default is whichever loss or accuracy it reports. A metric without a
    known direction has no best round.
    """
    rounds = {number: entry for number, entry in state.rounds.items() if number or not state.is_app}
    if state.is_app and not metric:
        names = {name for entry in rounds.values() for event in entry.evaluated.values() for name in event.metrics}
        ranked = [name for name in names if direction_of(name)]
        metric = main_metric("loss", ranked) or main_metric("accuracy", ranked)
    at_sites = (entry.evaluated["sites"].metrics for entry in rounds.values() if "sites" in entry.evaluated)
    metric = metric or loss_name({name for metrics in at_sites for name in metrics})
    if not (direction := direction_of(metric, directions)):
        return None
    sign = 1 if direction == "higher" else -1
    for at in ("sites", "centre"):
        numbers = [number for number, entry in sorted(rounds.items()) if at in entry.evaluated]
        values = [sign * value_of(metric, rounds[number].evaluated[at].metrics) for number in numbers]
        if (index := selection.best_index(values)) is not None:
            number = numbers[index]
            metrics = rounds[number].evaluated[at].metrics
            name = metric if metric in metrics else reported_name(metric, metrics)
            return BestRound(number, name, metrics[name], at)
    return None


def chosen_round(state: RunState, config: Mapping[str, Any]) -> BestRound | None:
    """Return the best round if its model is the run's result: with a final test or early stopping.

    Otherwise the result is the last model, which the data of its figures has not selected. So it is in a private run,
    where the ε of an earlier model does not cover its choice.
    """
    evaluation = config.get("evaluation") or {}
    is_selected = (evaluation.get("final_test") or evaluation.get("patience")) and config.get("privacy") is None
    if not (is_selected and config["journal"].get("keep_best")):
        return None
    return best_round(state, evaluation.get("best_by"), directions=evaluation.get("directions"))


def described_round(state: RunState, config: Mapping[str, Any]) -> int:
    """Return the round whose model is the run's result, and which the steps after the last round describe."""
    if state.evidence:
        return state.evidence.round
    chosen = chosen_round(state, config)
    return chosen.round if chosen else state.committed_rounds


def value_of(metric: str, metrics: Metrics) -> float:
    """Return the value that ``best_by`` names, which may be a mean of sites or approximate; NaN if it is absent."""
    return metrics.get(reported_name(metric, metrics), math.nan)
