"""SuperLink's database opens after a kill at any point of Flower's real migrations."""

import contextlib
import itertools
import os
import signal
import sqlite3

import pytest
import sqlalchemy
from alembic import command
from flwr.supercore.state.alembic import utils

from fl.flower.wire import migration


def engine_of(database):
    return sqlalchemy.create_engine(f"sqlite:///{database}", poolclass=sqlalchemy.NullPool)


def migrate_like_flower(database):
    utils.run_migrations(engine_of(database))


def rows(database, query):
    with contextlib.closing(sqlite3.connect(database)) as db, db:
        return db.execute(query).fetchall()


def schema(database):
    query = "SELECT m.name, c.name FROM sqlite_master m LEFT JOIN pragma_table_info(m.name) c ORDER BY 1, 2"
    return rows(database, query), rows(database, "SELECT * FROM alembic_version")


def kill_during(migrate, database, statement):
    """Migrate in a child process, which is killed after this many changes of the schema."""
    if pid := os.fork():
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL
        return
    changes = itertools.count(1)

    def count(connection, cursor, sql, *_):
        if sql.split()[0] in ("CREATE", "ALTER", "DROP") and next(changes) == statement:
            signal.raise_signal(signal.SIGKILL)

    try:
        sqlalchemy.event.listen(sqlalchemy.Engine, "after_cursor_execute", count)
        migrate(database)
    finally:
        os._exit(0)


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    database = tmp_path_factory.mktemp("flower") / "state.db"
    migrate_like_flower(database)
    return schema(database)


@pytest.mark.parametrize("statement", [1, 20, 45])
def test_a_killed_upgrade_changes_nothing_and_the_next_one_keeps_the_data(tmp_path, expected, statement):
    database = tmp_path / "state.db"
    command.upgrade(utils.build_alembic_config(engine_of(database)), utils.FLWR_STATE_BASELINE_REVISION)
    rows(database, "INSERT INTO node (node_id) VALUES (7)")
    before = schema(database)
    kill_during(migration.migrate, database, statement)
    assert schema(database) == before

    migration.migrate(database)
    assert schema(database) == expected
    assert rows(database, "SELECT node_id FROM node") == [(7,)]
    assert not list(tmp_path.glob("*.damaged"))


@pytest.mark.parametrize("damage", ["half migrated", "overwritten", "run", "objects"])
def test_a_database_that_cannot_be_opened_is_set_aside(tmp_path, expected, capsys, damage):
    database = tmp_path / "state.db"
    if damage == "overwritten":
        database.write_bytes(b"text" * 4096)
    elif damage == "half migrated":
        kill_during(migrate_like_flower, database, 3)
    else:
        migration.migrate(database)
        root_page = dict(rows(database, "SELECT name, rootpage FROM sqlite_master"))[damage]
        with database.open("r+b") as file:
            file.seek((root_page - 1) * 4096)
            file.write(bytes(4096))
    migration.migrate(database)
    assert schema(database) == expected
    assert (tmp_path / "state.db.damaged").stat().st_size
    assert f"moved it to {database}.damaged" in capsys.readouterr().err


def test_a_locked_database_is_kept(tmp_path, monkeypatch):
    monkeypatch.setattr(migration, "BUSY_S", 0)
    with contextlib.closing(sqlite3.connect(tmp_path / "state.db")) as other:
        other.execute("BEGIN EXCLUSIVE")
        with pytest.raises(sqlalchemy.exc.OperationalError, match="locked"):
            migration.migrate(tmp_path / "state.db")
    assert not list(tmp_path.glob("*.damaged"))
