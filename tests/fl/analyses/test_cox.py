"""The numerics, options and bad input of ``cox``; see also ``test_survival_references``."""

import decimal
import itertools

import numpy as np
import pytest

from fl.analyses import Step
from fl.analyses.cox import Cox
from fl.analyses.survival.concordance import count_pairs
from fl.analyses.survival.risk_sets import PartialLikelihood, RiskSets
from fl.errors import ConfigError, RunError, TaskError
from fl.tasks import registry
from tests.support.analyses import divide, fit
from tests.support.survival import SIZES, column, patients

OPTIONS = {"time": "time", "event": "died", "columns": ("age", "smoker")}


def estimate(data, sizes=SIZES, groups=None, **options):
    return fit(Cox(**OPTIONS | options), divide(data, sizes, groups))[0].to_dict()


def numbers(found, key="coefficient"):
    return column(found["tables"]["coefficients"], key)


def by_definition(time, event, values, coefficient):
    """Efron's log likelihood for one term and its two derivatives, in decimal arithmetic that cannot overflow."""
    with decimal.localcontext(prec=80, Emax=10**9, Emin=-(10**9)):
        values, coefficient = list(map(decimal.Decimal, values)), decimal.Decimal(coefficient)
        weights, likelihood, score, information = [(value * coefficient).exp() for value in values], 0, 0, 0
        for now in set(time[event]):
            tied = np.flatnonzero(event & (time == now))
            for place, row in enumerate(tied):
                removed = dict.fromkeys(tied, decimal.Decimal(place) / len(tied))
                at_risk = [(weights[it] * (1 - removed.get(it, 0)), values[it]) for it in np.flatnonzero(time >= now)]
                total = sum(weight for weight, _ in at_risk)
                mean = sum(weight * value for weight, value in at_risk) / total
                likelihood += values[row] * coefficient - total.ln()
                score += values[row] - mean
                information += sum(weight * (value - mean) ** 2 for weight, value in at_risk) / total
        return float(likelihood), float(score), float(information)


@pytest.mark.parametrize("coefficient", [0, 0.7, -30, 400, -5000])
def test_the_likelihood_and_its_derivatives_are_accurate_for_extreme_risk_scores(coefficient):
    rng = np.random.default_rng(1)
    time, event = rng.integers(0, 9, 30), rng.random(30) < 0.7
    values = np.sign(coefficient) * -time + rng.normal(size=30).round(2) / 10  # the scale changes between risk sets
    found = PartialLikelihood(RiskSets.of(1.0 * time, 1.0 * event), values[:, None], np.array([1.0 * coefficient]))
    expected = by_definition(time, event, values, coefficient)
    assert (found.log_likelihood(), found.score()[0]) == pytest.approx(expected[:2], rel=1e-10)
    assert found.information()[0, 0] == pytest.approx(expected[2], rel=1e-8, abs=1e-25)
    assert found.score_residuals().sum() == pytest.approx(expected[1], rel=1e-9)


@pytest.mark.parametrize("rows", [0, 1, 2, 17, 64])
def test_pairs_are_counted_as_by_comparing_all_of_them(rows):
    rng = np.random.default_rng(rows)
    time, event, risk = (1.0 * rng.integers(0, limit, rows) for limit in (6, 2, 9))
    scores = [
        (np.sign(risk[one] - risk[other]) + 1) / 2
        for one, other in itertools.permutations(range(rows), 2)
        if event[one] and (time[one] < time[other] or (time[one] == time[other] and not event[other]))
    ]
    assert count_pairs(time, event, risk) == (sum(scores), len(scores))


def test_the_model_predicts_log_hazard_ratios_and_its_pairs_give_the_c_index():
    data, task = patients(), Cox(**OPTIONS)
    sites = divide(data, SIZES)
    estimates, steps = fit(task, sites)
    found, values = estimates.to_dict(), np.stack([data["age"], data["smoker"]], axis=1)
    predictions = [task.predict(estimates.model, rows) for rows in sites]
    assert np.concatenate(predictions) == pytest.approx((values - values.mean(axis=0)) @ numbers(found))
    pairs = np.sum([task.ratio_sums(*both, 1)["c_index"] for both in zip(predictions, sites, strict=True)], axis=0)
    assert found["summary"]["c_index"] == pairs[0] / pairs[1] > 0.6
    assert task.ratio_sums(predictions[1], sites[1], 41) == {}
    assert len(steps) <= 8
    assert (found["ratio"], task.scope().terms) == ("hazard ratio", 2)
    assert found["title"].endswith("stratified by site")


@pytest.mark.parametrize(("scale", "shift"), [(1e9, 0), (1e-9, 0), (1, 1e9)])
def test_a_rescaled_column_and_time_give_the_same_fit(scale, shift):
    data = patients()
    data["age"] = data["age"].round()
    expected = estimate(data)
    found = estimate(data | {"age": data["age"] * scale + shift, "time": data["time"] * scale})
    for key in ("coefficient", "std_error"):
        assert numbers(found, key) * [scale, 1] == pytest.approx(numbers(expected, key), rel=1e-8)
    assert found["summary"] == pytest.approx(expected["summary"], rel=1e-8)


