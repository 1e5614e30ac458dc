"""Backup and restore of a centre."""

import os
import signal
import sqlite3
import stat
import subprocess
import sys
import tarfile
import threading

import pytest
import sqlalchemy as sa
from sqlalchemy import func, select

from fl.errors import ConfigError, StorageError
from fl.journal.event_log import Journal
from fl.journal.events import RunEnded
from server import backup
from server.actions import Actions
from server.home import Home
from server.registry import join_tokens
from server.store import Store, audit, copying
from server.store.audit import Actor
from server.store.backends import VARIABLE, SqliteFile, from_url
from server.store.database import compare
from server.store.rows import record_site_event
from server.store.tables import Event, Site
from tests.support import members, schemas


@pytest.fixture
def centre(tmp_path):
    made = members.make_centre(tmp_path / "home")
    join_tokens.invite(made.enrolment, "north")
    yield made
    made.close()


def test_a_restored_state_directory_is_the_same_centre(centre, tmp_path):
    (centre.home.path / "models").mkdir()
    (centre.home.path / "models" / "1.safetensors").write_bytes(b"arrays")
    config = {"run": {"name": "trial", "rounds": 1, "seed": 1}}
    Journal.create(centre.home.runs / "20261126-trial", config).close()
    file = tmp_path / "centre.backup"
    (listed,) = backup.write(centre.home, file, journals="none")
    assert (listed.name, listed.status) == ("20261126-trial", "created")
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    restored = Home(tmp_path / "other")
    assert backup.restore(file, restored) == [listed]
    assert stat.S_IMODE(restored.path.stat().st_mode) == 0o700
    with restored.open_store().read() as session:
        assert session.scalars(select(Site.id)).all() == ["north"]
    for name in ("ca/0001.key", "gateway/server.key", "models/1.safetensors", "server.toml"):
        assert (restored.path / name).read_bytes() == (centre.home.path / name).read_bytes(), name
        assert (restored.path / name).stat().st_mode == (centre.home.path / name).stat().st_mode
    assert not (restored.path / "runs").exists()


@pytest.mark.parametrize(
    ("journals", "expected"),
    [
        ("unfinished", {"active/events.jsonl", "app/app.fab"}),
        ("all", {"active/events.jsonl", "app/app.fab", "app/files/out", "done/events.jsonl", "damaged/events.jsonl"}),
    ],
)
def test_a_backup_includes_the_requested_journals(centre, tmp_path, journals, expected):
    runs, config = centre.home.runs, {"run": {"name": "trial", "rounds": 1, "seed": 1}}
    Journal.create(runs / "active", config).close()
    with Journal.create(runs / "done", config) as journal:
        journal.append(RunEnded(status="completed", reason=""))
    for name in ("app/app.fab", "app/files/out", "damaged/events.jsonl"):
        (runs / name).parent.mkdir(exist_ok=True)
        (runs / name).write_text("one\ntwo\n")
    (runs / "app/files/link").symlink_to(centre.home.config_file)
    listed = backup.write(centre.home, tmp_path / "b", journals=journals)
    assert [(entry.name, entry.is_included) for entry in listed] == [("active", True), ("done", journals == "all")]
    restored = Home(tmp_path / "other")
    assert backup.restore(tmp_path / "b", restored) == listed
    found = [path for path in restored.runs.rglob("*") if path.is_file() and path.suffix != ".json"]
    assert {str(path.relative_to(restored.runs)) for path in found if path.name != "lock"} == expected


def test_a_backup_during_writes_is_a_consistent_snapshot(centre, tmp_path):
    ended = threading.Event()

    def write():
        while not ended.is_set():
            with centre.registry.store.write() as session:  # always two together
                record_site_event(session, 1, 1.0, "a")
                record_site_event(session, 1, 1.0, "b")

    thread = threading.Thread(target=write)
    thread.start()
    try:
        for number in range(3):
            backup.write(centre.home, tmp_path / f"{number}.backup")
    finally:
        ended.set()
        thread.join()
    for number in range(3):
        restored = Home(tmp_path / f"home-{number}")
        backup.restore(tmp_path / f"{number}.backup", restored)
        with restored.open_store().read() as session:
            counts = [
                session.scalar(select(func.count()).select_from(Event).where(Event.what == what)) for what in "ab"
            ]
        assert counts[0] == counts[1]
        assert sqlite3.connect(restored.store).execute("PRAGMA integrity_check").fetchone() == ("ok",)


