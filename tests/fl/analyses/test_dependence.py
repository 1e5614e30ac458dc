"""Patients are the unit of every standard error, against statsmodels and against derivatives by finite differences."""

import dataclasses
import json

import numpy as np
import pandas as pd
import pytest
import tomli_w
from statsmodels.genmod import families, generalized_linear_model

from fl.analyses import FitOptions
from fl.analyses.cox import Cox
from fl.analyses.glm import GLM
from fl.analyses.kaplan_meier import KaplanMeier
from fl.analyses.steps import Step
from fl.errors import RunError, TaskError
from fl.journal import upgrade
from fl.report.analysis.methods import methods
from simulations import Scenario, simulate
from tests.support.analyses import divide, fit

PATIENTS, VISITS, SIZES = 120, 15, (600, 600, 600)
Z = 1.959963984540054


def visits(seed=0, patients=PATIENTS, each=VISITS):
    """A treatment without effect, and outcomes that are alike within a patient."""
    rng, pid = np.random.default_rng(seed), np.repeat(np.arange(patients), each)
    frailty = rng.normal(size=patients)[pid]
    time = np.ceil(rng.exponential(10 * np.exp(frailty)))
    return {
        "pid": pid,
        "site": pid * 3 // patients,
        "arm": pid % 2,
        "old": pid // 2 % 2,
        "late": np.arange(len(pid)) % 2,
        "y": frailty + rng.normal(size=len(pid)) / 2,
        "count": rng.poisson(3, len(pid)),
        "w": rng.uniform(0.5, 2, len(pid)),
        "time": time,
        "entry": np.floor(time * rng.uniform(0, 0.5, len(pid))),
        "died": (rng.random(len(pid)) < 0.7).astype(int),
    }


DATA = visits()
FEW = visits(1, 30, 4)
LINEAR = {"target": "y", "family": "gaussian", "columns": ("arm",)}
CURVE = {"time": "time", "event": "died", "step": 1, "until": 20, "by": "arm", "yes_no": ("arm",)}


def estimate(task, data=DATA, groups="pid", **options):
    sizes = np.bincount(data["site"])
    return fit(task, divide(data, sizes, data[groups] if groups else None), **options)[0]


def error(found):
    return found.tables["coefficients"][-1]["std_error"]


def pooled(target="y", family=None, weights=None, data=DATA, **covariance):
    matrix = np.column_stack([np.ones(len(data["arm"])), data["arm"]])
    model = generalized_linear_model.GLM(data[target], matrix, family, var_weights=weights)
    return model.fit(tol=1e-13, **covariance).bse[1]


CLUSTERED = pooled(cov_type="cluster", cov_kwds={"groups": DATA["pid"], "use_correction": False})


def influences(function, groups):
    """Return the derivative of a function of the rows' weights by the weight of each cluster."""
    steps = [1e-5 * (groups == group) for group in np.unique(groups)]
    return np.array([(function(1 + step) - function(1 - step)) / 2e-5 for step in steps])


@pytest.mark.parametrize("secagg", [{}, {"secagg": {}}], ids=["plain", "masked"])
@pytest.mark.extended
def test_a_study_clusters_all_its_analyses_by_default(tmp_path, secagg):
    pd.DataFrame(DATA).to_csv(tmp_path / "all.csv", index=False)
    analyses = [
        {"id": "line", "name": "glm", "treatment": "arm", "subgroups": ["late == 1", "old == 1"], **LINEAR},
        {"id": "curve", "name": "kaplan_meier", **CURVE},
        {"id": "risk", "name": "cox", "formula": "Surv(time, died) ~ arm"},
    ]
    task = {"name": "study", "path": "all.csv", "group": "pid", "analyses": analyses}
    (tmp_path / "run.toml").write_text(tomli_w.dumps({"task": task, "population": {"column": "site"}, **secagg}))
    simulate(Scenario.from_file(tmp_path / "run.toml"), tmp_path / "out")
    found = json.loads((tmp_path / "out/measured.json").read_text())
    line, curve, risk = found["parts"]
    assert line["tables"]["coefficients"][1]["std_error"] == pytest.approx(CLUSTERED, rel=1e-6)
    assert 3 * pooled() < CLUSTERED
    assert [part["summary"]["clusters"] for part in found["parts"]] == [PATIENTS] * 3
    expected = estimate(KaplanMeier(**CURVE, group="pid")).tables["tests"]
    assert curve["tables"]["tests"] == [pytest.approx(row) for row in expected]
    expected = estimate(Cox(time="time", event="died", columns=("arm",), group="pid", robust=True))
    assert risk["tables"]["coefficients"][0]["std_error"] == pytest.approx(error(expected))
    # Only the first variable divides a patient's rows.
    assert [row["p_interaction"] is None for row in line["tables"]["subgroups"][1:]] == [True, True, False, False]
    assert methods(found).count("clustered by pid") == 3
    assert "Greenwood" not in methods(found)


