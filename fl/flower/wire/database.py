"""Direct access to SuperLink's SQLite database, for operations that its API lacks.

``Undelivered`` is read-only and runs in the gateway while SuperLink is running. One query lists all nodes with pending
messages, whereas the API polls one node at a time, at about 10 ms of CPU time each.

``release`` requeues lost messages by updating two columns, only while no polls are served
(``server.flower.superlink.requeue``).

``run_configs`` and ``output`` read the logs of runs with their timestamps, also while SuperLink is stopped.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import sqlite3
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from fl.errors import StorageError

BUSY_S, READ_BUSY_S = 10.0, 0.05
"""SQLite busy timeouts for writing and for reading."""

PENDING_NODES_SQL = "SELECT DISTINCT dst_node_id FROM message_ins WHERE delivered_at = '' AND created_at + ttl > ?"
"""The same condition that SuperLink uses to select a node's messages."""

DELIVERED_MESSAGES_SQL = """
SELECT message_id FROM message_ins WHERE delivered_at <> ''
AND EXISTS (SELECT 1 FROM objects WHERE objects.object_id = message_ins.message_id)
AND NOT EXISTS (SELECT 1 FROM message_res WHERE message_res.reply_to_message_id = message_ins.message_id)
"""
"""Messages marked as delivered but neither answered nor confirmed; a confirmation deletes the message's object."""

RUN_CONFIGS_SQL = """
SELECT run.run_id, override_config FROM run JOIN task ON task.task_id = run.primary_task_id ORDER BY task.pending_at
"""
OUTPUT_SQL = """
SELECT timestamp, log FROM task_logs JOIN run ON task_logs.task_id = run.primary_task_id WHERE run.run_id = ?
ORDER BY timestamp
"""


class Undelivered:
    """Finds the nodes that have pending messages.

    Args:
        database: SuperLink's database file, which may be created or replaced later.
    """

    def __init__(self, database: Path) -> None:
        self._path = database
        self._db: sqlite3.Connection | None = None
        self._file: tuple[int, int] | None = None

    def nodes(self) -> set[int]:
        """Return the ids of all nodes with pending messages.

        Raises:
            StorageError: If it cannot be read.
        """
        try:
            found = self._path.stat()
            if self._db is None or self._file != (found.st_dev, found.st_ino):
                self.close()
                self._db = sqlite3.connect(f"{self._path.resolve().as_uri()}?mode=ro", uri=True, timeout=READ_BUSY_S)
                self._file = found.st_dev, found.st_ino
            rows = self._db.execute(PENDING_NODES_SQL, (time.time(),)).fetchall()
        except (OSError, sqlite3.Error) as err:
            raise StorageError(f"cannot read {self._path}: {err}") from err
        return {node_id % 2**64 for (node_id,) in rows}  # Flower stores them as signed integers

    def close(self) -> None:
        """Close the file."""
        if self._db is not None:
            self._db.close()
            self._db = None


@dataclasses.dataclass(frozen=True, slots=True)
class Released:
    """The numbers of requeued messages and replies."""

    messages: int = 0
    replies: int = 0


def release(database: Path, known: Collection[str], *, replies: bool) -> Released:
    """Requeue the messages that are marked as delivered but were never received.

    Args:
        database: SuperLink's database file; nothing happens if it does not exist yet.
        known: Ids of the messages that nodes have received, according to the gateway's ledger.
        replies: Whether to requeue replies too, which is safe only while SuperLink is stopped.

    Raises:
        StorageError: If the database cannot be used.
    """
    with opened(database, "message_res") as db:
        if db is None:
            return Released()
        db.execute("BEGIN IMMEDIATE")
        lost = [row for row in db.execute(DELIVERED_MESSAGES_SQL) if row[0] not in known]
        db.executemany("UPDATE message_ins SET delivered_at = '' WHERE message_id = ?", lost)
        changed = 0
        if replies:
            changed = db.execute("UPDATE message_res SET delivered_at = '' WHERE delivered_at <> ''").rowcount
        db.execute("COMMIT")
        return Released(len(lost), changed)


def _tasks(database: Path) -> tuple[int, dict[int, bool]]:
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
