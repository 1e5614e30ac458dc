"""Gates from plan to verdict on in-process sites: models are compared on the same examples, or not at all."""

import dataclasses
import itertools
import json
import re
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest

from edge.owner.approvals.scope import task_settings
from fl.arrays import ArrayFile
from fl.errors import ConfigError, RunError
from fl.flower import records
from fl.journal.checkpoint import model_path
from fl.protocol.port import Request
from fl.runfile import RunConfig
from fl.tasks import registry
from fl.tasks.base import Site
from fl.tasks.personalisation.site import evaluate
from fl.tasks.registry import comparison
from fl.workflows import standardisation
from fl.workflows.central_evaluation import centre_evaluation
from server.gates import plan, preflight, verdicts
from server.gates.queries import TrainedModel, model_query
from server.settings.gate import Gate
from simulations.engine.secure import secure_federation
from tests.support.errors import raises_error
from tests.support.policies import opened
from tests.support.rounds.hospitals import answer, table, write_tables
from tests.support.rounds.working import WorkingSites, serve

TASK = {"name": "tabular", "target": "urgent", "classes": ["no", "yes"], "columns": ["age", "smoker"]}
TASK |= {"yes_no": ["smoker"], "scale": {"age": [50, 30]}, "group": ""}
AGAINST = Gate(against={"loss": {"at_most": 10}})
PER_SITE = {"scale": "site"}
PRIVATE = {"privacy": {"epsilon": 1.0, "mode": "local"}}


def trained(number, task=None, path="model.safetensors", **tables):
    row = SimpleNamespace(
        number=number,
        round=1,
        path=str(path),
        app=None,
        erased=None,
        operating_point=None,
        metrics={"sites": {"loss": 1.0}},
    )
    return TrainedModel(row, RunConfig.from_dict({"task": TASK | (task or {}), **tables}).to_dict())


def train_with_found_split(federation, monkeypatch, **tables):
    """Return a model as 0.2.0 stored it, whose split follows the categories that were found."""
    with monkeypatch.context() as patch:
        patch.setattr("fl.workflows.data_statistics._stable_split", lambda task, agreed: {})
        return federation.train(WARDS, **tables)


class Federation:
    def __init__(self, root):
        self.root, self._numbers = root, itertools.count(1)
        _, self.directories = write_tables(root, 150, 200, 250)
        (root / "keys").mkdir()
        self.credentials, self.secure = secure_federation(root / "keys", list(self.directories))

    def run(self, config, sites=None):
        journal = self.root / f"run-{next(self._numbers)}"
        sites = sites or WorkingSites(config, self.directories, self.secure)
        serve(journal, config, sites, self.credentials if config.secagg else None)
        return journal

    def train(self, task=None, **tables):
        tables["run"] = {"rounds": 1, **tables.get("run", {})}
        journal = self.run(RunConfig.from_dict({"task": TASK | (task or {}), **tables}))
        return trained(next(self._numbers), task, model_path(journal, 1), **tables)

    def results(self, gate, model, baseline, **options):
        runs = plan.plan(gate, model, baseline, **options)
        return {name: answer(self.run(RunConfig.from_dict(config.to_dict()))) for name, config in runs.items()}

    def write(self, make, name="patients.csv"):
        for seed, directory in enumerate(self.directories.values()):
            make(seed).to_csv(directory / name, index=False)

    def held_out(self, model=None, **options):
        """Return the evaluation rows of a model, or of a task with these options."""
        if model:
            with ArrayFile(self.root / model.row.path) as file:
                options = model.run_file["task"] | standardisation.of_model(file)
        task = registry.create("tabular", {key: value for key, value in (TASK | options).items() if key != "name"})
        sites = (Site(name, path) for name, path in self.directories.items())
        return {(site.id, row) for site in sites for row in task.source_rows(site, "evaluation")}

    def loss(self, model, split="hash"):
        """Evaluate a model directly with its own task; return the pooled loss and the number of examples."""
        config = RunConfig.from_dict(model.run_file)
        task = registry.create("tabular", {key: value for key, value in config.task.items() if key != "name"})
        with ArrayFile(self.root / model.row.path) as file:
            sites = (Site(name, path, split=split) for name, path in self.directories.items())
            found = [evaluate(task, file.arrays(), site, config.training) for site in sites]
        rows = sum(one.num_examples for one in found)
        return sum(one.metrics["loss"] * one.num_examples for one in found) / rows, rows


