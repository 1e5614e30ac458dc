"""Detects that a run's best round was chosen between evaluations at different sites."""

from __future__ import annotations

from fl.journal.best_round import BestRound
from fl.journal.state import RunState
from fl.report import formatting


def caveat(state: RunState, best: BestRound) -> str | None:
    """Describe how the compared evaluations differ; ``None`` if all had the same sites."""
    if best.at != "sites":
        return None
    own_sites = _evaluating_sites(state, best.round)
    lacking: set[str] = set()
    differs = False
    for number, entry in state.rounds.items():
        evaluated = entry.evaluated.get("sites")
        if evaluated and best.metric in evaluated.metrics and (sites := _evaluating_sites(state, number)):
            differs |= sites != own_sites
            lacking |= sites - own_sites
    if not differs or not own_sites:
        return None
    without = f", this one without {formatting.names(sorted(lacking))}" if lacking else ""
    return f"not comparable: the rounds were evaluated at different sites{without}"


def _evaluating_sites(state: RunState, number: int) -> set[str]:
    """Return the sites behind a round's evaluation. Masked and private metrics arrive with the next round's updates."""
    if evaluation := state.rounds[number].evaluation:
        return set(evaluation.landed)
    if (following := state.rounds.get(number + 1)) and following.closed:
        return set(following.closed.survivors)
    return {site for recorded in state.sums.get("evaluation", [])[-1:] for site in recorded.survivors}
