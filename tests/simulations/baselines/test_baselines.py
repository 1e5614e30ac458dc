"""``compare_baselines`` and ``fl sim baselines``. Expected values come from NumPy, SciPy and scikit-learn."""

import csv
import io
import json
import math
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image
from safetensors.numpy import load_file
from scipy import stats
from sklearn import metrics

from fl import cli
from fl.arrays import ArrayFile
from fl.errors import ConfigError, JournalError, TaskError
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state
from fl.simulation import Scenario, compare_baselines, simulate
from fl.workflows import standardisation
from simulations.baselines.intervals import Estimate
from simulations.baselines.plan import plan
from simulations.baselines.report import cell, write
from tests.fl.tasks.builtin.test_text import CLASSIFY, WRITE, options, place  # noqa: F401

SITES, COLUMNS, ROUNDS = ("east", "north", "west"), ["age", "crp"], 2

RUN = """
[run]
rounds = 2
[task]
name = "tabular"
path = "all.csv"
target = "ill"
classes = ["<no>", "yes"]
columns = ["age", "crp"]
hidden = []
[population]
column = "site"
[holdout]
column = "part"
values = ["test"]
[data]
scale = "all"
[training]
batch_size = 1000
momentum = 0.0
learning_rate = 1.0
[engine]
mode = "sequential"
"""

OWN_SPLIT = """
import dataclasses
import torch
from fl.tasks import Task

@dataclasses.dataclass(frozen=True)
class Lists(Task):
    broken: str = ""

    def model(self):
        return torch.nn.Sequential(torch.nn.Linear(1, 4), torch.nn.Linear(4, 2))

    def train_data(self, site):
        middle = 4.4 + site.partition_id / 20 if site.id != self.broken else float("nan")
        return [(torch.tensor([n - middle]), int(n > 4)) for n in range(10)]

    def evaluation_data(self, site):
        return [(torch.tensor([n - 1.5]), int(n > 1)) for n in range(4)]

@dataclasses.dataclass(frozen=True)
class LocalHead(Lists):
    def role(self, name, tensor):
        return "local" if name.startswith("1.") else "shared"
"""


def write_table(directory):
    """Three sites of different sizes and ages; west has no ill test patient."""
    random, parts = np.random.default_rng(0), []
    for site, size, age in zip(SITES, (90, 60, 45), (70, 55, 40), strict=True):
        part = pd.DataFrame({"site": site, "age": random.normal(age, 12, size), "crp": random.normal(30, 9, size)})
        part["part"] = np.where(np.arange(size) % 3, "train", "test")
        is_ill = (part["age"] + random.normal(0, 10, size) > 55) & ~((part["part"] == "test") & (site == "west"))
        parts.append(part.assign(ill=np.where(is_ill, "yes", "<no>")))
    table = pd.concat(parts, ignore_index=True).round(3)
    table.to_csv(directory / "all.csv", index=False)
    (directory / "run.toml").write_text(RUN)
    return table


def compared(scenario, directory, **design):
    """Train in this process, which is faster than in new ones; ``compare_baselines`` then skips the runs."""
    design = {"seeds": [1], "search_path": directory.parent, **design}
    for trial in plan(scenario, **design).trials:
        run = directory / "runs" / trial.variant.name
        simulate(trial.variant.scenario, run, search_path=design["search_path"])
    return compare_baselines(scenario, directory, **design)


def risks(run, training_rows, test_rows):
    """The predictions of a run's final model, standardised with the statistics of these training rows."""
    model = load_file(model_path(run, ROUNDS))
    inputs = (test_rows[COLUMNS] - training_rows[COLUMNS].mean()) / training_rows[COLUMNS].std()
    logits = inputs.to_numpy() @ model["0.weight"].T + model["0.bias"]
    return 1 / (1 + np.exp(logits[:, 0] - logits[:, 1]))


def scale_of(run):
    with ArrayFile(model_path(run, ROUNDS)) as model:
        return standardisation.of_model(model)["scale"]["age"]


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    directory = tmp_path_factory.mktemp("baselines")
    return directory, write_table(directory), Scenario.from_file(directory / "run.toml")


@pytest.fixture(scope="module")
def result(data):
    return compared(data[2], data[0] / "out", seeds=[1, 2])


@pytest.mark.parametrize("count", [2, 3, 4, 5, 10, 101])
def test_an_interval_is_students(count):
    first, second = np.random.default_rng(count).normal(size=(2, count))
    difference = Estimate.of(list(first)).minus(Estimate.of(list(second)))
    assert difference.interval == pytest.approx(tuple(stats.ttest_rel(first, second).confidence_interval()))


