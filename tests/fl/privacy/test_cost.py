"""ρ and ε, checked against independent accountants and against brute force on the actual noise distribution."""

from __future__ import annotations

import json
import math
from pathlib import Path

import numpy as np
import pytest
from scipy.signal import fftconvolve

from fl.privacy.cost import Cost, epsilon_of, rho_of

pytestmark = pytest.mark.guarantee

TABLE = json.loads((Path(__file__).parents[2] / "vectors" / "privacy-costs.json").read_text())["rows"]


def ours(row):
    return epsilon_of(row["answers"] / (2 * row["noise_multiplier"] ** 2), row["delta"])


def test_epsilon_is_that_of_an_independent_accountant():
    for row in TABLE:
        assert ours(row) == pytest.approx(row["renyi"], abs=2e-3), row


def test_epsilon_is_never_below_the_exact_one_and_hardly_above():
    for row in TABLE:
        assert ours(row) >= row["exact"], row
        assert row["delta"] > 1e-5 or row["exact"] >= 0.88 * ours(row), row


@pytest.mark.parametrize("delta", [1e-3, 1e-5, 1e-9])
@pytest.mark.parametrize("epsilon", [0.001, 0.1, 1.0, 8.0, 50.0])
def test_rho_is_the_largest_that_keeps_epsilon(epsilon, delta):
    rho = rho_of(epsilon, delta)
    assert epsilon_of(rho, delta) <= epsilon < epsilon_of(rho * (1 + 1e-6), delta)


def test_two_runs_of_epsilon_4_make_6_not_8():
    assert epsilon_of(2 * rho_of(4.0, 1e-5), 1e-5) == pytest.approx(5.96, abs=0.01)


def test_all_answers_of_a_run_together_cost_its_budget():
    cost = Cost.of(4.0, 1e-5, answers=63)
    assert epsilon_of(63 * cost.each, (1 - 0.001) * 1e-5) <= 4.0
    assert cost.each == pytest.approx(1 / (2 * cost.noise_multiplier**2))
    assert cost.answers * cost.beta <= 1e-8


# ---- brute force: the exact distribution of a sum of sites' integers, moved by one record ----


def sum_of_shares(sigma, sites):
    """The probabilities and values of the sum of this many discrete Gaussians."""
    reach = math.ceil(12 * sigma)
    one = np.exp(-(np.arange(-reach, reach + 1.0) ** 2) / (2 * sigma**2))
    one, total = one / one.sum(), np.ones(1)
    for _ in range(sites):
        total = np.convolve(total, one)
    return total


def exact_epsilon(noise, moved, delta, answers=1, step=2e-4):
    """The smallest ε for which that many answers satisfy (ε, δ), by adding up their privacy losses."""
    here, there = noise[moved:], noise[: noise.size - moved]
    seen = (here > 1e-30) & (there > 1e-30)
    never = 1 - here[seen].sum()
    loss = np.ceil(np.log(here[seen] / there[seen]) / step).astype(int)  # round up, so that ε is never too small
    low = loss.min()
    one = np.bincount(loss - low, here[seen])
    total, power, square, lows = np.ones(1), answers, one, 0
    while power:  # one, convolved with itself
        if power % 2:
            total = fftconvolve(total, square)
        square, power = fftconvolve(square, square) if power > 1 else square, power // 2
    lows = low * answers
    losses = (lows + np.arange(total.size)) * step
    total = np.maximum(total, 0)

    def delta_at(epsilon):
        above = losses > epsilon
        return answers * never + float(total[above] @ -np.expm1(epsilon - losses[above]))

    small, large = 0.0, 100.0
    for _ in range(50):
        middle = (small + large) / 2
        small, large = (small, middle) if delta_at(middle) <= delta else (middle, large)
    return large


@pytest.mark.parametrize(("sigma", "sites"), [(1.0, 1), (1.0, 10), (3.0, 4), (8.0, 1), (20.0, 6)])
def test_the_exact_epsilon_of_one_answer_is_within_the_formula(sigma, sites):
    for moved in (1, 3):
        promised = epsilon_of(moved**2 / (2 * sites * sigma**2), 1e-5)
        assert exact_epsilon(sum_of_shares(sigma, sites), moved, 1e-5) <= promised


def test_the_formula_bounds_the_exact_epsilon_of_sixty_answers_tightly():
    sigma = 9 / math.sqrt(6)
    exact = exact_epsilon(sum_of_shares(sigma, 6), 1, 1e-5, answers=60, step=1e-3)
    assert 0.9 * epsilon_of(60 / (2 * 81), 1e-5) <= exact <= epsilon_of(60 / (2 * 81), 1e-5)
