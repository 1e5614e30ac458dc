"""Analyses in a real federation that has only the extra ``tables``. One site runs its tasks in pods, if it can."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import tomli_w

from edge.home import Home
from edge.owner.approvals import pending
from fl import cli
from fl.journal import events
from fl.journal.event_log import load_state, read
from fl.policy.templates import PRESETS
from fl.privacy.ledger import Ledger, ledger_path
from fl.runfile import RunConfig
from fl.workflows.analytics import RESULT
from simulations import simulate
from tests.support.local_pods import LocalPods
from tests.support.real_centre import RealCentre
from tests.support.recovery import online_nodes
from tests.support.up import fl, processes_of

pytestmark = [pytest.mark.federation, pytest.mark.cold]

SITES = ("site-1", "site-2", "site-3")
COLUMNS = {"columns": ["age", "dose"], "target": "ill", "classes": [0, 1]}

HIDE_PACKAGES = """
from importlib.machinery import PathFinder

find_spec = PathFinder.find_spec
HIDDEN = {"torch", "scipy", "sklearn", "pandas", "PIL", "onnx", "onnxruntime", "statsmodels"}
PathFinder.find_spec = lambda name, *arguments: None if name in HIDDEN else find_spec(name, *arguments)
"""

COUNT = """
import dataclasses

from fl.analyses import Analysis, Estimates, Integers, Step


@dataclasses.dataclass(frozen=True, kw_only=True)
class Count(Analysis):
    def source(self):
        return self.table("ill")

    def fields(self, step):
        return {"ill": Integers(1)}

    def answer(self, step, rows):
        return {"ill": [rows["ill"].sum()]}

    def workflow(self, options):
        total = yield Step("count")
        return Estimates(title="Count", tables={"count": [{"ill": total["ill"][0]}]})
