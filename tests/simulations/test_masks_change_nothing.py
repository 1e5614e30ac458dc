"""Adding ``[secagg]`` changes neither the model, the metrics nor the chosen round, beyond rounding.

A seed draws the units, the sites' sizes and the options. ``FEDFLEET_MASK_SEEDS=100:140`` draws others.
"""

import dataclasses
import math
import os

import numpy as np
import pandas as pd
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file
from torch import nn
from torch.nn import functional

import fl
from fl.flower.secagg import SecureGrid
from fl.flower.wire.messages import ensure_identity
from fl.journal.best_round import best_round
from fl.journal.checkpoint import model_path
from tests.fl.flower.secagg.test_secagg_app import Sites, client
from tests.support.task_projects import write

SEEDS = [
    pytest.param(seed, marks=[pytest.mark.extended] * (seed != 1))
    for seed in range(*map(int, os.environ.get("FEDFLEET_MASK_SEEDS", "0:7").split(":")))
]
UNITS = (1.0, 3e4, 3e-4, 100.0)
"""Of the target. The squared errors are then about 1e9 or 1e-7."""
ROUNDS = 5
TOLERANCE = 2e-4
"""Relative to a metric, or to the largest value of the model."""
SAMPLED_TOLERANCE = 1e-2
"""The rounding step follows the rows of all sites, so a cohort without the large one is rounded 200 times coarser."""


@dataclasses.dataclass(frozen=True)
class Study:
    """Sites of very unequal sizes, with different slopes, whose test sets are unrelated to their training sets."""

    seed: int

    @property
    def unit(self):
        return UNITS[self.seed % len(UNITS)]

    @property
    def num_sites(self):
        return 3 + self.seed % 3

    def rows(self, site, part):
        largest = (self.seed + (part == "test")) % self.num_sites
        generator = np.random.default_rng([self.seed, site, len(part)])
        size = (20_000 if part == "train" else 900) if site == largest else generator.integers(12, 60)
        inputs = generator.normal(size=(size, 3))
        targets = inputs @ [1.0 + site, -2.0, 0.5] + generator.normal(site, 1, size)
        return inputs.astype(np.float32), (self.unit * targets).astype(np.float32)

    def options(self):
        choices = [
            {},
            {"evaluation.patience": 1},
            {"round.cohort": 3},
            {"strategy.name": "fedavgm"},
            {"evaluation.cohort": 3},
            {"evaluation.sites_every": 2},
            {"training.optimiser": "adam"},
        ]
        return choices[self.seed % len(choices)]


def both(task, directory, overrides, **options):
    for name, masks in (("plain", {}), ("masked", {"secagg": {}})):
        fl.simulate(task, directory / name, overrides={"run.rounds": ROUNDS, **overrides, **masks}, **options)
    return directory / "plain", directory / "masked"


def assert_same_model(masked, plain, tolerance=TOLERANCE):
    assert masked.keys() == plain.keys()
    scale = max(np.abs(array).max(initial=0) for array in plain.values())
    for name, expected in plain.items():
        np.testing.assert_allclose(masked[name], expected, atol=tolerance * scale, err_msg=name)


def assert_same_metrics(masked, plain, tolerance=TOLERANCE):
    assert masked.keys() == plain.keys()
    for name, expected in plain.items():
        is_rank = name.startswith(("acc", "au", "f1", "recall"))  # rounding may move one row across a threshold
        assert masked[name] == pytest.approx(expected, rel=tolerance, abs=2e-3 * is_rank, nan_ok=True), name


