"""The runs for which sites keep work: those that continue by themselves, and those that an operator can resume."""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import select

from server.store import Store
from server.store.tables import Run

STATES = ("queued", "starting", "running", "interrupted")
RESUMABLE_STATES = ("pausing", "paused", "stopping", "stopped", "failed")


def flower_run_ids(store: Store) -> dict[str, int]:
    """Return the current Flower run id, or 0, of each continuing run by name; raises ``StorageError``."""
    with store.read() as session:
        rows = session.execute(select(Run.name, Run.state, Run.flower_run).where(Run.state.in_(STATES)))
        # A run that has returned to the queue still has the id of its last Flower run.
        return {name: 0 if state == "queued" else int(flower_run or 0) for name, state, flower_run in rows}


def resumable(store: Store, names: Collection[str]) -> set[str]:
    """Return those of some runs that continue, or that ``fl run resume`` can continue; raises ``StorageError``."""
    with store.read() as session:
        runs = session.scalars(select(Run).where(Run.name.in_(names), Run.state.in_(STATES + RESUMABLE_STATES)))
        return {run.name for run in runs if not run.resume_disabled}