def test_one_seed_or_a_diverged_one_gives_no_interval():
    assert Estimate.of([0.5]).as_dict() == {"mean": 0.5, "low": None, "high": None, "values": [0.5]}
    assert Estimate.of([0.5, math.nan]).as_dict() == {"mean": None, "low": None, "high": None, "values": [0.5, None]}


@pytest.mark.extended
@pytest.mark.parametrize("arm", ["federated", "pooled", "local east", "local west"])
def test_each_arm_is_tested_on_the_same_rows_with_the_statistics_of_its_own_training_rows(data, result, arm):
    table = data[1]
    training, test = table[table["part"] == "train"], table[table["part"] == "test"]
    training = training[training["site"] == arm.split()[1]] if arm.startswith("local") else training
    for name, rows in (("all rows", test), ("north", test[test["site"] == "north"])):
        risk, is_ill = (
            risks(result.directory / f"runs/{arm.replace(' ', '-')}-seed-2", training, rows),
            rows["ill"] == "yes",
        )
        found = {metric: estimate.values[1] for metric, estimate in result.arms[arm][name].items()}
        assert result.test_examples[name] == len(rows)
        assert found["loss"] == pytest.approx(metrics.log_loss(is_ill, risk), rel=1e-5)
        assert found["accuracy"] == pytest.approx(metrics.accuracy_score(is_ill, risk > 0.5))
        assert found["sensitivity"] == pytest.approx(metrics.recall_score(is_ill, risk > 0.5))
        assert found["auroc"] == pytest.approx(metrics.roc_auc_score(is_ill, risk), abs=0.01)
        assert found["brier"] == pytest.approx(metrics.brier_score_loss(is_ill, risk), abs=0.002)


def test_with_one_full_batch_per_round_the_federation_equals_pooled_training(result):
    """Both are then gradient descent on all training rows, so this checks the budget and the initial parameters."""
    for seed in result.seeds:
        first, second = (
            load_file(model_path(result.directory / f"runs/{arm}-seed-{seed}", ROUNDS))
            for arm in ("federated", "pooled")
        )
        np.testing.assert_allclose(first["0.weight"], second["0.weight"], atol=1e-5)


def test_the_summaries_combine_the_sites_and_the_local_models(result):
    def loss(arm, test_set):
        return np.array(result.arms[arm][test_set]["loss"].values)

    own, sizes = [loss(f"local {site}", site) for site in SITES], [result.test_examples[site] for site in SITES]
    assert loss("local, own site", "all rows") == pytest.approx(np.average(own, axis=0, weights=sizes))
    assert loss("local, own site", "site mean") == pytest.approx(np.mean(own, axis=0))
    assert loss("local, mean", "west") == pytest.approx(np.mean([loss(f"local {site}", "west") for site in SITES], 0))
    difference = result.differences["federated", "local west"]["east"]["loss"]
    assert difference.values == pytest.approx(loss("federated", "east") - loss("local west", "east"))


def test_a_metric_that_is_undefined_at_a_site_is_left_out_of_the_site_mean(result):
    pooled = result.arms["pooled"]
    assert "auroc" not in pooled["west"]
    assert pooled["site mean"]["auroc"].mean == pytest.approx(np.mean([pooled[s]["auroc"].mean for s in SITES[:2]]))
    assert any("west" in note and "auroc" in note for note in result.notes)


