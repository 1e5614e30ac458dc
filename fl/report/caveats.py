"""Finds what qualifies a training run's metrics: often absent sites, a best round that is in doubt, and divergence.

``summarise`` stores these in the run's summary, from which the report, the dashboard and ``fl run show`` read them.
The centre calls it with released rounds (``RunState.release_round``), so use only what those keep.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Any

from fl.metrics import declared_directions, direction_of, loss_name, main_metric
from fl.report.concern import Concern
from fl.report.formatting import PLACES, labelled, metric, names, plural

if TYPE_CHECKING:
    from fl.journal.state import RunState
    from fl.report.best_round import BestRound

DEGRADATION_THRESHOLD = 0.05
"""A note is shown if the last evaluation is worse than the best round's by more than this fraction."""

_PLACES = tuple(reversed(PLACES))
"""Metric sources in order of preference: evaluations first, then training."""

_Metrics = Mapping[str, Mapping[int, Mapping[str, float]]]
"""By place, round and name."""


def caveats(
    state: RunState, config: Mapping[str, Any], best: BestRound | None, missing: Collection[str]
) -> Iterator[Concern]:
    """Yield a run's caveats. The ``missing`` sites have a warning of their own."""
    yield from _often_absent(state, missing)
    if best and best.caveat:
        yield Concern(
            level="warning",
            what=f"The best round, {best.round}, may not have the best model",
            why=f"its {best.metric} is {best.caveat}",
            do="Before you choose a model, evaluate the candidates at the same sites",
        )
    metrics = _metrics(state)
    if divergence := _divergence(metrics, is_app=state.is_app):
        yield divergence
    elif not (best and best.caveat):  # otherwise the curve may only show which sites evaluated
        yield from _degradation(metrics, config, best, is_app=state.is_app)


def _often_absent(state: RunState, missing: Collection[str]) -> Iterator[Concern]:
    rounds = state.training if state.training.selected else state.queries
    often = sorted(
        site
        for site, num_missed in rounds.num_missed.items()
        if site not in missing and 2 * num_missed >= rounds.num_asked[site] > 1
    )
    if often:
        yield Concern(
            level="warning",
            what=f"{plural(len(often), 'site')} missed half of their rounds or more: {names(often)}",
            why="; ".join(sorted({rounds.last_reasons[site] for site in often})[:3]),
            do="The model is biased towards the other sites. Fix the cause before the next run",
        )


def _metrics(state: RunState) -> _Metrics:
    found: dict[str, dict[int, Mapping[str, float]]] = {place: {} for place in _PLACES}
    for number, entry in state.rounds.items():
        if not number:  # the initial model
            continue
        if entry.committed:
            found["training"][number] = entry.committed.metrics
        for place, evaluated in entry.evaluated.items():
            found[place][number] = evaluated.metrics
    return found


def _divergence(metrics: _Metrics, *, is_app: bool) -> Concern | None:
    """Return the error of a run whose newest loss is not finite."""
    newest = []
    for place, by_round in metrics.items():
        reported = {name for values in by_round.values() for name in values}
        name = main_metric("loss", reported) if is_app else loss_name(reported)
        if name and (numbers := [number for number, values in by_round.items() if name in values]):
            newest.append((max(numbers), place, by_round[max(numbers)][name]))
    number, place, loss = max(newest, key=lambda found: found[0], default=(0, "training", 0.0))
    if math.isfinite(loss):
        return None
    rate = "the learning rate" if is_app else "training.learning_rate"
    return Concern(
        level="error",
        what=f"The {labelled('loss', is_training=place == 'training')} of round {number} is not finite",
        why="training diverged",
        do=f"Lower {rate} in the next run, and check the sites' data",
    )


def _degradation(
    metrics: _Metrics, config: Mapping[str, Any], best: BestRound | None, *, is_app: bool
) -> Iterator[Concern]:
    name = best.metric if best else "loss"
    # Use a single source, because training loss and evaluation loss are not comparable.
    for place in sorted(_PLACES, key=lambda place: not (best and best.where == place)):
        curve = {
            number: values[name]
            for number, values in sorted(metrics[place].items())
            if math.isfinite(values.get(name, math.nan))
        }
        if curve:
            break
    else:
        return
    is_higher = direction_of(name, declared_directions(config)) == "higher"
    choose = max if is_higher else min
    last = max(curve)
    number = choose(reversed(curve), key=curve.__getitem__)
    if abs(curve[last] - curve[number]) <= DEGRADATION_THRESHOLD * abs(curve[number]):
        return
    rate = "learning rate" if is_app else "training.learning_rate"
    do = f"Later rounds made the model worse. Try fewer rounds or a lower {rate}"
    if best and best.round == number and best.kept:
        do += f". That round's model is {best.model} in the journal"
    elif best and best.round == number:
        do += f". That model was not kept; {best.how_to_keep}"
    extreme = "highest" if is_higher else "lowest"
    yield Concern(
        level="note",
        what=f"The {labelled(name, is_training=place == 'training')} was {extreme} in round {number}",
        why=f"it was {metric(name, curve[number])} then and is {metric(name, curve[last])} after round {last}",
        do=do,
    )
