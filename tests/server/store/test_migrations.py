"""A store of any release, with a row in every table, migrates to the current schema without losing data."""

import pytest
import sqlalchemy as sa
from alembic.config import Config
from alembic.script import ScriptDirectory

from server.store import Store
from server.store.backends import SqliteFile, from_url
from server.store.database import MIGRATIONS, REVISION, compare
from server.views.model.models import alias_history, find_alias
from tests.support.schemas import STEPS, contents, file_of, load, migrate, shape


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.extended)])
def places(request, tmp_path):
    """A factory of empty databases."""
    if request.param == "postgres":
        server = request.getfixturevalue("postgres")
        return lambda name: from_url(server.database(), "the test")
    return lambda name: SqliteFile(tmp_path / f"{name}.db")


def test_every_revision_has_a_schema_dump():
    config = Config()
    config.set_main_option("script_location", str(MIGRATIONS))
    steps = sorted(one.revision for one in ScriptDirectory.from_config(config).walk_revisions())
    assert steps == STEPS
    for step in steps:
        assert file_of(step, "sqlite").exists()
        assert file_of(step, "postgresql").exists()


@pytest.mark.parametrize("step", STEPS)
def test_a_migration_creates_the_same_schema_as_when_it_was_released(places, step):
    load(step, released := places("released"))
    now, then = migrate(step, places("now")), released.engine()
    assert shape(now) == shape(then)
    now.dispose()
    then.dispose()


@pytest.mark.parametrize(
    ("places", "step"),
    [
        *(("sqlite", step) for step in STEPS),
        ("postgres", STEPS[0]),  # which passes through every migration
        *(pytest.param("postgres", step, marks=pytest.mark.extended) for step in STEPS[1:]),
    ],
    indirect=["places"],
)
def test_a_store_of_any_release_is_migrated_without_data_loss(places, step):
    load(step, released := places("released"))
    engine = released.engine()
    before = contents(engine)
    engine.dispose()
    assert all(len(rows) == 1 for rows in before.values())
    store, fresh = Store(released), Store(places("fresh"))
    assert (store.revision(), compare(store)) == (REVISION, [])
    assert shape(store.engine) == shape(fresh.engine)
    after = contents(store.engine)
    for table, rows in before.items():
        for name, value in rows[0].items():
            assert after[table][0][name] == value, f"{table}.{name}"
    store.close()
    fresh.close()


@pytest.mark.extended
def test_migrations_are_applied_atomically(places, monkeypatch):
    """A migration that fails halfway leaves the store unchanged."""
    import alembic.op

    load("0002", place := places("released"))
    engine = place.engine()
    before = (shape(engine), contents(engine))
    engine.dispose()
    real, added = alembic.op.add_column, []

    def fail(*arguments, **options):
        added.append(arguments[0])
        if len(added) == 2:
            raise ZeroDivisionError
        real(*arguments, **options)

    monkeypatch.setattr(alembic.op, "add_column", fail)
    with pytest.raises(ZeroDivisionError):
        Store(place)
    monkeypatch.undo()
    assert added == ["sites", "runs"]
    engine = place.engine()
    assert (shape(engine), contents(engine)) == before
    engine.dispose()
    store = Store(place)
    assert store.revision() == REVISION
    store.close()


@pytest.mark.extended
def test_an_alias_that_moved_between_projects_still_resolves_to_its_last_model(places):
    load("0006", place := places("released"))
    engine, metadata = place.engine(), sa.MetaData()
    metadata.reflect(engine)
    rows = contents(engine)
    with engine.begin() as connection:
        for number, project in ((11, "xray"), (12, "sepsis"), (13, "xray")):
            for table, changes in (
                ("runs", {"name": str(number), "project": project}),
                ("models", {"run": number}),
                ("aliases", {"name": "production", "model": number}),
            ):
                connection.execute(metadata.tables[table].insert(), {**rows[table][0], "number": number, **changes})
    engine.dispose()
    store = Store(place)
    with store.read() as session:
        alias = find_alias(session, "production")
        assert (alias.project, alias.model, alias.before) == ("xray", 13, 12)
        assert find_alias(session, "production", visible=("xray",)).before is None
        assert find_alias(session, "production", visible=("sepsis",)) is None
        assert [entry.model for entry in alias_history(session, "production")] == [13, 12, 11]
    store.close()


def test_stored_texts_get_their_causes(places):
    load("0018", place := places("released"))
    engine = place.engine()
    with engine.begin() as connection:
        connection.execute(sa.text("UPDATE runs SET state = 'failed', reason = 'too few sites replied'"))
        connection.execute(sa.text("UPDATE rounds SET because = 'the quorum had answered'"))
        connection.execute(sa.text("UPDATE replies SET reason = 'the owner has paused this site'"))
    engine.dispose()
    store = Store(place)
    after = contents(store.engine)
    store.close()
    assert [after[table][0]["cause"] for table in ("runs", "rounds", "replies")] == ["unavailable", "lingered", "owner"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("oslo was revoked at 2026-01-31T00:00:00Z: stolen", True), ("replaced: oslo was revoked at 9 before", False)],
)
def test_a_certificate_that_ended_with_its_sites_revocation_is_marked(places, text, expected):
    load("0018", released := places("released"))
    engine = released.engine()
    with engine.begin() as connection:
        connection.execute(sa.text("UPDATE certificates SET ended_why = :text"), {"text": text})
    engine.dispose()
    store = Store(released)
    assert bool(contents(store.engine)["certificates"][0]["is_site_revoked"]) == expected
    store.close()
