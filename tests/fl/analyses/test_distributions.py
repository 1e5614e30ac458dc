"""Tail probabilities and quantiles, against SciPy."""

import math

import pytest
from scipy import special

from fl.metrics import distributions

TAILS = (0.9, 0.5, 0.4999, 0.25, 0.025, 1e-5, 1e-17, 1e-100)


@pytest.mark.parametrize("df", [1, 2, 2.5, 7, 100, 19_999, 20_001, 1e7, 1e12])
def test_t_tails_keep_their_relative_accuracy(df):
    for t in (-3, 0, 1e-4, 0.3, 1.7, 1.75, 2, 8, 37, 1e3, 1e12, 1e100):
        assert distributions.t_sf(t, df) == pytest.approx(special.stdtr(df, -t), rel=1e-9, abs=1e-300)
    for p in TAILS:
        assert special.stdtr(df, -distributions.t_isf(p, df)) == pytest.approx(p, rel=1e-9, abs=0)


@pytest.mark.parametrize("df", [1, 2, 3, 10, 499, 10_000])
def test_chi_squared_tails_keep_their_relative_accuracy(df):
    for statistic in (0, 1e-12, 0.5, df, df + 2, df + 2.1, 1.2 * df + 30, 1300, 1e9):
        expected = special.chdtrc(df, statistic)
        assert distributions.chi_squared_sf(statistic, df) == pytest.approx(expected, rel=1e-9, abs=1e-300)


def test_infinite_degrees_of_freedom_give_the_normal_distribution():
    for z in (-5, 0, 1.96, 37):
        assert distributions.t_sf(z, math.inf) == pytest.approx(special.ndtr(-z), rel=1e-11, abs=0)
    for p in TAILS:
        assert distributions.t_isf(p, math.inf) == pytest.approx(-special.ndtri(p), rel=1e-12)


def test_statistics_that_are_not_finite_give_the_limits():
    assert distributions.t_sf(math.inf, 3) == distributions.chi_squared_sf(math.inf, 3) == 0
    assert math.isnan(distributions.t_sf(math.nan, 3))
    assert math.isnan(distributions.chi_squared_sf(math.nan, 3))
