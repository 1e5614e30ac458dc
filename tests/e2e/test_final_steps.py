"""A real site is stopped during its baseline, in a run with the default masking."""

import json
import os
from pathlib import Path

import pytest
import tomli_w

from fl.journal.event_log import load_state
from fl.system.processes.supervision import Restart
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.timeout(900)]

SITES = ("site-1", "site-2", "site-3")
RUN_FILE = {"run": {"rounds": 1}, "task": {"name": "digits"}, "baseline": {"rounds": 12}}


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    centre = RealCentre(tmp_path_factory.mktemp("final-steps"), sites=3)
    try:
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        yield centre
    finally:
        centre.end()


def suspended_run(centre, folder):
    """Start a run, and stop ``site-2`` in its baseline. Return the journal once the run waits without a process."""
    (folder / "run.toml").write_text(tomli_w.dumps(RUN_FILE))
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    journal = Path(json.loads(done.stdout)["journal"])
    centre.wait(lambda: load_state(journal).baseline_rounds, "the baseline", timeout_s=400)
    centre.sites.stop("site-2", timeout_s=120)
    with centre.client() as client:
        centre.wait(lambda: load_state(journal).suspended, "the suspension", timeout_s=300)
        centre.wait(lambda: client.run(journal.name).row.state == "queued", "the end of the ServerApp")
    return journal


def test_the_baseline_continues_when_the_site_returns(centre, tmp_path):
    argv = centre.sites.children["site-2"].argv
    journal = suspended_run(centre, tmp_path)
    centre.sites.start("site-2", argv, env=os.environ, log=centre.folder / "site-2/site.log", restart=Restart())
    centre.wait(lambda: load_state(journal).ended, "the run", timeout_s=400)
    state = load_state(journal)
    assert (state.status, state.warnings, state.evidence.sites) == ("completed", [], SITES)
    assert state.evidence.baseline.metrics["loss"].num_sites == 3


def test_a_user_finishes_the_run_without_the_site(centre, tmp_path):
    journal = suspended_run(centre, tmp_path)
    done = fl("run", "resume", journal.name, "--without", "site-2", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert (result["status"], result["condition"]) == ("completed", "completed_with_warnings")
    assert result["lacking"] == ["intervals", "the baseline comparison"]
    assert "site-2" in result["evidence"]["intervals"]["cause"]