@pytest.fixture
def federation(tmp_path):
    return Federation(tmp_path)


@pytest.mark.parametrize(
    ("first", "second", "secagg"),
    [
        ({"hidden": [8], "normalisation": "batch"}, {}, False),
        ({}, {"hidden": [], "scale": {"age": [0, 100]}}, True),
        ({"group": "patient"}, {"group": "patient", "columns": ["age"], "yes_no": []}, False),
    ],
    ids=["layers", "masked", "features"],
)
def test_each_model_is_evaluated_with_its_own_architecture_on_the_same_examples(federation, first, second, secagg):
    model, baseline = federation.train(first), federation.train(second)
    gate = dataclasses.replace(AGAINST, votes=Gate.from_dict({"votes": {"at_least": 3}}).votes)
    results = federation.results(gate, model, baseline, secagg=secagg, unattended=True)
    against, votes = verdicts.judge(gate, model.row, results)
    (loss, rows), (baseline_loss, baseline_rows) = federation.loss(model), federation.loss(baseline)
    assert [one["rows"] for one in results["evaluation"]["models"]] == [rows, baseline_rows] == [rows, rows]
    assert abs(loss - baseline_loss) > 1e-3
    assert against.found == pytest.approx(loss - baseline_loss, abs=1e-6)
    assert (against.holds, against.warnings, votes.words) == (True, (), "3 of 3")
    assert json.loads(json.dumps(against.to_dict())) == against.to_dict()


def test_a_baseline_with_a_larger_holdout_is_evaluated_on_the_models_examples(federation):
    model, baseline = federation.train(), federation.train(holdout={"fraction": 0.5})
    (against,) = verdicts.judge(AGAINST, model.row, federation.results(AGAINST, model, baseline))
    assert against.found == pytest.approx(federation.loss(model)[0] - federation.loss(baseline)[0], abs=1e-6)
    assert against.warnings == ()


def test_a_split_that_a_warm_start_inherited_cannot_expose_the_baselines_training_examples(federation):
    parent, baseline = federation.train(holdout={"fraction": 0.5}), federation.train()
    model = federation.train(run={"initial_model": parent.row.path})
    with pytest.raises(ConfigError, match="so it may have seen the evaluation examples"):
        verdicts.judge(AGAINST, model.row, federation.results(AGAINST, model, baseline))


def test_a_baseline_of_an_earlier_release_is_evaluated_on_its_own_split_with_a_warning(federation):
    model, baseline = federation.train({"hidden": []}), federation.train(evaluation={"split": "position"})
    (against,) = verdicts.judge(AGAINST, model.row, federation.results(AGAINST, model, baseline))
    expected = federation.loss(model)[0] - federation.loss(baseline, "position")[0]
    assert against.found == pytest.approx(expected, abs=1e-6)
    assert "do not share an evaluation set" in against.warnings[0]


WARDS = {"columns": ["age", "ward"], "yes_no": [], "categories": {"ward": ["stroke", "surgery", "burns", "medicine"]}}
FOUND = {"data": {"categories": "found"}}


def open_a_ward(federation):
    federation.write(lambda seed: pd.concat([table(200, seed), table(60, seed + 9).assign(ward="stroke")]))


def rows_compared(federation, model, baseline, **options):
    results = federation.results(AGAINST, model, baseline, **options)
    assert verdicts.judge(AGAINST, model.row, results)[0].holds
    (rows,) = {one["rows"] for one in results["evaluation"]["models"]}
    return rows


@pytest.mark.parametrize("secagg", [False, True])
def test_the_categories_found_do_not_decide_which_rows_are_held_out(federation, secagg):
    baseline = federation.train(WARDS, **FOUND)
    open_a_ward(federation)
    model, listed = federation.train(WARDS, **FOUND), federation.held_out(**WARDS)
    assert federation.held_out(model) == federation.held_out(baseline) == listed
    assert rows_compared(federation, model, baseline, secagg=secagg) == len(listed)