@pytest.mark.extended
def test_the_command_prints_tables_csv_and_json_and_writes_a_page(data, result, capsys):
    command = ["sim", "baselines", str(data[0] / "run.toml"), "--seeds", "1-2", "--out", str(result.directory)]
    accuracy = result.arms["federated"]["all rows"]["accuracy"]
    assert cli.run(command) == 0
    out, err = capsys.readouterr()
    assert f"{100 * accuracy.mean:.1f} ± {100 * accuracy.margin:.1f} %" in out
    assert all(words in out for words in ("federated - pooled", "specificity", "false negatives"))
    assert all(
        words in err for words in ("10 of 10 runs are already complete", "They do not cover", "2 rounds of 1 epoch")
    )
    assert cli.run([*command, "--json"]) == 0
    printed = json.loads(capsys.readouterr().out)
    assert printed == json.loads((result.directory / "baselines.json").read_text())
    assert np.sum(printed["tables"]["pooled"]["confusion_matrix"]) == 2 * printed["test_examples"]["all rows"]
    assert cli.run([*command, "--csv"]) == 0
    rows = csv.DictReader(io.StringIO(capsys.readouterr().out))
    row = next(
        row for row in rows if (row["arm"], row["test_set"], row["metric"]) == ("federated", "all rows", "accuracy")
    )
    assert [float(row[key]) for key in ("low", "high", "seed_2")] == pytest.approx(
        [*accuracy.interval, accuracy.values[1]]
    )
    page = (result.directory / "baselines.html").read_text()
    assert "actual &lt;no&gt;" in page
    assert "<no>" not in page
    assert "Calibration: pooled" in page
    plot = page.partition('<figure class="row-plot">')[2].partition("</figure>")[0]
    assert f"federated: {cell('accuracy', accuracy)}</title>" in plot
    assert all(f'title="{site}"' in plot for site in result.sites)

    asked = data[2].changed({"evaluation.metrics": ["f1", "auroc"]})
    write(result, asked, None)
    assert "<figcaption>f1</figcaption>" in (result.directory / "baselines.html").read_text()


@pytest.mark.extended
def test_a_held_out_site_contributes_nothing(data, tmp_path):
    _, table, scenario = data
    result = compared(scenario, tmp_path / "out", leave_one_site_out=True)
    training, west = table[(table["part"] == "train") & (table["site"] != "west")], table[table["site"] == "west"]
    for arm in ("federated", "pooled"):
        run = tmp_path / f"out/runs/{arm}-without-west-seed-1"
        assert load_state(run).rounds[1].committed.num_examples == len(training)
        expected = metrics.log_loss(west["ill"] == "yes", risks(run, training, west))
        assert result.arms[arm]["west"]["loss"].mean == pytest.approx(expected, rel=1e-5)
    assert result.test_examples["all rows"] == len(table)
    assert list(result.arms["local west"]) == ["east", "north"]
    assert "local, own site" not in result.arms
    others = [
        np.mean([result.arms[f"local {other}"][site]["loss"].mean for other in SITES if other != site])
        for site in SITES
    ]
    expected = np.average(others, weights=[result.test_examples[site] for site in SITES])
    assert result.arms["local, mean"]["all rows"]["loss"].mean == pytest.approx(expected)


@pytest.mark.extended
def test_cross_validation_tests_each_training_row_once_and_never_uses_the_test_set(data, tmp_path):
    _, table, scenario = data
    changed = table.assign(age=table["age"].where(table["part"] == "train", 500.0))
    changed.to_csv(tmp_path / "all.csv", index=False)
    first = compared(scenario, tmp_path / "a", folds=2)
    second = compared(scenario.changed({"task.path": str(tmp_path / "all.csv")}), tmp_path / "b", folds=2)
    assert first.arms == second.arms
    assert first.test_examples["all rows"] == (table["part"] == "train").sum()
    trained = [load_state(tmp_path / f"a/runs/pooled-fold-{k}-seed-1").rounds[1].committed.num_examples for k in (0, 1)]
    assert sum(trained) == first.test_examples["all rows"]


def test_without_a_holdout_the_standardisation_still_ignores_the_test_rows(data, tmp_path):
    tables = {name: table for name, table in data[2].to_dict().items() if name != "holdout"}
    result = compared(Scenario.from_dict(tables), tmp_path / "out", arms=["federated", "pooled"])
    for arm in result.arms:
        state = load_state(tmp_path / f"out/runs/{arm}-seed-1")
        assert state.measured.num_examples == len(data[1]) - result.test_examples["all rows"]
    assert scale_of(tmp_path / "out/runs/pooled-seed-1") == scale_of(tmp_path / "out/runs/federated-seed-1")


FEATURES = {
    "secagg": {"secagg": {}},
    "scaffold": {"strategy.name": "scaffold"},
    "faults and attacks": {"faults.dropout": 0.2, "hostile": [{"kind": "label_flip", "share": 0.4}]},
    "finetune": {"personalisation.method": "finetune", "secagg": {}},
    "ditto": {"personalisation.method": "ditto"},
}


