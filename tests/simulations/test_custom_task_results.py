"""Custom tasks that are not classifiers, that declare directions, or that change between two runs."""

import sys
import types

import pytest
import torch

from fl.data import data_warnings
from fl.errors import ConfigError, JournalError
from fl.journal.event_log import Journal
from fl.runfile import RunConfig
from fl.tasks import Site, TrainingConfig, registry
from fl.tasks.per_example.metrics import sum_metrics
from fl.tasks.per_example.records import Records
from fl.tasks.trainer.loop import initial_arrays
from fl.tasks.user_code import outline as outline_module
from simulations import Scenario, simulate
from simulations.outcome import Outcome
from simulations.report.comparison import compare
from simulations.report.find import find
from simulations.report.tables import comparison_table
from simulations.sweep import run_variants
from tests.support.errors import raises_error

SOURCE = """
import torch
from torch import nn
from torch.utils.data import TensorDataset
from fl import Task

WIDTH, ROWS = 2, torch.randn(16, 24, 2, generator=torch.Generator().manual_seed(1))

class Signs(Task):
    def model(self):
        return nn.Linear(2, WIDTH)
    def part(self, number):
        return TensorDataset(ROWS[number], (ROWS[number, :, 0] > 0).long())
    def train_data(self, site):
        return self.part(site.partition_id)
    def evaluation_data(self, site):
        return self.part(8 + site.partition_id)

class OneOutput(Signs):
    def model(self):
        return nn.Linear(2, 1)
    def loss(self, model, x, y):
        return ((model(x)[:, 0] - y) ** 2).mean()

class Counts(Signs):
    def part(self, number):
        return TensorDataset(ROWS[number], torch.arange(24) // 11)
    def loss(self, model, x, y):
        return (model(x) - y[:, None]).abs().mean()

class Reshaped(Signs):
    def part(self, number):
        return TensorDataset(ROWS[number, :, :, None], super().part(number).tensors[1])
    def loss(self, model, x, y):
        return super().loss(model, x.flatten(1), y)

class Gap(OneOutput):
    metric_directions = {"gap": "lower"}
    def metrics(self, outputs, targets):
        return {"gap": ((outputs[:, 0] - targets) ** 2).mean().item()}

class Careless(Gap):
    def part(self, number):
        return super().part(0)
    def optimizer(self, parameters, training): ...
"""


@pytest.fixture
def notebook(monkeypatch):
    """A module without a file."""
    module = types.ModuleType("signs")
    monkeypatch.setitem(sys.modules, "signs", module)
    exec(SOURCE, vars(module))
    return vars(module)


def scenario_of(name, module="signs", **tables):
    base = {"task": {"name": f"{module}:{name}"}, "run": {"rounds": 4}, "population": {"sites": 3}}
    return Scenario.from_dict(base | {"engine": {"mode": "sequential"}} | tables)


SCORES = torch.tensor([[2.0, 1.0], [0.0, 1.0], [0.0, 1.0], [3.0, 1.0]])
LABELS = torch.tensor([0, 1, 1, 1])


@pytest.mark.parametrize(
    ("outputs", "targets", "accuracy"),
    [
        (SCORES, LABELS, 0.75),
        (SCORES, LABELS[:, None], 0.75),
        (SCORES.T[None], LABELS[None], 0.75),
        (SCORES.T[None], torch.tensor([[0, 1, -100, -100]]), 1.0),
        (SCORES.T[None], torch.tensor([[0, 1, 255, 255]]), 1.0),
        (SCORES[:, :1], LABELS, None),
        (SCORES[:, 0], LABELS, None),
        (SCORES, SCORES, None),
        (SCORES, LABELS.float(), None),
        (SCORES[:2], torch.eye(2).long(), None),
        ((SCORES, SCORES), LABELS, None),
        (SCORES, {"label": LABELS}, None),
    ],
)
def test_only_class_scores_with_labels_have_an_accuracy(notebook, outputs, targets, accuracy):
    assert notebook["Signs"]().metrics(outputs, targets).get("accuracy") == accuracy


@pytest.mark.parametrize(
    "tables",
    [
        {},
        {"engine": {"mode": "vectorised"}},
        {"secagg": {}},
        {"secagg": {}, "privacy": {"epsilon": 8}},
        {"privacy": {"epsilon": 8, "mode": "local"}},
        {"privacy": {"epsilon": 8, "mode": "local"}, "engine": {}},
    ],
)
def test_a_task_with_only_its_own_loss_reports_only_that(notebook, tmp_path, tables):
    entry = simulate(scenario_of("OneOutput", **tables), tmp_path / "run").round(2)
    assert list(entry.evaluated["sites"].metrics) == ["clipped_loss" if "privacy" in tables else "loss"]
    assert "accuracy" not in entry.committed.metrics


