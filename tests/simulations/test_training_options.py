"""Complete runs with class weights, pooled metrics, learning rate schedules and diverging models."""

from __future__ import annotations

import csv
import json
import math
import random
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from sklearn import metrics as expected

from fl import cli
from fl.arrays import ArrayFile
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.tasks import Site, registry
from fl.tasks.trainer import parameters
from simulations import Scenario, simulate

SITES = {"north": 0.02, "south": 0.1, "west": 0.3}
"""The share of positive cases."""

OWN = '''
import math
from dataclasses import dataclass

from fl.tasks.builtin.digits import Digits


@dataclass(frozen=True, kw_only=True)
class Lost(Digits):
    """Returns NaN as a metric."""

    def metrics(self, outputs, targets):
        return {"accuracy": 0.5, "score": math.nan}
'''


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Non-IID tables of three sites; the first has no positive cases in its evaluation set."""
    return write_wards(tmp_path_factory.mktemp("wards"), SITES)


def write_wards(folder: Path, shares: dict[str, float]) -> Path:
    chance = random.Random(5)
    for site, share in shares.items():
        (folder / site).mkdir(parents=True)
        with (folder / site / "patients.csv").open("w", newline="") as file:
            rows = csv.writer(file)
            rows.writerow(["crp", "pulse", "ill"])
            for _ in range(150):
                ill = int(chance.random() < share)
                rows.writerow([round(chance.gauss(10 + 12 * ill, 8), 2), round(chance.gauss(70 + 9 * ill, 9), 2), ill])
    return folder


def scenario(data: Path, **tables: Any) -> Scenario:
    task = {"name": "tabular", "target": "ill", "columns": ["crp", "pulse"], "classes": [0, 1]}
    base: dict[str, Any] = {
        "task": task,
        "run": {"rounds": 3, "seed": 2},
        "training": {"class_weights": "balanced", "schedule": "cosine", "max_gradient_norm": 1.0},
        "evaluation": {"metrics": ["balanced_accuracy", "f1", "auroc", "auprc"]},
        "population": {"data": str(data)},
        "journal": {"keep_models": 9},
    }
    return Scenario.from_dict({**base, **tables})


def measured(directory: Path) -> dict[str, float]:
    state = load_state(directory)
    return dict(state.rounds[state.committed_rounds].evaluated["sites"].metrics)


def of_everybody(directory: Path, made: Scenario, data: Path, number: int) -> dict[str, float]:
    """The metrics of all examples that sites evaluate, as scikit-learn gives them for a round's model."""
    import torch

    config = made.config
    options = {key: it for key, it in config.task.items() if key != "name"}
    task = registry.create(config.task["name"], options | load_state(directory).measured.agreed)
    model = task.model().eval()
    with ArrayFile(model_path(directory, number)) as file, torch.no_grad():
        parameters.set(model, file.layout.split(file.vector_P))
        parts = [task.evaluation_data(Site(site, data / site)).tensors for site in SITES]
        scores = torch.cat([model(inputs) for inputs, _ in parts]).numpy()
    targets = torch.cat([there for _, there in parts]).numpy()
    output, odds = scores.argmax(1), scores[:, 1] - scores[:, 0]
    return {
        "balanced_accuracy": expected.balanced_accuracy_score(targets, output),
        "f1": expected.f1_score(targets, output, average="macro"),
        "auroc": expected.roc_auc_score(targets, odds),
        "auprc": expected.average_precision_score(targets, odds),
    }


