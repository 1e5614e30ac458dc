"""Federated analytics and model evaluation on real sites, with and without secure aggregation."""

import hashlib
import json

import pandas as pd
import pytest
from safetensors import safe_open

from fl.journal.event_log import load_state
from simulations.parity import prove
from tests.support.pages import ROOT
from tests.support.policies import opened
from tests.support.up import Up, fl

pytestmark = [pytest.mark.federation, pytest.mark.extended]

RUN = ROOT / "examples/patients/run.toml"


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    """Three sites with the visits of the example."""
    federation = Up(tmp_path_factory.mktemp("measuring") / "home", "--num-sites", "3", "--task", str(RUN))
    yield federation
    federation.end()


def test_each_site_reports_whether_it_is_ready(running):
    done = fl("data", "check", RUN, "--json", home=running.home)
    assert done.returncode == 0, done.stderr
    ready = json.loads(done.stdout)["ready"]
    assert list(ready) == ["site-1", "site-2", "site-3"]
    assert not any("people" in site for site in ready.values())
    counted = fl("data", "check", RUN, "--json", "--set", "secagg=false", home=running.home)
    assert sum(site["people"] for site in json.loads(counted.stdout)["ready"].values()) == 120


@pytest.mark.parametrize("how", [["--no-secagg"], []])
def test_federated_statistics_match_the_pooled_table(running, how, tmp_path):
    done = fl("data", "describe", RUN, "--json", "--html", tmp_path / "data.html", *how, home=running.home)
    assert done.returncode == 0, done.stderr
    found = json.loads(done.stdout)
    visits = pd.concat(pd.read_parquet(path) for path in running.home.rglob("shard.parquet"))
    columns = {column["name"]: column for column in found["columns"]}
    assert (found["rows"], found["people"], found["secure"]) == (len(visits), 120, not how)
    assert columns["age"]["mean"] == pytest.approx(visits.age.mean(), rel=1e-6)
    assert columns["sepsis"]["values"]["ja"] == (visits.sepsis == "ja").sum()
    assert "120 people" in (tmp_path / "data.html").read_text()


@pytest.fixture(scope="module")
def trained(running, tmp_path_factory):
    """The registry entry of a model trained for two rounds."""
    tmp_path = tmp_path_factory.mktemp("run")
    (tmp_path / "run.toml").write_text(
        "secagg = false\n"  # parity needs exact updates
        + RUN.read_text()
        .replace("rounds = 10", "rounds = 2")
        .replace('"patients.csv"', f'"{RUN.with_name("patients.csv")}"')
        + "[data]\ntraining_only = false\n"  # so that pandas can compute the same statistics from the shards
    )
    started = fl("run", "start", tmp_path / "run.toml", home=running.home)
    assert started.returncode == 0, started.stderr
    return json.loads(fl("model", "list", "--json", home=running.home).stdout)[0]


def test_a_model_stores_the_global_standardisation_and_matches_its_simulation(running, trained, tmp_path):
    assert fl("model", "download", trained["number"], tmp_path / "model", home=running.home).returncode == 0
    with safe_open(tmp_path / "model", "np") as file:
        scale = json.loads(file.metadata()["fedfleet.task"])["scale"]
    visits = pd.concat(pd.read_parquet(path) for path in running.home.rglob("shard.parquet"))
    assert scale["age"] == pytest.approx([visits.age.mean(), visits.age.std()])
    prove(running.home / "runs" / trained["run"], tmp_path / "simulated").check()


def test_a_checkpoint_is_evaluated_as_its_run_did(running, trained):
    done = fl("model", "evaluate", f"{trained['run']}@1", "--against", trained["number"], "--json", home=running.home)
    assert done.returncode == 0, done.stderr
    rounds = load_state(running.home / "runs" / trained["run"]).rounds
    for number, result in enumerate(json.loads(done.stdout)["models"], 1):
        assert result["metrics"] == pytest.approx(rounds[number].evaluated["sites"].metrics)
    assert "has no model of round 3" in fl("model", "evaluate", f"{trained['run']}@3", home=running.home).stderr


def test_owners_vote_and_the_audit_has_the_receipt(running, trained, tmp_path):
    (policy,) = (running.home / "sites" / "site-2").glob("policy.toml")
    policy.write_text(opened("[vote]\nloss = { at_most = 0.0 }\n"))
    (tmp_path / "gate.toml").write_text("[votes]\nat_least = 1.0\n")
    done = fl(
        "model", "promote", trained["number"], "liked", "--gate", tmp_path / "gate.toml", "--secagg", home=running.home
    )
    assert (done.returncode, "2 of 3" in done.stdout) == (2, True), done.stderr
    (receipt,) = running.home.glob("runs/*/vote-receipt.json")
    assert (
        hashlib.sha256(receipt.read_bytes()).hexdigest()
        in fl("server", "audit", "list", "--json", home=running.home).stdout
    )
    assert "site-2 no" in " ".join(fl("model", "vote", trained["number"], home=running.home).stdout.split())


def test_a_model_is_evaluated_at_the_sites_and_a_failed_gate_blocks_promotion(running, trained, tmp_path):
    model = trained["number"]
    clear, masked = (
        json.loads(fl("model", "evaluate", model, "--json", *how, home=running.home).stdout)
        for how in ([], ["--secagg"])
    )
    assert clear["models"][0]["metrics"] == masked["models"][0]["metrics"]
    assert (len(clear["models"][0]["sites"]), masked["models"][0]["sites"]) == (3, {})
    for wanted, status in ((1.01, 2), (0.0, 0)):
        (tmp_path / "gate.toml").write_text(f"[sites.accuracy]\nat_least = {wanted}\n")
        done = fl("model", "promote", model, "best", "--gate", tmp_path / "gate.toml", home=running.home)
        assert done.returncode == status, done.stderr
        assert ("best is model" in done.stderr) == (status == 0)
