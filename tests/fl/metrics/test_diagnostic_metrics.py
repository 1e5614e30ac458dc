"""Sensitivity, specificity, calibration and the confusion matrix, against scikit-learn and through whole runs."""

import numpy as np
import pytest
from scipy.special import softmax
from sklearn import calibration, metrics

import fl
from fl.errors import ConfigError
from fl.metrics import direction_of, pooled
from fl.queries.suppression import suppress_sums
from fl.report.facts import gather
from fl.report.render import page
from fl.runfile import RunConfig

NAMES = pooled.with_tables(["sensitivity", "specificity", "calibration_error", "brier"])


def predictions(classes, rows=3000):
    draw = np.random.default_rng(classes)
    targets = draw.integers(classes, size=rows)
    return 2 * draw.normal(size=(rows, classes)) + 2 * np.eye(classes)[targets], targets


def sums_of_sites(scores, targets):
    sites = np.array_split(np.argsort(targets), 4)  # most sites have a single class
    return [pooled.classification_sums(NAMES, scores[rows], targets[rows]) for rows in sites]


@pytest.mark.parametrize("classes", [2, 4])
def test_the_pooled_metrics_and_tables_are_those_of_scikit_learn(classes):
    scores, targets = predictions(classes)
    sums = pooled.add_sums(sums_of_sites(scores, targets))
    found, tables, risks = pooled.values(NAMES, sums), pooled.tables(NAMES, sums), softmax(scores, 1)
    labels = [1] if classes == 2 else range(classes)
    predicted = scores.argmax(1)
    assert np.array_equal(tables.confusion_matrix, metrics.confusion_matrix(targets, predicted))
    recalls = [metrics.recall_score(targets == c, predicted == c, average=None) for c in labels]
    assert [found["specificity"], found["sensitivity"]] == pytest.approx(np.mean(recalls, 0))
    brier = metrics.brier_score_loss(targets, risks[:, 1] if classes == 2 else risks)
    assert found["brier"] == pytest.approx(brier, abs=1e-3)
    errors = []
    for c in labels:
        observed, expected = calibration.calibration_curve(targets == c, risks[:, c], n_bins=10)
        errors.append(np.average(abs(observed - expected), weights=np.histogram(risks[:, c], 10, (0, 1))[0]))
    assert found["calibration_error"] == pytest.approx(np.mean(errors), abs=2e-3)
    if classes == 2:
        assert [group.observed for group in tables.calibration_curve] == pytest.approx(observed, abs=0.02)
        assert [group.predicted for group in tables.calibration_curve] == pytest.approx(expected, abs=0.005)
    assert direction_of("brier") == "lower"


def test_masking_keeps_the_sums():
    sums = pooled.classification_sums(NAMES, *predictions(3))
    assert sums.keys() <= pooled.layout(NAMES, 3).keys()


def test_a_model_with_three_classes_is_not_taken_for_a_binary_one_if_a_class_is_absent():
    sums = pooled.classification_sums(NAMES, np.eye(3)[[0, 0, 1, 0]], np.array([0, 0, 1, 1]))
    assert pooled.values(NAMES, sums)["sensitivity"] == 0.75
    assert pooled.tables(NAMES, sums).confusion_matrix == ((2, 0, 0), (1, 1, 0), (0, 0, 0))


def test_sensitivity_without_a_positive_case_is_undefined():
    sums = pooled.classification_sums(NAMES, np.eye(2)[[0, 1]], np.array([0, 0]))
    assert pooled.undefined_causes(NAMES, sums) == {"sensitivity": "the evaluation set has no positive case"}


def test_a_small_cell_of_the_confusion_matrix_does_not_leave_a_site():
    targets = np.repeat([0, 0, 0, 1, 1, 1, 2, 2, 2], counts := [20, 1, 9, 9, 20, 9, 9, 9, 20])
    sums = pooled.classification_sums(NAMES, np.eye(3)[np.repeat([0, 1, 2] * 3, counts)], targets)
    kept = suppress_sums(sums, 5, is_masked=False)
    assert not [name for name in kept if name.startswith("cell")]
    assert pooled.values(NAMES, kept)["sensitivity"] == pooled.values(NAMES, sums)["sensitivity"]


def test_a_custom_task_keeps_its_own_metric_of_the_same_name():
    tables = {"task": {"name": "mine:Task"}, "evaluation": {"metrics": ["sensitivity", "specificity2"]}}
    names = RunConfig.from_dict(tables).evaluation.metrics
    assert names == ("sensitivity", "specificity2")
    assert "sensitivity/above" in pooled.layout(names, 0)
    assert pooled.values(names[:1], {"sensitivity/above": 1, "sensitivity/below": 4}) == {"sensitivity": 0.25}


def test_the_metrics_are_refused_with_differential_privacy():
    tables = {
        "task": {"name": "digits"},
        "evaluation": {"metrics": ["brier"]},
        "privacy": {"epsilon": 4.0, "mode": "local"},
    }
    with pytest.raises(ConfigError, match=r"names brier with \[privacy\]"):
        RunConfig.from_dict(tables)


@pytest.mark.parametrize("secagg", [{}, {"secagg": {}}], ids=["plain", "masked"])
@pytest.mark.extended
def test_a_run_reports_its_confusion_matrix_and_calibration_curve(tmp_path, secagg):
    evaluation = {"metrics": ["sensitivity", "brier"], "centre_every": 1}
    tables = {"task": {"name": "digits"}, "run": {"rounds": 2}, "evaluation": evaluation}
    state = fl.simulate(RunConfig.from_dict(tables | secagg), tmp_path / "run")
    for number in (1, 2):  # with secure aggregation, round 2 carries the first evaluation, and a query the last
        assert state.round(number).evaluated.keys() == {"sites", "centre"}
        for evaluated in state.round(number).evaluated.values():
            matrix = np.array(evaluated.tables.confusion_matrix)
            assert matrix.trace() / matrix.sum() == pytest.approx(evaluated.metrics["accuracy"], abs=0.01)
            assert (matrix.diagonal() / matrix.sum(1)).mean() == pytest.approx(evaluated.metrics["sensitivity"])
    facts = gather.gather(tmp_path / "run")
    html = page.render(facts)
    assert "Confusion matrix at the sites" in html
    assert "Calibration at the centre" in html
