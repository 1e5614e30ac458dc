"""Intervals and paired differences from the sites' sums, against R's pROC and sandwich on the pooled rows."""

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import save_file
from scipy import special, stats
from statsmodels.stats.proportion import proportion_confint

from fl.metrics import estimates
from fl.queries import Evaluation
from fl.queries.intervals import SquaredInfluences
from fl.report.result import intervals_of, margins
from tests.support import r_references
from tests.support.evidence import Federation
from tests.support.rounds.hospitals import answer

R = r_references.reference("evidence")
HISTOGRAM_ACCURACY = 1e-3

MODELS = {"first": ([0.02, 0.03, -0.4, 0.0], -5.1), "second": ([0.01, 0.0, 0.0, 0.1], -1.2)}
"""The slopes and intercepts of the reference script."""

COLUMNS = ["age", "pressure", "treated", "marker"]
SCALE = 100.0
HEADER = {"fedfleet.split": 'hash {"fraction": 1.0}'}


def evaluate(folder, *, group=None, metrics=("auroc",), models=MODELS, **tables):
    files = []
    for name, (slopes, intercept) in models.items():
        arrays = {"0.weight": SCALE * np.array([np.zeros(4), slopes]), "0.bias": np.array([0, intercept])}
        files.append(str(folder / f"{name}.safetensors"))
        save_file({key: array.astype(np.float32) for key, array in arrays.items()}, files[-1], HEADER)
    rows = pd.DataFrame(r_references.cohort())
    rows["ill"] = np.where(rows["ill"], "yes", "no")
    task = {"name": "tabular", "target": "ill", "classes": ["no", "yes"], "columns": COLUMNS, "hidden": []}
    task["scale"] = {name: [0, SCALE] for name in COLUMNS}
    federation = Federation(
        folder,
        {f"site-{site:.0f}": frame for site, frame in rows.groupby("site")},
        task=task | ({"group": group} if group else {}),
        measure={"question": "evaluation", "models": files},
        evaluation={"metrics": list(metrics), "intervals": True},
        holdout={"fraction": 1.0},
        data=None,
        baseline=None,
        **tables,
    )
    assert federation.run().status == "completed"
    found = answer(federation.journal)
    assert margins(found["models"][0]) == {}
    return intervals_of(found)


@pytest.mark.parametrize("tables", [{}, {"secagg": {}}], ids=["plain", "secure"])
def test_the_auroc_and_its_paired_test_are_those_of_proc(tmp_path, tables):
    intervals = evaluate(tmp_path, **tables)
    assert str(intervals.units) == "600 rows, which are assumed to be independent"
    for model, expected in zip(intervals.models, R["auroc"], strict=True):
        auroc = model["auroc"]
        assert [auroc.lower, auroc.value, auroc.upper] == pytest.approx(expected, abs=HISTOGRAM_ACCURACY)
    difference = intervals.differences["auroc"]
    expected = R["auroc_difference"]
    assert [difference.lower, difference.upper] == pytest.approx(expected["interval"], abs=HISTOGRAM_ACCURACY)
    assert stats.norm.isf(difference.p_value / 2) == pytest.approx(stats.norm.isf(expected["p"] / 2), abs=0.03)


@pytest.mark.parametrize(("group", "key", "units"), [(None, "by_row", 600), ("family", "by_family", 203)])
def test_the_standard_errors_of_means_are_the_cluster_robust_ones(tmp_path, group, key, units):
    intervals = evaluate(tmp_path, group=group, metrics=["sensitivity"], secagg={})
    assert (intervals.units.count, intervals.units.rows) == (units, 600)
    for name in ("accuracy", "loss"):
        pairs = (intervals.models[0][name], R[name]), (intervals.differences[name], R[f"{name}_difference"])
        for estimate, expected in pairs:
            assert estimate.value == pytest.approx(expected["value"], abs=1e-6)
            assert estimate.standard_error == pytest.approx(expected[key], rel=1e-4)
            if estimate is not intervals.models[0]["accuracy"]:
                margin = stats.t.isf(0.025, units - 1) * expected[key]
                assert estimate.upper - estimate.value == pytest.approx(margin, 1e-4)
    share = R["accuracy"]["value"]
    size = share * (1 - share) / R["accuracy"][key] ** 2 if group else 600
    alpha = 2 * stats.norm.sf(stats.t.isf(0.025, units - 1)) if group else 0.05
    accuracy = intervals.models[0]["accuracy"]
    wilson = proportion_confint(share * size, size, alpha, "wilson")
    assert (accuracy.lower, accuracy.upper) == pytest.approx(wilson, abs=1e-5)
    if group:
        assert intervals.models[0]["sensitivity"].standard_error == pytest.approx(R["sensitivity_by_family"], 1e-4)


@pytest.mark.parametrize("tables", [{}, {"secagg": {}}], ids=["plain", "secure"])
def test_logits_of_another_unit_and_offset_have_the_same_auroc_and_intervals(tmp_path, tables):
    models = {name: (1e-4 * np.array(slopes), 3 + 1e-4 * bias) for name, (slopes, bias) in MODELS.items()}
    intervals = evaluate(tmp_path, metrics=["auroc", "brier"], models=models, **tables)
    for model, expected in zip(intervals.models, R["auroc"], strict=True):
        auroc = model["auroc"]
        assert [auroc.lower, auroc.value, auroc.upper] == pytest.approx(expected, abs=HISTOGRAM_ACCURACY)
    difference = intervals.differences["auroc"]
    expected = R["auroc_difference"]["interval"]
    assert [difference.lower, difference.upper] == pytest.approx(expected, abs=HISTOGRAM_ACCURACY)
    errors = (special.expit(3) - np.array(r_references.cohort()["ill"])) ** 2
    brier = intervals.models[0]["brier"]
    assert (brier.value, brier.standard_error) == pytest.approx((errors.mean(), stats.sem(errors)), rel=2e-3)


def test_a_metric_without_a_valid_interval_has_none_and_says_why(tmp_path):
    same = dict.fromkeys(MODELS, MODELS["first"])
    intervals = evaluate(tmp_path, metrics=["auprc", "auroc"], models=same)
    auprc = intervals.models[0]["auprc"]
    assert (auprc.lower, auprc.cause) == (None, "it is neither a mean, a ratio of sums nor the AUROC")
    assert intervals.differences["auroc"] == estimates.MetricEstimate(value=0.0, cause=estimates.NO_VARIATION)


@pytest.mark.guarantee
def test_paired_sums_count_against_both_models_in_the_differencing_check():
    paired = SquaredInfluences(model="a" * 64, other="b" * 64, metrics=(), totals={})
    evaluations = [Evaluation(model=digest * 64, metrics=("loss",)) for digest in "ab"]
    assert set(paired.subjects) == {subject for query in evaluations for subject in query.subjects}