def test_a_stored_model_keeps_its_split_and_is_never_compared_on_its_training_rows(federation, monkeypatch):
    stored = train_with_found_split(federation, monkeypatch, **FOUND)
    open_a_ward(federation)
    old_rows = federation.held_out(**WARDS | {"categories": {"ward": ["surgery", "medicine"]}})
    warm = federation.train(WARDS, run={"initial_model": stored.row.path}, **FOUND)
    assert federation.held_out(stored) == federation.held_out(warm) == old_rows
    model = federation.train(WARDS, **FOUND)
    assert rows_compared(federation, model, stored) == len(old_rows & federation.held_out(**WARDS)) < len(old_rows)
    of_pipeline = federation.train(plan.with_split_of(RunConfig.from_dict(model.run_file), stored).task, **FOUND)
    assert federation.held_out(of_pipeline) == old_rows
    assert rows_compared(federation, of_pipeline, stored) == len(old_rows)


def test_categories_do_not_matter_for_a_test_file(federation, monkeypatch):
    tables = FOUND | {"holdout": {"file": "test.csv"}}
    federation.write(lambda seed: table(30, seed + 20), "test.csv")
    baseline = train_with_found_split(federation, monkeypatch, **tables)
    open_a_ward(federation)
    assert rows_compared(federation, federation.train(WARDS, **tables), baseline) == 90


def test_split_categories_are_hidden_from_released_sites_and_covered_by_the_approval():
    task = TASK | WARDS | {"split_categories": [{"ward": ["surgery"]}]}
    job = records.RunFileJob(request=Request(phase="train", round=1, attempt=1, seed=0), task=task, training={})
    content = records.encode_job(job, None)
    assert json.loads(content["request"]["job"])["task"] == TASK | WARDS
    assert records.decode_job(content)[0] == job
    assert task_settings(task) == task_settings(TASK | WARDS)
    assert "hiv" in task_settings(task | {"split_categories": [{"ward": ["hiv"]}]})["categories"]["ward"]


@pytest.mark.parametrize("entries", [[], [{"age": [1]}], [{"ward": "icu"}], [{"ward": ["icu"]}] * 3])
def test_invalid_split_categories_are_refused(entries):
    with pytest.raises(ConfigError, match="split_categories must have one or two tables"):
        registry.create("tabular", WARDS | {"target": "urgent", "split_categories": entries})


@pytest.mark.parametrize("sites", [1, 3])
def test_a_class_that_the_baseline_lacks_is_named(federation, sites):
    task, data = {"classes": ["no", "maybe", "yes"]}, {"classes": "found"}
    baseline = federation.train(task, data=data)
    federation.write(lambda seed: table(100, seed).replace({"urgent": {"yes": "maybe" if seed < sites else "yes"}}))
    with pytest.raises((ConfigError, RunError), match="the baseline has no output for the class maybe"):
        rows_compared(federation, federation.train(task, data=data), baseline)


def stays(seed, in_hours=0):
    rng = np.random.default_rng(seed)
    age = rng.integers(20, 90, 200)
    days = (2 + age / 15 + rng.normal(0, 0.5, 200)) * np.where(np.arange(200) < in_hours, 24, 1)
    return pd.DataFrame({"age": age, "days": days})


STAYS = {"target": "days", "classes": [], "columns": ["age"], "yes_no": [], "hidden": []}


