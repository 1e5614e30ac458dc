"""A final test, a threshold and an external site, against the same study by hand."""

import dataclasses
import json

import numpy as np
import pytest
import torch
from safetensors import safe_open
from safetensors.numpy import load_file
from torch.utils.data import TensorDataset

import fl
from fl import cli
from fl.errors import ConfigError, RunError
from fl.journal.checkpoint import model_path
from fl.metrics import operating_point
from fl.runfile import RunConfig
from fl.workflows.export import from_journal
from simulations.report import compare
from tests.support import evidence
from tests.support import overfitting_study as studies
from tests.support.overfitting_study import EXTERNAL, SITES

POPULATION = '[population]\ndata = "sites"\n'


def simulate(directory, script=studies.SCRIPT, run=studies.RUN, **overrides):
    file = studies.write_project(directory, script, run + POPULATION)
    return fl.simulate(file, directory / "journal", overrides=overrides)


def stored(run):
    path = model_path(run.directory, run.evidence.round)
    with safe_open(path, "np") as file:
        return load_file(path)["weights"].astype(float), operating_point.of_header(file.metadata())


def values(intervals):
    return {name: it.value for name, it in intervals.models[0].items()}


@pytest.fixture(scope="module", params=[{}, {"secagg": {}}], ids=["plain", "secure"])
def study(request, tmp_path_factory):
    return simulate(tmp_path_factory.mktemp("study"), **request.param)


def test_validation_chooses_the_round_and_the_test_makes_the_table(study):
    number, expected_weights = studies.train(SITES)
    weights, point = stored(study)
    assert (study.evidence.round, study.committed_rounds) == (number, number + 3)
    np.testing.assert_allclose(weights, expected_weights, atol=1e-4)
    assert values(study.evidence.intervals) == pytest.approx(studies.metrics(weights, point.threshold, SITES), abs=1e-3)
    assert study.metrics == values(study.evidence.intervals)
    assert all(it.lower < it.value < it.upper for it in study.evidence.intervals.models[0].values())
    assert str(study.evidence.intervals.units) == "600 groups with 1,200 rows"


def test_the_threshold_just_reaches_its_target_on_the_validation_sets(study):
    weights, point = stored(study)
    assert point == study.evidence.operating_point
    assert point.achieved == studies.metrics(weights, point.threshold, SITES, "validation")["sensitivity"] >= 0.85
    assert point.threshold == pytest.approx(studies.exact_threshold(weights, SITES), abs=0.02)
    assert point.probability == pytest.approx(1 / (1 + np.exp(-point.threshold)))


def test_each_local_model_gets_its_round_and_threshold_by_the_same_rule(study):
    local = []
    for site in SITES:
        weights = studies.train([site])[1]
        local.append(studies.metrics(weights, studies.exact_threshold(weights, [site]), [site]))
    for name, comparison in study.evidence.baseline.metrics.items():
        assert comparison.local == pytest.approx(np.mean([it[name] for it in local]), abs=1e-3), name
    assert study.evidence.baseline.metrics.keys() == local[0].keys()


def test_the_external_site_only_tests(study):
    weights, point = stored(study)
    assert study.trained == set(SITES)
    expected = studies.metrics(weights, point.threshold, [EXTERNAL])
    assert values(study.external[EXTERNAL].intervals) == pytest.approx(expected, abs=1e-3)
    assert set((study.directory / f"site-files/{EXTERNAL}.log").read_text().splitlines()) == {"measuring test True"}
    assert study.warnings == []


def test_a_threshold_that_would_predict_one_class_for_all_is_not_stored(tmp_path):
    script = studies.SCRIPT.replace('inputs @ model["weights"],', 'np.sign(inputs @ model["weights"]),')
    run = studies.RUN.replace("rounds = 30", "rounds = 1").replace("[baseline]", '[population]\ndata = "sites"')
    result = fl.simulate(studies.write_project(tmp_path, script, run), tmp_path / "journal")
    assert (
        "the model has no threshold: a sensitivity of 0.85 needs the same prediction for every case" in result.warnings
    )
    assert result.evidence.operating_point is None


def test_no_site_touches_its_test_set_before_the_last_round(study):
    lines = (study.directory / "site-files/north.log").read_text().splitlines()
    assert lines.index("measuring test False") > study.committed_rounds


def test_the_report_has_every_table(study, tmp_path, capsys):
    assert cli.run(["run", "show", str(study.directory)]) == 0
    shown = " ".join(capsys.readouterr().out.split())
    assert "on the pooled test sets" in shown
    assert f"{EXTERNAL} (95 % CI)" in shown
    assert "optimistic" not in shown
    assert "patient" not in shown
    assert cli.run(["run", "export", str(study.directory), "--format", "report", "--out", str(tmp_path / "out")]) == 0
    methods = next((tmp_path / "out").glob("*methods.txt")).read_text()
    assert "Each site chose its model's round and threshold by the same rule" in methods
    assert f"{EXTERNAL},400,sensitivity," in next((tmp_path / "out").glob("*external.csv")).read_text()