def assert_same_runs(plain_journal, masked_journal, best_by=None):
    """Compare everything that a paper would report, and return the masked run's state."""
    plain, masked = fl.load_state(plain_journal), fl.load_state(masked_journal)
    assert masked.committed_rounds == plain.committed_rounds
    assert set(masked.warnings) <= set(plain.warnings)
    last = plain.committed_rounds
    opened = plain.round(1).opened[0]
    tolerance = SAMPLED_TOLERANCE if opened.wanted < opened.online else TOLERANCE
    models = (load_file(model_path(journal, last)) for journal in (masked_journal, plain_journal))
    assert_same_model(*models, tolerance)
    for number in range(1, last + 1):
        found, expected = masked.round(number), plain.round(number)
        assert_same_metrics(found.committed.metrics, expected.committed.metrics, tolerance)
        assert found.evaluated.keys() == expected.evaluated.keys()
        for place, evaluated in expected.evaluated.items():
            assert found.evaluated[place].num_examples == evaluated.num_examples
            assert_same_metrics(found.evaluated[place].metrics, evaluated.metrics, tolerance)
    chosen, expected = best_round(masked, best_by), best_round(plain, best_by)
    tied = plain.round(chosen.round).evaluated["sites"].metrics[chosen.metric]
    assert chosen.round == expected.round or math.isclose(tied, expected.value, rel_tol=1e-6)
    return masked


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.extended
def test_a_built_in_task(tmp_path, seed):
    study = Study(seed)
    for site in range(study.num_sites):
        inputs, targets = study.rows(site, "train")
        table = pd.DataFrame(inputs * [1e4, 1, 1e-3], columns=list("abc"))[:2000]
        table["y"] = np.where(targets > 0, "ill", "well")[:2000] if seed % 2 else targets[:2000]
        (tmp_path / f"sites/s{site}").mkdir(parents=True)
        table.to_csv(tmp_path / f"sites/s{site}/data.csv", index=False)
    task = {"name": "tabular", "columns": list("abc"), "target": "y"}
    evaluation = {"metrics": ["rmse", "r2"], "best_by": "mae"}
    if seed % 2:
        task["classes"] = ["well", "ill"]
        evaluation = {"metrics": ["auroc", "f1"], "best_by": "loss"}
    tables = {"task": task, "evaluation": evaluation, "population": {"data": str(tmp_path / "sites")}}
    overrides = {"training.max_batches": 8, **study.options()}  # hundreds of steps through ReLUs amplify any rounding
    assert_same_runs(*both(tables, tmp_path, overrides), evaluation["best_by"])


@dataclasses.dataclass(frozen=True)
class Regression(fl.Task, evaluate=True):
    seed: int = 0

    def model(self):
        model = nn.Linear(3, 1)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        return model

    def train_data(self, site):
        return tuple(map(torch.from_numpy, Study(self.seed).rows(site.partition_id, "train")))

    def evaluation_data(self, site):
        return tuple(map(torch.from_numpy, Study(self.seed).rows(site.partition_id, "test")))

    def loss(self, model, x, y):
        return functional.mse_loss(model(x)[:, 0], y)

    def metrics(self, outputs, targets):
        return {"size": outputs.abs().mean().item()}

    def evaluate(self, model, data):
        inputs, targets = data
        errors = (model(inputs)[:, 0] - targets).detach().double()
        relative = errors.abs().sum(), targets.abs().sum()
        return {"loss": errors.square().mean(), "relative": relative, "rmse": errors.square().mean().sqrt()}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.extended
def test_a_custom_task(tmp_path, seed):
    study = Study(seed)
    overrides = {"training.max_batches": 3, "training.batch_size": 16, **study.options()}
    state = assert_same_runs(*both(Regression(seed), tmp_path, overrides, sites=study.num_sites))
    if "evaluation.cohort" in overrides:
        return
    model = load_file(model_path(tmp_path / "masked", state.committed_rounds))
    inputs, targets = map(
        np.concatenate, zip(*(study.rows(site, "test") for site in range(study.num_sites)), strict=True)
    )
    errors = inputs @ model["weight"][0] + model["bias"] - targets
    metrics = state.round(state.committed_rounds).evaluated["sites"].metrics
    assert metrics["loss"] == pytest.approx(np.mean(errors**2), rel=1e-5)
    assert metrics["relative"] == pytest.approx(np.abs(errors).sum() / np.abs(targets).sum(), rel=1e-5)