def test_the_models_own_errors_remain_on_request_and_without_repeated_patients():
    assert error(estimate(GLM(**LINEAR, group="pid", robust=False))) == pytest.approx(pooled())
    found = estimate(GLM(**LINEAR, group="row"), DATA | {"row": np.arange(1800)}, "row")
    assert error(found) == pytest.approx(pooled())
    assert not any("robust" in note for note in found.notes)


def test_the_owners_id_column_clusters_too():
    sites = [dataclasses.replace(rows, _persons=rows["pid"].astype(int)) for rows in divide(DATA, SIZES)]
    found, _ = fit(GLM(**LINEAR), sites)
    assert error(found) == pytest.approx(CLUSTERED, rel=1e-6)
    assert found.summary["clusters"] == PATIENTS


def test_only_fractional_weights_select_robust_errors():
    found = estimate(GLM(**LINEAR, weights="w"), groups=None)
    assert error(found) == pytest.approx(pooled(weights=DATA["w"], cov_type="HC0"), rel=1e-6)
    whole = np.ceil(DATA["w"])
    found = estimate(GLM(**LINEAR, weights="w"), DATA | {"w": whole}, None)
    assert error(found) == pytest.approx(pooled(weights=whole), rel=1e-6)
    options = {"time": "time", "event": "died", "columns": ("arm",), "weights": "w"}
    assert error(estimate(Cox(**options), groups=None)) == error(estimate(Cox(**options, robust=True), groups=None))


@pytest.mark.parametrize(("factor", "covariance"), [(1, {}), (3, {"cov_type": "HC0"})])
def test_only_overdispersed_counts_select_robust_errors(factor, covariance):
    data = DATA | {"count": DATA["count"] * factor}
    found = estimate(GLM(target="count", family="poisson", columns=("arm",)), data, None)
    assert error(found) == pytest.approx(pooled("count", families.Poisson(), data=data, **covariance), rel=1e-6)


@pytest.mark.parametrize(
    ("task", "key"),
    [
        (GLM(target="died", columns=("arm",), firth=True, group="pid"), "firth"),
        (GLM(**LINEAR, site_effects=True, by_site="arm", group="pid"), "by_site"),
        (Cox(time="time", event="died", columns=("arm",), by_site="arm", group="pid"), "by_site"),
    ],
)
def test_an_option_without_robust_errors_needs_the_key_only_if_patients_repeat(task, key):
    def run(task, groups):
        sites = [
            dataclasses.replace(it, _site=name) for name, it in zip("abc", divide(DATA, SIZES, groups), strict=True)
        ]
        return fit(task, sites, _sites=tuple("abc"))[0]

    with pytest.raises(RunError, match=f"task.{key} has no robust") as raised:
        run(task, DATA["pid"])
    assert raised.value.key == "task.robust"
    assert error(run(dataclasses.replace(task, robust=False), DATA["pid"])) == error(run(task, np.arange(1800)))


def test_a_penalised_fit_is_not_affected():
    assert error(estimate(GLM(**LINEAR, ridge=1.0, group="pid"))) is None


def test_an_interrupted_fit_without_the_setting_asks_the_same_sums_and_keeps_its_errors():
    task, sites = GLM(**LINEAR, group="pid"), divide(DATA, SIZES, DATA["pid"])
    found, steps = fit(task, sites, _checks_dependence=upgrade.fit_control({})["checks_dependence"])
    assert steps[0] == Step("moments", {"by level": True})
    assert error(found) == pytest.approx(pooled())


def at_risk(data, time, entry):
    return (data["time"] >= time) & ((data["entry"] < time) | (not entry))


def scores(data, values, weights, *, entry=False, strata=0, risk=1.0, of_time=lambda time: 1.0, until=np.inf):
    """Return Breslow's score for a covariate that is multiplied by a function of time."""
    total, strata = 0.0, strata + np.zeros(len(values))
    for row in np.flatnonzero(data["died"] * (data["time"] <= until)):
        hazards = weights * risk * at_risk(data, data["time"][row], entry) * (strata == strata[row])
        total += of_time(data["time"][row]) * weights[row] * (values[row] - hazards @ values / hazards.sum())
    return total


