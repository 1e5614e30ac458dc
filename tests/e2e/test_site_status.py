"""The status of a real federation: no false alarm, and no crash that goes unreported."""

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
from sqlalchemy import select

from edge.home import Home
from edge.link import show
from fl.journal import events
from fl.journal.event_log import read
from server.store.tables import Site
from tests.support import gates
from tests.support.real_centre import RealCentre
from tests.support.up import processes_of_site

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SETTINGS = {"site-1": {}, "site-2": {}, "site-3": {}}
SITES = ("site-1", "site-2")
"""The sites whose processes are killed. Secure aggregation needs a third."""
RUN = {
    "run": {"name": "short", "rounds": 3, "seed": 11},
    "task": {"name": "digits", "network": "mlp"},
    "training": {"epochs": 1},
    # A run that is not notified of a lost message makes no progress until the test has timed out.
    "round": {"min_online": 3, "quorum": 1, "deadline_s": 3600.0},
    "evaluation": {"sites_every": 3},
    "secagg": False,
}
ENDLESS = {**RUN, "run": {"name": "endless", "rounds": 100_000}, "evaluation": {"sites_every": 0}}
LINK, RUNNER, SUPERNODE = "-m edge.link", "-m edge.runner", "flower-supernode"


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("status"), sites=0)
    yield centre
    centre.end()


@pytest.fixture
def client(centre):
    with centre.client() as client:
        yield client


def start_sites(centre):
    """Start the sites, or start them again, which also clears their crashes."""
    if not (centre.folder / "site-1").exists():
        centre.start_sites(SETTINGS)
    for name in SETTINGS.keys() - centre.sites.children.keys():
        centre.start_site(name, **SETTINGS[name])


def processes(centre, site, words=""):
    """Return a site's processes with these words in their command line, oldest first."""
    return processes_of_site(centre.folder / site, words)


def happened(journal, kind):
    return [record.event for record in read(journal) if isinstance(record.event, kind)]


def wait_for_a_full_round(centre, journal):
    """Wait for a round that starts from now on and has the updates of all sites."""
    last = max((event.round for event in happened(journal, events.RoundOpened)), default=0)
    centre.wait(
        lambda: any(it.round > last and len(it.survivors) == 3 for it in happened(journal, events.RoundClosed)),
        "a round with all sites",
        timeout_s=200,
    )


def warnings_of(status):
    return {(problem.subject, problem.cause) for problem in status.troubles if problem.level != "idle"}


def test_a_healthy_federation_has_no_warning_in_a_thousand_polls(centre, client):
    is_over, warnings, states = threading.Event(), set(), set()

    def poll():
        polls = 0
        with centre.client() as own:
            while polls < 1000 or not is_over.is_set():
                status, polls = own.status(), polls + 1
                warnings.update(warnings_of(status))
                states.add(len(status.runs))
                is_over.wait(0.04 if polls < 1000 else 0.25)

    with ThreadPoolExecutor(1) as pool:
        polling = pool.submit(poll)
        try:
            start_sites(centre)
            centre.wait(lambda: client.fleet().counts.get("ready") == 3, "the sites")
            for config in (RUN, {**RUN, "run": {"name": "secure", "rounds": 2}, "secagg": {"weight_cap": 500}}):
                name = client.start_run(config={**config, "round": {"min_online": 3}})
                centre.wait(lambda name=name: client.run(name).row.state in ("completed", "failed"), "the run")
                assert client.run(name).row.state == "completed", client.run(name).row.words
            centre.wait(lambda: client.site("site-2").row.condition == "ready", "the report after the run")
        finally:
            is_over.set()
        polling.result()
    assert warnings == set()
    assert states == {0, 1}


def test_killed_processes_at_the_centre_and_a_stopped_run_raise_no_warning_about_sites(centre, client):
    start_sites(centre)
    journal = centre.home.runs / client.start_run(config=ENDLESS)
    centre.wait((journal / "events.jsonl").exists, "the journal")
    for words in (("server\0gateway\0",), ("flower-superlink",)):
        wait_for_a_full_round(centre, journal)
        assert centre.kill_part(*words)
    wait_for_a_full_round(centre, journal)
    client.change_run(journal.name, "stop")
    centre.wait(lambda: client.run(journal.name).row.state == "stopped", "the stop")
    centre.wait(lambda: client.site("site-2").row.condition == "ready", "the report after the run")
    assert [warning for warning in warnings_of(client.status()) if warning[0] in SETTINGS] == []


def test_a_process_that_is_killed_at_any_time_is_reported_and_never_blocks_the_run(centre, client, tmp_path):
    start_sites(centre)
    gate = gates.gates_of(centre.folder)
    journal = gates.start(centre.home.path, tmp_path, ENDLESS)

    def kill(words, name, delay_s=0.0):
        centre.wait(lambda: all(processes(centre, site, words) for site in SITES), f"the restart of the {name}")
        gates.pace(gate, 0.0)  # or the kill would almost always hit the pause
        wait_for_a_full_round(centre, journal)
        time.sleep(delay_s)
        for site in SITES:
            processes(centre, site, words)[0].kill()
        gates.pace(gate, 5.0)
        for site in SITES:
            centre.wait(lambda site=site: f"its {name} crashed" in describe(site), "the report", timeout_s=120)

    def describe(site):
        row = client.site(site).row
        return "; ".join((row.words, *row.notes)) if row.level in ("warn", "bad") else ""

    # A task, as the kernel's OOM killer would kill it.
    wait_for_a_full_round(centre, journal)
    for site in SITES:
        gate[site].allow(gate[site].passed + 1)
        centre.wait(gate[site].is_holding, "a training")
        processes(centre, site, RUNNER)[-1].kill()
        centre.wait(lambda site=site: "was killed by SIGKILL" in describe(site), "the report", timeout_s=120)
        gate[site].allow()

    kill(LINK, "link")
    for delay_s in (0.0, 0.15, 0.3):
        kill(SUPERNODE, "SuperNode", delay_s)
        kill(RUNNER, "runner", delay_s)
    gates.pace(gate, 0.0)
    wait_for_a_full_round(centre, journal)
    client.change_run(journal.name, "stop")

    for site in SITES:
        centre.wait(lambda site=site: client.site(site).row.level == "bad", "the crash loop")
        crashes = {error.reason: error.count for error in client.site(site).errors if error.kind == "crashed"}
        assert crashes["its SuperNode was killed by SIGKILL"] == 3
        at_the_site = show.rows(show.status_now(Home(centre.folder / site)), time.time())
        assert sum(name == "crashed" for name, _ in at_the_site) == 3

    for site in SITES:
        doomed = [psutil.Process(centre.sites.children[site].process.pid), *processes(centre, site)]
        for signal in (psutil.Process.suspend, psutil.Process.kill):
            for process in doomed:
                with contextlib.suppress(psutil.NoSuchProcess):
                    signal(process)
        centre.sites.stop(site)
    centre.wait(lambda: client.fleet().counts.get("away") == 2, "the sites to be offline")
    with contextlib.closing(centre.home.open_store()) as store, store.read() as session:
        for row in session.scalars(select(Site).where(Site.id.in_(SITES))):
            # A site that is only silent is offline since it was last seen.
            assert row.disconnected_s not in (None, row.seen_s)
