"""The estimated completion time of a running run, which every interface shows. It costs one indexed query."""

from __future__ import annotations

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store.tables import Round, Run
from server.views.forecast.result import parse_stored
from server.views.run.waits import Waits

PACE_ROUNDS = 20
"""The pace is the mean over this many recent rounds."""


def completion_s(session: Session, now_s: float, run: Run, waits: Waits | None = None) -> float | None:
    """Return when a training run is expected to complete, as a Unix time; ``None`` if that is unknown.

    The estimate is the pace of its recent rounds. The stored forecast is used instead until two rounds have been
    committed, and if training windows or budgets make the pace misleading.
    """
    is_suspended = run.state == "queued" and bool(run.wait)
    if not (run.state in ("starting", "running") or is_suspended) or run.category != "training":
        return None
    remaining, stored = run.rounds_wanted - run.rounds_done, parse_stored(run.forecast)
    if remaining <= 0:
        return None
    if stored and stored.depends_on_calendar:
        is_unforeseen = waits is not None and waits.is_held_up and not waits.is_for_hours
        return None if is_unforeseen or (stored.completes_s or 0.0) < now_s else stored.completes_s
    if is_suspended or (waits and waits.is_held_up):
        return None
    # Rounds before the last change of state are separated from the later ones by a pause or a crash.
    query = select(Round.committed_s).where(Round.run == run.number, Round.committed_s >= run.changed_s)
    commits_s = [it or 0.0 for it in session.scalars(query.order_by(Round.number.desc()).limit(PACE_ROUNDS + 1))]
    if len(commits_s) >= 2:
        pace_s = (commits_s[0] - commits_s[-1]) / (len(commits_s) - 1)
        return max(commits_s[0] + pace_s, now_s) + (remaining - 1) * pace_s
    is_current = stored is not None and run.lives <= 1 and (stored.completes_s or 0.0) >= now_s
    return stored.completes_s if stored and is_current else None
