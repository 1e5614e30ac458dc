"""The store's contract: SQLite and a real PostgreSQL must pass the same tests."""

import dataclasses
import json
import threading

import pytest
from sqlalchemy import select

from fl.errors import ConfigError, StorageError
from server.home import Home
from server.retention.purge import purge
from server.scheduler.states import State
from server.store import Store, audit, usage_totals
from server.store.audit import Actor
from server.store.backends import Postgres, SqliteFile, from_url
from server.store.database import compare
from server.store.rows import bump_revision
from server.store.tables import Event, RoundReply, Run, Site
from server.store.tables.usage import UsageSum
from server.views.site.fleet import fleet
from server.views.site.history_recorder import Recorder
from server.views.usage import of_run, usage
from tests.support.control_planes import a_reply
from tests.support.ingest import a_journal, take_all

ME = Actor(who="tester", via="cli", address="")


@pytest.fixture(params=["sqlite", "postgres"])
def place(request, tmp_path):
    if request.param == "sqlite":
        return SqliteFile(tmp_path / "store.db")
    return from_url(request.getfixturevalue("postgres").database(), "the test")


@pytest.fixture
def store(place):
    made = Store(place)
    yield made
    made.close()


def a_site(name="a"):
    return Site(id=name, state="active", reason="", created_s=1.0, changed_s=1.0, report="")


def a_run(name="r", state: State = "queued", **more):
    return Run(
        **{
            "name": name,
            "title": name,
            "project": "default",
            "priority": 0,
            "kind": "run",
            "state": state,
            "config": "{}",
            "submitted_by": "me",
            "submitted_s": 1.0,
            "start_s": 0.0,
            "changed_s": 1.0,
            **more,
        }
    )


def test_the_migrations_create_the_declared_tables(store):
    assert compare(store) == []


def test_a_newer_store_is_left_alone(place):
    store = Store(place)
    with store.write() as session:
        session.connection().exec_driver_sql("UPDATE alembic_version SET version_num = '9999'")
    with pytest.raises(ConfigError, match="has schema revision 9999, but this fl supports only up to"):
        Store(place)
    store.close()


def test_an_error_rolls_back_a_transaction_and_its_nested_one(store):
    def fail():
        with store.write() as session:
            session.add(a_site())
            with store.write() as inner:
                audit.append(inner, ME, "site.add", "a")
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        fail()
    with store.read() as session:
        assert session.scalars(select(Site)).all() == []
        assert list(audit.rows(session)) == []


def test_a_dangling_foreign_key_is_refused(store):
    with pytest.raises(Exception, match=r"(?i)foreign key"), store.write() as session:
        session.add(Event(site=7, at_s=1.0, what="x"))


