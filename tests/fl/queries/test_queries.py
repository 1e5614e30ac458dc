"""The summed answers of many sites equal pandas on the joined column, at any scale and for any division of the rows."""

import math
import statistics

import numpy as np
import pandas as pd
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fl import disclosure
from fl.errors import ConfigError, RunError, TaskError
from fl.queries import Moments, Statistics, query_of
from fl.queries.limbs import digits_of, number_of
from fl.queries.noised import NoisedStatistics
from fl.report import data
from fl.tasks.data.survey import Column, Survey
from fl.tasks.interface.training import TrainingConfig

COLUMNS = (Column(name="x", kind="number"),)
QUESTION = Statistics(columns=COLUMNS)
SHAPES = {
    "normal": lambda rng, rows: rng.normal(size=rows),
    "uniform integers": lambda rng, rows: rng.integers(0, 10, rows).astype(float),
    "rare ones": lambda rng, rows: (rng.random(rows) < 0.05).astype(float),
    "two clusters": lambda rng, rows: rng.normal(size=rows) + 1000 * (np.arange(rows) % 2),
    "log-normal": lambda rng, rows: rng.lognormal(0, 4, rows),
    "cauchy": lambda rng, rows: rng.standard_cauchy(rows),
    "one outlier": lambda rng, rows: np.append(rng.normal(size=rows - 1), 1e12),
    "constant": lambda rng, rows: np.full(rows, 0.1),
}


class Given:
    """A task whose sites have these values."""

    def __init__(self, values):
        self.values = np.array(values, np.float64)

    def survey(self, site):
        return Survey(rows=len(self.values), columns=COLUMNS, values={"x": self.values})


def summed(question, sites):
    """The sum of the sites' answers; the query and the answers are encoded as on the wire."""
    received = query_of(question.to_options())
    answers = [received.answer(Given(values), None, TrainingConfig(), None) for values in sites]
    return sum(question.as_arrays(answer)[question.kind].astype(np.int64) for answer in answers)


def described(sites) -> dict:
    description = QUESTION.decode(summed(QUESTION, sites))
    if refinement := QUESTION.refinement(description):
        sum_P = summed(refinement, sites)
        assert refinement.matches(description, sum_P)
        refinement.refine(description, sum_P)
    return description.as_dict()["columns"][0]


def assert_quantiles(column, values, deviation):
    assert list(column["quantiles"]) == ["0.05", "0.25", "0.5", "0.75", "0.95"]
    for share, value in column["quantiles"].items():
        expected = pd.Series(values).quantile(float(share))
        assert abs(value - expected) <= deviation / 10 + 2 * math.ulp(expected)  # interpolation rounds, in pandas too
    assert sum(count for _, _, count in column["histogram"]) == len(values)


@settings(max_examples=80, deadline=None, derandomize=True)
@given(
    shape=st.sampled_from(sorted(SHAPES)),
    rows=st.sampled_from([2, 3, 7, 21, 100, 2000]),
    exponent=st.integers(-40, 40),
    offset=st.sampled_from([0, 1, -200, 1e5, 1.7e9]),
    seed=st.integers(0, 2**32),
)
def test_statistics_match_pandas_for_any_shape_scale_and_division(shape, rows, exponent, offset, seed):
    rng = np.random.default_rng(seed)
    values = (SHAPES[shape](rng, rows) + offset) * 10.0**exponent
    ordered = np.sort(values) if seed % 2 else values  # sorted rows give sites with disjoint ranges
    column = described([*np.split(ordered, np.sort(rng.integers(0, rows, 3))), [math.nan]])
    series = pd.Series(values)
    deviation = (series - values[0]).std()  # without the shift, pandas gives a constant column a spread
    assert (column["count"], column["missing"]) == (rows, 1)
    assert column["mean"] == pytest.approx(series.mean(), rel=1e-6, abs=0)
    assert column["deviation"] == pytest.approx(deviation, rel=1e-6, abs=0)
    assert_quantiles(column, values, deviation)