@pytest.mark.extended
@pytest.mark.parametrize("secagg", [False, True])
def test_outliers_that_inflate_the_unit_of_the_loss_pass_no_threshold_and_no_vote(federation, secagg):
    tables = {"data": {"scale": "all"}, "holdout": {"file": "test.csv"}}
    tables["training"] = {"epochs": 5, "learning_rate": 0.1}
    federation.write(lambda seed: stays(seed + 10), "test.csv")
    federation.write(stays)
    good = federation.train(STAYS, **tables)
    federation.write(lambda seed: stays(seed, in_hours=10))
    bad = federation.train(STAYS, **tables)
    for site in federation.secure.values():
        (site.directory / "policy.toml").write_text(opened("[vote]\nloss = { at_most = 0.5 }\n"))
    test = pd.concat(stays(seed + 10) for seed in range(3))

    def squared_error(model):
        with ArrayFile(federation.root / model.row.path) as file:
            unit, (weight, bias) = (
                standardisation.of_model(file),
                (file.arrays()[f"0.{key}"].item() for key in ("weight", "bias")),
            )
        predicted = (weight * (test.age - 50) / 30 + bias) * unit["target_std"] + unit["target_mean"]
        return ((predicted - test.days) ** 2).mean()

    limit = {"loss": {"at_most": 0.5}}
    thresholds = {"sites": limit, "against": {"loss": {"at_most": 0}}, "votes": {"at_least": 1}}
    gate = Gate.from_dict(thresholds | ({} if secagg else {"worst_site": limit}))
    results = federation.results(gate, bad, good, secagg=secagg)
    assert results["evaluation"]["models"][0]["metrics"]["loss"] < 0.5
    found = {one.where: one for one in verdicts.judge(gate, bad.row, results)}
    assert not any(one.holds for one in found.values())
    assert found["sites"].found == pytest.approx(squared_error(bad) / test.days.var(ddof=0), rel=1e-4)
    variance = pd.concat(map(stays, range(3))).days.var()
    assert found["against"].found == pytest.approx((squared_error(bad) - squared_error(good)) / variance, rel=1e-4)
    back = verdicts.judge(gate, good.row, federation.results(gate, good, bad, secagg=secagg))
    assert all(one.holds for one in back)
    assert back[0].found == pytest.approx(squared_error(good) / variance, rel=1e-4)


@pytest.mark.parametrize("in_hours", [0, 10])
def test_outliers_that_inflate_the_unit_of_the_loss_pass_no_threshold_at_the_centre(tmp_path, in_hours):
    test, days = stays(1), stays(2, in_hours).days
    test.to_csv(tmp_path / "test.csv", index=False)
    model = trained(1, STAYS | {"centre": str(tmp_path / "test.csv")}, evaluation={"centre_every": 1})
    at_centre = centre_evaluation(RunConfig.from_dict(model.run_file))
    at_centre.amend({"target_mean": float(days.mean()), "target_std": float(days.std())})
    _, metrics = at_centre({"0.weight": np.float32([[2 / days.std()]]), "0.bias": np.float32([0])})
    assert set(metrics) == {"loss", "mae", *["corrected_loss"] * bool(in_hours)}
    assert metrics["loss"] < 0.5
    model.row.metrics["centre"] = metrics
    (verdict,) = verdicts.judge(Gate(centre={"loss": {"at_most": 0.5}}), model.row, {})
    error = (((test.age - 50) / 15 + days.mean() - test.days) ** 2).mean()
    assert verdict.found == pytest.approx(error / (test.days.var(ddof=0) if in_hours else days.var()), rel=1e-4)
    assert (verdict.holds, len(verdict.warnings)) == ((False, 1) if in_hours else (True, 0))


def test_losses_with_a_written_target_std_are_compared_in_the_baselines_unit(federation):
    federation.write(stays)
    model, baseline = federation.train(STAYS | {"target_std": 100.0}), federation.train(STAYS, data=PER_SITE)
    (against,) = verdicts.judge(AGAINST, model.row, federation.results(AGAINST, model, baseline))
    assert against.found == pytest.approx(federation.loss(model)[0] * 100**2 - federation.loss(baseline)[0], rel=1e-5)


def test_private_losses_that_were_clipped_in_different_units_do_not_pass(federation):
    federation.write(stays)
    model, baseline = (federation.train(STAYS | {"target_std": std}, **PRIVATE) for std in (0.1, 5.0))
    gate = Gate(against={"clipped_loss": {"at_most": 10}})
    (against,) = verdicts.judge(gate, model.row, federation.results(gate, model, baseline))
    assert (against.holds, against.words.startswith("not comparable")) == (False, True)


def test_class_weights_and_per_site_scaling_do_not_change_the_unit_of_the_loss(federation):
    model = federation.train({"scale": {}}, data=PER_SITE, training={"class_weights": [0.01, 0.05]})
    baseline = federation.train()
    (against,) = verdicts.judge(AGAINST, model.row, federation.results(AGAINST, model, baseline))
    unweighted = trained(9, {"scale": {}}, model.row.path, data=PER_SITE)
    assert against.found == pytest.approx(federation.loss(unweighted)[0] - federation.loss(baseline)[0], abs=1e-6)


