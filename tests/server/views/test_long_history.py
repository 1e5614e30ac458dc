"""The work of the dashboard's pages does not grow with the rounds of earlier runs, and no reused row is outdated."""

import pytest
from sqlalchemy import event, select

from server import web
from server.store import metric_summaries, usage_totals
from server.store.tables import Metric, Model, Run
from server.views.site import history_recorder
from server.web import page
from tests.support import control_planes
from tests.support.control_planes import a_reply, a_round, a_run, a_site

PAGES = ("/", "/sites/north", "/runs", "/runs?sort=sites/loss", "/compare", "/models", "/admin/projects", "/metrics")


@pytest.fixture
def centre(tmp_path):
    control_plane = control_planes.create(tmp_path)
    web.install(control_plane.app)
    with control_plane.store.write() as session:
        session.add_all([a_site("north"), a_site("south")])
    yield control_plane
    control_plane.store.close()


def add_run(store, number, rounds=1, **changes):
    with store.write() as session:
        session.add(a_run(f"night-{number}", **{"state": "completed", **changes}))
        session.flush()
        sizes = {"size_bytes": 4, "parameters": 1}
        session.add(Model(run=number, round=1, digest="", schema_digest="", created_s=0.0, **sizes))
    add_rounds(store, number, range(1, rounds + 1))


def add_rounds(store, run, numbers):
    with store.write() as session:
        for number in numbers:
            session.add_all([a_reply(run, number, "north"), a_reply(run, number, "south")])
            session.add(a_round(run, number, history_s=0.0))
            session.add(Metric(run=run, place="sites", name="loss", round=number, value=0.25))
        session.flush()
        metric_summaries.rebuild(session, run)
        usage_totals.discard(session, run)


def sum_usage(store):
    recorder = history_recorder.Recorder(store)
    while recorder._sum_usage():
        pass


def work_of(centre, path):
    """Return the SQL statements of a request, with their parameters."""
    statements = []

    def record(_connection, _cursor, statement, parameters, *_):
        if statement.startswith("SELECT"):
            statements.append((statement, parameters))

    event.listen(centre.store.engine, "before_cursor_execute", record)
    assert centre.client().get(path).status_code == 200
    event.remove(centre.store.engine, "before_cursor_execute", record)
    return statements


def sqlite_steps(centre, path):
    statements = work_of(centre, path)
    steps = []
    with centre.store.engine.connect() as connection:
        database = connection.connection.driver_connection
        database.set_progress_handler(lambda: steps.append(None), 1)
        for statement, parameters in statements:
            database.execute(statement, parameters).fetchall()
        database.set_progress_handler(None, 1)
    return len(steps)


def test_no_page_reads_the_rounds_of_finished_runs(centre):
    add_run(centre.store, 1, rounds=60)  # more than a site's page shows
    sum_usage(centre.store)
    before = {path: sqlite_steps(centre, path) for path in PAGES}
    add_rounds(centre.store, 1, range(61, 261))
    sum_usage(centre.store)
    assert {path: sqlite_steps(centre, path) for path in PAGES} == pytest.approx(before, abs=100)


def test_the_run_list_counts_and_sorts_without_scanning_the_run_files(centre):
    add_run(centre.store, 1)
    with centre.store.engine.connect() as connection:
        steps = [
            step.detail
            for statement, parameters in work_of(centre, "/runs?sort=sites/loss")
            if "EXISTS" not in statement and "metric_summaries JOIN" not in statement  # these stop at the first runs
            for step in connection.exec_driver_sql(f"EXPLAIN QUERY PLAN {statement}", parameters)
        ]
    assert {step for step in steps if step.startswith("SCAN runs") and "COVERING" not in step} == set()


@pytest.mark.parametrize("path", ["/runs", "/compare", "/models"])
def test_a_list_renders_only_its_new_rows_and_has_no_query_per_row(centre, path):
    page._render_row.cache_clear()
    add_run(centre.store, 1)
    statements = len(work_of(centre, path))
    for number in (2, 3):
        add_run(centre.store, number)
        assert len(work_of(centre, path)) == statements
    assert page._render_row.cache_info().misses == 3


def test_a_list_shows_every_change_of_a_finished_run(centre):
    add_run(centre.store, 1)
    client = centre.client()
    for value in (0.125, 0.375):
        with centre.store.write() as session:
            session.scalar(select(Metric)).value = value
            session.flush()
            metric_summaries.rebuild(session, 1)
        assert str(value) in client.get("/runs").text
        assert str(value) in client.get("/models").text
    with centre.store.write() as session:
        session.get_one(Run, 1).note = "<b>good"
    assert "&lt;b&gt;good" in client.get("/runs").text
