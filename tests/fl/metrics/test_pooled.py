"""Pooled metrics computed from sums match scikit-learn on all examples."""

from __future__ import annotations

import math

import numpy as np
import pytest
from scipy.special import logsumexp
from sklearn import metrics as expected

from fl.errors import ConfigError, TaskError
from fl.metrics import combining, pooled, ranking, score_bins
from fl.tasks.interface.results import EvaluationResult

RANDOM = np.random.default_rng(7)


def examples(classes: int, number: int = 3000, share: float = 0.04, scale: float = 1.0):
    """Return weakly informative scores, and labels whose last class is rare."""
    odds = np.array([*[(1 - share) / (classes - 1)] * (classes - 1), share])
    targets = RANDOM.choice(classes, number, p=odds)
    scores = RANDOM.normal(0, 1, (number, classes)) + np.eye(classes)[targets] * 1.5 + np.log(odds)
    return scores * scale, targets


def non_iid(scores, targets):
    """Return the examples of three sites, only one of which has the last class."""
    place = np.where(targets == scores.shape[1] - 1, 0, RANDOM.integers(0, 3, len(targets)))
    return [place == one for one in range(3)]


def at_sites(scores, targets, names):
    return [pooled.classification_sums(names, scores[here], targets[here]) for here in non_iid(scores, targets)]


@pytest.mark.parametrize("classes", [2, 5])
@pytest.mark.parametrize("scale", [0.05, 1.0, 40.0])
def test_classification_metrics_equal_those_of_the_pooled_examples(classes, scale):
    scores, targets = examples(classes, scale=scale)
    names = pooled.CLASSIFICATION_METRICS

    sites = non_iid(scores, targets)

    def evaluate(edges):
        with score_bins.using(edges):
            sums = [pooled.classification_sums(names, scores[here], targets[here]) for here in sites]
        return [EvaluationResult(1, {}, sums=one) for one in sums]

    found = ranking.resolve(names, combining.combine(names, evaluate(None)), evaluate).metrics
    said = scores.argmax(1)
    assert found["balanced_accuracy"] == pytest.approx(expected.balanced_accuracy_score(targets, said))
    assert found["f1"] == pytest.approx(expected.f1_score(targets, said, average="macro"))
    # Probabilities themselves would be equal where they are nearly 1.
    ranked = np.stack([scores[:, c] - logsumexp(np.delete(scores, c, 1), 1) for c in range(classes)], 1)
    one_hot = np.eye(classes)[targets]
    if classes == 2:
        ranked, one_hot = ranked[:, 1], targets
    assert found["auroc"] == pytest.approx(expected.roc_auc_score(one_hot, ranked), abs=0.0003)
    exact = expected.average_precision_score(one_hot, ranked)
    assert found["auprc"] == pytest.approx(exact, abs=0.001)


def test_regression_metrics_equal_those_of_the_pooled_examples():
    targets = RANDOM.normal(240, 60, 500)
    outputs = targets + RANDOM.normal(5, 20, 500)
    whole = pooled.add_sums(pooled.regression_sums(outputs[some], targets[some]) for some in (slice(9), slice(9, 500)))
    found = pooled.values(pooled.REGRESSION_METRICS, whole)
    assert found["rmse"] == pytest.approx(expected.root_mean_squared_error(targets, outputs))
    assert found["r2"] == pytest.approx(expected.r2_score(targets, outputs))


def test_a_masked_sum_has_a_place_for_each_of_a_sites_sums():
    scores, targets = examples(3)
    layout = pooled.layout(pooled.CLASSIFICATION_METRICS, 3)
    for sums in at_sites(scores, targets, pooled.CLASSIFICATION_METRICS):
        assert sums.keys() <= layout.keys()
        assert all(value == round(value) for name, value in sums.items() if layout[name])


@pytest.mark.parametrize("classes", [2, 5])
def test_derived_metrics_survive_a_masked_sum_that_does_not_know_the_number_of_classes(classes):
    names = ["sensitivity", "brier", "calibration_error"]
    scores, targets = examples(classes)
    layout = pooled.layout(names, 0)
    sums = {name: it for name, it in pooled.classification_sums(names, scores, targets).items() if name in layout}
    recall = expected.recall_score(targets, scores.argmax(1), average="binary" if classes == 2 else "macro")
    assert pooled.values(names, sums)["sensitivity"] == pytest.approx(recall)
    cause = "with more than two classes, evaluation.metrics must also have calibration_curve"
    assert pooled.undefined_causes(names, sums) == ({} if classes == 2 else {"calibration_error": cause})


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
