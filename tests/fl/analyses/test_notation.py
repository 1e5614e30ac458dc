"""Ranges, labels, numeric events, models without covariates and formulas of curves, in whole runs.

``test_differential`` compares them with R.
"""

import dataclasses

import numpy as np
import pytest

from edge.owner.approvals import selected_rows
from fl import predict
from fl.analyses import FitOptions
from fl.data.access import DataAccess
from fl.data.formula import respelled
from fl.data.holdout import Holdout
from fl.errors import ConfigError, RunError, TaskError
from fl.policy.row_selections import selections_of
from fl.protocol.operations import RunQuery
from fl.report.analysis import analysis_tables
from fl.runfile import RunConfig, options
from fl.tasks import registry
from fl.tasks.interface.site import Site
from fl.tasks.interface.training import TrainingConfig
from fl.worker.secagg import SecureSite
from fl.worker.worker import Worker
from fl.workflows import export
from fl.workflows.analysis import FitAnalysis
from tests.support.policies import opened
from tests.support.rounds import cohort
from tests.support.rounds.hospitals import answer

CURVE = {"name": "kaplan_meier", "step": 50, "until": 500}
WARDS = {"categories": {"ward": cohort.WARDS}}
PLAIN_CURVE = CURVE | {"time": "days", "event": "died", "by": "ward"}


@pytest.fixture(scope="module")
def study(tmp_path_factory):
    sites = cohort.Cohort(tmp_path_factory.mktemp("cohort"))
    sites.table["status"] = sites.table.died + 1
    sites.write()
    return sites


@pytest.fixture
def site(study):
    return Site("site-1", study.directories["site-1"], split=Holdout(fraction=0).as_split())


def create(table):
    return registry.create(table["name"], options(table))


def glm(formula, **keys):
    return {"name": "glm", "formula": formula, **keys}


@pytest.mark.parametrize(
    ("table", "hint"),
    [
        (glm("y ~ factor(race)"), "factor(race, levels = "),
        (glm("y ~ as.factor(race)"), "factor(race, levels = "),
        (glm("y ~ factor(ward, labels = 1:3)", **WARDS), "in the order of the labels"),
        (glm("y ~ x + cluster(id)"), 'group = "id" in'),
        (glm("log(y) ~ x"), "another task.family"),
        (glm("y ~ x", filter="x %in% 1:1e12"), "compare with the ends"),
        (glm("y ~ 1", site_effects=True), "for the overall estimate"),
        (glm("y ~ 1", by_site="(Intercept)"), "for the overall estimate"),
        ({"name": "cox", "formula": "Surv(t, e) ~ 1"}, "kaplan_meier"),
        (CURVE | {"formula": "Surv(t, e) ~ a + b"}, "~ 1 for one curve"),
        (CURVE | {"formula": "Surv(t, e) ~ a"}, "list its values"),
        (CURVE | {"formula": "Surv(t, e) ~ a", "by": "b"}, "leave task.by out"),
        (CURVE | {"formula": "t ~ 1"}, "Surv()"),
    ],
)
def test_a_refusal_says_what_to_write(table, hint):
    with pytest.raises(ConfigError) as caught:
        create(table)
    assert hint in caught.value.hint


def test_a_term_can_be_named_as_in_the_formula():
    assert respelled("I(x\u00a0> 4L)", ["I(x > 4)"]) == "I(x > 4)"
    assert respelled("line[1L]", ["line[1]"]) == "line[1L]"


@pytest.mark.extended
def test_a_masked_study_has_the_results_of_the_plain_keys(study):
    parts = [
        PLAIN_CURVE,
        CURVE | {"formula": "Surv(days, status == 2) ~ ward"},
        {"name": "cox", "formula": "Surv(days, died) ~ ward"},
        {"name": "cox", "formula": "Surv(days, status - 1L) ~ as.factor(ward)"},
        glm("ill ~ 1"),
    ]
    parts = [part | {"id": f"part_{index}"} for index, part in enumerate(parts)]
    task = {"name": "study", "analyses": parts, "filter": "visits %in% 0:3", **WARDS}
    plain_curve, curve, plain_cox, cox, risk = answer(study.fit(task, secagg={}))["parts"]
    assert curve["tables"] == plain_curve["tables"]
    assert "The event is status == 2." in curve["notes"]
    assert cox["summary"] == plain_cox["summary"]
    assert f"The overall risk is {study.table.query('visits <= 3').ill.mean():.5g} (95% CI" in risk["notes"][0]


@pytest.mark.parametrize("event", ["died - 1", "died + 1", "died/2"])
def test_a_site_refuses_an_event_that_is_not_0_or_1(site, event):
    survival = {"formula": f"Surv(days, {event}) ~ I(age > 60)"}
    for table in (CURVE | survival, {"name": "cox"} | survival, glm(f"{event} ~ age")):
        with pytest.raises(TaskError, match="neither 0 nor 1"):
            create(table).read(site)


def test_an_overall_mean_counts_the_rows_without_an_outcome(study):
    result = answer(study.fit(glm("age ~ 1", family="gaussian")))
    assert result["tables"]["coefficients"][0]["coefficient"] == pytest.approx(study.table.age.mean())
    assert result["rows_dropped"] == study.table.age.isna().sum() > 0


def test_an_overall_risk_has_no_test_set():
    with pytest.raises(ConfigError, match="no model to test"):
        RunConfig.from_dict({"task": glm("ill ~ 1"), "holdout": {"fraction": 0.3}})


def test_firths_overall_risk_adds_half_an_event(study):
    [row] = answer(study.fit(glm("ill ~ 1", firth=True)))["tables"]["coefficients"]
    assert row["ratio"] == pytest.approx((study.table.ill.sum() + 0.5) / ((1 - study.table.ill).sum() + 0.5))