@pytest.mark.parametrize("entry", [None, "entry"])
def test_bands_are_the_infinitesimal_jackknife_and_tests_the_robust_score_tests(entry):
    data = FEW | {"arm": FEW["late"] if entry else FEW["arm"]}  # a patient may be in both curves
    found = estimate(KaplanMeier(**CURVE, entry=entry, group="pid"), data, min_cell=1)
    for arm, name in enumerate(["no", "yes"]):

        def log_survival(weights, arm=arm):
            weights = weights * (data["arm"] == arm)
            events = [weights @ (data["died"] * (data["time"] == time)) for time in range(1, 21)]
            return np.cumsum(np.log1p(-np.divide(events, [weights @ at_risk(data, it, entry) for it in range(1, 21)])))

        logs, errors = log_survival(np.ones(120)), np.linalg.norm(influences(log_survival, data["pid"]), axis=0)
        rows = [row for row in found.tables["survival"] if row["group"] == name and row["survival"] < 1]
        expected = np.exp(logs) ** np.exp(-Z * errors / logs)
        assert len(rows) > 10
        assert [row["lower"] for row in rows] == pytest.approx([expected[int(row["time"]) - 1] for row in rows])
    for test, strata in zip(found.tables["tests"], (0, data["site"]), strict=True):

        def score(weights, strata=strata):
            return scores(data, data["arm"], weights, entry=entry, strata=strata, until=20)

        expected = score(np.ones(120)) ** 2 / np.square(influences(score, data["pid"])).sum()
        assert test["chi_squared"] == pytest.approx(expected, rel=1e-6)


@pytest.mark.parametrize("entry", [None, "entry"])
def test_sites_receive_only_published_periods_which_barely_changes_the_bands(entry):
    data = visits(2, 60, 4)
    data |= {name: data[name] * 10 + data["count"] % 10 * (name == "time") for name in ("time", "entry")}
    task = KaplanMeier(**CURVE | {"until": 200}, entry=entry, group="pid")
    merged, steps = fit(task, divide(data, (80, 80, 80), data["pid"]))
    events = steps[1].arrays["periods"][2]
    assert events[events > 0].tolist() == [row["events"] for row in merged.tables["survival"] if row["events"]]
    assert events[events > 0].min() >= 5
    exact = estimate(task, data, min_cell=1).tables
    widths = {(row["group"], row["time"]): row["upper"] - row["lower"] for row in exact["survival"]}
    for row in merged.tables["survival"]:
        if row["events"]:
            assert row["upper"] - row["lower"] == pytest.approx(widths[row["group"], row["time"]], rel=0.1)
    statistics = [[row["chi_squared"] for row in tables["tests"]] for tables in (merged.tables, exact)]
    assert statistics[0] == pytest.approx(statistics[1], rel=0.1)


def test_a_site_refuses_the_second_sum_of_a_curve_with_bad_periods_or_without_robust_errors():
    task, (rows, *_) = KaplanMeier(**CURVE), divide(DATA, SIZES)
    for periods in (np.zeros((4, 2, 20)), np.full((4, 2, 21), 21), np.full((4, 2, 21), -1)):
        with pytest.raises(TaskError, match="periods"):
            task.answer(Step("clusters", arrays={"periods": periods}), rows)
    plain = dataclasses.replace(task, robust=False)
    assert next(plain.workflow(FitOptions())) == Step("counts")
    with pytest.raises(TaskError, match="no such step"):
        plain.fields(Step("clusters"))


def test_the_tests_of_a_cox_model_are_clustered_too():
    task = Cox(time="time", event="died", columns=("y",), group="pid", ties="breslow", ph_test="log")
    found = estimate(task, FEW)
    (row,) = found.tables["coefficients"]

    def score(weights, shift=0.0):
        options = {"strata": FEW["site"], "risk": np.exp((row["coefficient"] + shift) * FEW["y"])}
        return np.array([scores(FEW, FEW["y"], weights, of_time=it, **options) for it in (lambda time: 1, np.log)])

    ones, residuals = np.ones(120), influences(score, FEW["pid"])
    information = (score(ones, -1e-5) - score(ones, 1e-5)) / 2e-5
    assert row["std_error"] == pytest.approx(np.linalg.norm(residuals[:, 0]) / information[0], rel=1e-6)
    assert found.summary["p_value"] == pytest.approx(row["p_value"])
    variance = np.square(residuals @ [-information[1] / information[0], 1]).sum()
    assert found.tables["proportional_hazards"][0]["statistic"] == pytest.approx(score(ones)[1] ** 2 / variance, 1e-5)