@pytest.mark.parametrize(
    ("kind", "to"), [("postgresql", "postgresql"), ("postgresql", "sqlite"), ("sqlite", "postgresql")]
)
@pytest.mark.extended
def test_a_backup_is_restored_into_either_backend(postgres, tmp_path, monkeypatch, kind, to):
    def put(kind):
        monkeypatch.delenv(VARIABLE, raising=False)
        if kind == "postgresql":
            monkeypatch.setenv(VARIABLE, postgres.database())

    put(kind)
    centre, file = members.make_centre(tmp_path / "home"), tmp_path / "centre.backup"
    actions = Actions(centre)
    actions.sites.invite(Actor(who="ada", via="cli"), "north")
    actions.sites.label(Actor(who="ada", via="cli"), "north", {"region": "north"})
    backup.write(centre.home, file)
    actions.sites.invite(Actor(who="ada", via="cli"), "south")  # later than the backup
    put(to)
    restored = Home(tmp_path / "other")
    backup.restore(file, restored)
    store = restored.open_store()
    assert compare(store) == []
    with store.read() as session:
        site = session.scalars(select(Site)).one()
        assert (site.id, site.labels) == ("north", '{"region": "north"}')
        assert audit.verify(audit.rows(session))[0] == 2
    with store.write() as session:  # new IDs continue after the restored ones
        session.add(Site(id="east", state="invited", created_s=1.0, changed_s=1.0))
    assert bool(list(restored.path.glob("store.*"))) == (to == "sqlite")
    store.close()
    centre.close()


def test_a_database_with_rows_is_not_restored_into(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, postgres.database())
    centre, file = members.make_centre(tmp_path / "home"), tmp_path / "centre.backup"
    Actions(centre).sites.invite(Actor(who="ada", via="cli"), "north")
    backup.write(centre.home, file)
    Actions(centre).sites.invite(Actor(who="ada", via="cli"), "south")
    with pytest.raises(ConfigError, match=r"PostgreSQL .* is not empty: there is a row in "):
        backup.restore(file, Home(tmp_path / "other"))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["centre.backup", "home"]
    with centre.registry.store.read() as session:
        assert sorted(session.scalars(select(Site.id))) == ["north", "south"]
    centre.close()


def test_every_row_goes_through_postgresql_and_back(postgres, tmp_path):
    schemas.load(schemas.STEPS[-1], SqliteFile(tmp_path / "first.db"))
    stores = [Store(tmp_path / "first.db"), Store(from_url(postgres.database(), "test")), Store(tmp_path / "last.db")]
    copying.copy(stores[0], stores[1])
    copying.copy(stores[1], stores[2])
    first, _, last = (schemas.contents(store.engine) for store in stores)
    assert first == last
    assert all(first.values())  # there is a row in each table
    for store in stores:
        store.close()


def test_a_backup_does_not_migrate_the_store(postgres, tmp_path, monkeypatch):
    home = members.make_centre(tmp_path / "home")
    home.close()
    url = postgres.database()
    schemas.load(schemas.STEPS[0], from_url(url, "test"))
    monkeypatch.setenv(VARIABLE, url)
    with pytest.raises(ConfigError, match=r"has schema revision 0001, but this fl needs"):
        backup.write(home.home, tmp_path / "b")
    with sa.create_engine(from_url(url, "test").url).connect() as connection:
        assert connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar() == "0001"


@pytest.mark.extended
def test_a_backup_fails_while_postgresql_is_unavailable(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, postgres.database())
    centre = members.make_centre(tmp_path / "home")
    postgres.stop()
    with pytest.raises(StorageError, match=r"^cannot use PostgreSQL "):
        backup.write(centre.home, tmp_path / "b")
    postgres.start()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["home"]


