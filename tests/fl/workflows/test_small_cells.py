"""Runs at sites with ``data.min_cell``: a figure is right, is named as approximate, or is absent with its cause."""

import json
import math

import numpy as np
import pandas as pd
import pytest
from safetensors.numpy import save_file
from sklearn.metrics import brier_score_loss, recall_score, roc_auc_score

from fl.errors import RunError
from fl.journal.checkpoint import model_path
from fl.metrics import pooled
from fl.metrics.estimates import SMALL_MATRIX
from fl.queries.intervals import SquaredInfluences
from fl.report.result import intervals_of
from fl.report.summary import summarise
from fl.workflows.analytics import RESULT
from server.gates import verdicts
from server.settings.gate import Gate
from tests.support.evidence import LISTED_HOLDOUT, TASK, Federation

PROTECTIONS = pytest.mark.parametrize("secagg", [{}, False], ids=["masked", "unmasked"])
OPTIONS = {key: value for key, value in TASK.items() if key != "group"} | {"scale": {"age": [0, 1], "crp": [0, 1]}}


def table(seed, positives, *, trained=40):
    """Return a site's rows, with 53 negative test cases."""
    random = np.random.default_rng(seed)
    is_ill = np.repeat([True, False, True, False], [positives, 53, trained, 40])
    columns = {"age": random.normal(size=len(is_ill)), "crp": random.normal(1.2 * is_ill)}
    parts = np.repeat(["test", "train"], [positives + 53, trained + 40])
    return pd.DataFrame(columns | {"ill": np.where(is_ill, "yes", "no"), "set": parts})


def federation(folder, positives=(7, 7, 7, 7), *, consent="intervals = true", frames=None, **tables):
    frames = frames or {f"site-{number}": table(number, count) for number, count in enumerate(positives)}
    found = Federation(folder, frames, **{"task": OPTIONS, "data": None, "baseline": None} | tables)
    for site in frames:
        found.set_policy(site, f'{LISTED_HOLDOUT}min_cell = 5\n{consent}\n[secagg]\nunmasked = "allow"\n')
    return found


def predictions(model, frames):
    """Return the labels and the log odds of the test rows."""
    rows = pd.concat(frames).query("set == 'test'")
    logits = rows[["age", "crp"]].to_numpy() @ model["0.weight"].T + model["0.bias"]
    return (rows["ill"] == "yes").to_numpy(), logits[:, 1] - logits[:, 0]


def at_sites(state, number):
    return state.round(number).evaluated["sites"]


@PROTECTIONS
def test_the_kept_models_have_the_corrected_auroc(tmp_path, secagg):
    evaluation = {"metrics": ["auroc", "auprc", "brier"], "best_by": "auroc"}
    training = {"learning_rate": 2.0, "batch_size": 4}  # so that the last round is not the best
    tables = {"run": {"rounds": 5}, "evaluation": evaluation, "training": training, "journal": {"keep_best": True}}
    sites = federation(tmp_path, secagg=secagg, **tables)
    state = sites.run()
    summary = summarise(state, sites.config.to_dict(), sites.journal)
    approximate = {number: at_sites(state, number).metrics["auroc_approx"] for number in range(1, 6)}
    assert summary.best.round == max(reversed(approximate), key=approximate.get) != 5
    assert [number for number in approximate if "auroc" in at_sites(state, number).metrics] == [summary.best.round, 5]
    for number in (summary.best.round, 5):
        labels, odds = predictions(sites.model(number), sites.frames)
        metrics = at_sites(state, number).metrics
        assert metrics["auroc"] == pytest.approx(roc_auc_score(labels, odds), abs=0.015)
        assert metrics["brier"] == pytest.approx(brier_score_loss(labels, 1 / (1 + np.exp(-odds))), abs=1e-5)
        assert math.isnan(metrics["auprc"])
    assert (summary.best.metric, summary.best.value) == ("auroc", at_sites(state, summary.best.round).metrics["auroc"])
    assert f"auprc has no value: {pooled.MERGED_BINS}" in summary.run_warnings
    summary.check_metrics("run", summary.not_finite, as_json=False)  # the run is valid
    assert not any("class weights" in text for texts in state.data_warnings.values() for text in texts)


@pytest.mark.guarantee
def test_without_one_owners_consent_the_auroc_stays_approximate_and_no_site_gets_the_histograms(tmp_path):
    sites = federation(tmp_path, secagg={})
    sites.set_policy("site-2", LISTED_HOLDOUT + "min_cell = 5\n")
    state = sites.run()
    assert {"auroc_approx"} == {name for name in at_sites(state, 2).metrics if "auroc" in name}
    assert any("auroc_approx is not corrected" in warning and "site-2" in warning for warning in state.warnings)
    assert "query corrected auroc" not in sites.query_kinds()


@PROTECTIONS
def test_a_site_with_a_small_class_is_in_neither_sum_and_the_run_says_so(tmp_path, secagg):
    sites = federation(tmp_path, (9, 8, 7, 3), secagg=secagg, evaluation={"metrics": ["auroc"], "intervals": True})
    state = sites.run()
    covered = {site: frame for site, frame in sites.frames.items() if site != "site-3"}
    estimate = state.evidence.intervals.models[0]["auroc"]
    assert estimate.value == at_sites(state, 2).metrics["auroc"]
    assert estimate.value == pytest.approx(roc_auc_score(*predictions(sites.model(2), covered)), abs=0.015)
    assert estimate.lower < estimate.value < estimate.upper
    assert state.evidence.intervals.is_corrected
    assert any(warning.startswith("auroc covers 3 of 4 sites") for warning in state.warnings)


