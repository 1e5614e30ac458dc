"""SuperLink's database, filled by Flower's own code: finding pending messages and requeueing lost ones."""

import contextlib
import shutil
import sqlite3

import pytest

from fl.errors import StorageError
from fl.flower.wire import database
from fl.flower.wire.names import TABLES
from tests.support.superlink_state import SuperLink, state_in


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """Have Flower create its tables once, which takes almost two seconds."""
    path = tmp_path_factory.mktemp("made") / "state.db"
    state_in(path)
    with contextlib.closing(sqlite3.connect(path)) as db:  # the tests copy the file without its write-ahead log
        db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    return path


@pytest.fixture
def superlink(made, tmp_path):
    return SuperLink(shutil.copyfile(made, tmp_path / "state.db"))


def release(superlink, known=(), *, replies=True):
    return database.release(superlink.path, known, replies=replies)


def test_a_message_lost_in_delivery_is_requeued(superlink):
    message_id = superlink.send()
    (lost,) = superlink.given()
    assert lost.metadata.message_id == message_id
    assert superlink.given() == []
    assert release(superlink) == database.Released(messages=1)
    (again,) = superlink.given()
    assert again.metadata.message_id == message_id


def test_a_message_in_the_gateways_ledger_is_not_requeued(superlink):
    message_id = superlink.send()
    superlink.given()
    assert release(superlink, {message_id}) == database.Released()
    assert superlink.given() == []


def test_a_confirmed_or_answered_message_is_not_requeued(superlink):
    superlink.send()
    superlink.state.object_store.delete(superlink.given()[0].metadata.message_id)
    superlink.send()
    superlink.answer(superlink.given()[0])
    assert release(superlink) == database.Released()
    assert superlink.given() == []


def test_a_reply_lost_in_delivery_is_requeued(superlink):
    message_id = superlink.send()
    superlink.answer(superlink.given()[0])
    assert len(superlink.replies(message_id)) == 1
    assert superlink.replies(message_id) == []  # this is how a round waits for its timeout
    assert release(superlink, replies=False) == database.Released()
    assert release(superlink) == database.Released(replies=1)
    assert len(superlink.replies(message_id)) == 1


def test_a_database_that_is_not_there_or_empty_is_left_alone(tmp_path):
    assert database.release(tmp_path / "none.db", (), replies=True) == database.Released()
    assert not (tmp_path / "none.db").exists()
    sqlite3.connect(tmp_path / "empty.db").close()
    assert database.release(tmp_path / "empty.db", (), replies=True) == database.Released()


def test_a_corrupt_database_gives_a_one_line_error(tmp_path):
    (tmp_path / "state.db").write_text("no database at all, but long enough to be taken for one" * 20)
    with pytest.raises(StorageError, match=r"state\.db: file is not a database"):
        database.release(tmp_path / "state.db", (), replies=True)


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
        ("DROP TABLE message_ins", "message_ins.dst_node_id"),
        ("DROP TABLE message_res", "message_res.delivered_at"),
        ("ALTER TABLE task RENAME active_until TO lease", "task.active_until"),
    ],
)
def test_the_contract_names_a_table_or_column_that_is_gone(made, tmp_path, change, named):
    path = shutil.copyfile(made, tmp_path / "state.db")
    with contextlib.closing(sqlite3.connect(path)) as db:
        db.execute(change)
    assert named in missing_columns(path)


@pytest.fixture
def look(superlink):
    undelivered = database.Undelivered(superlink.path)
    yield undelivered.nodes
    undelivered.close()


def test_the_query_lists_the_nodes_with_pending_messages(superlink, look):
    assert look() == set()
    superlink.send()
    superlink.send()
    assert look() == {superlink.node}
    assert len(superlink.given()) == 1
    assert look() == {superlink.node}
    assert len(superlink.given()) == 1
    assert look() == set()


def test_an_expired_message_is_not_pending(superlink, look):
    superlink.send(ttl=3600.0)
    assert look() == {superlink.node}
    with contextlib.closing(sqlite3.connect(superlink.path, isolation_level=None)) as db:
        db.execute("UPDATE message_ins SET created_at = created_at - 3600")
    assert look() == set()
    assert superlink.given() == []


def test_the_query_follows_a_replaced_database_file(made, superlink, look):
    superlink.send()
    assert look() == {superlink.node}
    shutil.copyfile(made, superlink.path.with_suffix(".new")).replace(superlink.path)
    for rest in ("-wal", "-shm"):
        superlink.path.with_name(superlink.path.name + rest).unlink(missing_ok=True)
    assert look() == set()


def test_the_query_fails_without_a_database_or_table_and_creates_neither(tmp_path):
    undelivered = database.Undelivered(tmp_path / "state.db")
    with pytest.raises(StorageError, match=r"cannot read .*state\.db"):
        undelivered.nodes()
    assert not (tmp_path / "state.db").exists()
    sqlite3.connect(tmp_path / "state.db").close()
    with pytest.raises(StorageError, match="no such table"):
        undelivered.nodes()
    undelivered.close()
