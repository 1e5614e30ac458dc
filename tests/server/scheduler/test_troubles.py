"""With the store unavailable or the disk full, the run controller logs one line, waits, and then continues."""

import contextlib
import logging
import sqlite3
import threading
import time

import pytest
from sqlalchemy import func, select

from fl.errors import StorageError
from fl.journal import events
from fl.journal.event_log import load_state
from server.scheduler import loop
from server.store import audit
from server.store.backends import VARIABLE
from server.store.tables import Round, RoundReply, Run
from tests.support import small_disks
from tests.support.play import Play
from tests.support.postgres import PostgresServer, programs
from tests.support.waiting import wait_until

WAIT_S = 30.0


@contextlib.contextmanager
def running(play):
    """Run the controller as the control plane does: in a thread, with the real clock."""
    play.new_controller()
    play.controller.now = play.controller.transitions.now = time.time
    ended = threading.Event()
    thread = threading.Thread(target=play.controller.run, args=(ended,))
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


def logged_warnings(caplog):
    """Return the controller's logged warnings."""
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def assert_completed_consistently(play, name):
    """Check that a run completed, that its tables match the journal, and that the audit log verifies."""
    wait_until(lambda: play.run(name).state == "completed", WAIT_S, "the run did not complete")
    with play.store.read() as session:
        rounds = session.scalars(select(Round).order_by(Round.number)).all()
        assert [(row.number, row.state) for row in rounds] == [(1, "committed"), (2, "committed")]
        assert [row.action for row in audit.rows(session)] == ["run.start", "run.start", "run.complete"]
        audit.verify(audit.rows(session))
    assert play.superlink.alive() == []
    assert play.run(name).lives == 1


@pytest.mark.extended
def test_a_run_continues_during_a_postgresql_outage_and_its_rounds_are_ingested_afterwards(
    tmp_path, monkeypatch, caplog
):
    if programs() is None:
        pytest.skip("no PostgreSQL is installed")
    server = PostgresServer()
    try:
        monkeypatch.setenv(VARIABLE, server.database())
        play = Play(tmp_path)
        name = play.submit()
        with running(play):
            wait_until(lambda: play.run(name).state == "starting", WAIT_S, "it was not started")
            app = play.app(name)
            app.round(1)
            wait_until(lambda: play.run(name).rounds_done == 1, WAIT_S, "round 1 was not seen")
            server.stop()
            app.round(2)
            wait_until(lambda: logged_warnings(caplog), WAIT_S, "no warning was logged")
            with pytest.raises(StorageError, match="cannot use PostgreSQL"):
                play.submit()
            time.sleep(2.0)  # several ticks
            app.end()
            play.superlink.finish(1, "completed")
            server.start()
            assert_completed_consistently(play, name)
        assert len(list(play.centre.home.runs.iterdir())) == 1  # the failed submission left nothing
        lines = logged_warnings(caplog)
        # Connection lost, unreachable, and up to two errors while it starts: each is logged once.
        assert len(lines) == len(set(lines)) <= 4, lines
        assert all(line.startswith("cannot use PostgreSQL fedfleet") for line in lines)
        play.centre.close()
    finally:
        server.end()


def started_run(tmp_path):
    play = Play(tmp_path)
    name = play.submit()
    play.controller.tick()
    app = play.app(name)
    app.round(1)
    return play, name, app


def test_a_commit_whose_response_was_lost_is_not_repeated(tmp_path, monkeypatch):
    play, name, app = started_run(tmp_path)
    write = play.store.write

    @contextlib.contextmanager
    def unacknowledged():
        with write() as session:
            yield session
        raise StorageError("no response")

    with monkeypatch.context() as patch:
        patch.setattr(play.store, "write", unacknowledged)
        with pytest.raises(StorageError, match="no response"):
            play.controller.tick()
    assert play.run(name).rounds_done == 1
    ingested = []
    monkeypatch.setattr(loop, "publish_records", lambda live, run, project, records, **_: ingested.extend(records))
    lines = play.run(name).lines
    app.round(2)
    play.controller.tick()
    assert [record.seq for record in ingested] == list(range(lines, play.run(name).lines))
    assert play.run(name).rounds_done == 2


