"""Read model of the run queue, in the scheduler's fair-share order. Used by the API and the dashboard."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.scheduler.queue import decayed, order, queue_entries, uses
from server.store.tables import Run
from server.views.page import Visible
from server.views.runs import RunRow, run_row


@dataclasses.dataclass(frozen=True, slots=True)
class Queued:
    """A run in the queue, in the order in which runs will start."""

    place: int
    """Position from 1; 0 for a run whose start time is in the future."""
    row: RunRow
    used_site_s: float
    """The project's recent usage in site-seconds, decayed with a half-life of one day."""


def queue(
    session: Session, now_s: float, *, visible: Visible = None, weights: Mapping[str, float] | None = None
) -> tuple[Queued, ...]:
    """Return the visible queued runs in start order. Positions also count the runs of other projects.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        visible: Projects whose runs may be seen.
        weights: Each project's fair-share weight (``[control] weights``).
    """
    waiting = {run.name: run for run in session.scalars(select(Run).where(Run.state == "queued"))}
    used = decayed(uses(session, now_s), now_s)
    ordered = [entry.run for entry in order(queue_entries(waiting.values()), used, now_s, weights=weights)]
    positions = {name: position for position, name in enumerate(ordered, 1)}
    scheduled = sorted((run for run in waiting.values() if run.name not in positions), key=lambda run: run.start_s)
    return tuple(
        Queued(positions.get(run.name, 0), run_row(run, now_s), used.get(run.project, 0.0))
        for run in (*(waiting[name] for name in ordered), *scheduled)
        if visible is None or run.project in visible
    )
