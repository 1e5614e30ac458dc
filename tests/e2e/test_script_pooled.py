"""Sites with the default minimum counts pool a script's values under masks, on a host and in task pods."""

import contextlib
import json
from pathlib import Path

import numpy as np
import pytest

from edge.home import Home
from tests.e2e.test_site_state import finish, pods  # noqa: F401
from tests.simulations.test_script_pooled import JOINED, SCRIPT, SIZES, loaded, table_of
from tests.support import egress
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.task_projects import write
from tests.support.up import fl

# ruff: noqa: F811

pytestmark = [pytest.mark.federation, pytest.mark.extended]

*ON_HOSTS, IN_POD = SIZES

RUN = """
run = { rounds = 1 }
task = { name = "train.py", arguments = "{data}" }
round = { min_online = 3 }
evaluation = { metrics = ["auroc"] }
"""


@pytest.fixture(scope="module")
def centre(tmp_path_factory, pods):
    centre = RealCentre(tmp_path_factory.mktemp("pooled"), sites=0)
    centre.policy = 'version = 3\napps.allow = "any"\napprovals.enabled = false\ndata.intervals = true\n'
    with contextlib.ExitStack() as stack:
        stack.callback(centre.end)
        stack.enter_context(pytest.MonkeyPatch.context()).setenv("KUBECONFIG", str(pods.kubeconfig))
        settings = {site: {} for site in ON_HOSTS} | {IN_POD: {"pods": pods.config_for(centre.folder / IN_POD)}}
        centre.start_sites(settings)
        for site in SIZES:
            np.save(centre.folder / site / "data/table.npy", table_of(site))
        centre.wait(lambda: online_nodes(centre.home) == set(settings), "the sites")
        yield centre


def test_the_values_are_logged_stored_and_used_by_a_later_evaluation(centre, tmp_path):
    write(tmp_path, {"train.py": SCRIPT, "run.toml": RUN})
    done = fl("run", "start", tmp_path / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    journal = Path(json.loads(done.stdout)["journal"])
    finish(centre, journal)

    assert json.loads((journal / "measured.json").read_text())["secure"]
    values, slopes = loaded(journal)
    fill, scale = values["fill"], values["scale"]
    inputs, labels = JOINED[:, :-1], JOINED[:, -1]
    medians = np.nanmedian(inputs, axis=0)
    assert (np.abs(fill.median - medians) <= fill.error["median"]).all()
    assert fill.median[:2] == pytest.approx(medians[:2], rel=0.002)
    filled = np.where(np.isnan(inputs), fill.median, inputs)
    assert (np.abs(scale.mean - filled.mean(0)) <= scale.error["mean"]).all()

    done = fl("model", "evaluate", f"{journal.name}@1", "--intervals", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stdout
    logits = (filled - scale.mean) / scale.scale @ slopes
    loss = np.mean(np.logaddexp(0, logits) - labels * logits)
    assert json.loads(done.stdout)["models"][0]["metrics"]["loss"] == pytest.approx(loss, rel=1e-4)
    for site, size in SIZES.items():
        entries = egress.entries(Home(centre.folder / site), "reply")
        sent = [(it["request"], it["rows"]) for it in entries if "query pooled" in it["request"]]
        passes = ("values", "quantiles", "values")
        assert sent == [(f"query pooled {name}", size) for name in passes]
        assert [it["request"] for it in entries].count("compare pooled calls") == 2
