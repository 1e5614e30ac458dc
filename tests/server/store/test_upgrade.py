"""An upgrade keeps the way back: a copy precedes each migration, and an older centre is left undisturbed."""

import contextlib
import stat
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fl.errors import BusyError, ConfigError, StorageError
from fl.system.files import Lock
from fl.system.network import ports
from server import backup
from server.home import Home
from server.revision import revision_lock
from server.settings.server import ServerConfig
from server.store.backends import VARIABLE, SqliteFile, select_backend
from server.store.database import REVISION
from tests.support import old_release, pages, schemas


@pytest.fixture(params=["sqlite", "postgres"])
def new_database(request, monkeypatch):
    """Selects an empty database; with SQLite, each state directory has its own."""

    def select():
        if request.param == "postgres":
            monkeypatch.setenv(VARIABLE, request.getfixturevalue("postgres").database())

    select()
    return select


def old_home(path, step="0005"):
    path.mkdir()
    home = Home(path)
    home.write_config(ServerConfig(addresses=("127.0.0.1:8443",)))
    schemas.load(step, select_backend(home.store))
    return home


def stored(place):
    """Return the revision and all rows."""
    engine = place.engine()
    try:
        with engine.connect() as connection:
            revision = connection.exec_driver_sql("SELECT version_num FROM alembic_version").scalar()
        return revision, schemas.contents(engine)
    finally:
        engine.dispose()


@pytest.mark.parametrize("step", ["0003", "0005", "0010"])
def test_a_migration_first_copies_the_store_and_says_so_once(new_database, tmp_path, caplog, step):
    home = old_home(tmp_path / "home", step)
    before, copy = stored(select_backend(home.store)), home.path / f"store-{step}.db"
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(lambda _: home.open_store().close(), range(2)))
    assert stat.S_IMODE(copy.stat().st_mode) == 0o600
    assert stored(SqliteFile(copy)) == before
    assert stored(select_backend(home.store))[0] == REVISION
    assert caplog.text.count(f"from revision {step} to {REVISION}; {copy} is a copy") == 1


def test_nothing_migrates_without_its_copy(new_database, tmp_path):
    home = old_home(tmp_path / "home")
    (home.path / "store-0005.db").mkdir()
    with pytest.raises(StorageError, match="the store was not migrated"):
        home.open_store()
    assert stored(select_backend(home.store))[0] == "0005"
    assert not list(home.path.glob("*.part*"))


@pytest.mark.parametrize("locked", ["server", "."], ids=["fl server up", "fl up"])
def test_only_a_centre_of_this_revision_may_run_during_a_migration(tmp_path, locked):
    home = old_home(tmp_path / "server")
    home.runs.symlink_to(tmp_path / "runs")
    revision_lock(tmp_path / locked, REVISION).path.touch()  # left by a centre that was killed
    with Lock(tmp_path / locked / "lock"):
        with pytest.raises(BusyError, match="while an older centre is running"):
            home.open_store()
        assert stored(SqliteFile(home.store))[0] == "0005"
        with revision_lock(tmp_path / locked, REVISION), contextlib.closing(home.open_store()) as store:
            assert store.revision() == REVISION


def test_a_restore_does_not_migrate_the_database_of_another_centre(postgres, tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, postgres.database())
    home = old_home(tmp_path / "home")
    backup.write(home, tmp_path / "b")
    with pytest.raises(ConfigError, match="is not empty"):
        backup.restore(tmp_path / "b", Home(tmp_path / "other"))
    assert stored(select_backend(home.store))[0] == "0005"


def fl(python, *words, home="centre", status=0):
    argv = [python, "-P", "-m", "fl.cli", *words, "--home", home]
    done = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


@contextlib.contextmanager
def running(python):
    """Run the centre, and yield what it has logged until it was ready."""
    argv = [python, "-P", "-m", "fl.cli", "server", "up", "--home", "centre"]
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True) as centre:
        log = []
        try:
            while not log or "sites reach it at" not in log[-1]:
                log.append(centre.stderr.readline())
                assert log[-1], log
            yield log
        finally:
            centre.terminate()
            log += centre.stderr.readlines()


@pytest.mark.extended
@pytest.mark.federation
@pytest.mark.timeout(900)
def test_the_real_older_release_opens_the_backup_and_the_copy(new_database, tmp_path, monkeypatch):
    old, new = old_release.install(tmp_path / "old"), sys.executable
    monkeypatch.chdir(tmp_path)
    address = f"127.0.0.1:{ports.free_port()}"
    fl(old, "server", "init", "--address", address, "--roster-key-here")
    Path("centre/server.toml").write_text(
        f'addresses = ["{address}"]\n[gateway]\nlisten = ["{address}"]\n[control]\nlisten = "127.0.0.1:0"\n'
    )
    fl(old, "site", "add", "north")
    with running(old):
        assert "while an older centre is running" in fl(
            new, "server", "site", "invite", "south", status=BusyError.exit_status
        )
        fl(new, "server", "backup", "before.backup", "--journals", "all")
        fl(old, "audit", "verify")
    with running(new) as log:
        fl(old, "site", "list", status=ConfigError.exit_status)
    assert "store-0012.db is a copy" in "".join(log)

    new_database()
    sqlite, (postgres,) = old_release.documented_step("sqlite"), pages.fences(old_release.STORE_PAGE, "python")
    argv = ["sh", "-ec", sqlite] if Path("centre/store.db").exists() else [old, "-c", postgres]
    subprocess.run(argv, cwd="centre", check=True)
    assert "north" in fl(old, "site", "list")

    new_database()
    fl(old, "server", "restore", "before.backup", home="restored")
    assert "north" in fl(old, "site", "list", home="restored")
    assert "store-0012.db is a copy" in fl(new, "server", "site", "list", home="restored")
