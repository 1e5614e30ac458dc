"""Extend leases in the database of a stopped SuperLink, which counts its own downtime as missed heartbeats."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from pathlib import Path

from fl.flower.wire.database import opened

TASK_LEASE = timedelta(seconds=120)
"""A minute for SuperLink to start, and the minute that it allows between two heartbeats (flwr 1.42)."""


def extend_node_leases(database: Path, seconds: float) -> None:
    """Keep the online nodes online for longer; raises ``StorageError``."""
    with opened(database, "node") as db:
        if db is not None:
            db.execute("UPDATE node SET online_until = online_until + ? WHERE status = 'online'", (seconds,))


def renew_task_leases(database: Path) -> None:
    """Give each running ServerApp time for its next heartbeat; raises ``StorageError``.

    A task that is only claimed is left to expire, because SuperLink then offers it to the executor again.
    """
    until = (datetime.now(UTC) + TASK_LEASE).isoformat(sep=" ")
    with opened(database, "task") as db:
        if db is not None:
            db.execute(
                "UPDATE task SET active_until = ? WHERE running_at IS NOT NULL AND finished_at IS NULL", (until,)
            )
