"""Detects that a run's best round was chosen between evaluations at different sites."""

from __future__ import annotations

from fl.journal.best_round import BestRound
from fl.journal.state import RunState
from fl.metrics import reported_name
from fl.report import formatting


def caveat(state: RunState, best: BestRound) -> str | None:
    """Describe how the compared evaluations differ; ``None`` if all had the same sites."""
    if best.at != "sites":
        return None
    own_sites = state.evaluating_sites(best.round)
    lacking: set[str] = set()
    differs = False
    compared = None
    for number, entry in state.rounds.items():
        if compared is not None and entry.evaluating_sites is compared:  # released rounds share equal sites
            continue
        names = entry.evaluated["sites"].metrics if "sites" in entry.evaluated else {}
        if reported_name(best.metric, names) in names and (sites := state.evaluating_sites(number)):
            compared = entry.evaluating_sites
            differs |= sites != own_sites
            lacking |= sites - own_sites
    if not differs or not own_sites:
        return None
    without = f", this one without {formatting.names(sorted(lacking))}" if lacking else ""
    return f"not comparable: the rounds were evaluated at different sites{without}"
