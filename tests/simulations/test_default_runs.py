"""Each built-in task learns from its required keys alone, and gives no warning."""

import runpy
import sys

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

import fl
from fl.errors import ConfigError, JournalError
from fl.journal.checkpoint import model_path
from fl.journal.upgrade import with_first_defaults
from fl.tasks import registry
from simulations import Scenario
from tests.support.errors import raises_error
from tests.support.pages import ROOT
from tests.support.pretrained import pretrained

EXAMPLES = ROOT / "examples"
LINEAR = {"task": {"name": "digits", "network": "linear"}}
PUBLIC_SCALE = {"radius": [14, 3.5], "texture": [19, 4], "smoothness": [0.1, 0.015], "concavity": [0.09, 0.08]}
TUMOURS = {
    "name": "tabular",
    "path": EXAMPLES / "tabular/tumours.csv",
    "columns": list(PUBLIC_SCALE),
    "target": "diagnosis",
    "classes": ["benign", "malignant"],
}
MODES = {
    "sgd": {},
    "adam": {"training.optimiser": "adam"},
    "adamw": {"training.optimiser": "adamw"},
    "secure": {"secagg": {}},
    "private": {"secagg": {}, "privacy.epsilon": 8},
}


def accuracy_of(task, overrides, sites=3):
    result = fl.simulate({"task": task}, sites=sites, overrides=overrides)
    assert list(result.warnings) == []
    return result.metrics["accuracy"]


@pytest.mark.extended
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("task", [{"name": "digits"}, TUMOURS], ids=["digits", "tabular"])
def test_a_small_task_learns(task, mode, seed):
    """Chance is 0.1 for the digits, and 0.63 for the tumours."""
    overrides = MODES[mode] | {"run.seed": seed}
    if mode == "private":
        overrides["evaluation.centre_every"] = 100  # the sites' metrics are noised
        if task is TUMOURS:  # a private run requires the scale
            overrides |= {"task.scale": PUBLIC_SCALE, "task.centre": EXAMPLES / "tabular/held_out.csv"}
    assert accuracy_of(task, overrides) > 0.8


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["fedavg", "fedavgm", "fedadagrad", "fedyogi"])
def test_a_private_run_learns_with_each_strategy_that_has_defaults(strategy):
    overrides = MODES["private"] | {"strategy.name": strategy, "evaluation.centre_every": 100}
    assert accuracy_of({"name": "digits", "network": "mlp"}, overrides, sites=5) > 0.88


@pytest.mark.extended
@pytest.mark.parametrize("mode", ["sgd", "secure"])
def test_images_are_learned(mode, tmp_path):
    runpy.run_path(str(EXAMPLES / "_templates/images/make_images.py"))["main"](tmp_path)
    task = {"name": "images", "path": tmp_path / "surfaces", "classes": ["clean", "scratched", "stained"]}
    assert accuracy_of(task, MODES[mode]) > 0.6


@pytest.mark.extended
@pytest.mark.download
@pytest.mark.parametrize("mode", ["sgd", "secure"])
def test_texts_are_learned(mode, tmp_path):
    topics = {
        "food": "bread soup cheese rice pasta salad apple cake",
        "travel": "train bus ferry taxi tram car jet ship",
    }
    rows = [
        f"{first} and {second},{topic}"
        for topic, words in topics.items()
        for first in words.split()
        for second in words.split()
    ]
    (tmp_path / "texts.csv").write_text("\n".join(["text,topic", *rows]))
    base = pretrained("sentence-transformers/all-MiniLM-L6-v2")
    task = {"name": "text", "base": base, "path": tmp_path / "texts.csv", "target": "topic", "classes": list(topics)}
    assert accuracy_of(task, MODES[mode]) > 0.8


def test_a_task_in_memory_gets_the_defaults_with_or_without_the_version():
    data = torch.utils.data.TensorDataset(torch.rand(90, 2), torch.arange(90) % 2)
    task = fl.Task.from_datasets(lambda: torch.nn.Linear(2, 2), data)
    adam = {"training.optimiser": "adam"}
    versioned = fl.simulate(task, version=2, rounds=1, overrides=adam)
    written = fl.simulate(task, rounds=1, overrides=adam | {"training.learning_rate": 0.001})
    assert versioned.model_digest == written.model_digest == fl.simulate(task, rounds=1, overrides=adam).model_digest


def test_an_installed_task_is_simulated_although_it_has_no_project(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", sys.path.copy())
    overrides = {"task.name": "fl.tasks.builtin.digits:Digits"}
    assert fl.simulate(LINEAR, sites=2, rounds=1, overrides=overrides, search_path=tmp_path).status == "completed"


def test_own_weights_are_split_by_hash_but_a_runs_model_keeps_its_split(tmp_path):
    def run(**overrides):
        return fl.simulate(LINEAR | overrides, sites=2, rounds=1)

    save_file(registry.create("digits", {"network": "linear"}).model().state_dict(), tmp_path / "own.safetensors")
    own = {"initial_model": tmp_path / "own.safetensors"}
    pretrained_run = run(run=own)
    assert (pretrained_run.split, list(pretrained_run.warnings)) == ("hash", [])
    older = run(run=own, evaluation={"split": "position"})
    assert older.split == "position"
    assert run(run={"initial_model": model_path(older.directory, 1)}).split == "position"


def test_a_secure_simulation_with_two_sites_is_refused_before_it_starts(tmp_path):
    with raises_error(ConfigError, "too_few_sites", key="secagg"):
        fl.simulate(LINEAR | {"secagg": {}}, tmp_path / "run", sites=2)
    assert not (tmp_path / "run").exists()


def test_ages_that_differ_between_sites_are_scaled_together(tmp_path):
    """Sites that each centre their own ages cannot learn the common threshold: the accuracy is about 0.6."""
    generator = np.random.default_rng(0)
    for site, mean in {"children": 10, "adults": 45, "elderly": 80}.items():
        (tmp_path / site).mkdir()
        rows = [f"{age:.3f},{int(age > 45)}" for age in generator.normal(mean, 5, 400)]
        (tmp_path / site / "data.csv").write_text("\n".join(["age,ill", *rows]))
    task = {"name": "tabular", "columns": ["age"], "target": "ill", "classes": [0, 1]}
    assert fl.simulate({"task": task}, data=tmp_path).metrics["accuracy"] > 0.88


def test_a_file_resumes_its_journal_with_the_stored_keys(tmp_path):
    tables = LINEAR | {"training": {"optimiser": "adam"}, "population": {"sites": 2}, "run": {"rounds": 2}}
    stored = Scenario.from_tables(with_first_defaults(tables), is_stored=True)
    whole = fl.simulate(stored)
    fl.simulate(stored, tmp_path / "run", rounds=1)

    assert fl.simulate(tables, tmp_path / "run").model_digest == whole.model_digest != fl.simulate(tables).model_digest
    with pytest.raises(JournalError, match="another run"):
        fl.simulate(tables, tmp_path / "run", overrides={"training.learning_rate": 0.001})
