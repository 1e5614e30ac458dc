"""AUROC and calibration from score histograms, with and without noise."""

import math

import numpy as np
import pytest
from sklearn.metrics import roc_auc_score

from fl.metrics import pooled
from fl.metrics.risk_scores import CROWDED, NOISED_BINS, RiskScores, bins_of


def cases(number=4000, mean=-1.5, seed=1):
    """Return true log odds, and labels drawn from them."""
    random = np.random.default_rng(seed)
    scores = random.normal(mean, 2, number)
    return scores, (random.logistic(size=number) < scores).astype(int)


def noised(scores, labels, noise=0.0, seed=1):
    counts = [np.bincount(bins_of(scores[labels == label], NOISED_BINS), minlength=NOISED_BINS) for label in (0, 1)]
    return RiskScores(*np.random.default_rng(seed).normal(counts, noise), noise)


def exact(scores, labels):
    return RiskScores.from_sums(pooled.classification_sums(["auroc"], np.stack([0 * scores, scores], 1), labels))


def test_the_auroc_matches_scikit_learn_and_states_its_noise():
    scores, labels = cases()
    wanted = roc_auc_score(labels, scores)
    assert exact(scores, labels).auroc() == (pytest.approx(wanted, abs=0.001), 0)
    areas, errors = np.array([noised(scores, labels, 10, seed).auroc() for seed in range(300)]).T
    assert areas.mean() == pytest.approx(wanted, abs=0.01)
    assert areas.std() == pytest.approx(errors.mean(), rel=0.15)


def test_an_auroc_that_the_noise_hides_is_undefined():
    assert all(math.isnan(noised(*cases(100, mean=-5), 10, seed).auroc()[0]) for seed in range(50))


@pytest.mark.parametrize("noise", [0, 10])
@pytest.mark.parametrize(("unit", "offset"), [(1e-5, 0), (0.02, 0), (1e5, 0), (1, 300), (0.1, -3)])
def test_an_auroc_that_the_fixed_bins_hide_is_undefined(unit, offset, noise):
    scores, labels = cases()
    histograms = noised(unit * scores + offset, labels, noise)
    assert histograms.obstacle() == CROWDED
    assert math.isnan(histograms.auroc()[0])


@pytest.mark.parametrize(("mean", "spread"), [(0, 0.4), (-1.5, 0.7), (-3, 1), (-5, 2), (0, 300)])
def test_calibrated_scores_of_weak_and_of_nearly_perfect_models_keep_their_auroc(mean, spread):
    random = np.random.default_rng(0)
    scores = random.normal(mean, spread, 8000)
    labels = (random.logistic(size=8000) < scores).astype(int)
    areas = [noised(scores, labels, 5, seed).auroc()[0] for seed in range(50)]
    assert np.mean(areas) == pytest.approx(roc_auc_score(labels, scores), abs=0.025)


@pytest.mark.parametrize("mean", [-5, -1.5, 2])
def test_calibrated_risks_rarely_get_a_warning(mean):
    """Three standard errors on each of two sides allow a false alarm in about one run of 200."""
    samples = [cases(1000, mean, seed) for seed in range(100)]
    assert sum(bool(exact(*sample).miscalibration()) for sample in samples) <= 2
    assert sum(bool(noised(*sample, 8, seed).miscalibration()) for seed, sample in enumerate(samples)) <= 2


@pytest.mark.parametrize(("slope", "shift"), [(4, 0), (1, 2.2), (1, -2.2), (0.25, 0)])
def test_overconfident_shifted_and_underconfident_risks_get_a_warning(slope, shift):
    scores, labels = cases()
    assert "the model expects" in exact(slope * scores + shift, labels).miscalibration()
    assert "the model expects" in noised(slope * scores + shift, labels, 5).miscalibration()


def test_the_warning_gives_the_expected_and_the_observed_share():
    labels = (np.arange(1000) < 200).astype(int)
    assert exact(np.full(1000, math.log(5 / 95)), labels).miscalibration() == (
        "where the predicted risk is below 50 %, the model expects 5.0 % positive cases, but there are about 20.0 %"
    )
