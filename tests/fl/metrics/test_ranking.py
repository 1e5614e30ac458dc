"""An AUROC and an AUPRC do not depend on the unit or offset of the scores; compared with scikit-learn."""

import math

import numpy as np
import pytest
from sklearn.metrics import average_precision_score, roc_auc_score
from torch.utils.data import TensorDataset

import fl
from fl.errors import ConfigError, FLError
from fl.journal.event_log import load_state
from fl.metrics import combining, pooled, ranking, score_bins
from fl.queries.suppression import suppress_sums
from fl.tasks.interface.results import EvaluationResult
from tests.fl.tasks.test_habits import X, Y, auroc, simulated
from tests.support.habits import Plain
from tests.support.task_projects import write

NAMES = pooled.RANKING_METRICS

SCALES = {
    "errors": lambda z: 2e-4 * np.exp(z),
    "tiny": lambda z: 1e-12 * z,
    "huge": lambda z: 1e15 * z,
    "offset": lambda z: 1e6 + z,
    "negative offset": lambda z: -5e4 + 0.01 * z,
    "near one": lambda z: 1 - 1e-9 * np.exp(-z),
    "p-values": lambda z: -np.exp(-60 * (z + 5)),
    "outlier": lambda z: np.append(1e-5 * z[1:], 1e9),
    "half zeros": lambda z: 1e-3 * np.maximum(z, 0),
    "few tiny values": lambda z: 1e-6 * z.round(),
    "few values": lambda z: z.round(),
    "constant": lambda z: 0 * z,
}


def draw(size, seed=0):
    random = np.random.default_rng(seed)
    labels = (random.random(size) < 0.3).astype(np.int64)
    return random.normal(1.4 * labels), labels


def federated(scores, labels, min_cell=1):
    """Return the result of three sites, and the number of their evaluations."""
    passes = []

    def evaluate(edges):
        passes.append(edges)
        logits = np.column_stack([np.zeros(len(scores)), scores])
        with score_bins.using(edges):
            sums = [pooled.classification_sums(NAMES, logits[site::3], labels[site::3]) for site in range(3)]
        return [EvaluationResult(1, {}, sums=suppress_sums(one, min_cell, is_masked=True)) for one in sums]

    return ranking.resolve(NAMES, combining.combine(NAMES, evaluate(None)), evaluate), len(passes)


@pytest.mark.parametrize("size", [60, 600, 20_000])
@pytest.mark.parametrize("scale", SCALES)
def test_the_areas_are_those_of_the_exact_scores(scale, size):
    normal, labels = draw(size)
    scores = SCALES[scale](normal)
    found = federated(scores, labels)[0].metrics
    one_pair = 1.001 / (labels.sum() * (size - labels.sum()))
    assert found["auroc"] == pytest.approx(roc_auc_score(labels, scores), abs=max(0.001, one_pair))
    assert found["auprc"] == pytest.approx(average_precision_score(labels, scores), abs=0.002)


@pytest.mark.parametrize("min_cell", [1, 5])
@pytest.mark.parametrize("size", [90, 300, 3000])
def test_usual_logits_need_one_pass(size, min_cell):
    assert [federated(*draw(size, seed), min_cell)[1] for seed in range(20)] == [1] * 20


@pytest.mark.parametrize("scale", ["errors", "offset"])
def test_merged_bins_are_as_accurate_in_any_unit(scale):
    normal, labels = draw(1500)
    found = federated(SCALES[scale](normal), labels, min_cell=5)[0].metrics
    assert found["auroc_approx"] == pytest.approx(roc_auc_score(labels, normal), abs=0.01)


def test_without_a_further_pass_there_is_no_value_but_a_reason():
    normal, labels = draw(600)
    sums = pooled.classification_sums(NAMES, np.column_stack([0 * normal, 1e-4 * normal]), labels)
    found = ranking.resolve(NAMES, combining.combine(NAMES, [EvaluationResult(600, {}, sums=sums)]), lambda edges: None)
    assert all(map(math.isnan, found.metrics.values()))
    assert found.undefined == dict.fromkeys(NAMES, score_bins.TOO_COARSE)