@pytest.mark.parametrize(("declared", "best", "worst"), [({}, min, max), ({"gap": "higher"}, max, min)])
def test_a_direction_decides_the_kept_model_and_the_worst_site(notebook, tmp_path, declared, best, worst):
    evaluation, journal = {"best_by": "gap", "directions": declared}, {"keep_best": True, "keep_models": 1}
    scenario = scenario_of("Gap", evaluation=evaluation, journal=journal)
    state = simulate(scenario, tmp_path / "run")
    gaps = {number: state.round(number).evaluated["sites"].metrics["gap"] for number in range(1, 5)}
    found = Outcome.of(state.directory, state, scenario).summary.best
    assert (found.round, found.kept) == (best(gaps, key=gaps.get), True)
    assert len(list(state.directory.glob("rounds/*/model.safetensors"))) == len({found.round, 4})
    [line] = compare(find([state.directory]), metric="gap").lines
    assert line.worst_decile.mean == worst(it.metrics["gap"] for it in state.round(4).evaluation.landed.values())
    assert simulate(scenario, tmp_path / "run").warnings == []


def test_best_by_is_refused_without_a_direction_before_a_journal_exists(notebook, tmp_path):
    del notebook["Gap"].metric_directions
    with raises_error(ConfigError, "unknown_direction", key="evaluation.best_by"):
        simulate(scenario_of("Gap", evaluation={"best_by": "gap", "patience": 2}), tmp_path / "run")
    assert not (tmp_path / "run").exists()


def test_a_run_that_was_stored_with_a_guessed_direction_keeps_it(notebook, tmp_path):
    del notebook["Gap"].metric_directions
    scenario = scenario_of("Gap", evaluation={"best_by": "gap"})
    Journal.create(tmp_path / "run", scenario.run_config().to_dict()).close()
    state = simulate(scenario, tmp_path / "run")
    gaps = {number: state.round(number).evaluated["sites"].metrics["gap"] for number in range(1, 5)}
    assert Outcome.of(state.directory, state, scenario).summary.best.round == max(gaps, key=gaps.get)


def test_a_comparison_ranks_by_best_by_and_never_by_an_unknown_direction(notebook, tmp_path):
    del notebook["Gap"].metric_directions

    def sweep(name, **evaluation):
        gaps = {}
        for rate in (0.001, 0.1):
            scenario = scenario_of("Gap", evaluation=evaluation, training={"learning_rate": rate})
            gaps[rate] = simulate(scenario, tmp_path / name / str(rate)).metrics.get("gap")
        return find([tmp_path / name]), gaps

    def best_rate(comparison):
        return comparison.best.variant.settings["training.learning_rate"]

    for direction, best in (("lower", min), ("higher", max)):
        found, gaps = sweep(direction, best_by="gap", directions={"gap": direction})
        assert (compare(found).metric, best_rate(compare(found))) == ("gap", best(gaps, key=gaps.get))
    found, gaps = sweep("undeclared")
    with raises_error(ConfigError, "unknown_direction"):
        compare(found, metric="gap")
    assert best_rate(compare(found, metric="gap", direction="lower")) == min(gaps, key=gaps.get)
    assert compare(sweep("unevaluated", sites_every=0)[0]).best is None


@pytest.mark.parametrize("header", ["from .base import Careless as B", "from pack.base import Careless as B"])
def test_the_centre_reads_from_the_source_what_the_class_declares(notebook, header):
    files = {"pack/base.py": SOURCE.encode(), "pack/__init__.py": f"{header}\nclass Mine(B): ...".encode()}
    for outline in (
        outline_module.of_source("pack:Mine", files),
        outline_module.of_task(registry.create("signs:Careless", {})),
    ):
        assert outline.directions == {"gap": "lower"}
        assert outline.warnings == ("the task defines optimizer, which is never used; did you mean optimiser?",)


@pytest.mark.parametrize(
    ("cell", "changed"),
    [
        ("\n\n" + SOURCE, None),
        (SOURCE.replace("2, WIDTH)", "2, WIDTH, bias=False)"), "the task's code"),
        ("WIDTH = 3", "the task's code"),
        ("ROWS[2, 5, 1] = 0", "the data"),
    ],
    ids=["same", "method", "constant", "data"],
)
def test_a_stored_result_says_what_changed_in_a_notebook(notebook, tmp_path, caplog, cell, changed):
    simulate(scenario_of("Signs"), tmp_path / "run")
    exec(cell, notebook)
    if changed:
        with pytest.raises(JournalError, match=f"stale: {changed} changed"):
            simulate(scenario_of("Signs"), tmp_path / "run")
    else:
        assert simulate(scenario_of("Signs"), tmp_path / "run").warnings == []
        assert "returning its stored result" in caplog.text


def test_a_corrected_table_makes_a_stored_result_stale(tmp_path):
    (table := tmp_path / "rows.csv").write_text("a,y\n" + "".join(f"{row},{row % 2}\n" for row in range(90)))
    task = {"name": "tabular", "path": str(table), "columns": ["a"], "target": "y", "classes": [0, 1]}
    simulate(scenario_of("", task=task), tmp_path / "run")
    table.write_text(table.read_text().replace("44,0", "44,1"))
    with pytest.raises(JournalError, match="stale: the data changed"):
        simulate(scenario_of("", task=task), tmp_path / "run")