def test_a_site_that_was_not_sampled_for_the_evaluation_is_not_reported_as_missing():
    overrides = {"training.max_batches": 1, "evaluation.cohort": 3, "secagg": {}}
    assert not fl.simulate(Regression(2), rounds=1, overrides=overrides, sites=5).warnings


SCRIPT = """\
import sys
import numpy as np
from fedfleet_script import report, rounds

X, y, T, u = np.load(sys.argv[1] + "/rows.npz").values()
model = {"slopes": np.zeros(3), "mean": np.zeros(1)}

def evaluate():
    predictions = T @ model["slopes"]
    return {"labels": u, "predictions": predictions, "loss": np.mean((predictions - u) ** 2), "size": abs(predictions)}

for epoch in rounds(model, examples=len(X), evaluate=evaluate):
    errors = X @ model["slopes"] - y
    model["slopes"] -= (0.4 if epoch < 2 else 2.2) * X.T @ errors / len(X)
    model["mean"][:] = y.mean()
    report(loss=np.mean(errors**2), spread=np.mean(abs(errors)))
"""


def script_project(directory, study, source=SCRIPT):
    for site in range(study.num_sites):
        (directory / f"sites/s{site}").mkdir(parents=True)
        np.savez(directory / f"sites/s{site}/rows.npz", *study.rows(site, "train"), *study.rows(site, "test"))
    run_file = 'task = { name = "train.py", arguments = "{data}" }\npopulation = { data = "sites" }\n'
    return write(directory, {"train.py": source, "run.toml": run_file}) / "run.toml"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_script_that_stops_early(tmp_path, seed):
    study = Study(seed)
    overrides = {**study.options(), "evaluation.best_by": "mae", "evaluation.patience": 1, "run.rounds": 12}
    state = assert_same_runs(*both(script_project(tmp_path, study), tmp_path, overrides), "mae")
    assert state.stopped


def test_a_name_that_a_site_computes_stays_there(tmp_path):
    source = SCRIPT.replace('"size":', 'f"patient {u[0]:.0f} of ward seven":')
    fl.simulate(script_project(tmp_path, Study(1), source), tmp_path / "run", overrides={"secagg": {}, "run.rounds": 2})
    assert "ward seven" not in (tmp_path / "run/events.jsonl").read_text()
    assert any("secagg.metrics" in warning for warning in fl.load_state(tmp_path / "run").warnings)


@pytest.mark.parametrize("seed", SEEDS)
def test_a_flower_app(tmp_path, seed):
    study = Study(seed)

    def train(site, slopes):
        inputs, targets = study.rows(site, "train")
        errors = inputs @ slopes - targets
        metrics = {"train_loss": float(np.mean(errors**2)), "num-examples": len(inputs)}
        return slopes - 0.4 * inputs.T @ errors / len(inputs), metrics

    def function(message, context):
        slopes, metrics = train(int(context.node_config["partition-id"]), message.content["arrays"]["slopes"].numpy())
        content = {"arrays": ArrayRecord({"slopes": Array(slopes)}), "metrics": MetricRecord(metrics)}
        return Message(RecordDict(content), reply_to=message)

    ensure_identity()
    sites = Sites(client(function), tmp_path / "keys")
    grid = SecureGrid(sites, sites.credentials)
    slopes = np.zeros(3, np.float32)
    result = FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord({"slopes": Array(slopes)}), num_rounds=3)
    for number in (1, 2, 3):
        models, reports = zip(*(train(site, slopes) for site in range(len(grid.get_node_ids()))), strict=True)
        weights = [report["num-examples"] for report in reports]
        slopes = np.average(models, axis=0, weights=weights).astype(np.float32)
        loss = np.average([report["train_loss"] for report in reports], weights=weights)
        assert_same_metrics(dict(result.train_metrics_clientapp[number]), {"train_loss": loss})
    assert_same_model({"slopes": result.arrays["slopes"].numpy()}, {"slopes": slopes})
