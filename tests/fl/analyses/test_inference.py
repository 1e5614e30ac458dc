"""Joint tests, contrasts and estimates by site agree with R; see ``references/inference.R``."""

import dataclasses

import numpy as np
import pytest

from fl.analyses import subgroup_effects
from fl.errors import ConfigError, TooFewSitesError
from fl.metrics import distributions
from fl.runfile import RunConfig, options
from fl.tasks import registry
from tests.support import analyses, r_references
from tests.support.policies import opened
from tests.support.rounds.cohort import TASKS, Cohort
from tests.support.rounds.fits import number_of
from tests.support.rounds.hospitals import answer
from tests.support.rounds.working import serve

R, DATA, NAMES = r_references.reference("inference"), r_references.cohort(), tuple("abcd")
TERMS = {"columns": ["age", "stage", "treated"], "categories": {"stage": ["I", "II", "III"]}}
COX = {"name": "cox", "time": "time", "event": "died", **TERMS}
LOGISTIC = {"name": "glm", "target": "ill", **TERMS}
LINEAR = LOGISTIC | {"family": "gaussian", "target": "pressure"}
POISSON = LOGISTIC | {"family": "poisson", "target": "visits"}
WITHIN = {"site_effects": True}


def fit(table, *, min_cell=1, names=NAMES, at_sites=lambda rows: {}, **columns):
    sites = zip(NAMES, r_references.sites(group=table.get("group"), **columns), strict=True)
    named = [dataclasses.replace(rows, _site=name, **at_sites(rows)) for name, rows in sites]
    return analyses.fit(registry.create(table["name"], options(table)), named, min_cell=min_cell, _sites=names)[0]


def close(expected):
    return pytest.approx(expected, rel=1e-6, abs=0)


@pytest.mark.parametrize(
    ("name", "table"),
    [
        ("cox", COX),
        ("robust_cox", COX | {"robust": True}),
        ("linear", LINEAR),
        ("logistic", LOGISTIC),
        ("quasi", POISSON | {"family": "quasipoisson"}),
        ("clustered", LOGISTIC | {"robust": True, "group": "family"}),
    ],
)
def test_covariances_joint_tests_and_contrasts_equal_those_of_r(name, table):
    tables = fit(table | {"contrasts": {"III vs II": {"stage[III]": 1, "stage[II]": -1}}}).tables
    (test,), (contrast,), expected = tables["joint_tests"], tables["contrasts"], R["wald"][name]
    np.testing.assert_allclose([[*row.values()][1:] for row in tables["covariance"]], expected["covariance"], 1e-6)
    assert (test["term"], test["df"], [test["statistic"], test["p_value"]]) == ("stage", 2, close(expected["test"]))
    assert [contrast["coefficient"], contrast["std_error"]] == close(expected["contrast"])


def test_the_summaries_equal_those_of_r():
    linear, within = fit(LINEAR).summary, fit(LINEAR | WITHIN).summary
    assert [linear[key] for key in ("adjusted_r_squared", "f_statistic", "p_value")] == close(R["linear"])
    assert [within["f_statistic"], within["p_value"]] == close(R["within"])
    assert fit(COX).summary["aic"] == close(R["aic"])
    assert "f_statistic" not in fit(LINEAR | {"robust": True}).summary


@pytest.mark.parametrize("df", [1, 7, 600, 10**7])
def test_the_f_distribution_has_its_closed_forms(df):
    for value in (0, 0.01, 1, 3, 200):
        assert distributions.f_sf(value, 2, df) == close((1 + 2 * value / df) ** (-df / 2))
        assert distributions.f_sf(value, 1, df) == close(2 * distributions.t_sf(value**0.5, df))


def test_a_reference_counts_as_zero_and_a_level_without_rows_is_not_estimable():
    contrasts = {level: {f"stage[{level}]": 1, "stage[I]": -1} for level in ("II", "III")}
    tables = fit(COX | {"contrasts": contrasts}, stage=DATA["stage"] % 2).tables
    assert tables["contrasts"][0] == pytest.approx(tables["coefficients"][2] | {"term": "II"})
    assert (tables["contrasts"][1]["coefficient"], tables["contrasts"][1]["note"]) == (None, "not estimable")
    assert tables["joint_tests"][0]["df"] == 1


def test_a_term_may_be_spelled_as_in_the_formula():
    table = {"name": "cox", "formula": "Surv(time, died) ~ I(age / 10)"}
    copied, printed = (
        fit(table | {"by_site": term, "contrasts": {"20 years": {term: 2}}}).tables
        for term in ("I(age / 10)", "I(age/10)")
    )
    assert copied == printed
    subgroups = subgroup_effects.expand("m", registry.create("cox", options(table)), "I(age / 10)", ["bmi > 25"], {})
    assert next(subgroups).terms == ["I(age/10)"]
    with pytest.raises(ConfigError, match="names a coefficient twice"):
        fit(table | {"contrasts": {"20 years": {"I(age / 10)": 1, "I(age/10)": 1}}})


