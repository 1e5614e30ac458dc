"""The gateway's delivery ledger: a SQLite table of delivered but unanswered messages, which survives a restart.

A row is written before a site receives its message, and is deleted when the reply is complete. SuperLink delivers a
message only once, so the ledger keeps a copy until the site confirms receipt, and a lost response can be sent again.
``server.gateway.nodes`` keeps the same deliveries in memory and writes each change here.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import sqlite3
import time
from collections.abc import Iterator, Set
from pathlib import Path
from typing import ClassVar

from fl.errors import StorageError
from fl.flower.wire import fleet
from server.gateway._progress import Progress

SCHEMA = """
CREATE TABLE IF NOT EXISTS deliveries (
    message_id TEXT PRIMARY KEY,
    node_id TEXT NOT NULL,
    run_id TEXT NOT NULL,
    expires_s REAL NOT NULL,
    head BLOB NOT NULL,
    body BLOB,
    reply_id TEXT NOT NULL DEFAULT '',
    announced TEXT NOT NULL DEFAULT '',
    session_id TEXT NOT NULL DEFAULT ''
) STRICT
"""
_RESERVE_BYTES = 2 * 1024**2
_CHECKPOINT_PAGES = 256
"""SQLite then reuses the write-ahead log from its start. At 4 KiB per page, the log stays within the reserve."""


@dataclasses.dataclass(slots=True)
class Delivery:
    """A message that was delivered to a node."""

    max_uploads: ClassVar[int] = 1
    """A reply's attachment."""

    message_id: str
    node_id: int
    run_id: int
    expires_s: float
    head: bytes
    body: bytes | None
    """SuperLink's response that carried the message; ``None`` once the site has confirmed receipt."""
    reply_id: str = ""
    """Id of the reply, once the site has announced one."""
    announced: Set[str] = frozenset()
    """IDs of the reply's objects that SuperLink has requested."""
    session_id: str = ""
    """SuperLink's latest upload session for those objects."""
    pending: set[str] = dataclasses.field(default_factory=set)
    """The objects that this gateway process has not yet seen SuperLink store."""
    reply_bytes: int = 0
    given: int = 0
    """How often this gateway process has sent the message to the node."""
    objects: tuple[Set[str], ...] = ()
    """Ids of the objects that the node may pull."""
    uploads: list[str] = dataclasses.field(default_factory=list)
    """Digests of the files that the site has uploaded or is uploading to this gateway process."""
    progress: Progress = dataclasses.field(default_factory=Progress, kw_only=True, compare=False)

    @property
    def is_confirmed(self) -> bool:
        """Whether the site has confirmed receipt of the whole message."""
        return self.body is None


class Ledger:
    """The ledger's database. Call ``close`` when done.

    Args:
        path: SQLite file, created if needed; its directory must exist.

    Raises:
        StorageError: If the file cannot be opened.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        with self._errors():
            path.touch(mode=0o600)
            self._db = sqlite3.connect(path, isolation_level=None)
            self._db.execute("PRAGMA journal_mode = WAL")
            # Survives a process crash. A power failure may lose the last second; those messages then time out.
            self._db.execute("PRAGMA synchronous = NORMAL")
            self._db.execute(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES}")
            self._db.execute(SCHEMA)
        self._empty_log()
        self._reserve_space()

    def _empty_log(self) -> None:
        """Make a killed gateway's log reusable. SQLite does that only after a write, which may no longer fit."""
        with self._writing():
            self._db.execute("PRAGMA wal_checkpoint(PASSIVE)")

    def _reserve_space(self) -> None:
        """Enlarge the database and its log with one row. SQLite reuses that space, so it can write on a full disk."""
        if shutil.disk_usage(self._path.parent).free <= 4 * _RESERVE_BYTES:  # the store needs the last space more
            return
        filler = Delivery(message_id="", node_id=0, run_id=0, expires_s=0.0, head=bytes(_RESERVE_BYTES), body=None)
        self.add(filler)
        self.remove(filler)

    def deliveries(self) -> Iterator[Delivery]:
        """Delete the expired deliveries and yield the rest."""
        now_s = time.time()
        with self._writing():
            self._db.execute("DELETE FROM deliveries WHERE expires_s < ?", (now_s,))
        with self._errors():
            rows = self._db.execute(
                "SELECT message_id, node_id, run_id, expires_s, head, body, reply_id, announced, session_id"
                " FROM deliveries WHERE expires_s >= ?",
                (now_s,),
            ).fetchall()
        for message_id, node_id, run_id, expires_s, head, body, reply_id, announced, session_id in rows:
            ids = frozenset(announced.split())
            yield Delivery(
                message_id=message_id,
                node_id=int(node_id),
                run_id=int(run_id),
                expires_s=expires_s,
                head=head,
                body=body,
                reply_id=reply_id,
                announced=ids,
                session_id=session_id,
                pending=set(ids),
                objects=fleet.objects_of(body) if body else (),
            )

    def add(self, delivery: Delivery) -> None:
        """Record a message before it is sent to its node."""
        with self._writing():
            self._db.execute(
                "INSERT OR REPLACE INTO deliveries (message_id, node_id, run_id, expires_s, head, body)"
                " VALUES (?, ?, ?, ?, ?, ?)",
                (
                    delivery.message_id,
                    str(delivery.node_id),
                    str(delivery.run_id),
                    delivery.expires_s,
                    delivery.head,
                    delivery.body,
                ),
            )

    def confirm(self, delivery: Delivery) -> None:
        """Record that the site has received the whole message."""
        with self._writing():
            self._db.execute("UPDATE deliveries SET body = NULL WHERE message_id = ?", (delivery.message_id,))

    def announce(self, delivery: Delivery) -> None:
        """Record that the site has announced its reply."""
        with self._writing():
            self._db.execute(
                "UPDATE deliveries SET reply_id = ?, announced = ?, session_id = ?, body = NULL WHERE message_id = ?",
                (delivery.reply_id, " ".join(delivery.announced), delivery.session_id, delivery.message_id),
            )

    def remove(self, delivery: Delivery) -> None:
        """Delete a delivery that was answered, or whose reply is no longer needed."""
        with self._writing():
            self._db.execute("DELETE FROM deliveries WHERE message_id = ?", (delivery.message_id,))

    def close(self) -> None:
        """Close the file."""
        self._db.close()

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """Skip a write that does not fit. Only a restart needs it, whereas SuperLink never delivers a message again."""
        with self._errors():
            try:
                yield
            except sqlite3.OperationalError as err:
                if err.sqlite_errorcode != sqlite3.SQLITE_FULL:
                    raise

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except (OSError, sqlite3.Error) as err:
            raise StorageError(f"cannot use {self._path}: {err}", hint="delete the file if it is corrupt") from err
