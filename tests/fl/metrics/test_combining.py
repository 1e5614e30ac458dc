"""A run's metric is that of the pooled examples, or has another name, or no value; with and without masks."""

import numpy as np
import pytest
import torch
from sklearn import metrics as expected
from torch import nn
from torch.nn import functional
from torch.utils.data import TensorDataset

import fl
from fl.errors import FLError
from fl.metrics import combining
from fl.protocol.operations import Evaluate
from fl.tasks.interface.results import EvaluationResult
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer import custom_metrics
from fl.tasks.trainer.selection import trainer_of
from tests.fl.tasks.test_habits import simulated
from tests.fl.tasks.test_opt_in import ask
from tests.support.habits import SITES, Plain
from tests.support.policies import closed

MODES = pytest.mark.parametrize("mode", [{}, {"secagg": {}}], ids=["plain", "secure"])
SIZES = (120, 200, 90)


def examples(place, seed):
    random = np.random.default_rng([place, seed])
    labels = (random.random(SIZES[place]) < (0.05, 0.3, 0.7)[place]).astype(np.int64)
    inputs = random.normal(size=(len(labels), 6)) + 0.4 * labels[:, None] + 0.3 * place - 0.5
    return torch.tensor(inputs, dtype=torch.float32), torch.tensor(labels)


TEST_SETS = [examples(place, 1) for place in range(3)]
X, Y = map(torch.cat, zip(*TEST_SETS, strict=True))


class Skewed(Plain):
    def train_data(self, site):
        return TensorDataset(*examples(SITES.index(site.id), 0))

    def evaluation_data(self, site):
        return TensorDataset(*TEST_SETS[SITES.index(site.id)])


def inline(**options):
    return fl.Task.from_datasets(Skewed().model, Skewed().train_data, Skewed().evaluation_data, **options)


def area(outputs, targets):
    return expected.roc_auc_score(targets, outputs[:, 1] - outputs[:, 0]) if targets.float().std() > 0 else np.nan


def harmonic(outputs, targets):
    return expected.f1_score(targets, outputs.argmax(1), zero_division=0)


def evaluate(model, data):
    inputs, targets = data.tensors
    outputs = model(inputs)
    hits = outputs.argmax(1) == targets
    return {
        "loss": (
            functional.cross_entropy(outputs, targets, weight=torch.tensor([0.0, 1]), reduction="sum"),
            targets.sum(),
        ),
        "recall": (hits[targets == 1].sum(), targets.sum()),
        "auc": area(outputs, targets),
        "precision": hits.float(),
        "never": (0, 0),
    }


def both_rounds(task, **overrides):
    """Yield each round's evaluation and model. Under masks, the first travels with an update, and the last alone."""
    result = simulated(task, 2, journal__keep_models=3, **overrides)
    assert not [warning for warning in result.warnings if "never" not in warning]
    for number in (1, 2):
        model = fl.load_model(task, result.directory / f"rounds/000{number}/model.safetensors")
        yield result.round(number), model.requires_grad_(False)


def site_mean(metric, model):
    return np.average([metric(model(inputs), targets) for inputs, targets in TEST_SETS], weights=SIZES)


@MODES
def test_pairs_are_pooled_without_being_listed_and_a_number_for_an_auc_is_renamed(mode):
    for entry, model in both_rounds(inline(evaluate=evaluate), **mode):
        evaluated = entry.evaluated["sites"]
        assert evaluated.metrics == pytest.approx(
            {
                "loss": functional.cross_entropy(model(X)[Y == 1], Y[Y == 1]).item(),
                "recall": expected.recall_score(Y, model(X).argmax(1)),
                "auc_site_mean": site_mean(area, model),
                "precision": expected.accuracy_score(Y, model(X).argmax(1)),  # it has a value for each example
                "never": np.nan,
            },
            nan_ok=True,
        )
        assert list(evaluated.undefined) == ["never"]


