"""Nothing in a real centre's state directory has a strict site's own numbers, until a run says ``secagg = false``."""

import json
from pathlib import Path

import pytest
import tomli_w

from edge.home import Home
from fl.journal.event_log import load_state
from fl.policy.templates import PRESETS
from tests.support import planted
from tests.support.planted import ROWS, OwnNumbers, Search
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]


@pytest.fixture
def centre(tmp_path):
    centre = RealCentre(tmp_path, sites=0)
    centre.policy = PRESETS["strict"]
    try:
        for site in ROWS:
            planted.write_data("tabular", site, tmp_path / site / "data")
            centre.start_site(site, public_seeds=False)
        centre.wait(lambda: online_nodes(centre.home) == set(ROWS), "the sites")
        yield centre
    finally:
        centre.end()


def complete(centre, kind, **keys):
    project = centre.folder / "project"
    tables = keys | planted.write_project(kind, project)
    (project / "run.toml").write_text(tomli_w.dumps(tables))
    started = fl("run", "start", project / "run.toml", "--detach", "--json", home=centre.home.path)
    assert started.returncode == 0, started.stderr

    def has_ended():
        for site in ROWS:
            planted.approve_pending(Home(centre.folder / site))
        return load_state(Path(json.loads(started.stdout)["journal"])).ended

    ended = centre.wait(has_ended, f"the run of the {kind}")
    assert ended.status == "completed", ended


def findings(centre):
    search = Search()
    search.add_files(centre.home.path)
    search.add("the centre's log", centre.log.read_text())
    return {site: search.findings(OwnNumbers.planted_at(site)) for site in ROWS}


def test_default_runs_leave_no_sites_own_numbers_at_the_centre_and_an_unmasked_one_does(centre):
    for kind in ("tabular", "analysis", "script", "task"):
        complete(centre, kind)
    assert findings(centre) == {site: {} for site in ROWS}

    complete(centre, "script", secagg=False, journal={"keep_updates": True})
    assert all(found.keys() >= {"update", "count", "metric"} for found in findings(centre).values())