def test_without_a_test_the_table_describes_the_kept_model_and_says_so(tmp_path, capsys):
    run = studies.RUN.replace("threshold_for = { sensitivity = 0.85 }", "")
    study = simulate(tmp_path, studies.SCRIPT.replace('test=lambda: measure("test"), ', ""), run)
    number, weights = studies.train(SITES)
    assert study.evidence.round == number < study.committed_rounds
    expected = studies.metrics(weights, 0, SITES, "validation")
    assert values(study.evidence.intervals)["loss"] == pytest.approx(expected["loss"], abs=1e-5)
    local = [studies.metrics(studies.train([site])[1], 0, [site], "validation")["loss"] for site in SITES]
    assert study.evidence.baseline.metrics["loss"].local == pytest.approx(np.mean(local), abs=1e-5)
    assert study.external[EXTERNAL].rows == studies.ROWS["validation"]
    assert cli.run(["run", "show", str(study.directory)]) == 0
    assert "these evaluation sets also selected this model" in " ".join(capsys.readouterr().out.split())


def test_with_only_patience_the_result_is_the_best_model(tmp_path):
    script = studies.SCRIPT.replace('test=lambda: measure("test"), ', "")
    study = simulate(tmp_path, script, studies.RUN.partition("threshold_for")[0])
    number, weights = studies.train(SITES)
    assert from_journal(study.directory).lineage["round"] == number < study.committed_rounds
    assert study.metrics["loss"] == pytest.approx(studies.metrics(weights, 0, SITES, "validation")["loss"], abs=1e-5)
    (line,) = compare(study.directory).lines
    assert line.final["loss"].mean == pytest.approx(study.metrics["loss"])
    assert [fairness.round for fairness in line.fairness.values()] == [number]


def test_a_failed_test_gives_no_validation_figures_in_its_place(tmp_path):
    study = simulate(tmp_path, studies.SCRIPT.replace('measure("test")', 'measure("tset")'), **{"run.rounds": 2})
    assert study.metrics == {}
    assert any(text.startswith("the run has no table: the final test has failed") for text in study.warnings)


def test_a_site_that_trained_the_initial_model_is_not_external(study, tmp_path):
    overrides = {"run.initial_model": str(from_journal(study.directory).path), "evaluation.external_sites": ["west"]}
    with pytest.raises(RunError, match="west has trained the initial model"):
        simulate(tmp_path, **overrides)


@pytest.mark.parametrize("metric", ["sensitivity", "specificity"])
def test_rounding_does_not_decide_the_label_of_equal_inputs(tmp_path, metric):
    """Scores have four values, each with the rounding errors of float32."""
    scores = '"logits": (inputs[:, :2] > 0) @ [0.7, 1.1] - 1.03 + 1e-7 * (inputs[:, 5] > 0)'
    script = studies.SCRIPT.replace('"logits": inputs @ model["weights"]', scores)
    overrides = {"run.rounds": 1, "evaluation.threshold_for": {metric: 0.6}}
    study = simulate(tmp_path, script, studies.RUN.replace("threshold_for = { sensitivity = 0.85 }", ""), **overrides)
    point = study.evidence.operating_point
    assert point.achieved >= 0.6
    assert np.abs(np.array([0, 0.7, 1.1, 1.8]) - 1.03 - point.threshold).min() > 5e-6


@pytest.mark.parametrize(("offset", "factor"), [(0, 1e-6), (5e4, 1e3)])
def test_an_alarm_threshold_needs_only_normal_cases_and_no_unit(tmp_path, offset, factor):
    script = studies.SCRIPT.replace('"logits": inputs @ model["weights"]', '"scores": scores, "loss": 1.0').replace(
        '    return {"labels"',
        "    if name == 'validation':\n"
        "        inputs, labels = inputs[labels == 0], labels[labels == 0]\n"
        f"    scores = {offset} + {factor} * inputs @ model['weights']\n"
        '    return {"labels"',
    )
    run = '[run]\nrounds = 2\n[task]\nname = "train.py"\narguments = "{data}"\n[secagg]\n[evaluation]\n'
    study = simulate(
        tmp_path, script, f'{run}threshold_for = {{ specificity = 0.95 }}\nexternal_sites = ["{EXTERNAL}"]\n'
    )
    weights, point = stored(study)
    threshold = (point.threshold - offset) / factor
    assert point.probability is None
    assert 0.95 <= point.achieved == studies.metrics(weights, threshold, SITES, "validation")["specificity"] < 0.96
    assert study.metrics["sensitivity"] == pytest.approx(studies.metrics(weights, threshold, SITES)["sensitivity"])


def test_a_site_without_examples_must_be_named_as_external(tmp_path):
    run = simulate(tmp_path, run='[run]\nrounds = 1\n[task]\nname = "train.py"\narguments = "{data}"\n')
    assert any("name a site that only tests in evaluation.external_sites" in text for text in run.warnings)


