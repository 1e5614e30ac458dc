"""Entry times, strata, weights, ties and the test of proportional hazards, against ``references/cox.R``."""

import dataclasses
import json
from types import SimpleNamespace

import numpy as np
import pytest
import tomli_w

from edge.owner.approvals import selected_rows
from fl import predict
from fl.analyses.cox import Cox
from fl.analyses.survival.intervals import IntervalLikelihood, Intervals
from fl.errors import ConfigError, RunError, TaskError
from fl.tasks.interface.site import Site
from fl.workflows import export
from simulations import Scenario, simulate
from tests.support.analyses import divide, fit
from tests.support.r_references import CATEGORIES, SIZES, cohort, reference, sites, write_csv
from tests.support.survival import column

DATA = cohort()
ALL = {"entry": "entry", "strata": ("sex",), "weights": "weight", "robust": True, "group": "family"}
MODELS = {
    "plain": {},
    "breslow": {"ties": "breslow"},
    "entry": {"entry": "entry"},
    "strata": {"strata": ("sex", "ill")},
    "weights": {"weights": "weight", "robust": True},
    "copies": {"weights": "copies"},
    "all_efron": ALL,
    "all_breslow": ALL | {"ties": "breslow"},
}


def cox(columns=("age", "treated", "stage"), **options):
    return Cox(time="time", event="died", columns=columns, categories={"stage": CATEGORIES["stage"]}, **options)


def assert_agrees(found, name, transform):
    assert_estimates_agree(found, name)
    assert_tests_agree(found, name, transform)


def assert_estimates_agree(found, name):
    expected, table = reference("cox")[name], found.tables["coefficients"]
    assert max(abs(column(table, "coefficient", note="") - expected["estimate"]) / expected["std_error"]) < 1e-6
    np.testing.assert_allclose(column(table, "std_error", note=""), expected["std_error"], rtol=1e-6)
    for key in ("log_likelihood", "likelihood_ratio", "c_index"):
        assert found.summary[key] == pytest.approx(expected[key], rel=1e-6), key


def assert_tests_agree(found, name, transform):
    """R's ``cox.zph`` is never robust."""
    tests = found.tables["proportional_hazards"]
    assert [row["term"] for row in tests] == ["age", "treated", "stage", "GLOBAL"]
    numbers = [[row[key] for key in ("statistic", "df", "p_value")] for row in tests]
    np.testing.assert_allclose(numbers, reference("cox")[name]["zph"][transform], rtol=1e-6)


@pytest.mark.parametrize("transform", ["log", "identity"])
@pytest.mark.parametrize("name", MODELS)
def test_each_option_agrees_with_r(name, transform):
    task = cox(**MODELS[name], ph_test=transform)
    rows = sites(group=task.group, copies=np.ceil(DATA["weight"]))
    assert_estimates_agree(fit(task, rows)[0], name)
    assert_tests_agree(fit(dataclasses.replace(task, robust=False), rows)[0], name, transform)


def test_aliased_terms_rounding_errors_and_sites_without_events_change_nothing():
    rounded = sites(group="family", time=(DATA["age"] + DATA["time"] / 12) - DATA["age"], entry=DATA["entry"] / 12)
    idle = divide(DATA | {"died": 0 * DATA["died"]}, [0, sum(SIZES)], DATA["family"])
    task = cox(("age", "sex", "treated", "stage"), **ALL, ph_test="log")
    found = fit(task, rounded + idle)[0]
    assert_estimates_agree(found, "all_efron")
    expected = fit(cox(**ALL, ph_test="log"), sites(group="family"))[0].tables["proportional_hazards"]
    assert found.tables["proportional_hazards"] == [pytest.approx(row) for row in expected]
    assert_tests_agree(fit(dataclasses.replace(task, robust=False), rounded + idle)[0], "all_efron", "log")


def test_splitting_the_follow_up_into_two_rows_changes_nothing():
    first, second = DATA | {"entry": 0 * DATA["time"], "died": 0 * DATA["died"]}, DATA | {"entry": DATA["time"] / 2}
    first["time"] = second["entry"]
    halves = {name: np.column_stack([first[name], second[name]]).ravel() for name in DATA}
    assert_agrees(fit(cox(entry="entry", ph_test="log"), divide(halves, 2 * np.array(SIZES)))[0], "plain", "log")