def test_a_state_directory_that_is_not_empty_is_left_alone(centre, tmp_path):
    backup.write(centre.home, tmp_path / "b")
    before = sorted(path.name for path in centre.home.path.iterdir())
    with pytest.raises(ConfigError, match="is not empty"):
        backup.restore(tmp_path / "b", centre.home)
    assert sorted(path.name for path in centre.home.path.iterdir()) == before


def test_a_backup_never_overwrites_a_file(centre, tmp_path):
    (tmp_path / "b").write_text("precious")
    with pytest.raises(ConfigError, match="exists"):
        backup.write(centre.home, tmp_path / "b")
    assert (tmp_path / "b").read_text() == "precious"


def test_a_truncated_or_foreign_file_creates_no_state_directory(centre, tmp_path):
    backup.write(centre.home, tmp_path / "b")
    whole = (tmp_path / "b").read_bytes()
    (tmp_path / "half").write_bytes(whole[: len(whole) // 2])
    (tmp_path / "text").write_text("hello")
    with tarfile.open(tmp_path / "tar", "w") as tar:
        tar.add(tmp_path / "text", "hello")
    for name, complaint in (
        ("half", "is incomplete"),
        ("text", "not a backup"),
        ("tar", "not a backup"),
        ("no", "no such file"),
    ):
        with pytest.raises(ConfigError, match=complaint):
            backup.restore(tmp_path / name, Home(tmp_path / "other"))
        assert not (tmp_path / "other").exists()
    assert not list(tmp_path.glob(".*.part"))


def test_a_member_outside_the_state_directory_is_refused(centre, tmp_path):
    backup.write(centre.home, tmp_path / "b")
    for name, kind, link in (
        ("../outside", tarfile.REGTYPE, ""),
        ("ca/link", tarfile.SYMTYPE, "../../b"),
        ("ca/link", tarfile.LNKTYPE, "../b"),
        ("pipe", tarfile.FIFOTYPE, ""),
    ):
        with tarfile.open(tmp_path / "b") as old, tarfile.open(tmp_path / "edited", "w:gz") as new:
            for member in old:
                new.addfile(member, old.extractfile(member))
            added = tarfile.TarInfo(name)
            added.type, added.linkname = kind, link
            new.addfile(added)
        with pytest.raises(ConfigError, match="not a file inside the state directory"):
            backup.restore(tmp_path / "edited", Home(tmp_path / "other"))
        assert {path.name for path in tmp_path.iterdir()} == {"home", "b", "edited"}


def test_a_backup_of_a_newer_fedfleet_is_refused(centre, tmp_path, monkeypatch):
    monkeypatch.setattr("server.store.database.REVISION", "0999")
    with centre.registry.store.write() as session:
        session.execute(sa.text("UPDATE alembic_version SET version_num = '0999'"))
    backup.write(centre.home, tmp_path / "b")
    monkeypatch.undo()
    with pytest.raises(ConfigError, match="was written by fedfleet"):
        backup.restore(tmp_path / "b", Home(tmp_path / "other"))


def test_a_failed_backup_leaves_no_file(centre):
    with pytest.raises(StorageError, match="cannot write"):
        backup.write(centre.home, centre.home.path / "nowhere" / "b")


KILLED_BACKUP = """
import pathlib, signal, sys, tarfile
from server import backup, home
tarfile.TarFile.addfile = lambda *args, **options: signal.raise_signal(signal.SIGKILL)
backup.write(home.Home(pathlib.Path(sys.argv[1])), pathlib.Path(sys.argv[2]))
"""


def test_a_later_backup_removes_what_a_killed_one_left(centre, tmp_path):
    volume = tmp_path / "backups"
    volume.mkdir()
    argv = [sys.executable, "-c", KILLED_BACKUP, centre.home.path, volume / "fedfleet-1.backup"]
    assert subprocess.run(argv, check=False).returncode == -signal.SIGKILL
    backup.write(centre.home, volume / "fedfleet-2.backup")
    assert len(os.listdir(volume)) == 3  # the first backup could still be running
    (volume / ".other.part").touch()
    for path in volume.iterdir():
        os.utime(path, (0, 0))
    backup.write(centre.home, volume / "fedfleet-3.backup")
    assert sorted(os.listdir(volume)) == [".other.part", "fedfleet-2.backup", "fedfleet-3.backup"]