@dataclasses.dataclass(frozen=True)
class OwnSets(fl.Task):
    num_classes: int = 2

    def model(self):
        return torch.nn.Linear(studies.INPUTS, self.num_classes)

    def read(self, site, part):
        rows = torch.tensor(studies.table(site.id, part))
        return TensorDataset(rows[:, :-1].float(), rows[:, -1].long())

    def train_data(self, site):
        return self.read(site, "train")

    def evaluation_data(self, site):
        return self.read(site, "test" if site.is_final_test else "validation")


def test_a_task_that_reads_is_final_test_has_a_final_test():
    evaluation = {"threshold_for": {"specificity": 0.9}, "external_sites": ["site-3"], "metrics": ["auroc", "f1"]}
    run = fl.simulate(OwnSets, sites=3, rounds=3, overrides={"evaluation": evaluation, "baseline": {}})
    model, threshold = run.model(), run.evidence.operating_point.threshold

    def specificity(sites, part):
        rows = torch.tensor(np.vstack([studies.table(site, part) for site in sites]))
        logits = model(rows[rows[:, -1] == 0, :-1].float()).detach().double()
        return float((logits[:, 1] - logits[:, 0] < threshold).double().mean())

    assert run.evidence.operating_point.achieved == pytest.approx(specificity(["site-1", "site-2"], "validation"))
    assert run.metrics["specificity"] == pytest.approx(specificity(["site-1", "site-2"], "test"))
    assert values(run.external["site-3"].intervals)["specificity"] == pytest.approx(specificity(["site-3"], "test"))
    assert run.evidence.baseline.metrics["accuracy"].difference.lower is not None
    assert run.warnings == []


def test_a_threshold_for_three_classes_is_refused_before_round_one():
    with pytest.raises(RunError, match="a threshold needs a model with two classes"):
        fl.simulate(OwnSets(3), sites=2, rounds=1, overrides={"evaluation.threshold_for": {"sensitivity": 0.9}})


def test_a_built_in_task_divides_its_rows_in_three(tmp_path):
    (tmp_path / "sites").mkdir()
    tables = [evidence.table(number) for number in (1, 2, 3, 4)]
    for number, table in enumerate(tables, 1):
        table.to_csv(tmp_path / f"sites/site-{number}.csv", index=False)
    run_file = {"task": evidence.TASK, "population": {"data": str(tmp_path / "sites")}, "run": {"rounds": 3}}
    external = {"evaluation.external_sites": ["site-4"], "evaluation.intervals": True}
    plain = fl.simulate(run_file, overrides=external)
    overrides = external | {"holdout.validation": 0.25, "evaluation.threshold_for": {"sensitivity": 0.8}, "secagg": {}}
    run = fl.simulate(run_file, tmp_path / "journal", overrides=overrides | {"baseline": {}})
    test_rows = plain.evidence.intervals.units.rows
    other_rows = sum(map(len, tables[:3])) - test_rows
    assert run.evidence.is_test
    assert run.evidence.intervals.units.rows == run.evidence.baseline.units.rows == test_rows
    assert run.rounds[3].evaluated["sites"].num_examples == pytest.approx(other_rows / 4, rel=0.25)
    assert run.external["site-4"].rows == len(tables[3])
    assert json.loads((tmp_path / "journal/config.json").read_text())["evaluation"]["final_test"] is True
    assert run.warnings == plain.warnings


@pytest.mark.parametrize(
    ("tables", "problem"),
    [
        ({"evaluation": {"threshold_for": {"precision": 0.9}}}, "must have either sensitivity or specificity"),
        ({"evaluation": {"threshold_for": {"sensitivity": 85}}}, "evaluation.threshold_for.sensitivity is 85"),
        ({"evaluation": {"threshold_for": {"sensitivity": 0.9}, "best_by": "specificity"}}, "chosen after the round"),
        ({"evaluation": {"external_sites": ["a"]}, "privacy": {"epsilon": 1}}, "cannot be combined with [privacy]"),
        ({"evaluation": {"external_sites": ["a"]}, "round": {"sites": ["a"]}}, "all of round.sites"),
        ({"holdout": {"validation": 0.2}, "evaluation": {"intervals": False}}, "final_test includes intervals"),
        ({"holdout": {"validation": 0.2, "folds": 5}}, "cannot be combined with holdout.folds"),
    ],
)
def test_a_conflict_is_refused(tables, problem):
    with pytest.raises(ConfigError) as caught:
        RunConfig.from_dict({"task": evidence.TASK, **tables})
    assert problem in caught.value.message


def test_a_final_test_needs_a_set_of_its_own():
    with pytest.raises(ConfigError, match="no test set apart from its evaluation set"):
        fl.simulate({"task": {"name": "digits"}, "evaluation": {"final_test": True}}, sites=2, rounds=1)


def test_the_rehearsal_finds_a_test_that_fails(tmp_path, capsys):
    script = studies.SCRIPT.replace('measure("test")', 'measure("tset")')
    file = studies.write_project(tmp_path, script)
    assert cli.run(["run", "check", str(file), "--data", str(tmp_path / "sites/north")]) != 0
    assert "the final test failed" in " ".join("".join(capsys.readouterr()).split())