def test_stored_sums_without_counts_of_ties_give_their_auroc():
    normal, labels = draw(600)
    sums = pooled.classification_sums(NAMES, np.column_stack([0 * normal, normal]), labels)
    stored = {name: value for name, value in sums.items() if "." in name}
    assert pooled.values(NAMES, stored)["auroc"] == pytest.approx(roc_auc_score(labels, normal), abs=0.001)


@pytest.mark.parametrize("edges", [[1.0, 0.0], [math.nan], list(range(score_bins.BINS))])
def test_a_site_refuses_bins_that_are_not_ranges(edges):
    with pytest.raises(ConfigError, match="invalid bins"), score_bins.using({"1": edges}):
        pass


SCRIPT = """\
import sys
import numpy as np
from fedfleet_script import rounds

table = np.load(sys.argv[1] + "/table.npy")
model = {"level": np.zeros(1)}

def evaluate():
    return {"labels": table[:, 1], "scores": table[:, 0] * (1 + model["level"])}

for _ in rounds(model, examples=len(table), evaluate=evaluate, alone=1):
    model["level"] += 1
"""


def script_run(directory, scores, labels, **overrides):
    for site in range(3):
        (directory / f"sites/site{site}").mkdir(parents=True)
        np.save(directory / f"sites/site{site}/table.npy", np.column_stack([scores, labels])[site::3])
    run = 'run.rounds = 2\ntask = { name = "train.py", arguments = "{data}" }\npopulation.data = "sites"'
    write(directory, {"train.py": SCRIPT, "run.toml": run})
    return fl.simulate(directory / "run.toml", directory / "journal", overrides=overrides)


@pytest.mark.parametrize("mode", [{}, {"secagg": {}}], ids=["plain", "secure"])
@pytest.mark.parametrize("scale", ["errors", "offset"])
@pytest.mark.extended
def test_every_round_of_a_script_has_the_areas_of_its_scores(tmp_path, mode, scale):
    normal, labels = draw(600)
    overrides = {"evaluation.metrics": list(NAMES), "evaluation.intervals": True, **mode}
    result = script_run(tmp_path, SCALES[scale](normal), labels, **overrides)
    expected = {"auroc": roc_auc_score(labels, normal), "auprc": average_precision_score(labels, normal)}
    for number in (1, 2):
        assert result.round(number).evaluated["sites"].metrics == pytest.approx(expected, abs=0.001)
    assert not result.warnings
    outranks = normal[labels == 1, None] > normal[labels == 0]
    delong = math.sqrt(sum(outranks.mean(axis).var(ddof=1) / outranks.shape[1 - axis] for axis in (0, 1)))
    assert result.evidence.intervals.models[0]["auroc"].standard_error == pytest.approx(delong, rel=0.01)
    false_rates, true_rates = np.transpose(result.evidence.roc_curve)
    assert np.trapezoid(true_rates, false_rates) == pytest.approx(expected["auroc"], abs=0.002)


def test_scores_give_no_metric_that_needs_a_threshold(tmp_path):
    with pytest.raises(FLError, match="scores give only auroc and auprc"):
        script_run(tmp_path, *draw(30), **{"evaluation.metrics": ["sensitivity"]})


class Faint(Plain):
    def predictions(self, outputs, targets):
        return 1e-5 * outputs.double(), targets

    def centre_data(self):
        return TensorDataset(X, Y)


def test_a_tasks_faint_logits_have_their_auroc_at_the_centre_and_in_personalised_models():
    overrides = {"evaluation__metrics": ["auroc"], "evaluation__centre_every": 1, "training__learning_rate": 0.002}
    result = simulated(Faint(), 1, personalisation={"method": "finetune"}, **overrides)
    expected = auroc(result.model()(X).detach(), Y)
    for place in ("sites", "centre"):
        assert result.round(1).evaluated[place].metrics["auroc"] == pytest.approx(expected, abs=0.001)
    usual = simulated(
        Plain(), 1, personalisation={"method": "finetune"}, **{**overrides, "evaluation__centre_every": 0}
    )
    personalised = [load_state(run.directory).personalised.metrics["auroc"] for run in (result, usual)]
    assert personalised[0] == pytest.approx(personalised[1], abs=0.001)
