"""A site owner's controls on a real federation, through the commands that owners and researchers use."""

import json
import shutil
import time
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import tomli_w

from fl import Client, cli
from tests.support.real_centre import RealCentre

pytestmark = pytest.mark.federation

EXAMPLES = Path(__file__).parents[2] / "examples"
SITES = ("site-1", "site-2", "site-3", "site-4")
TASK = {
    "name": "tabular",
    "target": "ill",
    "classes": ["no", "yes"],
    "columns": ["age", "crp"],
    "scale": {"age": [65, 10], "crp": [20, 5]},
    "hidden": [],
}
POLICY = 'version = 3\napprovals = { enabled = false, hold_small_changes = false }\ndata.selections = "any"\n'
"""Refuses what it does not allow, and needs no declaration of the task's classes."""
UNMASKED = 'secagg.unmasked = "allow"\n'
ROUND = {"min_online": 4, "quorum": 1.0, "attempts": 1}


def table(rows, seed):
    random = np.random.default_rng(seed)
    age = random.normal(65, 10, rows).round()
    return pd.DataFrame(
        {
            "pid": [f"P{seed}-{number}" for number in range(rows)],
            "age": age,
            "crp": random.normal(20, 5, rows).round(1),
            "ill": np.where(random.logistic(size=rows) < (age - 65) / 6, "yes", "no"),
            "cause": ["congenital", *random.choice(["heart", "lung"], rows - 1)],
        }
    )


class Federation:
    def __init__(self, centre, capsys):
        self.centre, self._capsys = centre, capsys

    def fl(self, *arguments, site=None, fails=False):
        """Run a command at a site or at the centre, and return its output on one line."""
        self._capsys.readouterr()
        status = cli.run([*map(str, arguments), "--home", str(self.home(site) if site else self.centre.home.path)])
        output = self._capsys.readouterr()
        assert bool(status) == fails, output
        self.out = output.out
        return " ".join((output.out + output.err).split())

    def home(self, site):
        return self.centre.folder / site

    def policy(self, text, sites=SITES):
        for site in sites:
            (self.home(site) / "policy.toml").write_text(text)

    def file(self, task=TASK, **tables):
        path = self.centre.folder / "run.toml"
        path.write_text(tomli_w.dumps({"task": task, "run": {"rounds": 1}, "round": ROUND, **tables}))
        return path

    def log(self, site, *filters):
        self.fl("site", "log", "--format", "jsonl", *filters, site=site)
        return [json.loads(line) for line in self.out.splitlines()]

    def declare(self, name, *options, sites=SITES, rows=400):
        for number, site in enumerate(sites):
            folder = self.centre.folder / "datasets" / site / name
            folder.mkdir(parents=True, exist_ok=True)
            table(rows, number).to_csv(folder / "t.csv", index=False)
            self.fl("site", "dataset", "add", name, folder, *options, site=site)
        with self.centre.client() as client:
            offering = lambda: {offer.site for offer in client.datasets() if offer.dataset == name}  # noqa: E731
            self.centre.wait(lambda: offering() == set(sites), f"the offers of {name}")


@pytest.fixture(scope="module")
def centre(tmp_path_factory):
    running = RealCentre(tmp_path_factory.mktemp("owners"), sites=len(SITES))
    with running.client() as client:
        running.wait(lambda: client.fleet().levels.get("good", 0) == len(SITES), "the sites")
    yield running
    running.end()


