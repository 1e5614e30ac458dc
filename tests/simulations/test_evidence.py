"""Intervals and baselines of custom tasks, private runs and sweeps, in the simulator."""

import numpy as np
import pytest
import tomli_w
import torch
from torch.utils.data import TensorDataset

import fl
from fl import cli
from fl.journal.event_log import load_state
from simulations.report import compare, cross_validation
from tests.support import evidence

SLICES = 5


class InDatasetOrder(fl.Task, evaluate=True):
    def model(self):
        return torch.nn.Linear(1, 2)

    def train_data(self, site):
        random = np.random.default_rng(site.partition_id)
        labels = np.repeat(np.arange(20) % 2, SLICES)
        inputs = labels + np.repeat(random.normal(size=20), SLICES) + random.normal(0, 0.1, len(labels))
        return TensorDataset(torch.tensor(inputs[:, None]).float(), torch.tensor(labels))

    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return TensorDataset(inputs * 1.001, targets)

    def patients(self, site, part):
        return np.repeat(np.arange(20), SLICES)

    def order(self, count):
        return np.arange(count)

    def evaluate(self, model, data):
        order = self.order(len(data))
        inputs, labels = data[torch.tensor(order)]
        errors = (model(inputs).softmax(1)[:, 1] - labels).abs()
        return {"error": errors, "patients": [f"P{row // SLICES}" for row in order]}


class InOwnOrder(InDatasetOrder):
    def order(self, count):
        return np.random.default_rng(1).permutation(count)


class WithoutPatients(InOwnOrder):
    patients = fl.Task.patients


def test_the_order_of_a_tasks_own_evaluation_changes_no_interval():
    def estimates(task):
        overrides = {"evaluation.metrics": ["auroc"], "evaluation.intervals": True}
        return fl.simulate(task, sites=2, rounds=1, overrides=overrides).evidence.intervals.models[0]

    expected = estimates(InDatasetOrder)
    reordered = estimates(InOwnOrder)
    for name in ("error", "auroc"):
        assert reordered[name].standard_error == pytest.approx(expected[name].standard_error, rel=1e-5)
    unnamed = estimates(WithoutPatients)
    assert unnamed["error"].standard_error == pytest.approx(expected["error"].standard_error, rel=1e-5)
    assert unnamed["auroc"].lower is None


class InVaryingOrder(WithoutPatients):
    def order(self, count):
        return np.random.default_rng().permutation(count)

    def evaluate(self, model, data):
        return {"error": super().evaluate(model, data)["error"]}


class InFixedOrder(InVaryingOrder):
    order = InOwnOrder.order


def test_values_in_a_varying_order_have_an_interval_but_no_paired_one():
    overrides = {"evaluation.intervals": True, "baseline": {}}
    fixed, varying = (
        fl.simulate(task, sites=2, rounds=1, overrides=overrides).evidence for task in (InFixedOrder, InVaryingOrder)
    )
    assert fixed.baseline.metrics["error"].difference.lower is not None
    assert varying.baseline.metrics["error"].difference.lower is None
    assert varying.intervals.models[0]["error"].lower == pytest.approx(fixed.intervals.models[0]["error"].lower)


class WithTwoPatients(InDatasetOrder):
    patients = fl.Task.patients

    def evaluation_data(self, site):
        return TensorDataset(*super().evaluation_data(site)[:2])

    def evaluate(self, model, data):
        return {"error": torch.tensor([0.25, 0.75]), "patients": (4711, 4712)}


def test_a_tuple_of_two_patients_is_no_ratio():
    metrics = fl.simulate(WithTwoPatients, sites=2, rounds=1).metrics
    assert metrics["error"] == 0.5
    assert "patients" not in metrics


def write_run(directory, **tables):
    (directory / "sites").mkdir()
    for number in (1, 2, 3):
        evidence.table(number).to_csv(directory / f"sites/site-{number}.csv", index=False)
    run = {"version": 2, "task": evidence.TASK, "population": {"data": "sites"}, **tables}
    (directory / "run.toml").write_text(tomli_w.dumps(run))
    return directory / "run.toml"


def test_a_private_simulation_stores_each_owners_comparison(tmp_path, capsys):
    privacy = {"epsilon": 5.0, "mode": "local", "protects": "patient"}
    task = evidence.TASK | {"scale": {"age": [60, 10], "crp": [20, 5]}}
    run_file = write_run(tmp_path, task=task, run={"rounds": 2}, privacy=privacy, baseline={"learning_rate": 0.05})
    fl.simulate(run_file, tmp_path / "journal")
    assert cli.run(["site", "personal", "compare", "site-2", "--simulation", str(tmp_path / "journal")]) == 0
    assert "95 % confidence" in " ".join(capsys.readouterr().out.split())


@pytest.mark.extended
def test_folds_are_combined_by_their_rows_and_an_early_stop_is_noted(tmp_path, capsys):
    tables = {"run": {"rounds": 20}, "training": {"learning_rate": 0.5}, "evaluation": {"patience": 1}}
    run_file = write_run(tmp_path, holdout={"fraction": 0.2, "folds": 2}, sweep={"holdout.fold": [0, 1]}, **tables)
    assert cli.run(["sim", "sweep", str(run_file), "--out", str(tmp_path / "sweep")]) == 0
    printed = capsys.readouterr()
    assert "2 runs stopped early" in printed.err
    assert "all folds" in printed.out
    comparison = compare(tmp_path / "sweep")
    (combined,) = cross_validation.combine(comparison.variants, comparison.metrics)
    states = [load_state(trial.directory) for trial in comparison.trials]
    last = [state.rounds[state.committed_rounds].evaluated["sites"] for state in states]
    expected = np.average([it.metrics["loss"] for it in last], weights=[it.num_examples for it in last])
    assert combined.metrics["loss"].mean == pytest.approx(expected)
