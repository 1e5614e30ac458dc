"""Read model of the run queue: each queued run's position and reason. Used by the status, the API and the dashboard."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.report.formatting import plural
from server.scheduler.queue import decayed, order, queue_entries, uses
from server.scheduler.states import ACTIVE
from server.scheduler.stored_wait import wait_of
from server.store.tables import Run
from server.views.page import Visible
from server.views.run.runs import RunRow, run_row
from server.views.run.waits import waits
from server.views.site.condition import clock

CAUSES = ("slot", "scheduled", "training_window", "approval", "sites")
"""Why a run is queued."""
MAX_NAMED_RUNS = 4


@dataclasses.dataclass(frozen=True, slots=True)
class Queued:
    """A run in the queue, in the order in which runs will start."""

    place: int
    """Position from 1; 0 for a run that waits for its start time or for its sites."""
    row: RunRow
    used_site_s: float
    """The project's recent usage in site-seconds, decayed with a half-life of one day."""
    cause: str = "slot"
    """``slot``, ``scheduled``, ``training_window``, ``approval``, or ``sites`` if too few are online."""
    reason: str = ""
    """The cause in words. It names only the runs that the viewer may see."""


def queue(
    session: Session,
    now_s: float,
    *,
    visible: Visible = None,
    weights: Mapping[str, float] | None = None,
    limit: int | None = None,
) -> tuple[Queued, ...]:
    """Return the visible queued runs in start order. Positions also count the runs of other projects.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        visible: Projects whose runs may be seen.
        weights: Each project's fair-share weight (``[control] weights``).
        limit: Maximum number of runs.
    """
    queued = {run.name: run for run in session.scalars(select(Run).where(Run.state == "queued").order_by(Run.number))}
    if not queued:
        return ()
    used = decayed(uses(session, now_s), now_s)
    ordered = [entry.run for entry in order(queue_entries(queued.values()), used, now_s, weights=weights)]
    positions = {name: position for position, name in enumerate(ordered, 1)}
    later = sorted((run for run in queued.values() if run.name not in positions), key=_expected_start_s)
    runs = [run for run in (*map(queued.__getitem__, ordered), *later) if visible is None or run.project in visible]
    waiting, for_slot = waits(session, now_s, runs[:limit]), _slot_reason(session, visible)

    def cause(run: Run) -> str:
        stored = cause_of(run, now_s)
        is_reconnecting = stored == "slot" and run.number in waiting and waiting[run.number].sites
        return "sites" if is_reconnecting else stored

    def reason(run: Run) -> str:
        if wait := waiting.get(run.number):
            return wait.words
        return f"scheduled to start at {clock(run.start_s, now_s)} UTC" if run.start_s > now_s else for_slot

    return tuple(
        Queued(
            positions.get(run.name, 0),
            run_row(run, now_s, waiting.get(run.number)),
            used.get(run.project, 0.0),
            cause(run),
            reason(run),
        )
        for run in runs[:limit]
    )


def cause_of(run: Run, now_s: float) -> str:
    """Return why a queued run is queued, as one of ``CAUSES``."""
    wait = wait_of(run)
    return wait.cause if wait else "scheduled" if run.start_s > now_s else "slot"


def _expected_start_s(run: Run) -> float:
    wait = wait_of(run)
    return (wait.until_s or float("inf")) if wait else run.start_s


def _slot_reason(session: Session, visible: Visible) -> str:
    active = session.execute(select(Run.name, Run.project).where(Run.state.in_(ACTIVE)).order_by(Run.number)).all()
    names = [name for name, project in active if visible is None or project in visible]
    parts = names[:MAX_NAMED_RUNS]
    if more := len(names) - len(parts):
        parts.append(f"{more} more")
    if hidden := len(active) - len(names):
        parts.append(f"{plural(hidden, 'run')} of {'another project' if hidden == 1 else 'other projects'}")
    if not parts:
        return "waiting for the scheduler to start it"
    return f"waiting for a slot; in use by {', '.join(parts[:-1])}{' and ' * (len(parts) > 1)}{parts[-1]}"
