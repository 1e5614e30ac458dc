"""Per-site standardisation equals the z-scores of exact arithmetic at any scale."""

import statistics

import numpy as np
import pytest

from fl.data import scaling

ROWS = np.arange(20_000)


@pytest.mark.parametrize(
    ("mean", "deviation"), [(65, 10), (1.5e-30, 3e-31), (1e-200, 1e-201), (7e200, 1e200), (1.7e12, 1), (1.7e18, 1e5)]
)
def test_a_column_is_standardised_at_any_scale(mean, deviation):
    values = np.random.default_rng(1).normal(mean, deviation, len(ROWS))
    shifted = (values - values[0]) / deviation
    expected = (shifted - shifted.mean()) / shifted.std()
    assert scaling.standardised(values, ROWS, by=ROWS) == pytest.approx(expected, abs=1e-5)
    common = scaling.scaled(values, statistics.mean(values), statistics.pstdev(values))
    assert common == pytest.approx(expected, abs=2e-3)  # a float64 mean of 1.7e18 is a multiple of 256


@pytest.mark.parametrize("values", [[0.1, 0.1], [0.3, 0.1 + 0.2], [1e30, 1e30], [0.0, np.nan], [np.nan, np.nan]])
def test_a_constant_column_becomes_zero(values):
    assert not scaling.standardised(np.resize(values, len(ROWS)), ROWS, by=ROWS).any()


def test_ordinary_columns_keep_every_bit_of_the_direct_formula():
    values = np.random.default_rng(2).lognormal(3, 1, len(ROWS))
    mean = np.cumsum(values)[-1] / len(values)
    expected = (values - mean) / np.sqrt(np.cumsum((values - mean) ** 2)[-1] / len(values))
    assert np.array_equal(scaling.standardised(values, ROWS, by=ROWS), expected.astype(np.float32))