@pytest.fixture
def federation(centre, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")
    found = Federation(centre, capsys)
    found.policy(POLICY)
    return found


def test_a_run_trains_on_its_dataset_and_the_log_says_what_left(federation):
    federation.policy(POLICY + UNMASKED)
    federation.declare("heart", "--columns", "age,crp,ill", "--id-column", "pid", "--projects", "cardio")
    federation.declare("lung", sites=SITES[:2], rows=60)
    purpose = "<b>Risk</b> [red]=1+1"
    run = ("run", "start", federation.file(secagg=False), "--dataset", "heart", "--purpose", purpose)
    assert "offers the dataset heart to the project oncology" in federation.fl(
        *run, "--project", "oncology", fails=True
    )
    federation.fl(*run, "--project", "cardio")

    (sent,) = [entry for entry in federation.log("site-1", "--project", "cardio") if entry["request"] == "train"]
    assert (sent["dataset"], sent["purpose"], sent["protection"], sent["verified"]) == ("heart", purpose, "plain", True)
    assert {"age", "crp", "ill"} <= set(sent["columns"])
    assert 250 < sent["rows"] <= 400
    assert sent["bytes"] > 0

    federation.fl("run", "start", federation.file(round={}, secagg=False), "--dataset", "lung", "--project", "oncology")
    assert all(entry["rows"] <= 60 for entry in federation.log("site-2", "--dataset", "lung") if entry.get("rows"))
    assert not federation.log("site-3", "--project", "oncology")

    federation.fl("site", "log", "verify", site="site-1")
    federation.fl("site", "report", "--out", federation.centre.folder / "report.html", site="site-1")
    page = (federation.centre.folder / "report.html").read_text()
    assert "&lt;b&gt;Risk" in page
    assert "<b>Risk" not in page


def test_a_site_refuses_other_columns_other_files_and_too_few_rows(federation):
    federation.declare("listed", "--columns", "age,ill")
    describe = ("data", "describe", "--dataset", "listed")
    assert "crp" in federation.fl(*describe, federation.file(), fails=True)

    staff = federation.centre.folder / "staff.csv"
    table(100, 9).to_csv(staff, index=False)
    task = {**TASK, "columns": ["age"], "scale": {"age": [65, 10]}}
    assert "rows 1,600" in federation.fl(*describe, federation.file({**task, "path": str(staff)}))

    federation.declare("tiny", rows=6)
    assert "min_rows" in federation.fl("run", "start", federation.file(), "--dataset", "tiny", fails=True)
    assert {entry["protection"] for entry in federation.log("site-1", "--dataset", "tiny")} == {"none"}


def test_a_data_check_cannot_locate_a_patient_and_the_log_has_its_text(federation):
    federation.policy(POLICY + "secagg.required = true\ndata.secagg_only = true\n")
    federation.declare("icu", "--columns", "age,crp,ill", "--id-column", "pid")
    rows = table(400, 0)
    rows.loc[140, ["age", "crp"]] = 117, 187.3
    rows.to_csv(federation.centre.folder / "datasets/site-1/icu/t.csv", index=False)
    file = federation.file({**TASK, "missing_values": {"age": [117], "crp": [187.2, 187.3]}}, secagg={})
    output = federation.fl("data", "check", file, "--dataset", "icu", fails=True)
    (entry,) = [it for it in federation.log("site-1", "--dataset", "icu") if it["request"] == "data check"]
    federation.fl("site", "report", "--out", federation.centre.folder / "icu.html", site="site-1")
    exported = federation.fl("site", "log", "--format", "csv", "--protection", "text", site="site-1")
    for text in (output, str(entry["texts"]), exported, (federation.centre.folder / "icu.html").read_text()):
        assert "column age is empty in some row" in text
        assert "column crp is empty in some row" in text
        assert "row 141" not in text


@pytest.mark.extended
def test_an_owners_reason_reaches_only_the_project_of_the_study(federation):
    federation.policy("version = 3\n[approvals]\nevery_study = true\n", SITES[:1])
    federation.declare("ward")
    config = {"task": TASK, "run": {"rounds": 1, "dataset": "ward"}, "round": ROUND}
    with federation.centre.client() as client:
        name = client.start_run(config=config, project="sepsis")
        federation.centre.wait(lambda: name in client.site("site-1").pending, "the study", timeout_s=120)
        federation.fl("site", "study", "list", "--json", site="site-1")
        (study,) = [it for it in json.loads(federation.out) if it["state"] == "pending"]
        federation.fl("site", "study", "reject", study["id"], "--reason", "a complaint", site="site-1")
        federation.centre.wait(
            lambda: "a complaint" in str(client.site("site-1").refused), "the refusal", timeout_s=120
        )
        home = federation.centre.home.path
        ca = home / json.loads((home / "control.json").read_text())["ca"]
        for project in ("sepsis", "xray"):
            client.add_user(project, "viewer", [project])
            with Client(client.url, client.add_token(project, "test", 1).secret, ca=ca) as viewer:
                for view in (viewer.site("site-1"), viewer.fleet(), viewer.status()):
                    assert ("a complaint" in str(view)) == (project == "sepsis"), view
        federation.centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")


def test_a_flower_app_cannot_bypass_required_protection(federation):
    federation.policy(POLICY + "privacy.required = true\nsecagg.required = true\n")
    federation.declare("default")
    with federation.centre.client() as client:
        name = client.start_run(
            app=str(EXAMPLES / "flower_app"), app_config={"rounds": 1, "fraction": 1.0}, project="bypass"
        )
        federation.centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the app")
    entries = [entry for site in SITES for entry in federation.log(site, "--project", "bypass")]
    assert entries
    assert {entry["outcome"] for entry in entries} == {"refused"}
    assert all("the app masks nothing" in entry["refusal"] for entry in entries)
    federation.centre.wait(
        lambda: "the app masks nothing" in federation.fl("site", "status", site="site-1"), "the status"
    )


def test_a_secure_run_waits_for_the_owners_and_uses_what_they_approved(federation):
    federation.policy(POLICY.replace("enabled = false", "enabled = true"), SITES[:2])
    federation.declare("guarded", "--columns", "age,ill", sites=SITES[:2])
    for site in SITES[2:]:
        folder = federation.centre.folder / "datasets" / site / "guarded"
        shutil.copytree(federation.centre.folder / "datasets" / "site-1" / "guarded", folder)
        federation.fl("site", "dataset", "add", "guarded", folder, site=site)
    with federation.centre.client() as client:
        federation.centre.wait(lambda: sum(it.dataset == "guarded" for it in client.datasets()) == 4, "the offers")
        config = {"task": TASK, "run": {"rounds": 1, "dataset": "guarded"}, "round": ROUND, "secagg": {}}
        name = client.start_run(config=config, project="asks")
        waiting = "approval by site-1, site-2"
        federation.centre.wait(lambda: waiting in federation.fl("run", "show", name), "the wait", timeout_s=120)
        for site in SITES[:2]:
            federation.fl("site", "study", "list", "--json", site=site)
            (study,) = [it for it in json.loads(federation.out) if it["state"] == "pending"]
            assert "crp" in federation.fl("site", "study", "show", study["id"], site=site)
            tomorrow = time.strftime("%Y-%m-%d", time.localtime(time.time() + 86400))
            federation.fl("site", "study", "approve", study["id"], "--until", tomorrow, site=site)
        federation.centre.wait(lambda: client.run(name).row.state in ("completed", "failed"), "the run")
        assert client.run(name).row.state == "completed"
    protections = {entry.get("protection") for entry in federation.log("site-1", "--project", "asks")}
    assert "masked" in protections
    assert "plain" not in protections


def test_a_restored_copy_of_the_ledger_stops_the_site_until_its_owner_decides(federation):
    federation.policy(POLICY + UNMASKED + "[privacy]\nrequired = true\nepsilon = 5.0\n")
    federation.declare("cohort", "--population", "cohort")
    run = ("run", "start", federation.file(privacy={"epsilon": 4.0, "mode": "local", "spare_rounds": 0}, secagg=False))
    secagg, copy = federation.home("site-1") / "secagg", federation.centre.folder / "copy"
    shutil.copytree(secagg, copy, symlinks=True)
    federation.fl(*run, "--dataset", "cohort")
    assert sum(entry.get("epsilon", 0) for entry in federation.log("site-1", "--dataset", "cohort")) > 3

    shutil.rmtree(secagg)
    copy.rename(secagg)
    with federation.centre.client() as client:
        earlier = {it.name for it in client.runs()}
        federation.fl(*run, "--dataset", "cohort", "--detach")
        (name,) = {it.name for it in client.runs()} - earlier
    federation.centre.wait(lambda: "its ledger records" in federation.fl("run", "show", name), "the wait")
    assert "ledger" in federation.log("site-1", "--refused")[-1]["refusal"]
    assert "fl site privacy recover" in federation.fl("site", "privacy", site="site-1")

    federation.fl("site", "privacy", "recover", "--reason", "restored a backup", site="site-1")
    with federation.centre.client() as client:
        federation.centre.wait(lambda: client.run(name).row.state == "failed", "the refusal")
    assert "of which 4.00 is spent" in federation.log("site-1", "--refused")[-1]["refusal"]