@pytest.mark.parametrize("feature", FEATURES)
@pytest.mark.extended
def test_a_feature_of_the_federation_does_not_change_the_baselines(data, result, tmp_path, feature):
    found = compared(data[2].changed(FEATURES[feature]), tmp_path / "out")
    for arm in ("pooled", "local, mean"):
        assert found.arms[arm]["all rows"]["loss"].mean == result.arms[arm]["all rows"]["loss"].values[0]
    assert any(note.startswith("Only the federated arm uses") for note in found.notes)
    personalised = load_state(tmp_path / "out/runs/federated-seed-1").personalised
    assert ("personalised" in found.arms) == bool(personalised) == (feature in ("finetune", "ditto"))
    if personalised:
        assert found.arms["personalised"]["all rows"]["loss"].mean == pytest.approx(
            personalised.metrics["loss"], rel=1e-3
        )


def test_the_baselines_of_a_private_run_have_its_rounds_and_the_general_defaults(tmp_path):
    tables = {
        "task": {"name": "digits", "network": "linear"},
        "population": {"sites": 2},
        "privacy": {"epsilon": 8, "mode": "local"},
    }
    federated, pooled, *_ = (
        t.variant.scenario.config for t in plan(Scenario.from_dict(tables), search_path=tmp_path, seeds=[1]).trials
    )
    assert (federated.run.rounds, federated.training.learning_rate, federated.strategy["name"]) == (100, 1.0, "fedadam")
    assert (pooled.run.rounds, pooled.training.learning_rate, pooled.privacy) == (100, 0.05, None)
    result = compared(Scenario.from_dict(tables | {"run": {"rounds": 2}}), tmp_path / "out")
    assert result.arms["pooled"]["centre data"]["accuracy"].mean > 0.8
    assert "centre data" in result.arms["federated"]
    assert "centre data" not in result.arms["local, own site"]


def test_a_private_federation_has_the_training_rows_of_its_baselines(data, tmp_path):
    changes = {"holdout": {}, "data": {}, "task.scale": {"age": [55, 15], "crp": [30, 9]}, "strategy.name": "fedavg"}
    scenario = data[2].changed(changes | {"privacy": {"epsilon": 8, "mode": "local", "clip": 0.5}})
    result = compared(scenario, tmp_path / "out", arms=["federated", "pooled"])
    sizes = {load_state(tmp_path / f"out/runs/{arm}-seed-1").rounds[1].committed.num_examples for arm in result.arms}
    assert sizes == {len(data[1]) - result.test_examples["all rows"]}


def test_only_training_is_random_and_the_budget_can_be_changed_for_the_baselines(tmp_path):
    scenario = Scenario.from_dict(
        {
            "task": {"name": "digits"},
            "population": {"sites": 3},
            "split": {"kind": "dirichlet"},
            "training": {"max_batches": 2},
        }
    )
    trials = plan(scenario, search_path=tmp_path, seeds=[7, 8], baseline_settings={"training.epochs": 4}).trials
    assert {trial.variant.scenario.population.seed for trial in trials} == {1}
    budgets = {(t.arm, (c := t.variant.scenario.config.training).epochs, c.max_batches) for t in trials}
    assert budgets == {("federated", 1, 2), ("pooled", 4, 6), ("local", 4, 2)}


@pytest.mark.parametrize(
    ("changes", "design", "message"),
    [
        ({"data.scale": "site"}, {"leave_one_site_out": True}, "held-out site would be standardised with its own"),
        ({"data.scale": "site", "task.centre": "all.csv"}, {}, "task.centre would be standardised with its own"),
        ({"personalisation.method": "finetune"}, {"leave_one_site_out": True}, "no personalised model"),
        ({"data.classes": "found"}, {}, "different classes"),
        ({"population": {"sites": 3, "examples": 50}}, {}, "samples overlap"),
        ({"round.sites": ["east"]}, {}, "needs 2 to 100 sites"),
        ({"round.sites": ["east", "nort"]}, {}, "nort"),
        ({"holdout": {"fraction": 0}}, {}, "no site has a test example"),
        ({}, {"folds": 3, "leave_one_site_out": True}, "mutually exclusive"),
        ({}, {"folds": 1}, "holdout.folds"),
        ({}, {"seeds": [1, 1]}, "seeds must be different"),
        ({}, {"arms": ["poled"]}, "unknown arm"),
        ({}, {"baseline_settings": {"holdout.fraction": 0.5}}, "cannot differ"),
    ],
)
def test_a_design_that_would_mislead_is_refused_before_anything_is_written(data, tmp_path, changes, design, message):
    with pytest.raises(ConfigError, match=message):
        compare_baselines(data[2].changed(changes), tmp_path / "out", **{"seeds": [1], **design})
    assert not (tmp_path / "out").exists()