@PROTECTIONS
def test_sites_are_not_selected_by_their_errors(tmp_path, secagg):
    sites = federation(tmp_path, (7, 7, 40, 40), secagg=secagg, evaluation={"metrics": ["sensitivity"]})
    state = sites.run()
    for number in (1, 2):
        evaluated = at_sites(state, number)
        if secagg is False:
            assert (evaluated.undefined, evaluated.tables) == ({"sensitivity": pooled.SMALL_CELLS}, None)
            assert math.isnan(evaluated.metrics["sensitivity"])
    if secagg is not False:
        labels, odds = predictions(sites.model(2), sites.frames)
        assert evaluated.metrics["sensitivity"] == pytest.approx(recall_score(labels, odds > 0))


def evaluate(folder, file, positives=(7, 7, 7, 7), **tables):
    sites = federation(folder, positives, measure={"question": "evaluation", "models": [str(file)]}, **tables)
    sites.run()
    return sites, json.loads((sites.journal / RESULT).read_text())


def judge(found, quorum=1.0, **gate):
    (verdict,) = verdicts.judge(Gate(**gate), None, {"evaluation": found}, quorum=quorum)
    return verdict


def test_only_the_corrected_auroc_passes_a_gate(tmp_path):
    trained = federation(tmp_path / "run", secagg=False, evaluation={})
    trained.run()
    file = model_path(trained.journal, 2)
    bound = {"auroc": {"at_least": 0.5}}

    sites, found = evaluate(tmp_path / "corrected", file, secagg=False)
    verdict = judge(found, sites=bound)
    assert verdict.holds
    assert verdict.found == pytest.approx(roc_auc_score(*predictions(trained.model(2), sites.frames)), abs=0.015)
    assert judge(found, worst_site=bound).words == verdicts.APPROXIMATE

    found = evaluate(tmp_path / "refused", file, secagg={}, consent="intervals = false")[1]
    assert found["models"][0]["metrics"]["auroc_approx"] > 0.5
    for name in ("auroc", "auroc_approx"):
        verdict = judge(found, sites={name: {"at_least": 0.5}})
        assert (verdict.holds, verdict.words) == (False, verdicts.APPROXIMATE)

    found = evaluate(tmp_path / "partial", file, (7, 7, 7, 3), secagg={})[1]
    assert (judge(found, sites=bound).holds, judge(found, quorum=0.75, sites=bound).holds) == (False, True)


def test_a_withheld_metric_cannot_choose_the_best_round(tmp_path):
    with pytest.raises(RunError, match=r"best_by is auprc, but sites merge small counts"):
        federation(tmp_path, secagg=False, evaluation={"metrics": ["auprc"], "best_by": "auprc"}).run()


@PROTECTIONS
def test_balanced_weights_are_refused_if_no_site_counts_a_class(tmp_path, secagg):
    frames = {f"site-{number}": table(number, 7, trained=4) for number in range(3)}
    sites = federation(tmp_path, frames=frames, secagg=secagg, training={"class_weights": "balanced"})
    with pytest.raises(RunError, match=r"class 1 .* cannot be counted.*data\.min_cell"):
        sites.run()


def with_matrix(folder, matrix, secagg):
    """Evaluate a model that has this confusion matrix at each site, and return the result and the second sums."""
    names = list("abcd")
    actual, predicted = np.divmod(np.repeat(np.arange(16), np.ravel(matrix)), 4)
    rows = pd.DataFrame(np.eye(4)[predicted], columns=names).assign(ill=np.array(names)[actual], set="test")
    folder.mkdir()
    arrays = {"0.weight": np.eye(4, dtype=np.float32), "0.bias": np.zeros(4, np.float32)}
    save_file(arrays, folder / "model.safetensors", {"fedfleet.split": "hash"})
    sites, found = evaluate(
        folder,
        folder / "model.safetensors",
        frames={f"site-{number}": pd.concat([rows, rows.assign(set="train")]) for number in range(3)},
        task=OPTIONS | {"classes": names, "columns": names, "scale": {name: [0, 1] for name in names}},
        evaluation={"metrics": ["f1", "balanced_accuracy", "confusion_matrix"], "intervals": True},
        secagg=secagg,
    )
    seen = [reply for reply in sites.sites.seen if reply.release and reply.release.request == "query intervals"]
    return found["models"][0], intervals_of(found).models[0], seen


@pytest.mark.guarantee
def test_a_site_that_withholds_its_matrix_withholds_the_sums_that_depend_on_it(tmp_path):
    with_one = [[40, 6, 5, 1], [5, 30, 7, 6], [6, 5, 22, 8], [0, 7, 6, 15]]
    without = [[40, 7, 5, 0], [5, 30, 7, 6], [6, 4, 22, 9], [0, 7, 6, 15]]
    squares = []
    for name, matrix in {"one": with_one, "none": without}.items():
        result, estimates, replies = with_matrix(tmp_path / name, matrix, secagg=False)
        assert "tables" not in result
        assert (estimates["f1"].cause, estimates["balanced_accuracy"].cause) == (SMALL_MATRIX, "")
        query = SquaredInfluences(model="", metrics=tuple(result["metrics"]), totals={})
        for reply in replies:
            (answer_P,) = reply.arrays.values()
            squares.append(query.read(answer_P.astype(np.int64))["metrics"]["f1"]["squares"])
    assert squares == [0] * 6
    result, estimates, _ = with_matrix(tmp_path / "masked", with_one, secagg={})
    assert (result["tables"]["confusion_matrix"], estimates["f1"].cause) == ((3 * np.array(with_one)).tolist(), "")
