"""How long each site has needed in a run's earlier rounds, according to the journal."""

from __future__ import annotations

import dataclasses
import statistics
from collections.abc import Iterator

from fl.journal import events
from fl.journal.state import RoundState, RunState
from fl.protocol.time_parts import IS_RESUMED, QUEUED_S

REPLIES = 5
"""How many of a site's latest replies count."""
OVERDUE = "overdue"
"""The failure code of a site that was still working at ``round.deadline_max_s``."""


@dataclasses.dataclass(frozen=True, slots=True)
class History:
    """One site's past."""

    times_s: tuple[float, ...] = ()
    """The durations of its latest requests, without the time in its queue."""
    was_late: bool = False
    """Whether it has since finished a request after the round had closed, so that these times may be outdated."""
    was_overdue: bool = False
    """Whether it has since been cut off at the limit."""


def own_time_s(landed: events.UpdateLanded) -> float | None:
    """Return how long a site took for an update; ``None`` if that was not measured."""
    if landed.late_from or landed.report.get(IS_RESUMED):
        return None
    queued_s = landed.report.get(QUEUED_S)
    return landed.waited_s - queued_s if isinstance(queued_s, float) else landed.waited_s


def of_training(state: RunState, site: str) -> History:
    """Return a site's history of training."""
    return _history(state, site, is_evaluation=False)


def of_evaluation(state: RunState, site: str) -> History:
    """Return a site's history of evaluations. An evaluation may always take as long as training."""
    history = _history(state, site, is_evaluation=True)
    if not history.times_s:
        return history
    return dataclasses.replace(history, times_s=history.times_s + of_training(state, site).times_s)


def usual_s(state: RunState, site: str) -> float | None:
    """Return a site's usual time for training; ``None`` if it has not been timed."""
    times_s = of_training(state, site).times_s
    return statistics.median(times_s) if times_s else None


def _history(state: RunState, site: str, *, is_evaluation: bool) -> History:
    times_s: list[float] = []
    was_late = was_overdue = False
    for entry in _newest_first(state):
        time_s, failure = _evaluation(entry, site) if is_evaluation else _training(entry, site)
        if time_s is not None:
            times_s.append(time_s)
        elif not times_s and not was_overdue:
            was_overdue = failure is not None and failure.code == OVERDUE
            was_late |= site in entry.late and not was_overdue
        if len(times_s) == REPLIES:
            break
    return History(tuple(times_s), was_late, was_overdue)


def _newest_first(state: RunState) -> Iterator[RoundState]:
    for number in range(state.committed_rounds + 1, 0, -1):
        if number in state.rounds:
            yield state.rounds[number]


def _training(entry: RoundState, site: str) -> tuple[float | None, events.ReplyFailed | None]:
    if site in entry.landed:
        return own_time_s(entry.landed[site]), None
    masked_s = next((stage.each_s[site] for stage in entry.stages if site in stage.each_s), None)
    return masked_s, entry.failed.get(site)


def _evaluation(entry: RoundState, site: str) -> tuple[float | None, events.ReplyFailed | None]:
    if entry.evaluation is None:
        return None, None
    landed = entry.evaluation.landed.get(site)
    return landed.waited_s if landed else None, entry.evaluation.failed.get(site)
