"""A patient is removed at a site with task pods, and the study's next run waits for that site's owner."""

import contextlib
import json
import random
import sys
from pathlib import Path

import pytest
import tomli_w

from edge.home import Home
from edge.owner.approvals import store
from fl import cli
from fl.journal.event_log import load_state
from fl.policy.templates import PRESETS
from fl.workflows.analytics import RESULT
from tests.support import egress, old_release
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

SITES = ("oslo", "berlin", "paris")
TABLE = {"id": "baseline", "name": "table_one", "columns": ["age", "crp"], "by": "arm"}
TASK = {"name": "study", "categories": {"arm": ["a", "b"]}, "analyses": [TABLE]}


@contextlib.contextmanager
def federation(folder, monkeypatch, sites, **pod_keys):
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(contextlib.closing(LocalPods(folder / "pods")))
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        centre = RealCentre(folder, sites=0)
        stack.callback(centre.end)
        for site in sites:
            (folder / site).mkdir(mode=0o700)
            Home(folder / site).policy.write_text(PRESETS["strict"].replace("[data]", '[data]\nid_column = "pid"'))
            centre.start_site(site, **{"pods": pods.config_for(folder / site, **pod_keys)} if site == "oslo" else {})
            write_patients(folder / site, 80)
        centre.wait(lambda: len(online_nodes(centre.home)) == len(sites), "the sites")
        yield centre, pods


def write_patients(site, count):
    draw = random.Random(site.name)
    rows = (f"P{n},{draw.randrange(30, 90)},{draw.random() * 30:.1f},{'ab'[n % 2]}\n" for n in range(count))
    (site / "data/patients.csv").write_text("pid,age,crp,arm\n" + "".join(rows))


def start(centre, **tables):
    path = centre.folder / "run.toml"
    path.write_text(tomli_w.dumps({"task": TASK, **tables}))
    started = fl("run", "start", path, "--detach", "--json", home=centre.home.path)
    assert started.returncode == 0, started.stderr
    return Path(json.loads(started.stdout)["journal"])


def approve(centre, site):
    home = Home(centre.folder / site)
    (entry,) = centre.wait(lambda: store.pending(home), f"the study at {site}")
    words = ["site", "study", "approve", entry.id, "--until", "2099-01-01", "--accept-risk", "--home", str(home.path)]
    assert cli.run(words) == 0


def rows_of(centre, journal):
    ended = centre.wait(lambda: load_state(journal).ended, "the run", timeout_s=400)
    assert (journal / RESULT).exists(), ended
    return json.loads((journal / RESULT).read_text())["rows"]


@pytest.mark.parametrize("tables", [{}, {"secagg": False}])
def test_the_run_waits_before_its_first_sum_and_continues_after_the_approval(tmp_path, monkeypatch, tables):
    with federation(tmp_path, monkeypatch, SITES) as (centre, _):
        centre.wait((centre.home.path / "secagg/roster.json").exists, "the roster")
        journal = start(centre, **tables)
        for site in SITES:
            approve(centre, site)
        assert rows_of(centre, journal) == 240

        write_patients(tmp_path / "oslo", 79)
        write_patients(tmp_path / "berlin", 82)
        write_patients(tmp_path / "paris", 85)
        oslo = Home(tmp_path / "oslo")
        logged = len(egress.entries(oslo))
        journal = start(centre, **tables)
        suspension = centre.wait(lambda: load_state(journal).last_suspension, "the wait")
        assert set(suspension.reasons) == {"oslo", "berlin"}
        assert not any(entry.get("rows") or "advertise" in str(entry) for entry in egress.entries(oslo)[logged:])
        for site in suspension.reasons:
            approve(centre, site)
        assert rows_of(centre, journal) == 246


def test_a_change_between_the_secure_stages_holds_the_masked_vector(tmp_path, monkeypatch):
    with federation(tmp_path, monkeypatch, SITES, idle_s=0) as (centre, pods):
        centre.wait((centre.home.path / "secagg/roster.json").exists, "the roster")
        journal = start(centre, secagg=False)
        for site in SITES:
            approve(centre, site)
        assert rows_of(centre, journal) == 240
        oslo = Home(tmp_path / "oslo")

        def before_each_task(name, argv):
            if egress.entries(oslo)[-1].get("request") == "secure aggregation: share":
                write_patients(oslo.path, 79)
            return argv

        pods.command = before_each_task
        journal = start(centre, secagg={})
        for site in SITES:
            approve(centre, site)
        centre.wait(lambda: any(entry.hold for entry in store.pending(oslo)), "the hold")
        assert not any(entry.get("rows") == 79 for entry in egress.entries(oslo))
        approve(centre, "oslo")
        assert rows_of(centre, journal) == 239


def test_an_outdated_task_image_answers_no_analysis_and_the_operator_sees_why(tmp_path, monkeypatch):
    python = old_release.install(tmp_path / "released", "f28274a1")
    with federation(tmp_path, monkeypatch, ["oslo"]) as (centre, pods):
        pods.command = lambda name, argv: [word.replace(sys.executable, f"{python} -P") for word in argv]
        journal = start(centre, round={"min_online": 1}, secagg=False)
        approve(centre, "oslo")
        ended = centre.wait(lambda: load_state(journal).ended, "the run")
        assert "task image is outdated" in str(ended)
        assert "tasks.image" in str(ended)
        assert len(pods.created) == 1

        def shown():
            return fl("server", "site", "show", "oslo", home=centre.home.path).stdout

        centre.wait(lambda: "its task image is refused" in " ".join(shown().split()), "the site's report")
