"""The terms that a site accepts, and the noise that follows from them."""

import dataclasses

import pytest

from fl.errors import ConfigError
from fl.privacy.plan import Plan
from fl.privacy.section import PrivacySection
from tests.support.errors import raises_error

pytestmark = pytest.mark.guarantee

SECTION = PrivacySection(epsilon=1.0)
TERMS = SECTION.terms(10)
BOTH = {"epsilon": ([0.1, 50], [0, 50.1]), "delta": ([1e-3], [0, 0.0011]), "max_dropouts": ([0], [-1])}
OF_SECTION = {"clip": ([0.1], [0]), "spare_rounds": ([0, 100_000], [-1, 100_001]), "rounds_each": ([1], [0])}
OF_TERMS = {
    "answers": ([1, 200_000], [0, 200_001]),
    "clip": ([1e-6, 1e6], [9e-7, 1e6 + 1]),
    "turns": ([2, 100_000], [1, 100_001]),
    "score_bins": ([2], [1]),
}


@pytest.mark.parametrize(("settings", "ranges"), [(SECTION, OF_SECTION), (TERMS, OF_TERMS)], ids=["run file", "site"])
def test_each_number_is_accepted_up_to_the_ends_of_its_range(settings, ranges):
    for name, (inside, outside) in (BOTH | ranges).items():
        for value in inside:
            dataclasses.replace(settings, **{name: value})
        for value in outside:
            with raises_error(ConfigError, "out_of_range", key=f"privacy.{name}"):
                dataclasses.replace(settings, **{name: value})


@pytest.mark.parametrize(
    "changes",
    [
        {"class_weights": (1, -1)},
        {"class_weights": (0, 0)},
        {"protects": "site"},
        {"limits": {"x": 0}},
        {"limits": {"x": ""}},
    ],
)
def test_invalid_weights_and_metrics_are_refused(changes):
    with pytest.raises(ConfigError):
        dataclasses.replace(TERMS, **changes)


def test_a_site_adds_all_the_noise_unless_others_are_guaranteed_to_share_it():
    alone = TERMS.grid(100, sites=9)
    assert alone.sigma == pytest.approx(TERMS.cost.noise_multiplier * alone.sensitivity)
    assert TERMS.grid(100, sites=9, noisy_sites=4).sigma == pytest.approx(alone.sigma / 2)
    assert dataclasses.replace(TERMS, mode="local").grid(100, sites=9, noisy_sites=4) == alone


@pytest.mark.parametrize(("in_clear", "summed", "noisy"), [(False, 9, 4), (True, 1, 1)])
def test_a_plan_predicts_the_noise_that_the_sites_add(in_clear, summed, noisy):
    plan = Plan.of(TERMS.cost, sites=9, noisy_sites=noisy, parameters=100, examples=500, metrics=4, in_clear=in_clear)
    grid = TERMS.grid(104, sites=summed, noisy_sites=noisy)
    noise = 3 * grid.sigma / grid.scale
    assert plan.noise == pytest.approx(noise, rel=1e-12)
    assert (plan.ratio, plan.metric_error(5.0, 1000)) == pytest.approx((noise / 50, noise / 100))
