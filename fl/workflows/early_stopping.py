"""Decides from the journal whether ``evaluation.patience`` has run out."""

from __future__ import annotations

from fl.journal import events
from fl.journal.best_round import BestRound, best_round, value_of
from fl.journal.state import RunState
from fl.metrics import direction_of, pooled, selection
from fl.runfile import RunConfig


def decide(config: RunConfig, state: RunState) -> events.StoppedEarly | None:
    """Return the event that makes the latest committed round the last, if the run should stop.

    With secure aggregation or differential privacy, an evaluation may arrive with the next round's updates. An
    open round may have brought one already, so it is finished first, and a resumed run stops where any other would.
    """
    evaluation = config.evaluation
    number = state.committed_rounds
    following = state.rounds.get(number + 1)
    if not evaluation.patience or number >= config.run.rounds or (following and following.opened):
        return None
    best = best_round(state, evaluation.best_by, directions=evaluation.directions)
    if best is None or _without_improvement(config, state, best) < evaluation.patience:
        return None
    return events.StoppedEarly(round=number, metric=best.metric, at=best.at, patience=evaluation.patience)


def may_stop_next(config: RunConfig, state: RunState) -> bool:
    """Return whether one more evaluation could use up the patience."""
    evaluation = config.evaluation
    if not evaluation.patience:
        return False
    best = best_round(state, evaluation.best_by, directions=evaluation.directions)
    return best is not None and _without_improvement(config, state, best) + 1 >= evaluation.patience


def _without_improvement(config: RunConfig, state: RunState, best: BestRound) -> int:
    """Count the evaluations since the last record of the best round's metric."""
    metric = config.evaluation.best_by or best.metric
    sign = 1 if direction_of(metric, config.evaluation.directions) == "higher" else -1
    evaluations = (entry.evaluated[best.at] for _, entry in sorted(state.rounds.items()) if best.at in entry.evaluated)
    return selection.without_improvement(
        sign * value_of(metric, it.metrics)
        for it in evaluations
        if it.undefined.get(metric) not in pooled.WITHHELD_CAUSES
    )
