"""Direct access to SuperLink's SQLite database, for operations that its API lacks.

``run_configs`` and ``output`` read the logs of runs with their timestamps, also while SuperLink is stopped. Leases
are extended only while it is stopped, because it counts its own downtime as missed heartbeats.
"""

from __future__ import annotations

import contextlib
import json
import sqlite3
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from fl.errors import StorageError

BUSY_S = 10.0
"""SQLite's busy timeout."""

RUN_CONFIGS_SQL = """
SELECT run.run_id, override_config FROM run JOIN task ON task.task_id = run.primary_task_id ORDER BY task.pending_at
"""
OUTPUT_SQL = """
SELECT timestamp, log FROM task_logs JOIN run ON task_logs.task_id = run.primary_task_id WHERE run.run_id = ?
ORDER BY timestamp
"""

TASK_LEASE = timedelta(seconds=120)
"""A minute for SuperLink to start, and the minute that it allows between two heartbeats (flwr 1.42)."""


def tasks(database: Path) -> tuple[int, dict[int, bool]]:
    """Return the number of all tasks, and whether each unfinished one is pending, by ID; raises ``StorageError``."""
    with opened(database, "task") as db:
        if db is None:
            return 0, {}
        rows = db.execute("SELECT task_id, starting_at IS NULL FROM task WHERE finished_at IS NULL").fetchall()
        return db.execute("SELECT count(*) FROM task").fetchone()[0], {task: bool(waits) for task, waits in rows}


def run_configs(database: Path) -> dict[int, dict[str, Any]]:
    """Return the run config overrides by run ID, oldest first; raises ``StorageError``."""
    with opened(database, "task") as db:
        rows = db.execute(RUN_CONFIGS_SQL).fetchall() if db else []
    return {run_id % 2**64: json.loads(config or "{}") for run_id, config in rows}


def output(database: Path, run_id: int) -> list[tuple[float, str]]:
    """Return each chunk of a ServerApp's output, after the Unix time of its upload; raises ``StorageError``."""
    with opened(database, "task_logs") as db:
        return db.execute(OUTPUT_SQL, (run_id - 2**64 * (run_id >= 2**63),)).fetchall() if db else []


@contextlib.contextmanager
def opened(path: Path, table: str) -> Iterator[sqlite3.Connection | None]:
    """Open an SQLite file, yielding ``None`` if the file or the table does not exist yet.

    Raises:
        StorageError: If it cannot be used.
    """
    if not path.exists():
        yield None
        return
    try:
        with contextlib.closing(sqlite3.connect(path, timeout=BUSY_S, isolation_level=None)) as db:
            found = db.execute("SELECT 1 FROM sqlite_master WHERE type = 'table' AND name = ?", (table,)).fetchone()
            yield db if found else None
    except sqlite3.Error as err:
        raise StorageError(f"cannot use {path}: {err}", hint="move it away if it is damaged") from err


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
