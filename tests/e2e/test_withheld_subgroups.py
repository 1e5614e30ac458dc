"""A site with task pods withholds a small subgroup, in a real federation."""

import contextlib
import json
from pathlib import Path

import pytest
import tomli_w

from edge.home import Home
from fl.journal.event_log import load_state
from fl.workflows.analytics import RESULT
from tests.support.local_pods import LocalPods
from tests.support.policies import opened
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

MODEL = {"id": "model", "name": "glm", "formula": "y ~ drug", "treatment": "drug", "subgroups": ["old"]}
TABLE = {"id": "baseline", "name": "table_one", "columns": ["y"], "by": "old"}
TASK = {"name": "study", "yes_no": ["old"], "analyses": [TABLE, MODEL]}
POLICY = {"analyses": {"allow": ["glm", "table_one"], "max_terms_per_row": 0.1}}


def prepare(centre, site, *, old):
    (centre.folder / site / "data").mkdir(parents=True, exist_ok=True)
    rows = "".join(f"{int(row < old)},{row // 2 % 2},{row % 2}\n" for row in range(80))
    (centre.folder / site / "data/table.csv").write_text(f"old,drug,y\n{rows}")
    policy = Home(centre.folder / site).policy
    policy.parent.mkdir(mode=0o700, exist_ok=True)
    policy.write_text(opened(tomli_w.dumps(POLICY)))


def run(centre, **tables):
    """Return the study's journal, and the event that ended it."""
    path = centre.folder / "run.toml"
    path.write_text(tomli_w.dumps({"task": TASK, **tables}))
    started = fl("run", "start", path, "--detach", "--json", home=centre.home.path)
    assert started.returncode == 0, started.stderr
    journal = Path(json.loads(started.stdout)["journal"])
    return journal, centre.wait(lambda: load_state(journal).ended, "the run")


def test_a_subgroup_that_is_small_at_one_site_is_withheld(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:
        pods = stack.enter_context(contextlib.closing(LocalPods(tmp_path / "pods")))
        monkeypatch.setenv("KUBECONFIG", str(pods.kubeconfig))
        centre = RealCentre(tmp_path, sites=0)
        stack.callback(centre.end)
        for site, old in (("small", 7), ("medium", 32), ("large", 32)):
            prepare(centre, site, old=old)
        centre.start_site("small", pods=pods.config_for(tmp_path / "small"))
        centre.start_site("medium")
        centre.start_site("large")
        centre.wait(lambda: len(online_nodes(centre.home)) == 3, "the sites")
        centre.wait((centre.home.path / "secagg/roster.json").exists, "the roster")

        journal, ended = run(centre)
        assert (journal / RESULT).exists(), ended
        table, model = json.loads((journal / RESULT).read_text())["parts"]
        assert [line["rows"] for line in table["tables"]["group_sizes"]] == [240, 169, 71]
        assert [line["rows"] for line in model["tables"]["subgroups"]] == [240, None, None]
