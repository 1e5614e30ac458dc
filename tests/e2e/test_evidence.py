"""The tutorial's four strict, secure hospitals end with the table, and then run a gate and a cross-validation.

``FEDFLEET_HEART_DATA`` names a directory with the UCI files; otherwise the patients are generated.
"""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest
from safetensors.numpy import load_file
from sklearn.metrics import roc_auc_score

from edge.console import users
from edge.home import Home
from edge.owner.approvals import pending
from tests.support import console_seeds, owner_console
from tests.support.browser import is_as_wide_as_the_screen, launched, serious, served
from tests.support.sessions import Beside
from tests.support.waiting import wait_until
from tests.support.walkthrough import Walkthrough

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.timeout(900)]

SITES = ("cleveland", "hungarian", "switzerland", "va")
COLUMNS = ["age", "sex", "cp", "trestbps", "fbs", "restecg", "thalach", "exang", "oldpeak"]


class Study:
    def __init__(self, directory):
        self.directory = directory
        self.page = Walkthrough("docs/tutorials/compare-with-local-models.md", directory)
        self.homes = {site: Home(directory / ".fedfleet/sites" / site) for site in SITES}

    def fl(self, command, status=0):
        done = subprocess.run(["fl", *shlex.split(command)], cwd=self.directory, capture_output=True, text=True)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    def follow_tutorial(self):
        page = self.page
        page.run("for site")
        self.name = re.search(r"\d[\w-]*-heart", page.run("fl run start"))[0]
        wait_until(lambda: all(map(pending, self.homes.values())), 240)
        self.review = " ".join(page.run("fl site study show").split())
        page.substitutions |= {"RUN": self.name, "STUDY": pending(self.homes["va"])[0].id}
        page.run("for site")
        self.table = page.run("fl run log")
        self.own = page.run("fl site personal compare")
        page.run("fl run export")
        page.finish()


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    study = Study(tmp_path_factory.mktemp("heart"))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))
        patch.setenv("COLUMNS", "200")
        patch.chdir(study.directory)
        study.page.substitutions["make_tables.py"] = f"make_tables.py {os.environ.get('FEDFLEET_HEART_DATA', '')}"
        study.page.run("fl init")
        assert study.page.remaining.pop(0).text in (study.directory / "examples/heart/run.toml").read_text()
        up = Beside(study.page.take("fl up"), study.directory / "up.log")
        try:
            up.until("ready at")
            study.follow_tutorial()
            yield study
        finally:
            up.end()


def test_the_tutorial_ends_with_the_table_of_three_sites_aurocs(study):
    assert "data.intervals is not set" in study.review
    assert "also trains a model on its own data alone" in study.review
    assert re.search(r"auroc_site_mean +3 of 4 .* to ", study.table)
    assert "The comparison by AUROC is unavailable" in study.own

    frames = {site: pd.read_csv(study.directory / f"examples/heart/hospitals/{site}.csv") for site in SITES}
    training = pd.concat(frames.values()).query("set == 'train'")[COLUMNS]
    model = load_file(study.directory / f".fedfleet/runs/{study.name}/rounds/0005/model.safetensors")
    slopes = (model["0.weight"][1] - model["0.weight"][0]) / training.std()
    tests = [frames[site].query("set == 'test'") for site in SITES if site != "switzerland"]
    weighted = sum(len(rows) * roc_auc_score(rows["disease"] == "yes", rows[COLUMNS] @ slopes) for rows in tests)
    exported = pd.read_csv(study.directory / "paper/report-baseline.csv")
    assert exported["site"].isna().all()
    auroc = exported.set_index("metric")["federated"]["auroc_site_mean"]
    assert auroc == pytest.approx(weighted / sum(map(len, tests)), abs=0.01)


def test_the_new_sums_are_masked_and_in_the_egress_log(study):
    log = study.fl("site log --home .fedfleet/sites/va")
    for request in ("query intervals", "query baseline differences"):
        lines = [line for line in log.splitlines() if request in line]
        assert lines
        assert all(" masked " in line for line in lines)


def test_the_owner_reads_the_sites_own_comparison_in_the_console(study):
    home = study.homes["switzerland"]
    with owner_console.running(home) as console, owner_console.client(console.url) as http:
        owner_console.sign_in(http, home)
        assert "The comparison by AUROC is unavailable" in http.get("/results").text


@pytest.mark.browser
def test_the_report_and_the_owners_page_are_accessible(study):
    home = study.homes["cleveland"]
    with launched() as browser, served(console_seeds.console_of(home)) as address:
        page = browser.new_page(viewport={"width": 360, "height": 700})
        page.goto(address)
        page.get_by_label("Access token").fill(users.add(home, "Dana"))
        with page.expect_navigation():
            page.get_by_role("button", name="Sign in").click()
        for url in (f"{address}/results", (study.directory / "paper/report.html").as_uri()):
            page.goto(url)
            assert "95 % CI" in page.inner_text("main")
            assert page.locator("main svg").count()
            assert serious(page) == []
            assert is_as_wide_as_the_screen(page)


def test_a_gate_does_not_promote_a_model_whose_interval_crosses_the_threshold(study):
    found = json.loads(study.fl(f"model evaluate {study.name}@5 --against {study.name}@4 --json"))
    first, second = (model["metrics"]["loss"] for model in found["models"])
    difference = found["intervals"]["differences"]["loss"]
    assert difference["lower"] < first - second < difference["upper"]

    gate = f"[sites.auroc]\nat_least = 0.6\ninterval = true\n[sites.loss]\nat_most = {first + 0.01}\ninterval = true\n"
    (study.directory / "gate.toml").write_text(gate)
    model = json.loads(study.fl(f"run show {study.name} --json"))["models"][-1]
    checks = json.loads(study.fl(f"model gate {model} gate.toml --json", status=2))
    assert [check["holds"] for check in checks] == [True, False]


def test_folds_are_submitted_once_with_a_fixed_cohort_and_combined(study):
    source = (study.directory / "examples/heart/run.toml").read_text()
    source = source.replace('values = ["test"]', 'values = ["test"]\nfolds = 2').replace("[baseline]", "")
    (study.directory / "examples/heart/folds.toml").write_text(source + '[sweep]\n"holdout.fold" = [0, 1]\n')
    command = "run sweep examples/heart/folds.toml --set run.rounds=1 --json"
    submitted = json.loads(study.fl(f"{command} --detach"))["runs"]

    def approve_and_check():
        for home in study.homes.values():
            for entry in pending(home):
                study.fl(f"site study approve {entry.id} --until 2099-12-31 --accept-risk --home {home.path}")
        return all(run["status"] == "completed" for run in json.loads(study.fl(f"{command} --detach"))["runs"])

    wait_until(approve_and_check, 400)
    result = json.loads(study.fl(command))
    assert [run["run"] for run in result["runs"]] == [run["run"] for run in submitted]
    (folds,) = result["comparison"]["folds"]
    assert (folds["num_folds"], folds["seeds"]) == (2, [1])
    assert "Cross-validation" in (study.directory / "folds-sweep/report.html").read_text()
    config = json.loads(next(study.directory.glob("folds-sweep/*/config.json")).read_text())
    assert (config["round"]["sites"], config["secagg"]["max_dropout_fraction"]) == (list(SITES), 0)