@pytest.mark.parametrize("rare", [0, 1])
def test_few_people_with_one_outcome_hide_the_events_of_the_whole_factor(rare):
    table, is_last = LOGISTIC | {"yes_no": ["treated"]}, DATA["stage"] == 2
    cells = [*(DATA["stage"] == level for level in range(3)), DATA["treated"] == 1]
    expected = [(cell.sum(), DATA["ill"][cell].sum()) for cell in cells]
    assert [(row["rows"], row["events"]) for row in fit(table, min_cell=5).tables["levels"]] == expected

    def one_person(rows):
        return {"_persons": np.where(rows["same"], -1, np.arange(len(rows)))}

    found = fit(table, min_cell=5, at_sites=one_person, same=is_last & (DATA["ill"] == rare))
    assert [row["events"] for row in found.tables["levels"]] == [None, None, None, expected[3][1]]


@pytest.mark.parametrize(
    ("name", "table", "columns"),
    [
        ("cox", COX, {}),
        ("alone", COX | {"columns": ["treated"], "categories": {}}, {}),
        ("sparse", COX, {"died": DATA["died"] * (1 - (DATA["site"] == 1) * DATA["treated"])}),
        ("partial", COX, {"treated": DATA["treated"] * (DATA["site"] != 1)}),
        ("logistic", LOGISTIC | WITHIN, {}),
        ("poisson", POISSON | WITHIN | {"robust": False}, {}),
        ("factor", LINEAR | WITHIN | {"by_site": "stage"}, {}),
    ],
)
def test_estimates_by_site_and_their_test_equal_those_of_r(name, table, columns):
    tables, expected = fit({"by_site": "treated"} | table, **columns).tables, R["by_site"][name]
    (test,), rows = tables["heterogeneity"], sorted(tables["site_estimates"], key=lambda row: len(row["term"]))
    assert (test["df"], [test["statistic"], test["p_value"]]) == (expected["df"], close(expected["test"]))
    for row, estimate, error in zip(rows, expected["estimates"], expected["errors"], strict=True):
        if columns and row["site"] == "b":
            assert (row["coefficient"], row["note"]) == (None, "too few data")
        else:
            assert (row["coefficient"], row["std_error"]) == (pytest.approx(estimate, abs=1e-6 * error), close(error))


@pytest.mark.parametrize("limit", [{"min_cell": 22}, {"at_sites": lambda rows: {"_min_cell": 22}}])
def test_a_small_site_withholds_its_estimate(limit):
    rows = fit(COX | {"by_site": "treated"}, **limit).tables["site_estimates"]
    assert [row["coefficient"] is None for row in rows[:3]] == [False, True, False]


@pytest.mark.parametrize(
    ("table", "message"),
    [
        (COX | {"contrasts": {"x": {"stage[IV]": 1}}}, "unknown coefficient"),
        (COX | {"contrasts": {"x": {"age": 0}}}, "not all 0"),
        (COX | {"contrasts": {"x": {"age": 1}}, "ridge": 1}, "no valid test with task.ridge"),
        (COX | {"by_site": "arm"}, "unknown term arm"),
        (COX | {"by_site": "age", "robust": True}, "no valid test with task.robust"),
        (LOGISTIC | {"by_site": "age"}, "needs task.site_effects"),
    ],
)
def test_invalid_options_are_refused_before_the_run(table, message):
    with pytest.raises(ConfigError, match=message):
        registry.create(table["name"], options(table))


def test_estimates_by_site_need_permission_resume_and_are_not_logged_as_masked(tmp_path):
    cohort, task, kept = Cohort(tmp_path), TASKS["cox"] | {"by_site": "smoker"}, []
    plain, masked = RunConfig.from_dict({"task": task}), RunConfig.from_dict({"task": task, "secagg": {}})

    def without_permission(sites):
        sites.set_policy("site-2", tmp_path / "home", opened("analyses.site_estimates = false"))

    def interrupt(sites):
        def ask(names, request, *more, **named):
            if number_of(request) == 9:
                del sites.ask
                raise KeyboardInterrupt
            type(sites).ask(sites, names, request, *more, **named)

        sites.ask = ask
        kept.append(sites)

    with pytest.raises(TooFewSitesError, match=r"site-2.*site_estimates = true"):
        cohort.run(plain, without_permission)
    with pytest.raises(KeyboardInterrupt):
        cohort.run(plain, interrupt)
    serve(tmp_path / "run-2", plain, kept[0])
    assert sum(number_of(reply.request) == 1 for reply in kept[0].seen) == 3
    tables = answer(cohort.run(masked, kept.append))["tables"]
    assert tables == answer(tmp_path / "run-2")["tables"]
    assert [row["site"] for row in tables["site_estimates"] if row["ratio"]] == list(cohort.directories)
    assert {it.release.protection for it in kept[1].seen if it.release.request == "analysis cox"} == {"plain"}


def test_the_terms_of_a_formula_have_tests_levels_and_estimates_by_site():
    table = {"name": "cox", "categories": TERMS["categories"]}
    formula = "Surv(time, died) ~ scale(age) + stage + I(treated > 0)"
    tables = fit(table | {"formula": formula, "by_site": "I(treated > 0)"}).tables
    assert [row["coefficient"] for row in tables["site_estimates"]] == close(R["by_site"]["cox"]["estimates"])
    assert tables["levels"][-1]["rows"] == DATA["treated"].sum()
    formula = "Surv(time, died) ~ ns(age, knots = c(55, 65), Boundary.knots = c(40, 80)) + stage * treated"
    assert [row["statistic"] for row in fit(table | {"formula": formula}).tables["joint_tests"]] == close(R["formula"])
