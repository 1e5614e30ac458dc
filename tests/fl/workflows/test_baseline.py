"""Local baselines: their models, their comparisons, and what the owners' policies let leave."""

import numpy as np
import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

from fl.errors import ConfigError
from fl.journal.event_log import EVENTS
from fl.metrics.estimates import TOO_FEW
from fl.metrics.pooled import FEW_SITES
from fl.protocol.operations import QUESTION, TRAIN_BASELINE
from fl.runfile import RunConfig
from fl.tasks.personalisation.site import RESULT
from tests.support.evidence import LISTED_HOLDOUT, TABLES, Federation, table
from tests.support.rounds.killed import Killed

NEW_SUMS = {"query intervals", "query baseline differences"}
AUROC_WITH_INTERVALS = {"metrics": ["auroc"], "intervals": True}
PRIVATE = {
    "privacy": {"epsilon": 5.0, "mode": "local", "protects": "patient"},
    "task": TABLES["task"] | {"scale": {"age": [60, 10], "crp": [20, 5]}},
    "baseline": {"learning_rate": 0.05},
    "holdout": {"fraction": 0.5},
    "training": {},
    "evaluation": {},
    "data": None,
}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    federation = Federation(tmp_path_factory.mktemp("plain"))
    federation.evidence = federation.run().evidence
    return federation


def scores(model, rows, training_rows, ddof):
    columns = ["age", "crp"]
    inputs = (rows[columns] - training_rows[columns].mean()) / training_rows[columns].std(ddof=ddof)
    logits = inputs.to_numpy() @ model["0.weight"].T + model["0.bias"]
    return logits[:, 1] - logits[:, 0]


def test_a_local_model_is_that_of_a_federation_of_its_site_alone(plain, tmp_path):
    alone = Federation(tmp_path, {"site-2": table(2)}, baseline=None, data={"scale": "site"})
    alone.run()
    for name, array in alone.model(2).items():
        np.testing.assert_allclose(plain.state("site-2").result(RESULT)[name], array, atol=1e-5)


def test_the_centre_gets_the_weighted_mean_of_the_paired_differences_by_patient(plain):
    pooled = pd.concat(plain.frames.values())
    differences = []
    variances = []
    for site, frame in plain.frames.items():
        test = frame[frame["set"] == "test"]
        is_ill = (test["ill"] == "yes").to_numpy()
        federated = scores(plain.model(2), test, pooled[pooled["set"] == "train"], ddof=1)
        local = scores(plain.state(site).result(RESULT), test, frame[frame["set"] == "train"], ddof=0)
        by_row = np.logaddexp(0, federated) - is_ill * federated - np.logaddexp(0, local) + is_ill * local
        by_patient = by_row.reshape(-1, 2).mean(1)
        differences.append(by_patient.mean())
        variances.append(by_patient.var(ddof=1) / len(by_patient))
        own = plain.comparison(site).metrics
        assert own["auroc"].local == pytest.approx(roc_auc_score(is_ill, local), abs=2e-3)
        assert own["loss"].difference.standard_error == pytest.approx(np.sqrt(variances[-1]), rel=1e-3)
        assert plain.evidence.baseline.sites[site]["loss"].difference.value == pytest.approx(differences[-1], abs=1e-5)
    mean = plain.evidence.baseline.metrics["loss"].difference
    assert mean.value == pytest.approx(np.mean(differences), abs=1e-5)
    assert mean.standard_error == pytest.approx(np.sqrt(np.sum(variances)) / 3, rel=1e-3)
    assert str(plain.evidence.baseline.units) == "135 patients with 270 rows"


@pytest.mark.guarantee
def test_no_local_model_leaves_its_site(plain):
    replies = [reply for reply in plain.sites.seen if TRAIN_BASELINE in reply.request.options]
    assert len(replies) == 6
    assert all((reply.arrays, reply.metrics, reply.num_examples) == (None, {}, 0) for reply in replies)


@pytest.mark.guarantee
def test_with_secure_aggregation_the_centre_gets_the_same_means_and_no_sites_own(plain, tmp_path):
    federation = Federation(tmp_path, secagg={})
    baseline = federation.run().evidence.baseline
    assert baseline.sites == {}
    expected = plain.evidence.baseline.metrics["loss"].difference
    assert baseline.metrics["loss"].difference.lower == pytest.approx(expected.lower, abs=1e-3)
    sums = [reply for reply in federation.sites.seen if reply.release.request in NEW_SUMS]
    assert {reply.release.request for reply in sums} == NEW_SUMS
    assert all(reply.request.phase == "secagg" for reply in sums)


@pytest.mark.guarantee
def test_a_masked_mean_needs_three_sites_that_have_a_comparison(tmp_path):
    frames = {f"site-{number}": table(number) for number in (1, 2, 3)}
    frames["site-3"]["ill"] = ["no"] * 4 + ["yes"] * 176  # one healthy patient in each set
    federation = Federation(tmp_path, frames, secagg={})
    auroc = federation.run().evidence.baseline.metrics["auroc"]
    assert (auroc.federated, auroc.difference.value) == (None, None)
    assert auroc.difference.cause == "fewer than three sites have a comparison"
    assert federation.comparison("site-3").metrics["auroc"].difference.cause == TOO_FEW
    assert federation.comparison("site-1").metrics["auroc"].difference.lower is not None


