"""The watch over Flower's executor, and the patience with a slow start."""

import contextlib
import functools
import os
import signal
import sqlite3

from fl.flower.wire.names import TABLES
from fl.system.processes.supervision import Group
from server.processes import superlink, supervisor
from server.store import backends, database


def test_the_executor_is_killed_only_if_a_run_stays_pending(tmp_path, monkeypatch):
    def add_task(number, **times):
        db.execute(
            f"INSERT INTO task (task_id, {', '.join(times)}) VALUES ({number}{', ?' * len(times)})", (*times.values(),)
        )

    monkeypatch.setattr(supervisor, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(supervisor, "STUCK_AFTER_S", 0)
    with (
        Group() as group,
        contextlib.closing(sqlite3.connect(tmp_path / superlink.DATABASE, isolation_level=None)) as db,
    ):
        executor = group.start(superlink.EXECUTOR, ["sleep", "600"], env=os.environ, log=tmp_path / "log")
        watch = supervisor.ExecutorWatch(group)
        assert watch.look() == []
        db.execute(f"CREATE TABLE task ({TABLES['task'].replace(' ', ', ')})")
        add_task(1, pending_at="1", finished_at="2")
        add_task(2, pending_at="1", starting_at="2")
        assert watch.look() == []

        add_task(3, pending_at="3")
        add_task(4, pending_at="4", starting_at="5", finished_at="6")
        (message,) = watch.look()
        assert "has not started a pending run" in message
        assert executor.process.wait(60) == -signal.SIGKILL


def test_the_executor_is_not_blamed_while_superlink_is_silent(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(supervisor, "STUCK_AFTER_S", 0)
    with contextlib.closing(sqlite3.connect(tmp_path / superlink.DATABASE, isolation_level=None)) as db:
        db.execute(f"CREATE TABLE task ({TABLES['task'].replace(' ', ', ')})")
        db.execute("INSERT INTO task (task_id, pending_at) VALUES (1, '1')")
    with Group() as group:
        start = functools.partial(group.start, argv=["sleep", "600"], env=os.environ, log=tmp_path / "log")
        start(superlink.SUPERLINK, probe=lambda timeout_s: False)
        executor = start(superlink.EXECUTOR)
        executor.started_at -= supervisor.READY_WITHIN_S
        assert supervisor.ExecutorWatch(group).look() == []


def test_a_process_waits_while_another_migrates_a_sqlite_store(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(backends, "BUSY_MS", 1)
    monkeypatch.setattr(database, "RETRY_S", 0)
    with contextlib.closing(sqlite3.connect(tmp_path / "store.db", isolation_level=None)) as migrating:
        migrating.execute("PRAGMA journal_mode = WAL")
        migrating.execute("BEGIN IMMEDIATE")

        def open_store():
            try:
                return database.Store(tmp_path / "store.db")
            finally:
                migrating.rollback()

        database.wait_for_store(open_store)
    assert "database is locked" in caplog.text