@pytest.mark.extended
def test_a_sweep_compares_personalised_models_and_notices_an_edited_helper_module(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "swept.py").write_text(SOURCE + "import swept_helper")
    (tmp_path / "swept_helper.py").write_text("A = 1")
    sweep = {"personalisation": [{}, {"method": "finetune"}]}
    variants = scenario_of("Signs", "swept", sweep=sweep, faults={"straggler_factor": 2}).variants()
    results = run_variants(variants, tmp_path / "runs", tmp_path, jobs=1, quiet=True)
    plain, tuned = (results[variant.name].figures for variant in variants)
    comparison = compare(find([tmp_path / "runs"]), metric="personalised_loss")
    assert {line.variant.label: line.final["personalised_loss"].mean for line in comparison.lines} == {
        "no personalisation": plain["loss"],
        "method finetune": tuned["personalised_loss"],
    }
    assert [row[-1] for row in comparison_table(comparison).rows] == ["faults.straggler_factor"] * 2
    (tmp_path / "swept_helper.py").write_text("A = 2")
    with pytest.raises(JournalError, match="stale: the task's code changed"):
        run_variants(variants, tmp_path / "runs", tmp_path, jobs=1, quiet=True)


def test_an_explicit_number_of_sites_applies(notebook, tmp_path):
    assert len(simulate(scenario_of("Signs"), tmp_path / "scenario", sites=5).trained) == 5
    assert len(simulate(scenario_of("Signs", population={"sites": 4}), tmp_path / "three", sites=3).trained) == 3
    config = RunConfig.from_dict({"task": {"name": "signs:Signs"}, "run": {"rounds": 1}})
    assert len(simulate(config, tmp_path / "run").trained) == 3
    with pytest.raises(JournalError, match="the number of sites"):
        simulate(config, tmp_path / "run", sites=5)


@pytest.mark.parametrize("tables", [{}, {"engine": {"mode": "vectorised"}}, {"secagg": {}}])
def test_a_regression_on_counts_has_no_accuracy(notebook, tmp_path, tables):
    entry = simulate(scenario_of("Counts", training={"batch_size": 4}, **tables), tmp_path / "run").round(2)
    assert list(entry.evaluated["sites"].metrics) == list(entry.committed.metrics) == ["loss"]


def test_scores_on_an_unknown_axis_have_no_accuracy(notebook):
    assert notebook["Counts"]().metrics(SCORES[None, :2], LABELS[None, :2]) == {}


@pytest.mark.parametrize("count", [0, 1, 24])
@pytest.mark.parametrize(("name", "has_accuracy"), [("OneOutput", False), ("Reshaped", True)])
def test_a_private_site_says_the_same_about_accuracy_whatever_its_records(notebook, name, has_accuracy, count):
    task = notebook[name]()
    (x, y), arrays = task.part(0)[:count], initial_arrays(task, 1)
    records = Records(torch.utils.data.TensorDataset(x, y), torch.arange(count).numpy())
    with data_warnings.collect() as warnings:
        found = sum_metrics(task, arrays, Site("a"), TrainingConfig(), limits={"accuracy": 1.0}, records=records)
    assert len(warnings) == (not has_accuracy)
    hits = (x.flatten(1).numpy() @ arrays["weight"].T + arrays["bias"]).argmax(1) == y.numpy()
    assert found.vector.tolist() == [hits.sum() * has_accuracy]


@pytest.mark.parametrize(
    ("tables", "named"),
    [
        ({"hostile": [{"kind": "noise", "share": 1e-6}, {"kind": "scale", "share": 0.99}]}, "hostile.0"),
        ({"round": {"sites": ["site-1", "site-2", "site-03"]}}, "site-03 in round.sites"),
        ({"round": {"cohort": 3, "over_selection": 0.5}}, "round.over_selection"),
        ({"evaluation": {"directions": {"gpa": "lower"}}}, "gpa in evaluation.directions"),
        ({"secagg": {"metrics": ["loss", "gap", "gpa"]}}, "gpa in secagg.metrics"),
    ],
)
def test_a_setting_that_matches_nothing_is_logged_once_also_for_a_stored_run(notebook, tmp_path, caplog, tables, named):
    del notebook["Gap"].metric_directions
    for _ in range(2):
        caplog.clear()
        warning, *missing = simulate(scenario_of("Gap", **tables), tmp_path / "run").warnings
        assert [line.partition(":")[0] for line in missing] == (["without site-03"] if "site-03" in named else [])
        assert warning.startswith(f"{named} has no effect")
        assert [line for line in caplog.messages if warning in line] == [f"warning: {warning}"]


OPTIONAL_IMPORT = """
class Absent:
    def __getattr__(self, name):
        raise ImportError("no cupy")
    def __call__(self): ...

cupy = Absent()

class Accelerated(Signs):
    def model(self):
        return cupy() if WIDTH > 2 else super().model()
"""


def test_a_task_may_refer_to_the_placeholder_of_an_optional_import(notebook, tmp_path):
    exec(OPTIONAL_IMPORT, notebook)
    assert simulate(scenario_of("Accelerated", run={"rounds": 1}), tmp_path / "run").status == "completed"
