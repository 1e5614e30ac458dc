"""The upgrade of each release's stored centre: it is complete, happens once, and survives a kill at any point."""

import contextlib
import hashlib
import itertools
import json
import os
import shutil
import signal
import sqlite3
import sys
import tarfile
import time
import traceback
import uuid

import pytest
import sqlalchemy as sa

from fl.errors import BusyError, ConfigError
from fl.journal import run_log
from fl.system.files import Lock
from server import backup, run_logs
from server.home import Home
from server.retention import killed_submissions
from server.store import Store
from server.store.backends import VARIABLE, SqliteFile, from_url, select_backend
from server.store.migrations import schema
from tests.support import backfills, schemas, stored_states

KILLED_SUBMISSION = "20260101-120000-killed"
FILE_EVENTS = {"os.rename", "os.remove", "os.symlink", "os.mkdir", "sqlite3.connect"}


def stored_centre(release, root):
    """Unpack a centre, and add what 0.1.0 could leave but the archives lack: an absolute link, a killed submission."""
    root.mkdir(exist_ok=True)
    home = Home(stored_states.unpack(release, root) / "centre")
    (home.runs / KILLED_SUBMISSION / "rounds").mkdir(parents=True)
    home.run_folders.mkdir(exist_ok=True)
    (home.run_folders / "7").symlink_to("/moved/centre/runs/app/files")
    return home


def upgrade(home):
    with contextlib.closing(home.open_store()) as store:
        backfills.start_control_plane(store, home)


def rows(place):
    engine = place.engine()
    try:
        return {table: sorted(found, key=repr) for table, found in schemas.contents(engine).items()}
    finally:
        engine.dispose()


def rows_of(home):
    return rows(select_backend(home.store))


def files(home):
    """Return the links and the digests of all files, except for locks and databases."""
    found = {}
    for path in home.path.rglob("*"):
        name = str(path.relative_to(home.path))
        if path.is_symlink():
            found[name] = str(path.readlink())
        elif path.is_file() and not name.endswith(("lock", ".db", ".db-wal", ".db-shm")):
            found[name] = hashlib.sha256(path.read_bytes()).hexdigest()
    return found


def completed(tables):
    """Return what the backfills add."""
    models = [row | {"provenance": json.loads(row["provenance"])} for row in tables["models"]]
    summaries = {row["name"]: json.loads(row["summary"] or "{}") for row in tables["runs"]}
    return sorted(models, key=lambda row: row["number"]), summaries, tables["model_results"]


@pytest.mark.parametrize("release", stored_states.RELEASES)
def test_an_upgrade_completes_the_stored_runs_and_rewrites_nothing(release, tmp_path):
    home = stored_centre(release, tmp_path)
    rows_before, files_before = rows_of(home), files(home)
    logs = {run["name"]: run_logs.read(home, run["name"]) for run in rows_before["runs"] if run["state"] != "deleted"}
    upgrade(home)
    after = rows_of(home)

    (copy,) = home.path.glob("store-*.db")
    assert rows(SqliteFile(copy)) == rows_before
    assert [row["chain"] for row in after["audit"]] == [row["chain"] for row in rows_before["audit"]]
    assert dict(files_before.items() - files(home).items()) == {"superlink/runs/7": "/moved/centre/runs/app/files"}
    assert files(home)["superlink/runs/7"] == "../../runs/app/files"

    assert any(logs.values())
    assert {name: run_log.read(run_logs.stored_files(home, name)) for name in logs} == logs
    assert all(json.loads(model["provenance"]) for model in after["models"])
    unfinished = {run["number"] for run in after["runs"] if run["state"] in ("queued", "running", "interrupted")}
    assert {(row["step"], row["run"]) for row in after["backfills"]} <= {("summary", number) for number in unfinished}
    assert all("missing_sites" in json.loads(run["summary"]) for run in after["runs"] if run["state"] == "completed")
    assert len(after["gateway_heartbeat"]) == 1

    with contextlib.closing(home.open_store()) as store:
        killed_submissions.remove_directories(store, home, time.time() + 7200)
    assert {path.name for path in home.runs.iterdir()} == logs.keys()


def test_a_second_start_repeats_nothing(tmp_path):
    home = stored_centre("47a502a", tmp_path)
    upgrade(home)
    with contextlib.closing(home.open_store()) as store, store.write() as session:
        session.execute(sa.text("UPDATE models SET provenance = ''"))
        session.execute(sa.text("UPDATE runs SET summary = ''"))
    for folder in home.runs.glob("*/logs"):
        shutil.rmtree(folder)
    before = rows_of(home), files(home)
    upgrade(home)
    assert (rows_of(home), files(home)) == before


def test_nothing_changes_while_the_previous_release_runs(tmp_path):
    home = stored_centre("f28274a1", tmp_path)
    before = rows_of(home), files(home)
    with Lock(home.path / "lock"), Lock(home.path / "revision-0012.lock"):
        with pytest.raises(BusyError, match="while an older centre is running"):
            upgrade(home)
        backup.write(home, tmp_path / "before.backup", journals="unfinished")
    assert (rows_of(home), files(home)) == before
    assert backup.read(tmp_path / "before.backup")["step"] == "0012"  # so that 0.5.0 restores it


