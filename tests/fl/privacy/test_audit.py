"""The statistics of the canary audit, against SciPy."""

import dataclasses

import numpy as np
import pytest
from scipy import special, stats

from fl.privacy.audit import Audit

pytestmark = pytest.mark.guarantee

IS_IN = np.arange(200) < 80
SCORES = np.random.default_rng(0).normal(IS_IN)


def test_mu_is_cohens_d_and_only_the_most_extreme_scores_are_guessed():
    audit = Audit.of(SCORES, IS_IN, 2.0)
    assert audit.mu == pytest.approx(stats.ttest_ind(SCORES[IS_IN], SCORES[~IS_IN]).statistic / 48**0.5)
    assert audit.error == pytest.approx((1 / 48 + 0.01) ** 0.5)
    ranks = stats.rankdata(SCORES)
    assert audit.right == np.sum(np.where(IS_IN, ranks > 175, ranks <= 25))


def test_an_audit_fails_only_beyond_the_sampling_error():
    audit = Audit.of(SCORES, IS_IN, 1.0)
    assert audit.max_mu == pytest.approx(stats.norm.isf(1e-6, 1.0, audit.error))
    assert dataclasses.replace(audit, mu=audit.max_mu).passed
    assert not Audit.of(IS_IN.astype(float), IS_IN, 1.0).passed


@pytest.mark.parametrize("right", [25, 40, 50])
def test_the_lower_bound_is_just_below_the_log_odds_of_the_clopper_pearson_bound(right):
    audit = Audit(canaries=200, mu=0, error=0, allowed_mu=0, right=right)
    without_delta = max(0, special.logit(stats.beta.ppf(0.05, right, 51 - right)))
    assert 0 <= without_delta - audit.epsilon_lower_bound < 1e-5
