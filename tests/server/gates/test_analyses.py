"""A gate checks the model of an analysis only on rows that its fit did not use."""

import dataclasses
from types import SimpleNamespace

import pytest

from fl.analyses import Analysis
from fl.analyses.gbdt.task import BoostedTrees
from fl.errors import ConfigError
from fl.runfile import RunConfig
from fl.tasks.registry import comparison
from server.gates import plan, queries, verdicts
from server.settings.gate import Gate
from tests.support.errors import raises_error
from tests.support.rounds.cohort import MARKED, TASKS, Cohort
from tests.support.rounds.hospitals import answer

FIFTH = {"holdout": {"fraction": 0.2}}
BOUND = {"loss": {"at_most": 10}}
TABULAR = {key: value for key, value in TASKS["gbdt"].items() if key not in ("trees", "depth")} | {"name": "tabular"}
FEWER = {"columns": ["ward", "smoker", "admitted"], "group": "patient"}


def planned(number, task, **tables):
    row = SimpleNamespace(
        number=number, round=0, path="model.safetensors", app=None, erased=None, operating_point=None, metrics={}
    )
    return queries.TrainedModel(row, RunConfig.from_dict({"task": task, **tables}).to_dict())


def check(cohort, gate, model, baseline=None):
    runs = plan.plan(gate, model, baseline)
    results = {name: answer(cohort.run(RunConfig.from_dict(config.to_dict()))) for name, config in runs.items()}
    return verdicts.judge(gate, model.row, results)


@pytest.mark.parametrize(
    "gate", [{"sites": BOUND}, {"worst_site": BOUND}, {"against": BOUND}, {"votes": {"at_least": 1}}]
)
def test_a_model_that_was_fitted_on_all_rows_is_refused(gate):
    with raises_error(ConfigError, "no_test_set", values=["model 1"]) as raised:
        plan.plan(Gate.from_dict(gate), planned(1, TASKS["binomial"]), None)
    assert "[holdout]" in raised.value.hint


@pytest.mark.parametrize(
    ("model", "baseline", "tables", "message"),
    [
        (TASKS["cox"], TASKS["cox"], {}, "model 2 has no test set"),
        (TASKS["cox"], TASKS["cox"], {"holdout": {"fraction": 0.1}}, "may have seen the evaluation examples"),
        (TASKS["gbdt"], TASKS["gbdt"], MARKED, "may have seen the evaluation examples"),
        (TASKS["gbdt"], TABULAR, FIFTH, "differ in task.name"),
        (TASKS["gbdt"], TASKS["gbdt"] | {"columns": FEWER["columns"]}, FIFTH, "differ in task.columns"),
        (TASKS["binomial"] | {"group": "patient"}, TASKS["binomial"] | FEWER, FIFTH, "differ in task.columns"),
    ],
)
def test_a_baseline_that_has_other_test_rows_is_refused(model, baseline, tables, message):
    with pytest.raises(ConfigError, match=message):
        plan.plan(Gate.from_dict({"against": BOUND}), planned(1, model, **FIFTH), planned(2, baseline, **tables))


def test_thresholds_at_the_centre_are_refused():
    with raises_error(ConfigError, "analysis_at_centre"):
        plan.plan(Gate.from_dict({"centre": BOUND}), planned(1, TASKS["gbdt"]), None)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("task", "change", "metric", "tables"),
    [
        (TASKS["binomial"], {"ridge": 500}, "auroc", FIFTH | {"secagg": {}}),
        (TASKS["poisson"], {"ridge": 500}, "poisson_deviance", FIFTH),
        (TASKS["cox"], {"ridge": 500}, "c_index", MARKED),
        (TASKS["gbdt-regression"] | {"group": "patient"}, {"depth": 1, **FEWER}, "mae", {}),
    ],
)
def test_a_gate_finds_the_test_metrics_of_both_fits(tmp_path, task, change, metric, tables):
    cohort = Cohort(tmp_path)
    model, baseline = cohort.model(task, **tables), cohort.model(task | change, **tables)
    own, other = (one.row.metrics["sites"][metric] for one in (model, baseline))
    bound = {metric: {"at_least": -100}}
    gate = Gate.from_dict({"sites": bound, "against": bound, "votes": {"at_least": 3}})
    found = check(cohort, gate, model, baseline)
    assert own != other
    assert {one.where: one.found for one in found} == pytest.approx({"sites": own, "against": own - other, "votes": 3})
    assert all(one.holds and not one.warnings for one in found)


def test_a_gate_warns_if_fitted_rows_may_have_moved_into_the_test_set(tmp_path):
    cohort = Cohort(tmp_path)
    model = cohort.model(TASKS["binomial"], **MARKED)
    cohort.table.loc[:20, "part"] = "test"
    cohort.write()
    (verdict,) = check(cohort, Gate.from_dict({"sites": BOUND}), model)
    assert [warning.partition(",")[0] for warning in verdict.warnings] == [
        "site-1: the data has changed since training"
    ]


def test_two_models_may_differ_in_every_option_that_only_shapes_the_trees():
    own = {field.name for field in dataclasses.fields(BoostedTrees)} - {
        field.name for field in dataclasses.fields(Analysis)
    }
    assert comparison.model_options(TASKS["gbdt"]) == own - {"target", "classes"}