def test_a_late_row_with_a_huge_risk_leaves_earlier_risk_sets_exact():
    entry, time, event, x = np.array([[0, 0, 2.0], [1, 4, 3], [1, 0, 1], [1, 0, 2000]])
    sets = Intervals(entry, time, event, np.zeros(3, np.int64), np.ones(3))
    found, share = IntervalLikelihood(sets, x[:, None], np.ones(1), is_efron=True), np.e / (1 + np.e)
    numbers = [found.log_likelihood(), found.score().item(), found.information().item()]
    assert numbers == pytest.approx([np.log(share), 1 - share, share * (1 - share)])


@pytest.mark.parametrize("transform", ["log", "identity"])
def test_events_at_a_single_time_give_no_test(transform):
    found, _ = fit(cox(ph_test=transform), sites(time=7.3 - DATA["died"]))
    assert {row["p_value"] for row in found.tables["proportional_hazards"]} == {None}


def test_output_control_counts_only_events_that_are_compared_with_another_row():
    task, rows = cox(strata=("pair",)), sites(pair=np.maximum(np.arange(600), 1), died=np.ones(600))[0]
    assert min(cell.people(rows) for cell in task._cells()) == 1
    assert task.ratio_sums(rows["age"], rows, 5) == {}


@pytest.mark.parametrize(
    ("options", "columns", "error", "message"),
    [
        ({"entry": "time"}, {}, ConfigError, "task.entry"),
        ({"strata": ("died",)}, {}, ConfigError, "task.strata"),
        ({"weights": "stage"}, {}, ConfigError, "task.weights"),
        ({"ph_test": "log", "ridge": 1}, {}, ConfigError, "task.ph_test"),
        ({"entry": "entry"}, {"entry": DATA["time"] - 1e-12}, TaskError, "not before"),
        ({"entry": "entry"}, {"entry": DATA["entry"] - 1}, TaskError, "negative"),
        ({"weights": "ill"}, {}, TaskError, "not above 0"),
        ({"ph_test": "log"}, {"time": DATA["time"] - 1}, TaskError, "logarithm"),
        (MODELS["weights"], {"weight": DATA["weight"] / 1e6}, RunError, "too small"),
        ({"entry": "entry"}, {"treated": DATA["died"]}, RunError, "monotone"),
    ],
)
def test_invalid_options_and_rows_are_refused(options, columns, error, message):
    with pytest.raises(error, match=message):
        fit(cox(**options), sites(**columns))


def test_a_secure_run_on_files_agrees_with_r_and_exports_only_the_covariates(tmp_path):
    pytest.importorskip("onnx")
    write_csv(tmp_path / "all.csv")
    task = {"name": "cox", "path": "all.csv", "time": "time", "event": "died", "columns": ["age", "treated", "stage"]}
    task |= MODELS["all_breslow"] | {"categories": CATEGORIES, "ph_test": "log"}
    (tmp_path / "run.toml").write_text(tomli_w.dumps({"task": task, "population": {"column": "site"}, "secagg": {}}))
    simulate(Scenario.from_file(tmp_path / "run.toml"), tmp_path / "out")
    result = SimpleNamespace(**json.loads((tmp_path / "out/measured.json").read_text()))
    assert_estimates_agree(result, "all_breslow")
    expected = fit(cox(**MODELS["all_breslow"], ph_test="log"), sites(group="family"))[0].tables
    assert result.tables["proportional_hazards"] == [pytest.approx(row) for row in expected["proportional_hazards"]]
    export.export(export.from_journal(tmp_path / "out"), tmp_path / "model.onnx", export.ExportOptions())
    found = predict.load(tmp_path / "model.onnx").predict({"age": [60, 60], "treated": [0, 1], "stage": ["I", "I"]})
    assert np.diff(found["log_hazard_ratio"]) == pytest.approx([reference("cox")["all_breslow"]["estimate"][1]])


def test_the_owner_sees_the_smallest_combination_of_strata(tmp_path):
    write_csv(tmp_path / "all.csv", site=1)
    task = {"name": "cox", "time": "time", "event": "died", "columns": ["age"], "strata": ["sex", "stage"]}
    found = selected_rows.read(task | {"categories": CATEGORIES}, Site("a", tmp_path))
    sizes = np.unique((DATA["sex"] + 2 * DATA["stage"])[DATA["site"] == 1], return_counts=True)[1]
    assert found.levels["task.strata"]["smallest stratum"].sum() == sizes.min()