@MODES
@pytest.mark.extended
def test_a_function_that_is_not_a_mean_is_renamed_in_evaluation_and_training(mode):
    def margin(outputs, targets):
        return outputs.diff().abs().mean()

    task = inline(metrics={"area": area, "pos_f1": harmonic, "margin": margin})
    listed = {"secagg": {"metrics": ["loss", "accuracy", "area", "pos_f1_site_mean", "margin"]}} if mode else {}
    for entry, model in both_rounds(task, **listed):
        found = entry.evaluated["sites"].metrics
        assert found["area_site_mean"] == pytest.approx(site_mean(area, model))
        assert found["pos_f1_site_mean"] == pytest.approx(site_mean(harmonic, model))
        assert found["margin"] == pytest.approx(margin(model(X), Y).item())
        assert {"area_site_mean", "pos_f1_site_mean", "margin"} <= entry.committed.metrics.keys()
        assert not {"area", "pos_f1"} & {*found, *entry.committed.metrics}


@MODES
def test_ratio_metrics_are_pooled_and_a_listed_sensitivity_is_derived_from_the_logits(mode):
    class Ratios(Skewed):
        def ratio_metrics(self, outputs, targets):
            is_predicted = outputs.argmax(1) == 1
            return {
                "ppv": (targets[is_predicted].sum(), is_predicted.sum()),
                "specificity": (len(targets), 4 * len(targets)),
            }

    for entry, model in both_rounds(Ratios(), evaluation__metrics=["sensitivity", "specificity", "brier"], **mode):
        found = entry.evaluated["sites"].metrics
        assert found["ppv"] == pytest.approx(expected.precision_score(Y, model(X).argmax(1)))
        assert found["sensitivity"] == pytest.approx(expected.recall_score(Y, model(X).argmax(1)))
        assert found["brier"] == pytest.approx(expected.brier_score_loss(Y, model(X).softmax(1)[:, 1]), abs=1e-3)
        assert found["specificity"] == 0.25  # the task's own


@MODES
@pytest.mark.extended
def test_a_metric_that_one_site_has_only_for_batches_is_not_reported(mode, monkeypatch):
    monkeypatch.setattr(custom_metrics, "MAX_STORED_VALUES", 3 * 150)
    result = simulated(inline(metrics={"f1_score": harmonic}), 2, **mode)
    for number in (1, 2):
        assert not [name for name in result.round(number).evaluated["sites"].metrics if "f1" in name]
    assert "f1_score is not reported" in " ".join(result.warnings)


def test_one_sites_marker_renames_the_values_of_all():
    results = [EvaluationResult(1, {"top": 1.0}), EvaluationResult(3, {"top": 2.0}, sums=combining.markers(["top"]))]
    assert combining.combine((), results).metrics == {"top_site_mean": 1.75}
    assert combining.mean_of_sites([(1, {"top": 1.0}), (3, {"top_site_mean": 2.0})]) == {"top_site_mean": 1.75}


@pytest.mark.guarantee
def test_a_site_that_sends_counts_only_under_masks_sends_no_pair(tmp_path):
    task = fl.Task.from_datasets(Plain().model, Plain().train_data, Plain().evaluation_data, evaluate=evaluate)
    reply = ask(tmp_path, task, Evaluate(), policy=closed("[data]\nsecagg_only = true\nmin_cell = 1"))
    assert not [name for name in reply.sums if name.endswith(("/above", "/below"))]
    other = EvaluationResult(10, {"recall": 0.5}, sums={"recall/above": 1, "recall/below": 2})
    mean = np.average([reply.metrics["recall"], 0.5], weights=[reply.num_examples, 10])
    assert combining.combine((), [reply, other]).metrics["recall_site_mean"] == pytest.approx(mean)


@pytest.mark.parametrize("name", ["auc", "val_AUROC", "BinaryF1Score", "test/recall", "RMSE", "r2", "roc_auc", "mAP"])
def test_names_of_metrics_that_are_not_means(name):
    assert combining.is_known_non_mean(name)


@pytest.mark.parametrize("name", ["loss", "mse", "mape", "dice", "layer2", "heat_map_loss", "recall@10", "nausea"])
def test_similar_names_of_means(name):
    assert not combining.is_known_non_mean(name)


