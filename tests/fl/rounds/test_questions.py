"""Answers of many sites, added, equal what NumPy says of all their values, however these are divided."""

import math

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from fl.rounds.questions import Statistics, grid, question_of
from fl.rounds.questions.digits import digits_of, number_of
from fl.tasks.survey import Column, Survey
from fl.tasks.training import TrainingConfig

NUMBERS = st.one_of(
    st.floats(-1e9, 1e9, allow_nan=False),
    st.floats(-1, 1, allow_nan=False),
    st.just(math.nan),
    st.just(1e6 + 0.25),
    st.integers(0, 100).map(float),
)
QUESTION = Statistics(columns=(Column(name="x", kind="number"),))


class Given:
    """A task whose sites have these values."""

    def __init__(self, values):
        self.values = np.array(values, np.float64)

    def survey(self, site):
        return Survey(rows=len(self.values), columns=QUESTION.columns, values={"x": self.values})


def summed(sites) -> dict:
    """What the server reads of the sites' answers, each as it travels."""
    answers = [QUESTION.answer(Given(values), None, TrainingConfig(), None) for values in sites]
    total = sum(QUESTION.as_arrays(answer)["statistics"].astype(np.int64) for answer in answers)
    return QUESTION.read(total)


@settings(max_examples=60, deadline=None)
@given(st.lists(st.lists(NUMBERS, max_size=30), min_size=1, max_size=6))
@example([[2e-14]])
def test_any_division_of_rows_gives_numpys_answer(sites):
    said, values = summed(sites), np.array([value for site in sites for value in site], np.float64)
    (column,), known = said["columns"], values[~np.isnan(values)]
    assert said["rows"] == len(values)
    assert (column["count"], column["missing"]) == (len(known), len(values) - len(known))
    if not len(known):
        assert "mean" not in column
        return
    size, step = np.abs(known).max(), 2**-30  # to which each site rounds its sum
    assert column["mean"] == pytest.approx(known.mean(), rel=1e-6, abs=1e-9 * size + step / 2)
    spread = known.std(ddof=1) if len(known) > 1 else 0.0
    assert column["deviation"] == pytest.approx(spread, rel=1e-6, abs=1e-6 * size + 2 * step)
    for share, value in column["quantiles"].items():
        low, high = (np.quantile(known, float(share), method=how) for how in ("lower", "higher"))
        reach = 0.0151 * max(abs(low), abs(high)) + 1e-9
        assert low - reach <= value <= high + reach
    assert sum(number for _, _, number in column["histogram"]) == len(known)


def test_what_hardly_varies_far_from_zero_keeps_its_deviation():
    sites = [[1e8 + number / 64 for number in range(start, start + 50)] for start in (0, 50, 100)]
    (column,) = summed(sites)["columns"]
    assert column["deviation"] == pytest.approx(np.std(np.concatenate(sites), ddof=1), rel=1e-6)


def test_a_number_beyond_the_grid_counts_as_its_end():
    (column,) = summed([[1e300, -1e300, 0.0]])["columns"]
    assert column["count"] == 3
    assert column["quantiles"]["0.95"] == pytest.approx(grid.LARGEST, rel=0.2)


@given(st.lists(st.integers(-(2**90), 2**90), min_size=1, max_size=50))
def test_sums_of_digits_are_the_digits_of_the_sum(numbers):
    assert number_of(np.sum([digits_of(number, 9) for number in numbers], axis=0)) == sum(numbers)


def test_a_question_travels_as_plain_data():
    asked = Statistics(columns=(Column(name="ward", kind="category", values=("a", "b")), *QUESTION.columns))
    assert question_of(asked.to_options()) == asked