@pytest.mark.parametrize("table", [glm("visits ~ offset(log(years))"), glm("visits ~ 1", exposure="years")])
def test_an_overall_rate_is_evaluated_and_exported(study, tmp_path, table):
    journal = study.fit(table | {"family": "poisson"}, **cohort.MARKED)
    fitted, tested = (rows for _, rows in study.table.groupby("part"))
    rate = fitted.visits.sum() / fitted.years.sum()
    assert "per unit of years" in " ".join(answer(journal)["notes"])
    error = np.abs(rate * tested.years - tested.visits).mean()
    assert answer(journal)["evaluation"]["metrics"]["mae"] == pytest.approx(error, rel=1e-4)
    export.export(export.from_journal(journal), tmp_path / "model.onnx", export.ExportOptions())
    [counts] = predict.load(tmp_path / "model.onnx").predict({"years": [1, 3]}).values()
    assert counts == pytest.approx([rate, 3 * rate])


def test_a_curves_formula_has_the_selections_and_columns_of_its_keys():
    plain = PLAIN_CURVE | WARDS | {"entry": "years"}
    assert selections_of(CURVE | WARDS | {"formula": "Surv(years, days, died) ~ ward"}) == selections_of(plain) != ()
    derived = CURVE | {"formula": "Surv(days, status - 1) ~ I(age %in% 97:98)"}
    terms = [it.value for it in selections_of(derived) if it.key == "task.formula"]
    assert terms == ["Surv(days, status - 1)", "I(age %in% 97:98)"]
    assert set(create(derived).used_columns()) == {"days", "status", "age"}
    assert dataclasses.replace(create(derived)) == create(derived)


@pytest.mark.parametrize(
    ("formula", "limit", "refusal"),
    [
        ("Surv(days, status == 2) ~ I(age > 60)", "min_time_step = 50\nmin_cell = 10", ""),
        ("Surv(days, status == 2) ~ 1", "min_time_step = 60", "the time step is 50"),
        ("Surv(days * 50, died) ~ 1", "min_time_step = 50", "computes with the curve's times"),
        ("Surv(days, died) ~ I(days > 125)", "min_time_step = 50", "computes with the curve's times"),
        ("Surv(days, age > 82) ~ 1", "min_cell = 10", "age > 82 is rarer"),
        ("Surv(days, age <= 82) ~ 1", "min_cell = 10", "age <= 82 is rarer"),
        ("Surv(days, died) ~ I(age > 82)", "min_cell = 10", "I(age > 82) is rarer"),
    ],
)
def test_the_owners_limits_apply_to_an_approved_formula_of_a_curve(site, tmp_path, formula, limit, refusal):
    failure = failure_of_first_sum(site, tmp_path, CURVE | {"formula": formula}, limit)
    assert refusal in failure.reason if refusal else failure is None


@pytest.mark.parametrize(("event", "is_rare"), [("age > 82", True), ("floor(age/83)", True), ("status - 1", False)])
@pytest.mark.parametrize(("name", "formula"), [("cox", "Surv(days, {}) ~ years"), ("glm", "I({}) ~ years")])
def test_the_owners_minimum_applies_to_a_regressions_derived_event(site, tmp_path, name, formula, event, is_rare):
    failure = failure_of_first_sum(site, tmp_path, {"name": name, "formula": formula.format(event)}, "min_cell = 10")
    assert "is rarer" in failure.reason if is_rare else failure is None


def failure_of_first_sum(site, home, table, limit):
    (home / "policy.toml").write_text(opened(f"[analyses]\n{limit}"))
    approved = dataclasses.replace(site, access=DataAccess(approved_selections=True))
    task = create(table)
    worker = Worker(task, TrainingConfig(), approved, SecureSite(home, {}))
    workflow = FitAnalysis(task, FitOptions(), "fit")
    query = workflow.next(workflow.start()).query
    return worker.answer(RunQuery(query=query.to_options()).request(round=0, attempt=1, seed=1), None).failure


def test_a_curves_formula_cannot_describe_a_few_people(study):
    limit = study.table.age.nlargest(3).min()
    with pytest.raises(RunError, match=r"a group of .* fewer than"):
        study.fit(CURVE | {"formula": f"Surv(ifelse(age > {limit}, 0, days), died) ~ 1"})


def test_the_centre_and_the_site_refuse_a_private_curve_with_a_formula():
    table = CURVE | {"formula": "Surv(days, status == 2) ~ 1"}
    with pytest.raises(ConfigError, match=r"task\.formula does not support"):
        RunConfig.from_dict({"task": table, "privacy": {"epsilon": 1.0, "delta": 1e-6}})
    with pytest.raises(ConfigError, match=r"task\.formula does not support"):
        create(table).private_query()


def test_the_review_counts_a_curves_derived_times(study, site):
    reading = selected_rows.read(CURVE | {"formula": "Surv(days/2, status - 1) ~ I(visits %in% 0:1)"}, site)
    own = study.table.query("site == 'site-1'")
    assert reading.levels["task.until"]["followed longer"].sum() == (own.days > 1000).sum() > 0
    assert reading.apart["I(visits %in% 0:1)"]["level 1 of visits %in% 0:1"].sum() == (own.visits <= 1).sum()


def test_an_infinite_smd_is_not_printed_like_a_suppressed_one(study):
    result = answer(study.fit({"name": "table_one", "columns": ["cost", "status"], "by": "died", "yes_no": ["died"]}))
    assert {(it["column"], it["smd_is_infinite"]) for it in result["tables"]["characteristics"]} == {
        ("cost", False),
        ("status", True),
    }
    assert ["status", "", "", "", "Inf"] in analysis_tables.tables(result)[0].rows