def test_runs_are_not_reused_after_the_data_has_changed(tmp_path):
    table, scenario = write_table(tmp_path), Scenario.from_file(tmp_path / "run.toml")
    compared(scenario, tmp_path / "out", arms=["pooled"])
    table.loc[[0, 1], "part"] = ["train", "test"]
    table.to_csv(tmp_path / "all.csv", index=False)
    with pytest.raises(JournalError, match="the data of site east has changed"):
        compare_baselines(scenario, tmp_path / "out", seeds=[1], arms=["pooled"])


def small(task, **tables):
    return Scenario.from_dict(
        {"task": task, "run": {"rounds": 2}, "population": {"sites": 2}, "engine": {"mode": "sequential"}, **tables}
    )


def test_regression_reports_errors_in_the_targets_unit_and_no_loss(data, tmp_path):
    scenario = data[2].changed({"task.target": "crp", "task.columns": ["age"], "task.classes": []})
    result = compared(scenario, tmp_path / "out", baseline_settings={"training.learning_rate": 0.2})
    assert result.metrics == ["mae", "rmse", "r2"]
    assert 7 < result.arms["pooled"]["all rows"]["rmse"].mean < 12  # the column is noise with a deviation of 9


@pytest.mark.extended
def test_images_are_pooled_and_cross_validated(tmp_path):
    for number in range(40):
        file = tmp_path / "images" / ("dark", "light")[number % 2] / f"{number}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), number + 200 * (number % 2)).save(file)
    task = {"name": "images", "path": str(tmp_path / "images"), "size": 8, "width": 8}
    result = compared(small(task, training={"epochs": 5, "batch_size": 8}), tmp_path / "out", folds=2)
    assert result.test_examples["all rows"] == 40
    assert result.arms["pooled"]["all rows"]["auroc"].mean == 1


@pytest.mark.extended
@pytest.mark.parametrize("kind", [CLASSIFY, WRITE])
def test_adapters_of_a_language_model_are_compared(place, tmp_path, kind):  # noqa: F811
    result = compared(small({"name": "text", **options(place, **kind, group="who")}), tmp_path / "out")
    journal = load_state(tmp_path / "out/runs/federated-seed-1").rounds[2].evaluated["sites"]
    assert result.arms["federated"]["all rows"]["loss"].mean == pytest.approx(journal.metrics["loss"])
    assert "pooled" in result.arms
    assert ("auroc" in result.metrics) == (kind is CLASSIFY)


def test_a_task_with_its_own_split_and_local_layers_is_compared_but_has_no_folds(tmp_path):
    (tmp_path / "own_split.py").write_text(OWN_SPLIT)
    scenario = small({"name": "own_split:LocalHead"}, run={"rounds": 2, "site_state": True})
    result = compared(scenario, tmp_path / "out")
    assert list(result.arms)[:3] == ["personalised", "pooled", "local, own site"]
    assert result.test_examples["all rows"] == 8
    with pytest.raises(TaskError, match="chooses its own evaluation set"):
        compare_baselines(scenario, tmp_path / "folds", folds=2, search_path=tmp_path)
    with pytest.raises(ConfigError, match="no personalised model"):
        compare_baselines(scenario, tmp_path / "sites", leave_one_site_out=True, search_path=tmp_path)


@pytest.mark.extended
def test_an_arm_with_a_failed_run_is_not_reported(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("failing_split.py").write_text(OWN_SPLIT)
    Path("run.toml").write_text(
        '[task]\nname = "failing_split:Lists"\nbroken = "site-2"\n[run]\nrounds = 1\n[population]\nsites = 2\n'
    )
    assert cli.run(["sim", "baselines", "run.toml", "--seeds", "1", "--jobs", "1", "--out", "out"]) == 1
    assert "2 runs failed: pooled-seed-1, local-site-2-seed-1" in capsys.readouterr().err
    assert list(json.loads(Path("out/baselines.json").read_text())["arms"]) == ["federated", "local site-1"]


def test_a_tasks_evaluate_method_measures_every_arm(tmp_path):
    scenario = small({"name": "tests.support.habits:Evaluating"}, evaluation={"metrics": ["found"]})
    result = compared(scenario, tmp_path / "out")
    assert set(result.metrics) == {"loss", "found"}
    assert result.arms["pooled"]["all rows"]["found"].mean > 0.8
    expected = simulate(scenario.changed({"run.seed": 1})).metrics["found"]
    assert result.arms["federated"]["all rows"]["found"].mean == pytest.approx(expected)