"""


def table(seed):
    random, rows = np.random.default_rng(seed), 300 + 50 * seed
    age, dose = random.normal(60, 10, rows), random.normal(seed, 1, rows)
    ill = random.random(rows) < 1 / (1 + np.exp(3 - age / 20 - dose / 2))
    return pd.DataFrame({"age": age, "dose": dose, "ill": ill.astype(int), "months": random.exponential(20, rows)})


@pytest.fixture(scope="module")
def pooled():
    return pd.concat(map(table, range(len(SITES))))


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    folder = tmp_path_factory.mktemp("analyses")
    (hidden := folder / "hidden").mkdir()
    (hidden / "sitecustomize.py").write_text(HIDE_PACKAGES)
    with contextlib.ExitStack() as stack:
        environment = stack.enter_context(pytest.MonkeyPatch.context())
        environment.setenv("PYTHONPATH", str(hidden), prepend=os.pathsep)
        pods = stack.enter_context(contextlib.closing(LocalPods(folder / "pods")))
        environment.setenv("KUBECONFIG", str(pods.kubeconfig))
        centre = RealCentre(folder, sites=0)
        stack.callback(centre.end)
        centre.pods = None if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode else pods
        for seed, site in enumerate(SITES):
            (folder / site / "data").mkdir(parents=True)
            table(seed).to_csv(folder / site / "data" / "table.csv", index=False)
            centre.start_site(site, **({"pods": pods.config_for(folder / site)} if centre.pods and seed == 2 else {}))
        centre.wait(lambda: online_nodes(centre.home) == set(SITES), "the sites")
        centre.wait((centre.home.path / "secagg" / "roster.json").exists, "the roster")
        yield centre


def start(centre, folder, tables):
    (folder / "run.toml").write_text(tomli_w.dumps({"round": {"sites": list(SITES)}, "secagg": {}, **tables}))
    done = fl("run", "start", folder / "run.toml", "--detach", "--json", home=centre.home.path)
    assert done.returncode == 0, done.stderr
    return Path(json.loads(done.stdout)["journal"])


def finish(centre, journal):
    ended = centre.wait(lambda: load_state(journal).ended, "the run")
    assert ended.status == "completed", ended.reason
    assert not (journal / "sums").exists()
    found = json.loads((journal / RESULT).read_text())
    assert (found["sites"], found["secure"]) == (list(SITES), True)
    return found


@pytest.mark.extended
def test_a_secure_regression_without_torch_equals_statsmodels_on_the_pooled_rows(centre, pooled, tmp_path):
    import statsmodels.api as sm

    found = finish(centre, start(centre, tmp_path, {"task": {"name": "glm", **COLUMNS}}))
    expected = sm.Logit(pooled.ill, sm.add_constant(pooled[["age", "dose"]])).fit(tol=1e-12, disp=False)
    terms = pd.DataFrame(found["tables"]["coefficients"])
    assert np.abs((terms.coefficient - expected.params.to_numpy()) / expected.bse.to_numpy()).max() < 1e-6
    np.testing.assert_allclose(terms.std_error, expected.bse, rtol=1e-6)

    libraries = ""
    for pid in processes_of(centre.folder):
        with contextlib.suppress(OSError):
            libraries += Path(f"/proc/{pid}/maps").read_text()
    assert "libarrow" in libraries
    assert "libtorch" not in libraries
    assert centre.pods is None or centre.pods.created
    with centre.client() as client:
        assert {run.category for run in client.runs()} == {"analysis"}


@pytest.mark.extended
def test_boosted_trees_survive_a_crash_of_the_centre_and_equal_their_simulation(centre, tmp_path):
    tables = {"task": {"name": "gbdt", "trees": 6, "depth": 2, **COLUMNS}, "run": {"seed": 1}}
    journal = start(centre, tmp_path, tables)
    centre.wait(lambda: len(load_state(journal).sums.get("measure", ())) >= 3, "the third sum")
    centre.crash()
    assert not load_state(journal).measured
    (centre.home.path / "control.json").unlink(missing_ok=True)
    centre.start()
    found, state = finish(centre, journal), load_state(journal)
    steps = [it.event.step for it in read(journal) if isinstance(it.event, events.SumRecorded)]
    evaluation_steps = [1, 2]  # the second refines the AUROC
    assert (state.sessions, steps) == (2, [*range(1, found["sums"] + 1), *evaluation_steps])

    (data := tmp_path / "data").mkdir()
    for site in SITES:
        (data / site).symlink_to(centre.folder / site / "data")
    assert simulate(RunConfig.from_dict(tables), tmp_path / "simulated", data=data).model_digest == state.model_digest
    assert found["evaluation"]["metrics"]["auroc"] > 0.55


@pytest.mark.extended
def test_a_private_survival_curve_is_near_the_exact_one_and_is_charged_once(centre, pooled, tmp_path):
    task = {"name": "kaplan_meier", "time": "months", "event": "ill", "step": 12, "until": 36}
    found = finish(centre, start(centre, tmp_path, {"task": task, "privacy": {"epsilon": 4.0}}))
    assert found["privacy"].startswith("ε ≤ 4 ")
    first_year = next(row for row in found["tables"]["survival"] if row["time"] == 12)
    exact = 1 - ((pooled.months <= 12) & (pooled.ill == 1)).mean()
    assert first_year["survival"] == pytest.approx(exact, abs=0.03)  # more than 10 standard deviations of the noise
    assert first_year["lower"] is None
    spent = {Ledger(ledger_path(Home(centre.folder / site).secagg)).read().rho for site in SITES}
    assert len(spent) == 1
    assert spent.pop() == pytest.approx(
        0.5 / found["summary"]["noise_per_count"] ** 2 * 3 / 2, rel=1e-3
    )  # 2 of 3 sites suffice


@pytest.mark.extended
def test_a_custom_analysis_is_submitted_with_its_module(centre, pooled, tmp_path):
    (tmp_path / "count.py").write_text(COUNT)
    found = finish(
        centre, start(centre, tmp_path, {"task": {"name": "count:Count", "columns": ["age"]}, "analysis": {}})
    )
    assert found["tables"] == {"count": [{"ill": pooled.ill.sum()}]}


@pytest.mark.extended
def test_under_the_strict_preset_runs_that_aim_at_a_patient_wait_and_others_complete(centre, tmp_path):
    """Keep this test last, because it restricts a site."""
    home, rows = Home(centre.folder / SITES[0]), table(0).assign(id=range(300), dx="lung")
    rows.loc[0, ["age", "dx"]] = [97, "fabry"]
    rows.loc[1:6, ["id", "dx"]] = [1, "wilson"]
    (data := tmp_path / "icu").mkdir()
    rows.to_csv(data / "table.csv", index=False)
    home.policy.write_text(PRESETS["strict"] + '[analyses]\nallow = ["glm"]\n')
    options = ["--columns", "age,dose,ill,dx", "--id-column", "id", "--accept", "--home", str(home.path)]
    assert cli.run(["site", "dataset", "add", "default", str(data), *options]) == 0

    fit = {"name": "glm", "family": "gaussian", "target": "dose", "columns": ["age"]}
    found = finish(centre, start(centre, tmp_path, {"task": fit, "analysis": {"min_cell": 1}}))
    assert "analysis.min_cell is raised from 1 to 5 by the policy of site-1" in found["warnings"]

    coded = {"name": "tabular", "target": "age", "columns": ["dose"], "missing_values": {"age": [97]}}
    fit["columns"] = ["dx"]
    for tables in (
        {"task": coded, "measure": {"question": "readiness"}},
        {"task": coded | {"missing_target": "skip"}, "measure": {"question": "statistics"}},
        {"task": fit | {"categories": {"dx": ["lung", "fabry", "wilson"]}}, "analysis": {"min_cell": 1}},
        {"task": fit | {"categories": {"dx": ["lung", "wilson"]}, "value_map": {"dx": {"lung": ["fabry"]}}}},
        {"task": fit | {"value_map": {"dx": {"0": ["lung", "wilson"], "2": ["fabry"]}}}},
    ):
        before = len(pending(home))
        journal = start(centre, tmp_path, tables)
        centre.wait(lambda before=before: len(pending(home)) > before, "the pending study")
        assert not (journal / RESULT).exists()
        assert cli.run(["run", "stop", journal.name, "--home", str(centre.home.path)]) == 0
