"""Pooled metrics computed from sums match scikit-learn on all examples."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy.special import logsumexp
from sklearn import metrics as expected

from fl.errors import ConfigError, TaskError
from fl.metrics import pooled

RANDOM = np.random.default_rng(7)


def examples(classes: int, number: int = 3000, share: float = 0.04, scale: float = 1.0):
    """Return weakly informative scores, and labels whose last class is rare."""
    odds = np.array([*[(1 - share) / (classes - 1)] * (classes - 1), share])
    targets = RANDOM.choice(classes, number, p=odds)
    scores = RANDOM.normal(0, 1, (number, classes)) + np.eye(classes)[targets] * 1.5 + np.log(odds)
    return scores * scale, targets


def at_sites(scores, targets, names):
    """Return the sums of three non-IID sites, only one of which has the last class."""
    place = np.where(targets == scores.shape[1] - 1, 0, RANDOM.integers(0, 3, len(targets)))
    return [pooled.classification_sums(names, scores[place == one], targets[place == one]) for one in range(3)]


@pytest.mark.parametrize("classes", [2, 5])
@pytest.mark.parametrize("scale", [0.05, 1.0, 40.0])
def test_classification_metrics_equal_those_of_the_pooled_examples(classes, scale):
    scores, targets = examples(classes, scale=scale)
    found = pooled.values(
        pooled.CLASSIFICATION_METRICS, pooled.add_sums(at_sites(scores, targets, pooled.CLASSIFICATION_METRICS))
    )
    said = scores.argmax(1)
    assert found["balanced_accuracy"] == pytest.approx(expected.balanced_accuracy_score(targets, said))
    assert found["f1"] == pytest.approx(expected.f1_score(targets, said, average="macro"))
    # Probabilities themselves would be equal where they are nearly 1.
    ranked = np.stack([scores[:, c] - logsumexp(np.delete(scores, c, 1), 1) for c in range(classes)], 1)
    one_hot = np.eye(classes)[targets]
    if classes == 2:
        ranked, one_hot = ranked[:, 1], targets
    assert found["auroc"] == pytest.approx(expected.roc_auc_score(one_hot, ranked), abs=0.002 if scale < 1 else 0.0003)
    exact = expected.average_precision_score(one_hot, ranked)
    assert found["auprc"] == pytest.approx(exact, abs=0.005 if scale < 1 else 0.001)


def test_regression_metrics_equal_those_of_the_pooled_examples():
    targets = RANDOM.normal(240, 60, 500)
    outputs = targets + RANDOM.normal(5, 20, 500)
    whole = pooled.add_sums(pooled.regression_sums(outputs[some], targets[some]) for some in (slice(9), slice(9, 500)))
    found = pooled.values(pooled.REGRESSION_METRICS, whole)
    assert found["rmse"] == pytest.approx(expected.root_mean_squared_error(targets, outputs))
    assert found["r2"] == pytest.approx(expected.r2_score(targets, outputs))


def test_masked_sums_give_the_same_metrics_and_have_the_names_that_were_agreed():
    scores, targets = examples(3)
    sites = at_sites(scores, targets, pooled.CLASSIFICATION_METRICS)
    weights = [40, 700, 90]
    names = pooled.masked_names(pooled.CLASSIFICATION_METRICS, 3)
    masked = [pooled.masked(pooled.CLASSIFICATION_METRICS, 3, sums, n) for sums, n in zip(sites, weights, strict=True)]
    assert all(tuple(one) == names for one in masked)
    means = {name: np.average([one[name] for one in masked], weights=weights) for name in names}
    plain = pooled.values(pooled.CLASSIFICATION_METRICS, pooled.add_sums(sites))
    assert pooled.values(pooled.CLASSIFICATION_METRICS, pooled.unmasked(means, sum(weights))) == pytest.approx(plain)


@pytest.mark.parametrize("scale", [1e-3, 1.0, 1e5])
def test_sums_of_any_magnitude_survive_the_digit_encoding(scale):
    targets = scale * RANDOM.normal(1, 1, 50)
    sums = pooled.regression_sums(targets * 1.1, targets)
    masked = pooled.masked(pooled.REGRESSION_METRICS, 0, sums, 50)
    assert tuple(masked) == pooled.masked_names(pooled.REGRESSION_METRICS, 0)
    assert all(abs(value) < pooled.BASE for value in masked.values())
    plain = pooled.values(pooled.REGRESSION_METRICS, sums)
    assert pooled.values(pooled.REGRESSION_METRICS, pooled.unmasked(masked, 50)) == pytest.approx(plain, rel=1e-5)


def test_an_undefined_metric_is_nan():
    scores, targets = examples(2)
    healthy = pooled.classification_sums(["auroc"], scores[targets == 0], targets[targets == 0])
    assert math.isnan(pooled.values(["auroc"], healthy)["auroc"])
    scores[3, 1] = np.nan
    found = pooled.values(
        pooled.CLASSIFICATION_METRICS, pooled.classification_sums(pooled.CLASSIFICATION_METRICS, scores, targets)
    )
    assert all(math.isnan(value) for value in found.values())
    with pytest.raises(TaskError, match="a score for each class"):
        pooled.classification_sums(["f1"], scores[:, 0], targets)


@pytest.mark.parametrize(
    ("names", "task", "message"),
    [
        (["aurocc"], {"name": "digits"}, "unknown metric aurocc"),
        (["aurocc"], {"name": "own:Task"}, "unknown metric aurocc"),
        (["dice"], {"name": "digits"}, "unknown metric dice"),
        (["f1", "f1"], {"name": "digits"}, "evaluation.metrics names f1 twice"),
        (["rmse"], {"name": "images"}, "the task predicts classes, so rmse does not apply"),
        (["f1"], {"name": "tabular"}, "the task predicts a number, so f1 does not apply"),
    ],
)
def test_metrics_that_a_task_cannot_have_are_refused(names, task, message):
    with pytest.raises(ConfigError) as refused:
        pooled.check(names, task)
    assert refused.value.message == message
    pooled.check(["dice"], {"name": "own:Task"})