def test_writers_are_serialised_so_that_no_update_is_lost(store):
    def write():
        for _ in range(10):
            with store.write() as session:
                bump_revision(session)
                audit.append(session, ME, "count", "x")

    threads = [threading.Thread(target=write) for _ in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert store.watch().revision() == 60
    with store.read() as session:
        assert audit.verify(audit.rows(session))[0] == 60


def test_a_reader_sees_a_snapshot_and_does_not_block_a_writer(store):
    with store.write() as session:
        session.add(a_site("a"))
    began, done, counts = threading.Event(), threading.Event(), []

    def write():
        began.wait(10)
        with store.write() as session:
            session.add(a_site("b"))
        done.set()

    thread = threading.Thread(target=write)
    thread.start()
    with store.read() as session:
        counts.append(len(session.scalars(select(Site)).all()))
        began.set()
        assert done.wait(10)  # a writer finished meanwhile
        counts.append(len(session.scalars(select(Site)).all()))
    thread.join()
    assert counts == [1, 1]
    with store.read() as session:
        assert len(session.scalars(select(Site)).all()) == 2


def test_a_watcher_sees_what_others_commit(store):
    watch = store.watch()
    before = watch.version()
    assert watch.version() == before
    with store.write() as session:
        bump_revision(session)
    assert watch.version() != before
    assert watch.revision() == 1


def test_the_tables_of_a_journal_and_the_views_over_them_are_those_of_sqlite(store, tmp_path):
    journal = a_journal(tmp_path)
    other = Store(tmp_path / "other.db")
    found = []
    for one in (store, other):
        with one.write() as session:
            session.add(a_run(journal.name, "running"))
        take_all(one, journal, at_once=7)
        with one.read() as session:
            tables = [
                [{name: getattr(row, name) for name in kind.__table__.columns.keys()} for row in session.scalars(query)]  # noqa: SIM118
                for kind, query in ((RoundReply, select(RoundReply).order_by(RoundReply.number)), (Run, select(Run)))
            ]
            found.append((tables, usage(session, by="run"), usage(session, by="site"), fleet(session, 5.0)))
    other.close()
    assert found[0] == found[1]
    assert len(found[0][0][0]) > 30


def sum_usage(store):
    recorder = Recorder(store)
    while recorder._sum_usage():
        pass
    with store.read() as session:
        return set(session.scalars(select(UsageSum.run)))


def test_usage_adds_the_stored_sums_of_inactive_runs_to_the_replies_of_the_others(store):
    with store.write() as session:
        session.add_all([a_run("a", "completed"), a_run("b", "running"), a_run("c", "paused", project="heart")])
        session.flush()
        session.add_all(a_reply(run, number, site) for number in (1, 2) for run in (1, 2, 3) for site in "xy")
    assert sum_usage(store) == {1, 3}
    cases = [
        ({"by": "run"}, {"a": 4, "b": 4, "c": 4}),
        ({"by": "project"}, {"default": 8, "heart": 4}),
        ({"by": "site", "site": "x"}, {"x": 6}),
        ({"by": "site", "site": "x", "visible": ["heart"]}, {"x": 2}),
        ({"by": "site", "run": "a"}, {"x": 2, "y": 2}),
        ({"by": "site", "run": "b", "site": "y"}, {"y": 2}),
    ]
    one_reply = (3600.0, 1, 1, 30.0, 36.0, 30.0, 1024)
    with store.read() as session:
        for query, replies in cases:
            amounts = {row.name: dataclasses.astuple(row.amount)[:7] for row in usage(session, **query)}
            expected = {name: [count * value for value in one_reply] for name, count in replies.items()}
            assert json.loads(json.dumps(amounts)) == expected, query
        assert of_run(session, session.get_one(Run, 1)) == usage(session, run="a")[0].amount


def test_a_runs_usage_sums_never_outlast_a_change_of_its_replies(store, tmp_path):
    journal = a_journal(tmp_path)
    with store.write() as session:
        session.add(a_run(journal.name, "stopped"))
        session.flush()
        session.add(a_reply(1, 0, "x"))
    assert sum_usage(store) == {1}
    with store.read() as session:
        outdated = session.get_one(Run, 1), usage_totals.compute(session, 1)
    take_all(store, journal)
    with store.write() as session:
        usage_totals.save(session, *outdated)
        assert session.scalars(select(UsageSum)).all() == []
    assert sum_usage(store) == {1}
    with store.write() as session:
        session.get_one(Run, 1).state = "deleted"
    assert purge(store, Home(tmp_path / "centre"), journal.name, 5.0)
    assert sum_usage(store) == set()


def test_an_unreadable_report_does_not_keep_later_runs_from_being_summed(store, caplog):
    with store.write() as session:
        session.add_all([a_run("a", "completed"), a_run("b", "completed")])
        session.flush()
        session.add_all([a_reply(1, 1, "x", report="{"), a_reply(2, 1, "x")])
    assert sum_usage(store) == {2}
    assert "could not sum the resource usage of run a" in caplog.text


@pytest.mark.extended
def test_a_postgresql_outage_is_reported_and_the_store_reconnects(postgres):
    store = Store(from_url(postgres.database(), "the test"))
    with store.write() as session:
        session.add(a_site())
    postgres.stop()

    def read():
        with store.read() as session:
            return session.scalars(select(Site.id)).all()

    with pytest.raises(StorageError, match=r"cannot use PostgreSQL fedfleet\d+ at 127.0.0.1:\d+"):
        read()
    with pytest.raises(StorageError, match="cannot use PostgreSQL"):
        Store(store.place)
    postgres.start()
    assert read() == ["a"]
    store.close()


def test_a_password_in_the_url_never_appears_in_a_message():
    secret = "hunter2"
    place = from_url(f"postgresql://fl:{secret}@db.example.org:6000/fedfleet", "the file")
    assert place.words == "PostgreSQL fedfleet at db.example.org:6000"
    assert secret not in repr(place) + place.words
    for text in (f"mysql://fl:{secret}@host/db", f"postgresql://fl:{secret}@host", f"nothing {secret}"):
        with pytest.raises(ConfigError) as caught:
            from_url(text, "the file")
        assert secret not in f"{caught.value} {caught.value.hint}"


def test_the_url_is_read_from_a_file_that_only_its_owner_can_read(tmp_path, monkeypatch):
    from server.store.backends import VARIABLE, select_backend

    file = tmp_path / "store.url"
    file.write_text("postgresql://host/db\n")
    with pytest.raises(ConfigError, match="can be read by others"):
        select_backend(tmp_path / "store.db", file)
    file.chmod(0o600)
    assert isinstance(select_backend(tmp_path / "store.db", file), Postgres)
    assert isinstance(select_backend(tmp_path / "store.db"), SqliteFile)
    monkeypatch.setenv(VARIABLE, "postgresql://elsewhere/db")
    assert select_backend(tmp_path / "store.db").words == "PostgreSQL db at elsewhere"
