"""``glm`` against statsmodels on the pooled rows, and its separation check against a linear program."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fl.analyses import Rows
from fl.analyses import glm as glm_module
from fl.errors import RunError
from tests.support.regressions import FAMILIES, column, fit_glm, generate, glm


def pooled(task, values, sizes, groups=None):
    """Fit with statsmodels, with any site indicators after the terms."""
    from statsmodels.genmod import families, generalized_linear_model

    terms = [values["age"], values["smoker"], values["ward"] == 1, values["ward"] == 2]
    sites = np.repeat(np.arange(len(sizes)), sizes)
    indicators = [sites == site for site in np.unique(sites)]
    matrix = np.column_stack([*terms, *indicators] if task.site_effects else [np.ones(len(sites)), *terms])
    model = generalized_linear_model.GLM(
        values["y"],
        matrix,
        getattr(families, task.family.title())(),
        offset=values["shift"] if task.offset else None,
        exposure=values["years"] if task.exposure else None,
    )
    robust = {"cov_type": "HC0"} if task.robust else {}
    if task.robust and groups is not None:
        clusters = np.unique(sites * len(sites) + groups, return_inverse=True)[1]
        robust = {"cov_type": "cluster", "cov_kwds": {"groups": clusters, "use_correction": False}}
    # IRLS reports the covariance of its last but one iteration, so it starts again at the optimum.
    return model.fit(model.fit(tol=1e-13).params, use_t=task.family == "gaussian", **robust)


def assert_same(estimates, expected):
    errors = column(estimates, "std_error")
    count = len(errors)
    assert count >= 4
    np.testing.assert_allclose((column(estimates, "coefficient") - expected.params[:count]) / errors, 0, atol=1e-6)
    np.testing.assert_allclose(errors, expected.bse[:count], rtol=1e-6)


@pytest.mark.parametrize("family", FAMILIES)
@settings(max_examples=15)
@given(seed=st.integers(0, 10**6), cuts=st.lists(st.integers(0, 240), max_size=6), robust=st.booleans())
def test_any_division_of_the_rows_gives_the_pooled_estimates(family, seed, cuts, robust):
    values, sizes = generate(family, seed=seed), np.diff([0, *sorted(cuts), 240]).tolist()
    order = np.argsort(values[("y", "age", "ward", "years")[seed % 4]])  # sites differ as much as possible
    values, task = {name: numbers[order] for name, numbers in values.items()}, glm(family, robust=robust)
    assert_same(fit_glm(task, values, sizes), pooled(task, values, sizes))


@pytest.mark.parametrize("errors", ["model", "robust", "clustered"])
@pytest.mark.parametrize("site_effects", [False, True])
@pytest.mark.parametrize(
    ("family", "offset"),
    [
        *((family, offset) for family in FAMILIES for offset in ({}, {"offset": "shift"})),
        ("poisson", {"exposure": "years"}),
    ],
)
def test_every_combination_of_options_matches_statsmodels(family, offset, site_effects, errors, monkeypatch):
    monkeypatch.setattr(glm_module, "_BLOCK_ROWS", 37)  # clusters span blocks
    values, sizes = generate(family), [100, 0, 40, 100]
    groups = np.random.default_rng(1).integers(0, 25, 240) if errors == "clustered" else None
    group = "patient" if errors == "clustered" else None
    task = glm(family, site_effects=site_effects, robust=errors != "model", group=group, **offset)
    estimates, expected = fit_glm(task, values, sizes, groups, confidence=0.9), pooled(task, values, sizes, groups)
    assert_same(estimates, expected)
    count, summary = 5 - site_effects, estimates.summary
    np.testing.assert_allclose(column(estimates, "p_value"), expected.pvalues[:count], rtol=1e-6)
    bounds = np.column_stack([column(estimates, "lower"), column(estimates, "upper")])
    np.testing.assert_allclose(bounds, expected.conf_int(0.1)[:count], rtol=1e-6)
    assert summary["df_residual"] == expected.df_resid
    found = [summary[key] for key in ("deviance", "log_likelihood", "aic")]
    np.testing.assert_allclose(found, [expected.deviance, expected.llf, expected.aic], rtol=1e-10)
    if family != "binomial":
        assert summary["dispersion"] == pytest.approx(expected.pearson_chi2 / expected.df_resid, rel=1e-6)
    if family != "gaussian":
        np.testing.assert_allclose(np.log(column(estimates, "ratio_upper")), bounds[:, 1])
    if site_effects:
        assert estimates.model is None
    else:
        assert summary["null_deviance"] == pytest.approx(expected.null_deviance, rel=1e-9)
        rows = Rows(values=values)
        predictions = expected.predict(which="linear") if family == "binomial" else expected.mu
        np.testing.assert_allclose(task.predict(estimates.model, rows), predictions, atol=1e-9)


@pytest.mark.parametrize("family", FAMILIES)
def test_ridge_matches_scikit_learn_on_standardised_columns(family):
    from sklearn import linear_model

    values = generate(family)
    matrix = np.column_stack([values["age"], values["smoker"], values["ward"] == 1, values["ward"] == 2])
    scales = matrix.std(axis=0, ddof=1)
    expected = {
        "binomial": linear_model.LogisticRegression(C=1 / 30, solver="newton-cholesky", tol=1e-12),
        "gaussian": linear_model.Ridge(30),
        "poisson": linear_model.PoissonRegressor(alpha=30 / 240, solver="newton-cholesky", tol=1e-12),
    }[family].fit(matrix / scales, values["y"])
    estimates = fit_glm(glm(family, ridge=30), values)
    coefficients = np.append(expected.intercept_, expected.coef_.ravel() / scales)
    np.testing.assert_allclose(column(estimates, "coefficient"), coefficients, rtol=1e-7)
    assert np.isnan([column(estimates, key) for key in ("std_error", "p_value", "lower", "upper")]).all()


@pytest.mark.parametrize(("family", "seed"), [("binomial", 0), ("binomial", 1), ("poisson", 0)])
@pytest.mark.parametrize("value", [1e9, -1e9])
def test_one_extreme_cell_gives_the_optimum_or_names_the_column(family, seed, value):
    values = generate(family)
    row = np.flatnonzero(values["y"] == seed)[0]
    values["age"][row] = value
    if (value > 0) == bool(seed):  # the row is predicted perfectly, as under separation
        with pytest.raises(RunError, match="diverge for age,") as caught:
            fit_glm(glm(family), values)
        assert "extreme value" in caught.value.hint
        return
    # In the columns' own units the score equations and the information are well conditioned.
    estimates = fit_glm(glm(family, robust=False), values)
    matrix = np.column_stack([np.ones(240), values["age"], values["smoker"], values["ward"] == 1, values["ward"] == 2])
    odds = np.exp(matrix @ column(estimates, "coefficient"))
    means, weights = (odds, odds) if family == "poisson" else (odds / (1 + odds), odds / (1 + odds) ** 2)
    covariance = np.linalg.inv(matrix.T * weights @ matrix)
    errors = np.sqrt(np.diag(covariance))
    np.testing.assert_allclose(covariance @ matrix.T @ (values["y"] - means) / errors, 0, atol=1e-6)
    np.testing.assert_allclose(column(estimates, "std_error"), errors, rtol=1e-6)


@pytest.mark.extended
def test_a_fit_fails_exactly_if_a_linear_program_finds_separation():
    from scipy.optimize import linprog

    outcomes = []
    for seed in range(80):
        random = np.random.default_rng(seed)
        matrix = np.column_stack([random.normal(size=30), random.lognormal(size=30), np.arange(30) < 4])
        targets = (random.logistic(size=30) < matrix @ [1 + seed % 5, 0.3, 0]) * 1.0
        signed = np.column_stack([np.ones(30), matrix]) * (2 * targets - 1)[:, None]
        is_separated = linprog(-signed.sum(axis=0), -signed, np.zeros(30), bounds=(-1, 1)).fun < -1e-7
        values, task = dict(zip("abc", matrix.T, strict=True), y=targets), glm(columns=tuple("abc"), categories={})
        if is_separated:
            with pytest.raises(RunError, match=r"^separation"):
                fit_glm(task, values, min_cell=0)
        else:
            assert np.isfinite(column(fit_glm(task, values, min_cell=0), "std_error")).all()
        outcomes.append(is_separated)
    assert 15 < sum(outcomes) < 65
