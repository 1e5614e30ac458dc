"""Every example runs, in this process, and learns."""

import dataclasses
import filecmp
import runpy
import shutil
import subprocess
import sys

import pytest

from fl.config import read_toml
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from server.commands.settings import review
from server.journals import read_run_file
from simulations import Scenario, simulate
from tests.support.pages import ROOT
from tests.support.pretrained import pretrained
from tests.support.task_projects import own_imports  # noqa: F401

EXAMPLES = ROOT / "examples"
REACHED = {
    "digits": (2, 0.7),
    "own_strategy": (2, 0.7),
    "own_task": (3, 0.6),
    "patients": (3, 0.8),
    "personalised": (3, 0.7),
    "rare_class": (4, 0.6),
    "site_state": (6, 0.6),
    "tabular": (3, 0.8),
}
"""Rounds and minimum accuracy for each example, with fewer rounds than its run file to save time. Accuracy is measured
at the centre, or at the sites if the centre has no data. Chance is 0.1, 0.1, 0.33, 0.61, 0.1, 0.5, 0.1 and 0.63."""


def test_every_example_is_run():
    elsewhere = {"text", "backbone", "lifecycle", "kubeflow", "study", "sensors", "segmentation", "monai_3d", "script"}
    elsewhere |= {"alarms", "heart"}
    assert {path.parent.name for path in EXAMPLES.glob("*/run.toml")} == {*REACHED, *elsewhere}


RUN_FILES = [path for path in sorted(EXAMPLES.rglob("*.toml")) if "task" in read_toml(path)]


@pytest.mark.parametrize("path", RUN_FILES, ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_every_run_file_has_no_version_and_no_warning_about_its_settings(path):
    assert "version" not in read_toml(path)
    assert review(RunConfig.from_file(path), path) == []


@pytest.mark.extended
@pytest.mark.parametrize("name", REACHED)
def test_an_example_learns(name, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    rounds, accuracy = REACHED[name]
    config = read_run_file(EXAMPLES / name / "run.toml")
    config = dataclasses.replace(config, run=dataclasses.replace(config.run, rounds=rounds))
    state = simulate(config, tmp_path / "run", sites=3, search_path=EXAMPLES / name)
    assert state.status == "completed"
    assert list(state.warnings) == []
    assert model_path(tmp_path / "run", rounds).is_file()
    evaluated = state.rounds[rounds].evaluated
    place = "centre" if config.evaluation.centre_every else "sites"
    assert evaluated[place].metrics["accuracy"] > accuracy


NEED_MORE = ("backbone", "fleet", "heart", "monai_3d", "text")
"""These need a download, pretraining or a fleet's data."""
SIMULATED = [path for path in RUN_FILES if path.parent.parent == EXAMPLES and path.parent.name not in NEED_MORE]


@pytest.mark.extended
@pytest.mark.parametrize("path", SIMULATED, ids=lambda path: str(path.relative_to(EXAMPLES)))
def test_no_example_warns_or_is_refused(path, tmp_path, own_imports):  # noqa: F811
    example = shutil.copytree(path.parent, tmp_path / path.parent.name)
    for maker in example.glob("make_*.py"):
        subprocess.run([sys.executable, maker.name], cwd=example, check=True)
    config = Scenario.from_file(example / path.name).config
    rounds = 4 + (config.evaluation.patience or 0) if config.kind.has_rounds else None
    by_hospital = {"population.column": "hospital"} if example.name == "study" else {}
    result = simulate(example / path.name, rounds=rounds, overrides=by_hospital)
    assert (result.status, result.warnings) == ("completed", [])


@pytest.mark.parametrize(
    ("example", "names"),
    [
        ("lifecycle", ["test.csv", "visits.csv"]),
        ("patients", ["patients.csv"]),
        ("study", ["patients.csv"]),
        ("baselines", ["patients.csv"]),
        ("tabular", ["held_out.csv", "tumours.csv"]),
    ],
)
def test_example_tables_match_the_output_of_their_script(tmp_path, example, names):
    runpy.run_path(str(EXAMPLES / example / "make_table.py"))["main"](tmp_path)
    assert filecmp.cmpfiles(EXAMPLES / example, tmp_path, names, shallow=False) == (names, [], [])


@pytest.mark.extended
@pytest.mark.timeout(900)
@pytest.mark.download
def test_a_head_learns_on_a_frozen_resnet_also_with_differential_privacy(tmp_path, monkeypatch):
    pretrained("microsoft/resnet-50")
    monkeypatch.setattr(sys, "path", sys.path.copy())
    example = shutil.copytree(EXAMPLES / "backbone", tmp_path / "backbone")
    runpy.run_path(str(example / "make_images.py"))["main"](example)
    short = {"run.rounds": 1, "population.sites": 2, "engine.mode": "sequential"}
    scenario = Scenario.from_file(example / "run.toml").changed(short)
    state = simulate(scenario, tmp_path / "plain", search_path=example)
    assert state.initialised.parameters == 3 * 2048 + 3
    assert state.round(1).evaluated["sites"].metrics["accuracy"] > 0.8

    private = Scenario.from_dict(
        {"task": scenario.config.task | {"size": 32}, "run": {"rounds": 1}, "privacy": {"epsilon": 8.0}, "secagg": {}}
        | {"population": {"sites": 3}}
    )
    assert len(simulate(private, tmp_path / "private", search_path=example).round(1).closed.survivors) == 3