@pytest.mark.parametrize("tables", [PRIVATE, {"privacy": {"epsilon": 1.0}, "secagg": {}}], ids=["local", "distributed"])
def test_the_noise_of_a_private_verdict_is_stated_and_was_predicted(federation, tables):
    gate = Gate(against={"accuracy": {"at_least": 0.01}})
    model, baseline = federation.train(**tables), federation.train(**tables)
    results = federation.results(gate, model, baseline)
    (against,), first = verdicts.judge(gate, model.row, results), results["evaluation"]["models"][0]
    assert against.noise == pytest.approx(2**0.5 * first["noise"]["accuracy"])
    assert against.words.endswith(f"± {1.96 * against.noise:.2g} (privacy noise)")
    config = RunConfig.from_dict(model.run_file)
    (warning,) = preflight.warnings(gate, config, sites=3, examples=4 * first["rows"], compares=True)
    assert float(re.search(r"±([0-9.]+)", warning)[1]) == pytest.approx(1.96 * against.noise, abs=0.0051)
    assert not list(preflight.warnings(gate, config, sites=3, examples=10**6, compares=True))


def test_data_that_arrives_between_the_two_evaluations_fails_the_gate(federation):
    model, baseline = federation.train({"hidden": [4]}), federation.train()
    config = plan.plan(AGAINST, model, baseline)["evaluation"]

    class Growing(WorkingSites):
        def amend(self, agreed):
            if agreed["hidden"] is None:
                table(300, 1).to_csv(federation.directories["site-1"] / "patients.csv", index=False)
            super().amend(agreed)

    found = answer(federation.run(config, Growing(config, federation.directories)))
    with raises_error(RunError, "examples_differ"):
        verdicts.judge(AGAINST, model.row, {"evaluation": found})


@pytest.mark.parametrize(
    ("model", "baseline", "words"),
    [
        (trained(1), trained(2, {"columns": ["smoker", "age", "crp"]}), "they differ in task.columns$"),
        (trained(1, {"group": "patient"}), trained(2), "they differ in task.group$"),
        (trained(1), trained(2, {"target": "ward"}), "they differ in task.target$"),
        (trained(1, {"hidden": [4]}, **PRIVATE), trained(2, **PRIVATE), "they differ in task.hidden$"),
        (trained(1, {"name": "lab:Task", "hidden": 1}), trained(2, {"name": "lab:Task"}), "differ in task.hidden$"),
        (trained(1, holdout={"fraction": 0.3}), trained(2), "may have seen the evaluation examples"),
        (trained(1, holdout={"fraction": 0.1}), trained(2, evaluation={"split": "position"}), "may have seen"),
        (trained(1), trained(2, **PRIVATE), "trained with the split private-hash"),
    ],
)
def test_models_without_common_evaluation_examples_are_refused_before_any_site_is_asked(model, baseline, words):
    with pytest.raises(ConfigError, match=words):
        plan.plan(AGAINST, model, baseline)
    assert list(plan.plan(Gate(sites={"accuracy": {"at_most": 1}}), model, baseline)) == ["evaluation"]


def test_paths_are_compared_only_after_the_centre_has_normalised_them():
    model, baseline = trained(1, {"path": "all.csv"}), trained(2, {"path": "/data/all.csv"})
    plan.check_baseline(RunConfig.from_dict(model.run_file), baseline)
    with pytest.raises(ConfigError, match=r"they differ in task\.path$"):
        plan.plan(AGAINST, model, baseline)


def test_text_models_may_differ_in_their_adapters_but_not_in_their_base():
    task = {"name": "text", "base": "/models/a"}
    assert comparison.data_differences(task, task | {"rank": 2, "base": "/models/b"}) == ["base"]


def test_a_default_that_is_written_out_is_no_difference():
    runs = plan.plan(AGAINST, trained(1, {"separator": ",", "hidden": [64, 32]}), trained(2))
    assert runs["evaluation"].measure.model_options is None


