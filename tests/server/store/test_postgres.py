"""The store on a real PostgreSQL that hangs, is locked, fails over or is behind PgBouncer."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import select, text

from fl.errors import ConfigError, StorageError
from server.store import Store, backends, copying, database
from server.store import postgres as driver
from server.store.backends import from_url
from server.store.migrations import schema
from server.store.rows import bump_revision
from server.store.tables import Revision
from tests.support.postgres import PostgresServer
from tests.support.waiting import wait_until


@pytest.fixture
def open_store():
    with contextlib.ExitStack() as stack:
        yield lambda url: stack.enter_context(contextlib.closing(Store(from_url(url, "the test"))))


@pytest.fixture
def short_deadlines(monkeypatch):
    monkeypatch.setattr(driver, "PING_S", 1.0)
    monkeypatch.setattr(driver, "QUERY_S", 1.0)
    monkeypatch.setattr(driver, "POOL_WAIT_S", 1.0)
    monkeypatch.setattr(backends, "CONNECT_S", 2)  # libpq's minimum


def bump(store):
    with store.write() as session:
        bump_revision(session)


def revision(store):
    with store.read() as session:
        return session.scalar(select(Revision.value))


@pytest.mark.parametrize(
    ("servers", "shown", "host", "port"),
    [
        ("a:5432,b:5433/db", "a:5432,b:5433", "a,b", "5432,5433"),
        ("a,b/db?sslmode=require", "a,b", "a,b", ","),
        ("[::1]:1,b/db", "::1:1,b", "::1,b", "1,"),
        ("/db?host=a:1&host=b:2", "a:1,b:2", "a,b", "1,2"),
        ("/db?host=a,b&port=7", None, None, None),
        ("a/db", "a", "a", None),
    ],
)
def test_a_url_can_list_several_hosts(servers, shown, host, port):
    place = from_url(f"postgresql://fl:pass,word@{servers}", "the test")
    if shown is None:
        with pytest.raises(ConfigError, match="invalid list of hosts and ports"):
            place.engine()
        return
    assert place.words == f"PostgreSQL db at {shown}"
    engine = place.engine()
    _, parameters = engine.dialect.create_connect_args(engine.url)
    assert (parameters["host"], parameters.get("port"), parameters["password"]) == (host, port, "pass,word")


@pytest.mark.extended
def test_a_hung_server_fails_each_operation_and_the_store_recovers(postgres, open_store, short_deadlines):
    store = open_store(postgres.database())
    bump(store)
    with contextlib.ExitStack() as hang:

        def hang_before_the_commit():
            with store.write() as session:
                session.execute(text("SELECT 1"))
                hang.enter_context(postgres.frozen())

        with pytest.raises(StorageError, match=r"cannot use PostgreSQL .*: no response within 1 s$"):
            hang_before_the_commit()
        with pytest.raises(StorageError, match="connection timeout expired"):
            store.watch().revision()
        with ThreadPoolExecutor(60) as pool:  # more than the pool has connections
            errors = [call.exception() for call in [pool.submit(revision, store) for _ in range(60)]]
        assert all(isinstance(err, StorageError) for err in errors)
    bump(store)
    assert revision(store) == 2


def test_hung_connections_in_the_pool_are_replaced_without_an_error(postgres, open_store, short_deadlines):
    store = open_store(postgres.database())
    with store.engine.connect(), store.engine.connect(), store.engine.connect():
        pass
    with postgres.frozen(accepts_connections=True):
        bump(store)
        assert store.watch().revision() == 1


def test_an_abandoned_transaction_causes_a_one_line_error_and_then_loses_its_lock(postgres, open_store, monkeypatch):
    url = postgres.database()
    lost, store = open_store(url), open_store(url)
    monkeypatch.setattr(backends, "BUSY_MS", 200)
    monkeypatch.setattr(backends, "ABANDONED_AFTER_MS", 3000)

    def abandon():
        with lost.write() as session:
            bump_revision(session)
            session.flush()
            with pytest.raises(StorageError, match=r"^cannot use [^\n]* a lock that another transaction holds$") as err:
                bump(store)
            assert "pg_stat_activity" in err.value.hint
            assert revision(store) is None  # readers do not wait
            wait_until(lambda: not postgres.query("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'"), 30, "the lock")

    with pytest.raises(StorageError, match="cannot use PostgreSQL"):
        abandon()
    bump(store)
    assert revision(lost) == 1


def test_a_migration_outlasts_the_deadlines_and_another_process_waits_for_it(
    postgres, open_store, short_deadlines, monkeypatch
):
    from alembic import command

    monkeypatch.setattr(backends, "BUSY_MS", 100)
    upgrade, has_started = command.upgrade, threading.Event()

    def slow_upgrade(config, target):
        if not has_started.is_set():
            has_started.set()
            config.attributes["connection"].exec_driver_sql("SELECT pg_sleep(2)")
        upgrade(config, target)

    monkeypatch.setattr(command, "upgrade", slow_upgrade)
    url = postgres.database()
    with ThreadPoolExecutor() as pool:
        first = pool.submit(open_store, url)
        assert has_started.wait(30)
        assert open_store(url).revision() == first.result().revision() == database.REVISION


@pytest.mark.extended
def test_a_backup_outlasts_the_deadlines_and_a_failure_names_its_source(
    postgres, open_store, short_deadlines, tmp_path, monkeypatch
):
    source, batches = open_store(postgres.database()), schema.batches
    bump(source)

    def slow_batches(place, connection, table):
        connection.execute(text("SELECT pg_sleep(0.1)"))  # more than a second over all tables
        return batches(place, connection, table)

    monkeypatch.setattr(schema, "batches", slow_batches)
    with contextlib.closing(Store(tmp_path / "a.db")) as target:
        copying.copy(source, target)
        assert revision(target) == 1
    with contextlib.closing(Store(tmp_path / "b.db")) as target, contextlib.ExitStack() as hang:

        def hung_batches(place, connection, table):
            hang.enter_context(postgres.frozen())
            return batches(place, connection, table)

        monkeypatch.setattr(schema, "batches", hung_batches)
        with pytest.raises(StorageError, match=r"cannot use PostgreSQL .*no response"):
            copying.copy(source, target)


@pytest.mark.extended
def test_the_store_follows_a_failover_and_never_uses_a_standby(postgres, open_store, short_deadlines):
    name = postgres.database().rpartition("/")[2]
    bump(open_store(f"{postgres.address}/{name}"))
    replica = PostgresServer(primary=postgres)
    try:
        with pytest.raises(StorageError, match="hot standby"):
            open_store(f"{replica.address}/{name}")
        # A pooler can move an open connection to a standby, which this parameter imitates.
        standby = open_store(f"{replica.address}/{name}?target_session_attrs=any")
        with pytest.raises(StorageError, match="it is a standby"):
            standby.watch().revision()
        with pytest.raises(StorageError, match="read-only transaction"):
            bump(standby)
        store = open_store(f"postgresql://fl@127.0.0.1:{postgres.port},127.0.0.1:{replica.port}/{name}")
        bump(store)
        replica.catch_up(postgres)
        with postgres.frozen():
            replica.promote()
            bump(store)
            assert revision(store) == revision(standby) == 3
        store.engine.dispose()
        assert revision(store) == 3  # new connections stay with the new primary, although the old one is back
    finally:
        replica.end()


def test_the_store_works_through_pgbouncer_in_transaction_mode_and_leaves_no_session_state(postgres, open_store):
    name = postgres.database().rpartition("/")[2]
    with postgres.pgbouncer("transaction") as address:
        stores = [open_store(f"{address}/{name}") for _ in range(3)]

        def work(store):
            for _ in range(12):  # psycopg would prepare a statement after five executions
                bump(store)
                assert revision(store) <= store.watch().revision()

        with ThreadPoolExecutor() as pool:
            list(pool.map(work, stores))
        assert revision(stores[0]) == 36
        with stores[0].read() as session:
            assert session.scalar(text("SELECT count(*) FROM pg_prepared_statements")) == 0
            assert session.scalar(text("SHOW statement_timeout")) == "0"


@pytest.mark.extended
def test_a_process_waits_for_a_stopped_server_but_not_for_a_missing_database(postgres, monkeypatch, caplog):
    monkeypatch.setattr(database, "RETRY_S", 0.05)
    place = from_url(postgres.database(), "the test")
    with pytest.raises(StorageError, match="does not exist"):
        database.wait_for_store(lambda: Store(from_url(f"{postgres.address}/missing", "the test")))
    postgres.stop()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(database.wait_for_store, lambda: Store(place))
        try:
            wait_until(lambda: "waiting for the store: cannot use PostgreSQL" in caplog.text, 30, "the warning")
        finally:
            postgres.start()
        waiting.result()
