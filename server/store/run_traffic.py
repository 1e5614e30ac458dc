"""A run's network traffic to its sites. The gateway counts it by site, so it is copied before sites are deleted."""

from __future__ import annotations

import json

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from server.store.tables import Counter, Run

_KEY = "down_bytes"
"""The copy's key in ``Run.summary``."""


def down_bytes(session: Session, run: Run) -> int | None:
    """Return the traffic of a run; ``None`` if it was not counted, or only for the last of several submissions."""
    if run.lives != 1 or run.suspensions:
        return None
    counted = session.scalar(select(func.sum(Counter.down_bytes)).where(Counter.run_id == (run.flower_run or "none")))
    if counted is None:
        counted = json.loads(run.summary or "{}").get(_KEY)
    return None if counted is None else int(counted)


def keep_with_runs(session: Session) -> None:
    """Store each run's traffic in its summary."""
    for run in session.scalars(select(Run).where(Run.flower_run.in_(select(Counter.run_id)))).all():
        if (counted := down_bytes(session, run)) is not None:
            run.summary = json.dumps(json.loads(run.summary or "{}") | {_KEY: counted})
