"""The runs that continue without an operator's action, for which sites keep their work across an interruption."""

from __future__ import annotations

from sqlalchemy import select

from server.store import Store
from server.store.tables import Run

STATES = ("queued", "starting", "running", "interrupted")


def flower_run_ids(store: Store) -> dict[str, int]:
    """Return the current Flower run id, or 0, of each such run by name; raises ``StorageError``."""
    with store.read() as session:
        rows = session.execute(select(Run.name, Run.state, Run.flower_run).where(Run.state.in_(STATES)))
        # A run that has returned to the queue still has the id of its last Flower run.
        return {name: 0 if state == "queued" else int(flower_run or 0) for name, state, flower_run in rows}