@pytest.mark.guarantee
@pytest.mark.parametrize(
    ("policy", "cause"),
    [
        (LISTED_HOLDOUT, "its owner can set data.intervals = true"),
        (LISTED_HOLDOUT + "intervals = false\n", "data.intervals = false"),
    ],
    ids=["default", "refusal"],
)
def test_without_one_owners_agreement_no_site_is_asked_for_the_sums(tmp_path, policy, cause):
    federation = Federation(tmp_path)
    federation.set_policy("site-2", policy)
    state = federation.run()
    assert state.status == "completed"
    assert state.evidence.intervals.units is None
    assert "site-2" in state.evidence.intervals.cause
    assert cause in state.evidence.intervals.cause
    assert federation.query_kinds().isdisjoint(NEW_SUMS)
    assert federation.comparison("site-1").metrics["auroc"].difference.lower is not None


@pytest.mark.guarantee
def test_a_site_that_withholds_its_histogram_withholds_its_sums_for_the_auroc(tmp_path):
    frames = {f"site-{number}": table(number) for number in (1, 2, 3)}
    frames["site-3"]["ill"] = ["no"] * 4 + ["yes"] * 176
    federation = Federation(tmp_path, frames)
    for site in frames:
        federation.set_policy(site, LISTED_HOLDOUT + "min_cell = 5\nintervals = true\n")
    evidence = federation.run().evidence
    assert (evidence.curve_rows, evidence.intervals.units.rows) == (180, 270)
    assert evidence.baseline.sites["site-3"]["auroc"].difference.value is None
    assert evidence.baseline.metrics["auroc"].num_sites == 2


@pytest.mark.guarantee
def test_a_masked_auroc_of_two_sites_gets_no_interval_or_curve_and_its_counts_are_not_passed_on(tmp_path):
    frames = {f"site-{number}": table(number) for number in (1, 2, 3)}
    frames["site-3"]["ill"] = ["no"] * 4 + ["yes"] * 176
    federation = Federation(tmp_path, frames, secagg={}, baseline=None, evaluation=AUROC_WITH_INTERVALS)
    federation.set_policy("site-3", LISTED_HOLDOUT + "min_cell = 5\nintervals = true\n")
    evidence = federation.run().evidence
    (estimates,) = evidence.intervals.models
    assert (estimates["auroc"].value, estimates["auroc"].cause, evidence.roc_curve) == (None, FEW_SITES, ())
    assert estimates["loss"].lower is not None
    sent = [reply.request.options.get(QUESTION, {}).get("totals", {}) for reply in federation.sites.seen]
    assert {name.partition("/")[0] for totals in sent for name in totals} == {"loss", "accuracy"}


@pytest.mark.guarantee
@pytest.mark.parametrize("rate", [0.05, 1e38], ids=["trained", "diverged"])
def test_under_privacy_the_owner_sees_the_comparison_and_nothing_leaves(tmp_path, rate):
    federation = Federation(tmp_path, **PRIVATE | {"baseline": {"learning_rate": rate, "weight_decay": 0.1}})
    state = federation.run()
    assert state.evidence.baseline.units is None
    assert not any("baseline" in warning for warning in state.warnings)
    replies = [reply for reply in federation.sites.seen if "baseline" in "".join(reply.request.options)]
    assert len(replies) == 9
    for reply in replies:
        assert (reply.failure, reply.warnings, reply.metrics, reply.num_examples) == (None, (), {}, 0)
    comparison = federation.comparison("site-1")
    assert ("loss" in comparison.metrics, bool(comparison.failure)) == (rate < 1, rate > 1)


def test_a_resumed_baseline_gives_the_same_result(plain, tmp_path):
    federation = Federation(tmp_path)

    def crash(reply):
        if reply.request.options.get(TRAIN_BASELINE, {}).get("through") == 2 and reply.site == "site-2":
            raise Killed
        return reply

    federation.sites.alter = crash
    with pytest.raises(Killed):
        federation.run()
    federation.restart()
    assert federation.run().evidence == plain.evidence
    assert (federation.journal / EVENTS).read_text().count('"baseline_trained"') == 2


def test_the_baseline_can_have_settings_of_its_own(plain, tmp_path):
    federation = Federation(tmp_path / "own", baseline={"rounds": 3, "learning_rate": 0.2})
    assert federation.run().evidence.baseline.rounds == 3
    training = TABLES["training"] | {"learning_rate": 0.2}
    tables = {"baseline": None, "data": {"scale": "site"}, "run": {"rounds": 3}, "training": training}
    alone = Federation(tmp_path / "alone", {"site-1": table(1)}, **tables)
    alone.run()
    local = federation.state("site-1").result(RESULT)
    np.testing.assert_allclose(local["0.weight"], alone.model(3)["0.weight"], atol=1e-5)
    np.testing.assert_array_equal(federation.model(2)["0.weight"], plain.model(2)["0.weight"])


@pytest.mark.parametrize(
    ("tables", "words"),
    [
        ({"holdout": {"fraction": 0.0}}, "needs a test set"),
        ({"personalisation": {"method": "finetune"}}, "each site uses its own"),
        (PRIVATE | {"baseline": {}}, "baseline.learning_rate is missing"),
        (PRIVATE | {"evaluation": {"intervals": True}}, "needs exact sums"),
        ({"evaluation": {"patience": 2, "sites_every": 0}}, "no round is evaluated"),
        ({"evaluation": {"patience": 2}, "journal": {"keep_best": False}}, "keeps the best model"),
    ],
)
def test_conflicting_settings_are_refused_before_the_run(tables, words):
    with pytest.raises(ConfigError, match=words):
        RunConfig.from_dict({key: it for key, it in (TABLES | tables).items() if it is not None})