@pytest.mark.parametrize("robust", [False, True])
def test_a_site_without_events_or_rows_changes_nothing(robust):
    data = patients()
    data["died"][190:] = 0
    found = estimate(data, (150, 40, 0, 210), robust=robust)
    expected = estimate({name: values[:190] for name, values in data.items()}, (150, 40), robust=robust)
    for key in ("coefficient", "std_error"):
        assert numbers(found, key) == pytest.approx(numbers(expected, key), rel=1e-7)


@pytest.mark.parametrize(
    ("name", "ridge"), [("sum", 0), ("constant", 0), ("of_site", 0), ("shifted", 0), ("of_site", 1.0)]
)
def test_a_collinear_column_or_one_that_is_constant_within_sites_is_aliased(name, ridge):
    data = patients()
    data |= {"sum": data["age"] + 3 * data["smoker"], "constant": np.full(400, 0.1), "of_site": data["site"] / 7}
    data["shifted"] = data["age"] + data["site"]
    found, expected = estimate(data, columns=("age", "smoker", name), ridge=ridge), estimate(data, ridge=ridge)
    assert numbers(found) == pytest.approx([*numbers(expected), np.nan], rel=1e-8, nan_ok=True)
    assert found["tables"]["coefficients"][2]["note"] == "aliased"
    assert found["summary"] == pytest.approx(expected["summary"])
    assert name in found["notes"][-1]


@pytest.mark.parametrize("name", ["site", "constant"])
def test_a_model_without_any_information_fails(name):
    with pytest.raises(RunError, match="no term can be estimated"):
        estimate(patients() | {"constant": np.ones(400)}, columns=(name,))


@pytest.mark.parametrize(("events", "message"), [(0, "no row has an event in column died"), (4, "fewer than 5")])
def test_too_few_events_stop_the_fit(events, message):
    with pytest.raises(RunError, match=message):
        estimate(patients() | {"died": np.arange(400) < events})


@pytest.mark.parametrize("cause", ["a level without events", "perfect order"])
def test_a_monotone_likelihood_fails_and_names_the_term_unless_there_is_a_penalty(cause):
    data = patients(sizes=(40, 30), decimals=6)
    data["marker"] = -data["time"] if cause == "perfect order" else (data["died"] == 0) & (np.arange(70) % 4 > 0)
    with pytest.raises(RunError, match="marker") as raised:
        estimate(data, (40, 30), columns=("age", "marker"))
    assert "monotone likelihood" in raised.value.message + raised.value.hint
    found = estimate(data, (40, 30), columns=("age", "marker"), ridge=1.0)
    assert np.isfinite(numbers(found)).all()
    assert np.isnan([numbers(found, key) for key in ("std_error", "p_value", "ratio_lower")]).all()
    assert "p_value" not in found["summary"]


def test_robust_errors_need_enough_clusters():
    data = patients()
    with pytest.raises(RunError, match="more clusters than the 2 terms"):
        estimate(data, (200, 200), np.zeros(400, int), robust=True, group="ward")
    assert "too small" in estimate(data, (200, 200), np.arange(400) % 4, robust=True, group="ward")["notes"][-1]


def test_a_negative_time_is_refused():
    data = patients()
    data["time"][7] = -1
    with pytest.raises(TaskError, match="column time has a negative time"):
        estimate(data)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"stratified": False}, "the covariates of single patients"),
        ({"columns": ()}, "task.columns is empty"),
        ({"columns": ("age", "died")}, "names died, which is task.event"),
        ({"ridge": -1.0}, "task.ridge"),
        ({"ridge": 1.0, "robust": True}, "no standard errors"),
    ],
)
def test_invalid_options_are_refused(options, message):
    with pytest.raises(ConfigError, match=message):
        Cox(**OPTIONS | options)


def test_a_site_refuses_invalid_steps():
    task, (rows,) = Cox(**OPTIONS), divide(patients(), [400])
    valid = {"terms": [0, 1], "centres": [0.0, 0.0], "scales": [1.0, 1.0], "coefficients": [0.0, 0.0]}
    with pytest.raises(TaskError, match="only the steps"):
        task.fields(Step("risk sets", valid))
    for name in ("likelihood", "diagnostics"):
        with pytest.raises(TaskError, match="coefficients"):
            task.answer(Step(name, valid | {"coefficients": [0.0]}), rows)


def test_times_that_differ_by_rounding_errors_are_tied():
    data, task = patients(), Cox(time="time", event="died", columns=("age", "smoker"), robust=True)
    computed = np.abs((data["age"] + data["time"] / 10 + 0.1) - data["age"] - 0.1)
    assert len(set(computed)) > len(set(data["time"]))
    noisy, exact = (fit(task, divide(data | {"time": time}, SIZES))[0].to_dict() for time in (computed, data["time"]))
    assert noisy == exact
    assert exact["notes"][0] == "The event is died = 1."


@pytest.mark.parametrize(
    ("key", "hint"),
    [
        ("start", "task.entry"),
        ("stratify", "task.strata"),
        ("interactions", "task.formula"),
        ("frailty", "known: "),
        ("evnet", "did you mean task.event?"),
    ],
)
def test_an_option_that_does_not_exist_gets_its_workaround_and_no_unrelated_suggestion(key, hint):
    with pytest.raises(ConfigError, match=f"unknown key task.{key}") as raised:
        registry.create("cox", {"time": "time", "event": "died", "columns": ["age"], key: "x"})
    assert hint in raised.value.hint
