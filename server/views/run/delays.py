"""Detects that a run's current round is delayed: an attempt was abandoned, or it takes far longer than usual."""

from __future__ import annotations

import dataclasses
import statistics

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.config.names import printable
from fl.report.formatting import seconds
from server.scheduler.timing import Timing
from server.store.tables import Round, RoundReply, Run
from server.store.tables.runs import OUTSTANDING
from server.views.open_requests import HISTORY_ROUNDS
from server.views.site.condition import clock

MEDIAN_FACTOR = 3.0
LONGEST_FACTOR = 1.5
"""A slow round also exceeds the longest recent one, because a slow site may be sampled only now and then."""
MIN_EXCESS_S = 120.0
"""Allows for a site's restart."""


@dataclasses.dataclass(frozen=True, slots=True)
class Delay:
    """Why the current round needs attention."""

    condition: str
    """``retrying`` or ``running_slowly``."""
    words: str
    since_s: float


def delay_of(session: Session, now_s: float, run: Run, newest: Round) -> Delay | None:
    """Return the delay of a running run's newest round, if it has one."""
    return _abandoned(now_s, run, newest) or _slow(session, now_s, run, newest)


def _abandoned(now_s: float, run: Run, newest: Round) -> Delay | None:
    is_repeated = newest.state == "abandoned" or (newest.state == "open" and newest.attempts > 1)
    if not is_repeated:
        return None
    for attempt in reversed(Timing.of(run.summary).attempts):
        is_expected = attempt.is_postponed or attempt.is_declined
        if attempt.abandoned and attempt.ended_s and not is_expected:
            what = f"attempt {attempt.number} of round {attempt.round:,}"
            words = f"{what} was abandoned at {clock(attempt.ended_s, now_s)}: {printable(attempt.abandoned)}"
            return Delay("retrying", words, attempt.ended_s)
    return None


def _slow(session: Session, now_s: float, run: Run, newest: Round) -> Delay | None:
    """Compare the open phase with the same phase of earlier rounds. Without any, no duration is unusual."""
    if now_s - newest.opened_s < MIN_EXCESS_S or run.run_file.get("round", {}).get("open_for_s"):
        return None
    of_run = RoundReply.run == run.number
    outstanding = select(RoundReply).where(of_run, RoundReply.round == newest.number, OUTSTANDING)
    asked = session.scalar(outstanding.order_by(RoundReply.number.desc()).limit(1))
    if asked is None:
        return None
    slowest = (
        select(func.max(RoundReply.waited_s))
        .where(of_run, RoundReply.round.between(newest.number - HISTORY_ROUNDS, newest.number - 1))
        .where(RoundReply.phase == asked.phase, RoundReply.outcome == "landed")
        .where(~RoundReply.report.contains('"is_resumed": true', autoescape=True))
        .group_by(RoundReply.round)
    )
    earlier_s = [waited_s for waited_s in session.scalars(slowest) if waited_s is not None]
    if not earlier_s:
        return None
    usual_s = statistics.median(earlier_s)
    limit_s = max(MEDIAN_FACTOR * usual_s, LONGEST_FACTOR * max(earlier_s), usual_s + MIN_EXCESS_S)
    began_s = max(asked.at_s, run.changed_s)  # a pause does not count
    if now_s - began_s < limit_s:
        return None
    what = f"the evaluation of round {newest.number:,}" if asked.phase == "evaluate" else f"round {newest.number:,}"
    words = f"{what} began at {clock(began_s, now_s)} and takes far longer than the usual {seconds(usual_s)}"
    return Delay("running_slowly", words, began_s + limit_s)
