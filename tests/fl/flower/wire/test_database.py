"""SuperLink's database, as Flower's own code creates it."""

import contextlib
import shutil
import sqlite3

import pytest

from fl.errors import StorageError
from fl.flower.wire import database
from fl.flower.wire.names import TABLES
from tests.support.superlink_state import state_in


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Have Flower create its tables once, which takes almost two seconds."""
    path = tmp_path_factory.mktemp("made") / "state.db"
    state_in(path)
    with contextlib.closing(sqlite3.connect(path)) as db:  # the tests copy the file without its write-ahead log
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return path


def test_a_database_that_is_not_there_or_empty_is_left_alone(tmp_path):
    assert database.run_configs(tmp_path / "none.db") == {}
    assert not (tmp_path / "none.db").exists()
    sqlite3.connect(tmp_path / "empty.db").close()
    assert database.run_configs(tmp_path / "empty.db") == {}


def test_a_corrupt_database_gives_a_one_line_error(tmp_path):
    (tmp_path / "state.db").write_text("no database at all, but long enough to be taken for one" * 20)
    with pytest.raises(StorageError, match=r"state\.db: file is not a database"):
        database.run_configs(tmp_path / "state.db")


def missing_columns(path):
    used = {f"{table}.{column}" for table, columns in TABLES.items() for column in columns.split()}
    query = "SELECT m.name || '.' || c.name FROM sqlite_master m, pragma_table_info(m.name) c"
    with contextlib.closing(sqlite3.connect(path)) as db:
        return sorted(used - {name for (name,) in db.execute(query)})


def test_flowers_tables_have_the_columns_that_are_used(made):
    missing = missing_columns(made)
    assert not missing, f"SuperLink's database lacks {', '.join(missing)}"


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("DROP TABLE task_logs", "task_logs.timestamp"),
        ("ALTER TABLE task RENAME active_until TO lease", "task.active_until"),
    ],
)
def test_the_contract_names_a_table_or_column_that_is_gone(made, tmp_path, change, named):
    path = shutil.copyfile(made, tmp_path / "state.db")
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.execute(change)
    assert named in missing_columns(path)