def test_a_step_that_cannot_write_is_repeated_at_the_next_start(tmp_path, caplog):
    twin, home = (stored_centre("47a502a", tmp_path / name) for name in ("twin", "blocked"))
    (obstacle := next(home.runs.glob("*-finished")) / "logs").touch()
    upgrade(home)
    assert "continues at the next start" in caplog.text
    obstacle.unlink()
    upgrade(home)
    upgrade(twin)
    assert (rows_of(home), files(home)) == (rows_of(twin), files(twin))


@pytest.mark.parametrize("database", ["sqlite", "postgres"])
@pytest.mark.extended
def test_journals_that_arrive_after_a_restore_complete_the_same_rows(database, request, tmp_path, monkeypatch):
    original = stored_centre("47a502a", tmp_path)
    backup.restore(tmp_path / "centre.backup", twin := Home(tmp_path / "twin"))
    shutil.copytree(original.runs, twin.runs, dirs_exist_ok=True)
    upgrade(twin)
    expected = rows_of(twin)
    assert expected["model_results"]

    if database == "postgres":
        monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())
    backup.restore(tmp_path / "centre.backup", home := Home(tmp_path / "restored"))
    upgrade(home)
    assert all(json.loads(model["provenance"])["sites"] for model in rows_of(home)["models"])
    assert completed(rows_of(home)) != completed(expected)
    shutil.copytree(original.runs, home.runs, dirs_exist_ok=True)
    upgrade(home)
    assert completed(rows_of(home)) == completed(expected)
    assert rows_of(home)["backfills"] == expected["backfills"]


def test_an_archive_without_a_store_is_not_restored_as_an_empty_centre(tmp_path):
    stored_states.unpack("43af465", tmp_path)
    with tarfile.open(tmp_path / "centre.backup") as whole, tarfile.open(tmp_path / "partial", "w") as partial:
        for member in whole:
            if member.name != "store.db":
                partial.addfile(member, whole.extractfile(member))
    with pytest.raises(ConfigError, match=r"partial has no store\.db"):
        backup.restore(tmp_path / "partial", Home(tmp_path / "restored"))
    assert not (tmp_path / "restored").exists()


def upgrade_until(home, point):
    """Upgrade in a process that is killed just before its nth file operation or commit. Return whether it was."""
    if pid := os.fork():
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert status in (0, -signal.SIGKILL)
        return status != 0
    count = itertools.count()

    def step(*_):
        if next(count) == point:
            os.kill(os.getpid(), signal.SIGKILL)

    def on_audit(event, arguments):
        is_write = event in FILE_EVENTS or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR))
        if is_write and str(home.path) in str(arguments):
            step()

    def on_commit(connection):
        if connection.get_execution_options().get("writes", True):
            step()

    try:
        sys.addaudithook(on_audit)
        sa.event.listen(sa.Engine, "commit", on_commit)
        upgrade(home)
    except BaseException:
        traceback.print_exc()
        os._exit(1)
    os._exit(0)


def move_to_postgres(home, server):
    """Move a store into a new database at its own revision, and return the database's name."""
    url = server.database()
    with contextlib.closing(Store(home.store, as_is=True)) as source, source.read() as session:
        engine = schemas.migrate(source.revision(), from_url(url, "the test"))
        with engine.begin() as target:
            for table in schema.tables_of(target):
                for batch in schema.batches(source.place, session.connection(), table):
                    target.execute(table.insert(), batch)
        engine.dispose()
    home.store.unlink()
    return sa.make_url(url).database


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("release", "database"),
    [
        pytest.param(
            release, database, marks=() if (release, database) == ("f28274a1", "sqlite") else pytest.mark.extended
        )
        for release in ("43af465", "47a502a", "9738fb56", "f28274a1")  # one of each revision
        for database in ("sqlite", "postgres")
    ],
)
@pytest.mark.extended
def test_an_upgrade_that_is_killed_at_any_point_ends_like_its_twin(release, database, request, tmp_path, monkeypatch):
    original = stored_centre(release, tmp_path)
    if database == "postgres":
        server = request.getfixturevalue("postgres")
        template = move_to_postgres(original, server)

    def outcome(point):
        home, name = Home(tmp_path / "copy"), f"copy_{uuid.uuid4().hex}"
        shutil.copytree(original.path, home.path, symlinks=True)
        if database == "postgres":
            server.query(f"CREATE DATABASE {name} TEMPLATE {template}")
            monkeypatch.setenv(VARIABLE, f"{server.address}/{name}")
        was_killed = point is not None and upgrade_until(home, point)
        upgrade(home)
        (copy,) = home.path.glob("store-*.db")
        with contextlib.closing(sqlite3.connect(copy)) as kept:
            found = rows_of(home), files(home), sorted(kept.iterdump())
        shutil.rmtree(home.path)
        return was_killed, found

    _, twin = outcome(None)
    for point in itertools.count():
        was_killed, found = outcome(point)
        assert found == twin, f"killed at point {point}"
        if not was_killed:
            break
    assert point > 20
