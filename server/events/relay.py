"""Relay live changes between control plane replicas that share a PostgreSQL store, using ``LISTEN``/``NOTIFY``.

A change is only a hint to read the store, which is the source of truth. A change that is too large for a notification,
or that occurred while PostgreSQL was unavailable, is therefore replaced by a marker that makes watchers reload.

``LISTEN`` needs a session, which PgBouncer in transaction mode does not provide. Watchers then reload periodically.
"""

from __future__ import annotations

import json
import logging
import queue
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import sqlalchemy
from sqlalchemy.exc import SQLAlchemyError

from server.events.hub import Change, EventHub
from server.store import Store

log = logging.getLogger(__name__)

CHANNEL = "fedfleet_live"
MAX_PAYLOAD_BYTES = 7_900
"""PostgreSQL limits a notification's payload to less than 8,000 bytes."""
TICK_S, RETRY_S = 0.5, 1.0
RELOAD_EVERY_S = 5.0
"""Interval at which watchers reload if ``LISTEN`` is not supported."""
BATCH_SIZE = 500
"""Maximum number of notifications sent in one batch."""
MAX_QUEUED = 20_000
"""Maximum number of changes queued for sending."""


class Relay:
    """Context manager that sends this process's changes to the other replicas, and receives theirs.

    Args:
        store: A PostgreSQL store.
        live: This process's hub.
        heard: Called for each change received from another process.
    """

    def __init__(self, store: Store, live: EventHub, *, heard: Callable[[Change], None] = lambda change: None) -> None:
        self._engine = store.engine.execution_options(isolation_level="AUTOCOMMIT", writes=False)
        self._live, self._on_receive = live, heard
        self._instance_id = secrets.token_hex(8)
        self._missed = json.dumps([self._instance_id])
        self._waiting: queue.SimpleQueue[Change | None] = queue.SimpleQueue()
        self._ended, self._lost = threading.Event(), threading.Event()
        self._failing: set[str] = set()
        self._threads = [
            threading.Thread(target=self._retry_forever, args=(work, what), name=f"relay, {what}", daemon=True)
            for work, what in ((self._send, "publishing"), (self._listen, "listening"))
        ]
        self.listening = threading.Event()
        """Set while this process is subscribed to the other replicas' changes."""

    @property
    def waiting(self) -> int:
        """Number of changes queued for sending."""
        return self._waiting.qsize()

    def __enter__(self) -> Relay:
        self._live.on_publish = self._enqueue
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._ended.set()
        self._waiting.put(None)
        for thread in self._threads:
            thread.join()

    def _enqueue(self, change: Change) -> None:
        """Queue a change. If the queue is full after a long outage, record only that changes were lost."""
        if self._waiting.qsize() < MAX_QUEUED:
            self._waiting.put(change)
        else:
            self._lost.set()

    def _retry_forever(self, work: Callable[[], None], what: str) -> None:
        """Run a thread's loop, retrying while PostgreSQL is unavailable and logging each outage once."""
        while not self._ended.is_set():
            try:
                work()
            except (SQLAlchemyError, OSError) as err:
                self._log_state(what, f"live event relay ({what}) paused: {str(err).strip().partition(chr(10))[0]}")
                self._ended.wait(RETRY_S)

    def _send(self) -> None:
        while not self._ended.is_set():
            if self._lost.is_set():
                self._notify([self._missed])
            self._log_state("publishing", "")
            if payloads := [self._payload(change) for change in self._next()]:
                self._notify(payloads)

    def _notify(self, payloads: list[str]) -> None:
        """Send notifications over a pooled connection, which the pool checks first because it may have been idle."""
        notify = sqlalchemy.text(f"SELECT pg_notify('{CHANNEL}', :payload)")
        if self._missed in payloads:
            self._lost.clear()
        try:
            with self._engine.connect() as connection:
                connection.execute(notify, [{"payload": payload} for payload in payloads])
        except SQLAlchemyError:
            self._lost.set()
            raise

    def _next(self) -> Iterator[Change]:
        """Block until a change is queued, then yield up to one batch of changes."""
        change = self._waiting.get()
        for left in reversed(range(BATCH_SIZE)):
            if change is None:
                return
            yield change
            try:
                change = self._waiting.get_nowait() if left else None
            except queue.Empty:
                return

    def _listen(self) -> None:
        from server.store import postgres  # needs psycopg, which is optional

        if not postgres.has_session(self._engine):
            log.warning("the connection pooler does not support LISTEN; live views reload every %g s", RELOAD_EVERY_S)
            while not self._ended.wait(RELOAD_EVERY_S):
                self._live.missed()
            return
        with self._engine.connect() as connection:
            postgres.set_deadline(connection)
            try:
                self._receive_forever(connection)
            finally:
                self.listening.clear()
                connection.invalidate()  # in the pool, it would accumulate notifications

    def _receive_forever(self, connection: sqlalchemy.Connection) -> None:
        connection.exec_driver_sql(f"LISTEN {CHANNEL}")
        driver: Any = connection.connection.driver_connection
        self._log_state("listening", "")
        self._live.missed()  # changes sent before LISTEN were not received
        self.listening.set()
        pinged_at = time.monotonic()
        while not self._ended.is_set():
            for notice in _driver_errors(driver.notifies(timeout=TICK_S)):
                self._receive(json.loads(notice.payload))
            if time.monotonic() - pinged_at > 10 * TICK_S:  # detects a hung server or a silently dropped connection
                connection.exec_driver_sql("SELECT 1")
                pinged_at = time.monotonic()

    def _payload(self, change: Change) -> str:
        facts = [self._instance_id, change.topic, change.name, change.project, change.at_s, change.text]
        text = json.dumps(facts, separators=(",", ":"))
        return text if len(text.encode()) <= MAX_PAYLOAD_BYTES else self._missed

    def _receive(self, facts: list[Any]) -> None:
        if facts[0] == self._instance_id:
            return
        if len(facts) == 1:
            self._live.missed()
            return
        _, topic, name, project, at_s, text = facts
        self._on_receive(self._live.append_change(topic, name, project, at_s, text))

    def _log_state(self, activity: str, message: str) -> None:
        """Log a problem once; with an empty message, log that it is resolved."""
        if message and activity not in self._failing:
            self._failing.add(activity)
            log.warning("%s", message)
        elif not message and activity in self._failing:
            self._failing.discard(activity)
            log.info("live event relay (%s) resumed", activity)


def _driver_errors(notices: Iterator[Any]) -> Iterator[Any]:
    """Convert psycopg errors to ``OSError``; SQLAlchemy does not wrap them, because the driver is used directly."""
    import psycopg

    try:
        yield from notices
    except psycopg.Error as err:
        raise OSError(str(err)) from err
