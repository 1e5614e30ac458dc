"""Runs at real sites whose cohorts differ by one: a default run asks nobody, and one from the same model waits."""

import contextlib

import pytest

from edge.home import Home
from edge.owner.approvals import pending
from fl import cli
from fl.journal.event_log import load_state
from tests.support.policies import closed
from tests.support.policy_site import write_table
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes

pytestmark = pytest.mark.federation

SITES = ["site-1", "site-2", "site-3", "site-4"]
TASK = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": ["age", "crp"], "hidden": [4]}


class Centre(RealCentre):
    policy = closed()


@pytest.fixture
def centre(tmp_path):
    running = Centre(tmp_path, sites=0)
    with contextlib.ExitStack() as stack:
        stack.callback(running.end)
        for number, site in enumerate(SITES):
            write_table(tmp_path / site / "data", 100 + number, seed=number)
            running.start_site(site)
        running.wait(lambda: online_nodes(running.home) == set(SITES), "the sites")
        yield running


@pytest.mark.extended
def test_a_default_run_reuses_the_scaling_and_a_repeated_seed_waits_for_the_owners(centre, capsys):
    def start(sites, **run):
        with centre.client() as client:
            tables = {"task": TASK, "run": {"rounds": 1, **run}, "round": {"sites": sites, "min_online": len(sites)}}
            return centre.home.runs / client.start_run(config=tables)

    def completed(journal):
        centre.wait(lambda: load_state(journal).ended, "the end of the run")
        state = load_state(journal)
        assert state.status == "completed", state.ended
        return state

    def fl(site, *words):
        assert cli.run(["site", "study", *words, "--home", str(centre.folder / site)]) == 0
        return " ".join(capsys.readouterr().out.split())

    first = completed(start(SITES[:3]))
    second = completed(start(SITES))
    assert second.round(1).closed.survivors == tuple(SITES)
    assert (second.measured.survivors, second.measured.agreed) == (tuple(SITES[:3]), first.measured.agreed)

    journal = start(SITES, seed=first.created.seed)
    homes = {site: Home(centre.folder / site) for site in SITES}
    centre.wait(lambda: all(pending(homes[site]) for site in SITES[:3]), "the holds")
    assert not pending(homes["site-4"])
    for site in SITES[:3]:
        assert load_state(journal).round(1).sum is None
        (entry,) = pending(homes[site])
        assert "can reveal the update of site-4 alone" in fl(site, "show", entry.id)
        fl(site, "approve", entry.id, "--until", "2999-01-01", "--accept-risk")
    assert completed(journal).round(1).closed.survivors == tuple(SITES)
    assert not any(map(pending, homes.values()))