def test_a_summed_loss_is_evaluated_for_each_example():
    result = simulated(inline(loss=nn.CrossEntropyLoss(reduction="sum")), 1, training__learning_rate=0.001)
    assert result.metrics["loss"] == pytest.approx(functional.cross_entropy(result.model()(X), Y).item())


def test_a_summed_loss_is_found_however_it_is_written():
    def loss(outputs, targets):
        return functional.cross_entropy(outputs, targets) * len(targets)

    result = simulated(inline(loss=loss), 1, training__learning_rate=0.001)
    assert result.metrics["loss"] == pytest.approx(functional.cross_entropy(result.model()(X), Y).item())


def evaluated(task):
    arrays = {name: tensor.numpy() for name, tensor in task.model().state_dict().items()}
    return trainer_of(task).evaluate_on(TensorDataset(X[:32], Y[:32]), arrays, TrainingConfig(batch_size=32))


def test_a_sum_with_a_penalty_is_found_although_its_first_examples_add_nothing():
    class Hinge(Skewed):
        def loss(self, model, inputs, targets):
            model(inputs)
            is_easy = (inputs[:, None] == X[:2]).all(2).any(1)
            return (~is_easy).sum() + 0.01

    assert evaluated(Hinge()).metrics["loss"] == pytest.approx(30.01 / 32)


def test_a_sum_whose_noise_differs_between_calls_is_found():
    class Noisy(Skewed):
        def loss(self, model, inputs, targets):
            model(inputs)
            has_duplicates = len(inputs.unique(dim=0)) < len(inputs)
            return torch.tensor(len(inputs) * (1.1 if has_duplicates else 1.0))

    assert evaluated(Noisy()).metrics["loss"] == pytest.approx(1.0)


@pytest.mark.parametrize("value", [np.log(2), 0.01, 0.5, 1.3])
def test_a_contrastive_mean_is_not_taken_for_a_sum(value):
    """For half a batch, the loss is ``value``. Duplicates double the first; the second grows with the batch."""
    similarity = np.log(15 / np.expm1(value))

    class Contrastive(Skewed):
        def loss(self, model, inputs, targets):
            model(inputs)
            logits = similarity * (inputs[:, None] == inputs).all(2).float()
            return functional.cross_entropy(logits, torch.arange(len(inputs)))

    assert evaluated(Contrastive()).metrics["loss"] == pytest.approx(np.log1p(31 / np.exp(similarity)), rel=1e-4)


def test_the_search_for_a_summed_loss_leaves_no_trace_in_the_task():
    class Annealed(Skewed):
        def __init__(self):
            self.calls = 0
            self.generator = np.random.default_rng(0)

        def loss(self, model, inputs, targets):
            self.calls += 1
            return functional.cross_entropy(model(inputs), targets) + 1e-6 * self.generator.random()

    task = Annealed()
    evaluated(task)
    assert task.calls == 1
    assert task.generator.random() == np.random.default_rng(0).random(2)[1]


def test_a_loss_that_never_passes_the_batch_to_the_model_gives_no_accuracy():
    class Windows(Skewed):
        def loss(self, model, inputs, targets):
            return functional.cross_entropy(model(inputs + 1) + model(inputs - 1), targets)

    assert list(simulated(Windows(), 1).metrics) == ["loss"]
    with pytest.raises(FLError, match="auroc has no outputs to use"):
        simulated(Windows(), 1, evaluation__metrics=["auroc"])


@MODES
@pytest.mark.extended
def test_best_by_must_name_the_mean_of_sites_as_that(mode):
    task = inline(evaluate=evaluate)
    with pytest.raises(FLError, match="auc_site_mean") as refused:
        simulated(task, evaluation__best_by="auc", **mode)
    assert "auc is not a mean over examples" in f"{refused.value} {refused.value.hint}"
    assert "auc_site_mean" in simulated(task, 2, evaluation__best_by="auc_site_mean", **mode).metrics


@pytest.mark.parametrize("name", ["max_error", "min_margin", "loss_std", "latency_p95"])
def test_an_extreme_or_a_spread_is_no_mean(name):
    assert combining.mean_of_sites([(1, {name: 1.0}), (3, {name: 5.0})]) == {f"{name}_site_mean": 4.0}