@settings(max_examples=60, deadline=None, derandomize=True)
@given(
    st.lists(st.lists(st.floats(-1e300, 1e300, allow_subnormal=False), min_size=1, max_size=8), min_size=2, max_size=4)
)
@example([[1e300, -1e300], [1e-300]])
@example([[1.7e18] * 500, [1.7e18 + 256]])
@example([[1e-300], [3e-300]])
def test_moments_match_exact_arithmetic_over_the_range_of_float64(sites):
    values = [value for site in sites for value in site]
    column, deviation = described(sites), statistics.stdev(values)
    assert column["mean"] == pytest.approx(statistics.mean(values), rel=1e-12, abs=1e-30 * deviation)
    assert column["deviation"] == pytest.approx(deviation, rel=1e-12, abs=1e-320)
    assert_quantiles(column, values, deviation)


@pytest.mark.parametrize("scale", [1e-30, 1e-11, 1, 7e9, 1e30])
def test_an_outlier_leaves_quantiles_within_one_and_a_half_per_cent(scale):
    values = np.append(np.random.default_rng(1).lognormal(0, 1, 999), 1e20) * scale
    for share, value in described([values])["quantiles"].items():
        assert value == pytest.approx(np.quantile(values, float(share)), rel=0.015, abs=0)


@pytest.mark.parametrize("levels", [range(2015, 2025), [7.35, 7.38, 7.4, 7.41, 7.46]])
def test_quantiles_of_years_and_rounded_measurements_are_values_of_the_column(levels):
    values = np.random.default_rng(1).choice(levels, 2001)
    assert list(described([values])["quantiles"].values()) == list(np.quantile(values, [0.05, 0.25, 0.5, 0.75, 0.95]))


def test_a_single_value_is_its_own_mean_and_quantiles():
    column = described([[1.5e-11], []])
    assert (column["mean"], column["deviation"], {*column["quantiles"].values()}) == (1.5e-11, 0, {1.5e-11})


def test_an_empty_column_has_only_counts():
    assert described([[math.nan], []]) == {"name": "x", "kind": "number", "count": 0, "missing": 1}


def test_a_wide_column_needs_one_pass_and_a_narrow_one_has_no_quantiles_without_the_second():
    wide, narrow = [np.random.default_rng(1).lognormal(0, 1, 1000)], [range(2015, 2025)]
    assert QUESTION.refinement(QUESTION.decode(summed(QUESTION, wide))) is None
    assert "quantiles" not in QUESTION.read(summed(QUESTION, narrow))["columns"][0]


@given(st.lists(st.integers(-(2**90), 2**90), min_size=1, max_size=50))
def test_sums_of_digits_are_the_digits_of_the_sum(numbers):
    assert number_of(np.sum([digits_of(number, 9) for number in numbers], axis=0)) == sum(numbers)


@pytest.mark.parametrize("digits", [3, 9])
def test_a_number_that_does_not_fit_its_digits_raises(digits):
    largest = 2 ** (11 * digits) - 1
    assert number_of(digits_of(-largest, digits)) == -largest
    with pytest.raises(TaskError, match="overflow"):
        digits_of(-largest - 1, digits)


def test_infinite_values_an_infinite_deviation_and_a_clipped_count_raise():
    with pytest.raises(TaskError, match="column x contains an infinite value"):
        described([[1.0, math.inf]])
    with pytest.raises(RunError, match="standard deviation of column x is beyond the range"):
        described([[1.7e308], [-1.7e308]])
    sum_P = summed(QUESTION, [[1.0] * 5000])
    with pytest.raises(RunError, match="a count has overflowed"):
        QUESTION.read(np.minimum(sum_P, 4000))


def test_a_query_is_serialised_as_plain_data():
    asked = Statistics(columns=(Column(name="ward", kind="category", values=("a", "b")), *COLUMNS))
    assert query_of(asked.to_options()) == asked


