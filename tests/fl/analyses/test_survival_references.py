"""``kaplan_meier`` and ``cox`` give the results of lifelines, statsmodels and R for the pooled rows."""

import numpy as np
import pandas as pd
import pytest

from fl.analyses.cox import Cox
from fl.analyses.kaplan_meier import KaplanMeier
from tests.support.analyses import divide, fit
from tests.support.survival import SIZES, column, patients

DIVISIONS = pytest.mark.parametrize("sizes", [SIZES, (400,), (3, 390, 7), (20,) * 20])
STAGES = {"stage": ["I", "II", "III"]}
TERMS = ["age", "smoker", "II", "III"]


def cox(data, sizes, groups=None, **options):
    """Return the estimates' tables and summary, and the pooled rows with an indicator for each later stage."""
    task = Cox(time="time", event="died", columns=("age", "smoker", "stage"), categories=STAGES, **options)
    estimates, steps = fit(task, divide(data, sizes, groups))
    assert len(steps) <= 8
    pooled = pd.DataFrame(data).assign(II=1.0 * (data["stage"] == 1), III=1.0 * (data["stage"] == 2))
    return [row for row in estimates.tables["coefficients"] if not row["note"]], estimates.summary, pooled


def lifelines_cox(pooled, penalizer=0.0, **options):
    from lifelines import CoxPHFitter

    columns = [*TERMS, "time", "died", "site", *filter(None, [options.get("cluster_col")])]
    precise = {"precision": 1e-12, "r_precision": 1e-18, "step_size": 1.0}
    fitter = CoxPHFitter(penalizer=penalizer)
    return fitter.fit(pooled[columns], "time", "died", strata="site", fit_options=precise, **options)


def check(table, coefficients, errors):
    assert np.abs((column(table, "coefficient") - coefficients) / errors).max() < 1e-6
    assert column(table, "std_error") == pytest.approx(np.asarray(errors), rel=1e-6)


@pytest.mark.parametrize(
    ("sizes", "decimals"), [(SIZES, -1), (SIZES, 9), ((400,), 0), ((3, 390, 7), 0), ((20,) * 20, 0)]
)
def test_cox_matches_statsmodels_with_any_number_of_ties(sizes, decimals):
    from statsmodels.duration.hazard_regression import PHReg

    table, summary, pooled = cox(patients(2, sizes, decimals=decimals), sizes)
    model = PHReg(pooled.time, pooled[TERMS], pooled.died, strata=pooled.site, ties="efron")
    expected = model.fit(tol=1e-12)
    check(table, expected.params, expected.bse)
    assert summary["log_likelihood"] == pytest.approx(expected.llf, rel=1e-11)
    assert summary["likelihood_ratio"] == pytest.approx(2 * (expected.llf - model.loglike(np.zeros(4))), rel=1e-9)


def test_the_table_the_test_and_the_c_index_of_cox_match_lifelines():
    table, summary, pooled = cox(patients(), SIZES)
    expected = lifelines_cox(pooled)
    check(table, expected.params_, expected.standard_errors_)
    names = {"ratio": "exp(coef)", "ratio_lower": "exp(coef) lower 95%", "ratio_upper": "exp(coef) upper 95%"}
    for ours, theirs in (names | {"statistic": "z"}).items():
        assert column(table, ours) == pytest.approx(expected.summary[theirs].to_numpy(), rel=1e-6, abs=0)
    assert summary["p_value"] == pytest.approx(expected.log_likelihood_ratio_test().p_value, rel=1e-6, abs=0)
    assert summary["c_index"] == pytest.approx(expected.concordance_index_, rel=1e-12)


def test_ridge_matches_lifelines():
    table, _, pooled = cox(patients(), SIZES, ridge=30.0)
    expected = lifelines_cox(pooled, penalizer=30 / 400)
    assert np.abs((column(table, "coefficient") - expected.params_) / expected.standard_errors_).max() < 1e-6


def test_robust_errors_without_ties_match_lifelines():
    table, _, pooled = cox(patients(decimals=9), SIZES, robust=True)
    expected = lifelines_cox(pooled, robust=True)
    check(table, expected.params_, expected.standard_errors_)


def test_clustered_errors_with_ties_match_r():
    """lifelines leaves Efron's correction out of the residuals, so these figures are from R's survival:

    ``coxph(Surv(time, died) ~ age + smoker + II + III + strata(site), cluster = row %/% 5)``, with rows from 0.
    """
    row = np.arange(120)
    data = {"time": row * 7 % 11 + row % 3, "died": row % 7 > 1, "age": row * 13 % 29, "smoker": row * row % 5 > 1}
    table, summary, _ = cox(data | {"stage": row % 3}, (50, 70), row // 5, robust=True, group="family")
    check(
        table,
        [0.01000785994, 0.0262284464, -0.2125653588, -0.6460802655],
        np.array([0.01336950813, 0.2494949436, 0.3063696899, 0.3029230201]),
    )
    assert summary["c_index"] == pytest.approx(1485 / (1485 + 1056))


@DIVISIONS
@pytest.mark.parametrize(("step", "until", "confidence"), [(0.25, 64, 0.95), (4, 32, 0.8)])
def test_curves_medians_and_tests_match_lifelines_and_statsmodels(sizes, step, until, confidence):
    from lifelines import KaplanMeierFitter
    from lifelines.statistics import multivariate_logrank_test
    from lifelines.utils import median_survival_times
    from statsmodels.duration.survfunc import survdiff

    data = patients(3, sizes, decimals=1)
    task = KaplanMeier(time="time", event="died", by="stage", categories=STAGES, step=step, until=until)
    tables = fit(task, divide(data, sizes), min_cell=1, confidence=confidence)[0].to_dict()["tables"]
    exact, died = np.minimum(data["time"], until), data["died"] * (data["time"] <= until)
    rounded = np.ceil(exact / step) * step
    for stage, group in enumerate(tables["groups"]):
        is_own, rows = data["stage"] == stage, [row for row in tables["survival"] if row["group"] == group["group"]]
        expected = KaplanMeierFitter(alpha=1 - confidence).fit(rounded[is_own], died[is_own])
        counts = expected.event_table.query("removed > 0")
        assert column(rows, "time").tolist() == counts.index.tolist()
        for ours, theirs in (("at_risk", "at_risk"), ("events", "observed"), ("censored", "censored")):
            assert column(rows, ours).tolist() == counts[theirs].tolist()
        survival = expected.survival_function_.loc[counts.index].to_numpy()
        assert column(rows, "survival") == pytest.approx(survival[:, 0], abs=1e-12)
        band = np.where((survival > 0) & (survival < 1), expected.confidence_interval_.loc[counts.index], np.nan)
        assert np.c_[column(rows, "lower"), column(rows, "upper")] == pytest.approx(band, abs=1e-12, nan_ok=True)
        medians = [expected.median_survival_time_, *median_survival_times(expected.confidence_interval_).iloc[0]]
        assert [group[key] or np.inf for key in ("median", "median_lower", "median_upper")] == medians
    pooled = multivariate_logrank_test(rounded, data["stage"], died)
    assert [tables["tests"][0][key] for key in ("chi_squared", "df", "p_value")] == pytest.approx(
        [pooled.test_statistic, 2, pooled.p_value], rel=1e-10
    )
    stratified = survdiff(exact, died, data["stage"], strata=data["site"])
    assert [tables["tests"][1][key] for key in ("chi_squared", "p_value")] == pytest.approx(stratified, rel=1e-8)