@pytest.mark.parametrize("baseline", [None, trained(1)], ids=["none", "itself"])
def test_without_a_baseline_the_comparison_needs_no_run_and_passes(baseline):
    assert plan.plan(AGAINST, trained(1), baseline) == {}
    (verdict,) = verdicts.judge(AGAINST, trained(1).row, {})
    assert (verdict.holds, verdict.words) == (True, "nothing to compare with")


@pytest.mark.parametrize("name", registry.BUILT_IN)
def test_every_model_option_is_an_option_of_its_task_and_none_is_a_path(name):
    fields = {field.name: field for field in dataclasses.fields(registry.import_class(registry.BUILT_IN[name]))}
    assert all("Path" not in fields[key].type for key in comparison.model_options({"name": name, "group": "id"}))


def test_a_query_cannot_set_other_keys_of_the_task_for_one_model():
    measure = {"question": "evaluation", "models": ["a"], "model_options": [{"path": "other.csv"}]}
    with raises_error(ConfigError, "invalid_value", key="measure.model_options", values=["path"]):
        RunConfig.from_dict({"task": TASK, "measure": measure})


def test_an_unset_option_is_left_out_for_sites_that_do_not_know_it():
    assert comparison.with_overrides({"normalisation": "batch", "hidden": 1}, {"normalisation": None}) == {"hidden": 1}


@pytest.mark.parametrize(
    ("gate", "tables", "words"),
    [
        ({"worst_site": {"loss": {"at_most": 1}}}, {"secagg": {}}, "secure aggregation hides"),
        ({"centre": {"loss": {"at_most": 1}}}, {}, "does not evaluate at the centre"),
        ({"sites": {"loss": {"at_most": 1}}}, {"holdout": {"fraction": 0}}, "leaves no examples"),
        ({"sites": {"loss": {"at_most": 1}}}, {"personalisation": {"method": "fedper"}}, "leaves incomplete"),
        ({"against": {"loss": {"at_most": 0}}}, PRIVATE, r"names against\.loss, .* report clipped_loss"),
        ({"votes": {"at_least": 1}}, PRIVATE, "each site's vote has no noise"),
    ],
)
def test_a_gate_that_cannot_apply_to_a_run_is_refused_before_the_training(gate, tables, words):
    with pytest.raises(ConfigError, match=words):
        plan.check_fit(Gate.from_dict(gate), RunConfig.from_dict({"task": TASK, **tables}))


def test_a_private_evaluation_names_the_clipped_loss_unless_a_gate_follows_a_stored_run():
    new, stored = trained(1, **PRIVATE), trained(2, **PRIVATE)
    stored.run_file["privacy"]["metric_limits"] = {"loss": 3.0}

    def limits(name, model):
        return plan.plan(Gate(sites={name: {"at_most": 1}}), model, None)["evaluation"].privacy.metric_limits

    assert limits("clipped_loss", new) == {"clipped_loss": 5.0, "accuracy": 1.0}
    assert limits("loss", stored) == {"loss": 3.0}
    assert limits("clipped_loss", stored) == {"clipped_loss": 3.0}
    assert model_query("evaluation", [stored]).privacy.metric_limits == {"clipped_loss": 3.0}
    with pytest.raises(ConfigError, match=r"names sites\.loss, .* report clipped_loss"):
        limits("loss", new)
    at_centre = RunConfig.from_dict({"task": TASK, "evaluation": {"centre_every": 1}, **PRIVATE})
    plan.check_fit(Gate(centre={"loss": {"at_most": 1}}), at_centre)


@pytest.mark.parametrize(("split", "holds"), [("position", False), ("hash", True)])
def test_a_gate_fails_if_new_rows_may_have_moved_training_examples_into_the_evaluation_set(federation, split, holds):
    gate = Gate.from_dict({"sites": {"loss": {"at_most": 10}}, "votes": {"at_least": 1}})
    model = federation.train(evaluation={"split": split})
    assert all(one.holds for one in verdicts.judge(gate, model.row, federation.results(gate, model, None)))
    table = federation.directories["site-1"] / "patients.csv"
    rows = pd.read_csv(table)
    pd.concat([rows.head(30).assign(age=rows.age + 0.25), rows]).to_csv(table, index=False)
    found = verdicts.judge(gate, model.row, federation.results(gate, model, None))
    assert [one.holds for one in found] == [holds, holds]