def test_an_unknown_version_is_refused_with_a_reason_for_the_centre():
    with pytest.raises(ConfigError) as refusal:
        query_of(Moments(columns=COLUMNS).to_options() | {"version": 3})
    assert disclosure.public(refusal.value) == "unknown query moments, version 3; upgrade fedfleet at this site"


def test_a_refinement_counts_each_column_of_its_first_pass_at_most_once():
    options = QUESTION.refinement(QUESTION.decode(summed(QUESTION, [[2015, 2016]]))).to_options()
    for windows in (options["windows"] * 2, [options["windows"][0] | {"column": "salary"}]):
        with pytest.raises(ConfigError, match="once each"):
            query_of(options | {"windows": windows})


@pytest.mark.parametrize("kind", ["statistics", "moments", "evaluation"])
def test_a_query_of_another_version_is_refused(kind):
    with pytest.raises(ConfigError, match=f"unknown query {kind}, version 1"):
        query_of({"kind": kind})


# ---- with differential privacy ----


def noised(values, scale=None, noise=10.0):
    question = NoisedStatistics(columns=COLUMNS, scale={"x": scale} if scale else {})
    vector, rows, _ = question.bounded(Given(values), None, TrainingConfig(), None, "record", 0)
    noisy = np.append(0, vector + np.random.default_rng(rows).normal(0, noise, len(vector)))
    return question.read(question.to_integers(noisy, rows), noise)["columns"][0]


@pytest.mark.parametrize(
    ("mean", "deviation", "scale", "cause"),
    [
        (2019.5, 2.9, None, "coarse"),
        (7.4, 0.04, None, "coarse"),
        (1.5e-11, 3e-12, None, "coarse"),
        (5, 0, None, "coarse"),
        (50, 0.5, [50, 20], "coarse"),
        (7e9, 1e9, None, "clipped"),
        (2e9, 5e8, None, "clipped"),
        (50, 20, [50, 2], "clipped"),
    ],
)
def test_noised_statistics_omit_artefacts_of_the_histogram_and_name_the_setting(mean, deviation, scale, cause):
    values = np.random.default_rng(1).normal(mean, deviation, 4000)
    column = noised(values, scale)
    assert column["omitted"] == cause
    assert not column.keys() & {"deviation", "quantiles", "histogram"}
    assert column.get("mean", mean) == pytest.approx(mean, rel=0.01, abs=0)
    assert "set task.scale.x" in data.omission(column)
    if deviation:
        column = noised(values, [mean + deviation, 1.5 * deviation])
        assert column["deviation"] == pytest.approx(values.std(ddof=1), rel=0.1, abs=0)
        assert abs(column["quantiles"]["0.5"] - np.median(values)) < deviation / 10


@settings(max_examples=60, deadline=None, derandomize=True)
@given(st.floats(-12, 11), st.floats(-4, 0), st.integers(0, 2**32))
def test_a_noised_deviation_is_accurate_or_omitted(log_mean, log_ratio, seed):
    values = 10**log_mean * np.random.default_rng(seed).normal(1, 10**log_ratio, 20_000)
    column = noised(values)
    assert ("omitted" in column) != ("deviation" in column)
    assert column.get("deviation", values.std()) == pytest.approx(values.std(), rel=0.1, abs=0)


def test_clipped_outliers_leave_the_noised_quantiles():
    values = np.append(np.random.default_rng(1).normal(50, 10, 4000), [9999] * 80)
    column = noised(values, [50, 10])
    assert (column["omitted"], column.keys() & {"mean", "deviation"}) == ("clipped", set())
    assert column["quantiles"]["0.5"] == pytest.approx(np.median(values), abs=1)


def test_a_spike_is_not_reported_as_the_whole_column_when_noise_hides_the_rest():
    values = np.append(np.random.default_rng(1).lognormal(5, 4, 600), np.random.default_rng(2).normal(10, 3, 600))
    assert noised(values)["omitted"] == "noise"