def test_rounds_that_a_failover_lost_are_ingested_again(tmp_path):
    play, name, app = started_run(tmp_path)
    play.controller.tick()
    with play.store.engine.connect() as connection, contextlib.closing(sqlite3.connect(":memory:")) as replica:
        connection.connection.driver_connection.backup(replica)
        app.round(2)
        play.controller.tick()
        replica.backup(connection.connection.driver_connection)
    assert play.run(name).rounds_done == 1
    app.end()
    play.superlink.finish(1, "completed")
    play.controller.tick()
    assert_completed_consistently(play, name)


def test_one_crash_is_counted_once_while_the_store_cannot_be_written(tmp_path, monkeypatch):
    play, name, _ = started_run(tmp_path)
    play.controller.tick()
    monkeypatch.setattr(loop, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(loop.journal_lock, "is_held", lambda journal: False)  # the ServerApp has died

    def locked():
        raise StorageError("locked")

    with monkeypatch.context() as patch:
        patch.setattr(play.store, "write", locked)
        for _ in range(loop.MAX_CRASHES):
            with pytest.raises(StorageError, match="locked"):
                play.controller.tick()
    play.controller.tick()
    assert (play.run(name).state, play.run(name).lives) == ("starting", 2)


@pytest.fixture
def small_disk(tmp_path):
    """A file system of 6 MiB."""
    with small_disks.mounted(tmp_path / "disk", 6) as folder:
        yield folder


def test_a_full_disk_is_logged_once_and_ingestion_catches_up_when_there_is_space(small_disk, tmp_path, caplog):
    play = Play(small_disk)
    (tmp_path / "runs").mkdir()
    (play.centre.home.path / "runs").symlink_to(tmp_path / "runs")  # the journals' disk has room
    name = play.submit()
    with running(play):
        wait_until(lambda: play.run(name).state == "starting", WAIT_S, "it was not started")
        app = play.app(name)
        app.round(1)
        wait_until(lambda: play.run(name).rounds_done == 1, WAIT_S, "round 1 was not seen")
        wait_until(
            lambda: play.run(name).state == "running", WAIT_S, "it did not begin"
        )  # a write of its own, after the rounds'
        small_disks.fill(small_disk)
        sites = 0
        while not logged_warnings(caplog):
            for _ in range(50):  # SQLite has some room in its log; sooner or later it needs more
                sites += 1
                app.journal.append(
                    events.ReplyFailed(
                        round=2, attempt=1, phase="train", site=f"site-{sites}", code="E", reason="", waited_s=0.1
                    )
                )
            time.sleep(0.1)
        time.sleep(1.0)  # several ticks
        app.round(2)
        app.end()
        play.superlink.finish(1, "completed")
        assert play.run(name).state == "running"
        (small_disk / "ballast").unlink()
        assert_completed_consistently(play, name)
    (line,) = logged_warnings(caplog)
    assert line.startswith(f"cannot use {small_disk}/home/store.db: ")
    assert line.endswith(("database or disk is full", "disk I/O error"))
    with play.store.read() as session:
        counted = session.scalar(select(func.count()).select_from(RoundReply).where(RoundReply.outcome == "failed"))
        assert counted == sites  # none twice, none left out
    play.centre.close()


@pytest.mark.parametrize("is_store_alone", [False, True])
def test_a_submission_on_a_full_disk_leaves_neither_a_journal_nor_a_row(small_disk, tmp_path, is_store_alone):
    play = Play(small_disk)
    if is_store_alone:
        (tmp_path / "runs").mkdir()
        (play.centre.home.path / "runs").symlink_to(tmp_path / "runs")
    kept = [play.submit()]
    small_disks.fill(small_disk)
    with pytest.raises(StorageError):
        kept.extend(play.submit() for _ in range(200))
    (small_disk / "ballast").unlink()
    assert sorted(path.name for path in play.centre.home.runs.iterdir()) == sorted(kept)
    for name in kept:
        assert load_state(play.centre.home.runs / name).status == "created"
    with play.store.read() as session:
        assert sorted(session.scalars(select(Run.name))) == sorted(kept)
        audit.verify(audit.rows(session))
    kept.append(play.submit())
    play.tick()
    assert play.run(kept[0]).state == "starting"
    play.centre.close()


def test_crashes_do_not_fail_a_run_that_records_a_sum_between_them(tmp_path):
    play = Play(tmp_path)
    name = play.submit()
    for step in range(1, loop.MAX_CRASHES + 2):
        play.tick(2, every_s=60)
        assert play.run(name).state == "starting"
        app = play.app(name)
        app.journal.append(
            events.SumRecorded(workflow="measure", step=step, query_digest="q", survivors=("a",), digest="d")
        )
        app.die()
    play.centre.close()
