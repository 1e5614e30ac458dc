"""A site that fails for a thousand rounds is shown as failing, and memory, journal and pages stay bounded."""

import logging
import time
import tracemalloc

import pytest

from fl.protocol.port import Failure
from server import web
from server.views.health import list_problems
from server.views.site.fleet import fleet
from tests.fl.workflows.test_training import run
from tests.support import control_planes
from tests.support.ingest import take_all
from tests.support.rounds.simulator import SimulatedSite, SiteSimulator, federation, run_config

ROUNDS = 1000


@pytest.fixture(scope="module")
def journal(tmp_path_factory):
    """A journal from the real engine, with two healthy sites and one whose errors are long and all different."""

    def fail(request):
        return Failure(code="task_failed", reason=f"no column age in row {request.round}: {'x' * 300}"[:256])

    directory = tmp_path_factory.mktemp("run") / "20261126-digits"
    sites = SiteSimulator(federation(3, site_3=SimulatedSite(fail=fail)))
    logging.disable()
    tracemalloc.start()
    try:
        state = run(directory, sites, run_config(ROUNDS, journal={"keep_models": 1}))
        kept = tracemalloc.take_snapshot().statistics("filename")
    finally:
        tracemalloc.stop()
        logging.disable(logging.NOTSET)
    assert state.committed_rounds == ROUNDS
    # pathlib interns names; if Python resizes the intern table, the names of all earlier tests would count too.
    kept_bytes = sum(it.size for it in kept if "pathlib" not in it.traceback[0].filename)
    assert kept_bytes < ROUNDS * 8192  # a page of memory or two for each round, as without errors
    return directory


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory, journal, store_backend):
    made = control_planes.create(tmp_path_factory.mktemp("centre"))
    web.install(made.app)
    with made.store.write() as session:
        session.add_all([control_planes.a_site(f"site-{number}") for number in (1, 2, 3)])
        session.add(control_planes.a_run(journal.name, rounds_done=0, rounds_wanted=ROUNDS))
    take_all(made.store, journal)
    yield made
    made.store.close()


@pytest.mark.extended
def test_the_journal_grows_by_the_same_few_lines_each_round(journal):
    lines = (journal / "events.jsonl").read_bytes().splitlines()
    half = len(lines) // 2
    first, last = sum(map(len, lines[:half])), sum(map(len, lines[half:]))
    assert last < 1.05 * first
    assert first + last < ROUNDS * 3000


@pytest.mark.parametrize("path", ["/", "/sites/site-3", "/runs/1", "/runs/1?round=1000", "/api/v1/status", "/metrics"])
@pytest.mark.extended
def test_each_page_stays_small_and_shows_the_failing_site(control_plane, path):
    answer = control_plane.client().get(path, headers={"accept": "text/html"})
    assert answer.status_code == 200
    assert len(answer.content) < 100_000
    if path in ("/", "/sites/site-3", "/api/v1/status"):
        assert "failed 1000 times since" in answer.text.lower()


@pytest.mark.extended
def test_repeated_failures_are_one_problem(control_plane):
    (problem,) = [one for one in list_problems(control_plane.store, time.time()) if one.kind == "failing"]
    assert (problem.subject, problem.level, problem.count) == ("site-3", "bad", ROUNDS)
    with control_plane.store.read() as session:
        assert fleet(session, time.time()).levels == {"bad": 1, "good": 2}
