"""The tutorial's plants end with tables and an ONNX file that agree with a computation from their pooled windows."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score
from torch import nn

from edge.home import Home
from edge.owner.approvals import pending
from fl.tasks.script.supplied.fedfleet_script import load
from tests.support.sessions import Beside
from tests.support.waiting import wait_until
from tests.support.walkthrough import Walkthrough

pytestmark = [pytest.mark.federation, pytest.mark.extended, pytest.mark.timeout(1200)]

PLANTS = ("bergen", "graz", "porto")
EXTERNAL = "tampere"


def fl(directory, *arguments):
    done = subprocess.run(["fl", *arguments], cwd=directory, capture_output=True, text=True, check=True)
    return done.stdout


def follow(page, directory):
    """Return the run's summary, the external owner's review, and the predictions."""
    homes = {site: Home(directory / ".fedfleet/sites" / site) for site in (*PLANTS, EXTERNAL)}
    name = re.search(r"\d[\w-]*-alarms", page.run("for site"))[0]
    wait_until(lambda: all(map(pending, homes.values())), 240)
    review = " ".join(page.run("fl site study show").split())
    page.substitutions |= {
        "RUN": name,
        "STUDY": pending(homes["graz"])[0].id,
        "EXTERNAL": pending(homes[EXTERNAL])[0].id,
    }
    page.run("for site")
    page.run("fl run log")
    shown = json.loads(fl(directory, "run", "show", name, "--json"))
    page.substitutions["MODEL"] = str(max(shown["models"]))
    predictions = page.run("fl model export")
    page.finish()
    fl(directory, "model", "download", page.substitutions["MODEL"], "model.safetensors")
    return shown, review, predictions


def read(directory, plants, season):
    files = [np.load(directory / "examples/alarms/plants" / plant / f"{season}.npz") for plant in plants]
    return (np.concatenate([file[name] for file in files]) for name in ("windows", "is_faulty"))


def test_the_tables_and_the_alarm_are_those_of_the_pooled_windows(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]))
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.chdir(tmp_path)
    page = Walkthrough("docs/tutorials/from-script-to-alarm.md", tmp_path)
    page.run("fl init")
    assert page.remaining.pop(0).text in (tmp_path / "examples/alarms/run.toml").read_text()
    up = Beside(page.take("fl up"), tmp_path / "up.log")
    try:
        up.until("ready at")
        shown, review, predictions = follow(page, tmp_path)
    finally:
        up.end()
    assert "This site does not train" in review

    model = nn.Sequential(nn.Linear(72, 32), nn.Tanh(), nn.Linear(32, 6), nn.Linear(6, 72))
    stored = load(model, tmp_path / "model.safetensors")
    spring, _ = read(tmp_path, PLANTS, "spring")
    np.testing.assert_allclose(stored["scale"].mean, spring.mean((0, 1), np.float64), rtol=1e-6)

    def scores(windows):
        inputs = torch.tensor((windows - stored["scale"].mean) / stored["scale"].std).float().flatten(1)
        return (model(inputs) - inputs).square().mean(1).detach().numpy()

    evidence = shown["evidence"]
    summer, _ = read(tmp_path, PLANTS, "summer")
    assert evidence["operating_point"]["achieved"] == pytest.approx((scores(summer) < stored.threshold).mean())
    assert evidence["operating_point"]["achieved"] == pytest.approx(0.95, abs=0.01)
    for plants, found in ((PLANTS, evidence), ([EXTERNAL], evidence["external"][EXTERNAL])):
        windows, is_faulty = read(tmp_path, plants, "autumn")
        is_alarm = scores(windows) >= stored.threshold
        table = {name: it["value"] for name, it in found["intervals"]["models"][0].items()}
        assert table["auroc"] == pytest.approx(roc_auc_score(is_faulty, scores(windows)), abs=0.002)
        assert table["sensitivity"] == pytest.approx(is_alarm[is_faulty].mean())
        assert table["specificity"] == pytest.approx(1 - is_alarm[~is_faulty].mean())
    assert evidence["baseline"]["metrics"]["auroc"]["num_sites"] == len(PLANTS)

    rows = re.findall(r"^\d,(\w+),(\S+)$", predictions, re.MULTILINE)
    assert [label for label, _ in rows] == ["normal", "normal", "alarm", "normal"]
    today = np.load(tmp_path / "examples/alarms/today.npy")
    np.testing.assert_allclose([float(score) for _, score in rows], scores(today), rtol=1e-4)