@pytest.fixture(scope="module")
def plain(data: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("plain") / "run"
    simulate(scenario(data, engine={"mode": "sequential"}), directory)
    return directory


def test_metrics_are_those_of_all_sites_examples_together(plain: Path, data: Path) -> None:
    found = measured(plain)
    for name, value in of_everybody(plain, scenario(data), data, 3).items():
        assert found[name] == pytest.approx(value, abs=0.005), name


def test_sites_weigh_classes_by_counts_that_the_journal_has(plain: Path, data: Path) -> None:
    (counted,) = [record.event for record in read(plain) if isinstance(record.event, events.ClassesCounted)]
    assert counted.sites == 3
    assert sum(counted.counts) == counted.num_examples
    assert 0.05 < counted.counts[1] / counted.num_examples < 0.25


def test_the_fast_path_gives_the_same_model_as_the_plain_one(plain: Path, data: Path, tmp_path: Path) -> None:
    simulate(scenario(data, engine={"mode": "vectorised"}), tmp_path / "run")
    assert measured(tmp_path / "run") == pytest.approx(measured(plain), abs=1e-4)
    with ArrayFile(model_path(plain, 3)) as one, ArrayFile(model_path(tmp_path / "run", 3)) as other:
        np.testing.assert_allclose(one.vector_P, other.vector_P, atol=1e-5)


def test_a_resumed_run_does_not_count_again(plain: Path, data: Path, tmp_path: Path) -> None:
    made, directory = scenario(data, engine={"mode": "sequential"}), tmp_path / "run"
    shutil.copytree(plain, directory)
    lines = (directory / "events.jsonl").read_text().splitlines(keepends=True)
    opened = next(i for i, line in enumerate(lines) if json.loads(line)["event"] == "round_opened")
    (directory / "events.jsonl").write_text("".join(lines[:opened]))
    simulate(made, directory)
    assert sum(isinstance(record.event, events.ClassesCounted) for record in read(directory)) == 1
    assert load_state(directory).model_digest == load_state(plain).model_digest


def test_masked_counts_and_metrics_are_the_same(tmp_path: Path) -> None:
    """Sites evaluate the model that a round begins with, so it is compared with that one."""
    data = write_wards(tmp_path / "wards", SITES | {"north": 0.2})  # each class needs three sites
    made = scenario(data, secagg={})
    simulate(made, tmp_path / "run")
    state = load_state(tmp_path / "run")
    assert state.classes
    assert sum(state.classes.counts) == state.classes.num_examples == 368
    assert not [record for record in read(tmp_path / "run") if isinstance(record.event, events.EvaluationLanded)]
    evaluated = [number for number, entry in state.rounds.items() if "sites" in entry.evaluated]
    assert evaluated
    found = state.rounds[evaluated[-1]].evaluated["sites"].metrics
    for name, value in of_everybody(tmp_path / "run", made, data, evaluated[-1]).items():
        assert found[name] == pytest.approx(value, abs=0.005), name


def test_regression_metrics_use_the_targets_unit(data: Path, tmp_path: Path) -> None:
    task = {"name": "tabular", "target": "pulse", "columns": ["crp"], "target_mean": 70.0, "target_std": 10.0}
    made = scenario(data, task=task, training={}, evaluation={"metrics": ["rmse", "r2"]})
    simulate(made, tmp_path / "run")
    found = measured(tmp_path / "run")
    assert 7 < found["rmse"] < 14
    assert found["r2"] < 0.5


@pytest.mark.parametrize("arguments", [[], ["--json"]])
def test_a_run_whose_last_evaluation_is_not_finite_reports_it_last_and_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], arguments: list[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lost.py").write_text(OWN)
    (tmp_path / "run.toml").write_text(
        '[task]\nname = "lost:Lost"\nnetwork = "mlp"\n[run]\nname = "lost"\nrounds = 1\n[population]\nsites = 3\n'
    )
    with pytest.raises(SystemExit) as ended:
        cli.main(["sim", "run", "run.toml", "--out", "run", *arguments])
    assert ended.value.code == 1
    captured = capfd.readouterr()
    if arguments:
        found = json.loads(captured.out, parse_constant=pytest.fail)
        assert found["not_finite"] == ["score"]
        assert found["figures"]["score"] is None
    else:
        assert captured.err.splitlines()[-1] == (
            "fl: error: run lost completed all rounds, but score of its last evaluation is not finite"
        )
        assert "not finite" in captured.out
    assert math.isnan(measured(tmp_path / "run")["score"])
    assert load_state(tmp_path / "run").ended.reason == "1 round, and score not finite in the last evaluation"  # type: ignore[union-attr]


NORMALISED = """
from dataclasses import dataclass

from torch import nn

from fl.tasks.builtin.digits import Digits


class Faint(nn.Module):
    def forward(self, pictures):
        return pictures.flatten(1) / 100


@dataclass(frozen=True, kw_only=True)
class Normalised(Digits):
    def model(self):
        return nn.Sequential(Faint(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))
"""


@pytest.mark.parametrize("strategy", ["fedadam", "flwr.serverapp.strategy:FedAdam"])
def test_an_optimiser_at_the_server_leaves_variances_alone(tmp_path: Path, strategy: str) -> None:
    """Adam's step of about 0.1 would take them below zero within a few rounds."""
    (tmp_path / "normalised.py").write_text(NORMALISED)
    tables = {"task": {"name": "normalised:Normalised"}, "run": {"rounds": 6}, "strategy": {"name": strategy}}
    made = Scenario.from_dict({**tables, "population": {"sites": 3}, "engine": {"mode": "sequential"}})
    simulate(made, tmp_path / "run", search_path=tmp_path)
    with ArrayFile(model_path(tmp_path / "run", 6)) as file:
        assert file.layout.split(file.vector_P)["2.running_var"].min() > 0
    assert not load_state(tmp_path / "run").not_finite
