"""Ordinary PyTorch habits give the right result in a simulation, or a warning that names their cause."""

import dataclasses
import functools
import random

import numpy as np
import pytest
import torch
from sklearn.metrics import f1_score, roc_auc_score
from torch import nn
from torch.nn import functional
from torch.nn.utils import prune
from torch.utils.data import DataLoader, Subset, TensorDataset

import fl
from fl.data import data_warnings
from fl.errors import FaultError, FLError
from fl.tasks import Site
from fl.tasks.data import class_counts
from fl.tasks.data.loading import training_set
from fl.tasks.per_example.records import Records
from fl.tasks.user_code import seeds
from tests.support import habits
from tests.support.habits import SITES, Plain, rows

PLAIN = Plain()
TEST_SETS = [rows(site, "test") for site in SITES]
X, Y = map(torch.cat, zip(*TEST_SETS, strict=True))


def inline(model=PLAIN.model, train=PLAIN.train_data, evaluation=PLAIN.evaluation_data, **options):
    return fl.Task.from_datasets(model, train, evaluation, **options)


def simulated(task, rounds=3, **overrides):
    return fl.simulate(task, rounds=rounds, overrides={key.replace("__", "."): it for key, it in overrides.items()})


def warned(result):
    return "\n".join(result.warnings)


def accuracy(result):
    return (result.model()(X).argmax(1) == Y).float().mean().item()


def shuffled(site):
    order = np.random.permutation(100)
    return tuple(tensor[order] for tensor in habits.noise(site).tensors)


@dataclasses.dataclass
class Stream(torch.utils.data.IterableDataset):
    site: Site
    places: range

    def __len__(self):
        return len(self.places)

    def __iter__(self):
        return zip(*(tensor[list(self.places)] for tensor in shuffled(self.site)), strict=True)


class Streaming(habits.RandomSplit):
    def train_data(self, site):
        return Stream(site, range(80))

    def evaluation_data(self, site):
        return Stream(site, range(80, 100))


@pytest.mark.parametrize("task", [habits.RandomSplit(), Streaming(), inline(lambda: nn.Linear(300, 2), shuffled, None)])
def test_a_random_split_is_the_same_in_every_request(task):
    result = simulated(task, 6)
    assert result.metrics["accuracy"] < 0.7  # the labels are random: three standard errors above 0.5
    assert not result.warnings


@pytest.mark.guarantee
def test_a_private_split_is_disjoint_and_follows_only_from_the_sites_secret():
    class WithPatients(habits.RandomSplit):
        def patients(self, site, part):
            return np.array((self.train_data if part == "training" else self.evaluation_data)(site).indices)

    def indices(part, **fields):
        return Records.of(WithPatients(), Site("a", **fields), part, "patient").dataset.indices

    assert sorted(indices("training", secret=5, round=1) + indices("evaluation", secret=5, round=2)) == [*range(100)]
    assert indices("training", secret=5) != indices("training", secret=6)


def bootstrap(site):
    return Subset(TensorDataset(*rows(site.id)), random.choices(range(120), k=120))


def test_a_reader_that_only_resamples_keeps_doing_so_except_with_privacy():
    def drawn(seed, secret=0):
        return training_set.read(inline(train=bootstrap), Site("a", round=2, secret=secret), seed).indices

    assert drawn(7) == random.Random(7).choices(range(120), k=120)
    assert drawn(7, secret=5) == drawn(8, secret=5)
    assert "each round has another training set" in warned(simulated(inline(train=bootstrap)))


def unseeded_half(site):
    return Subset(habits.noise(site), np.random.default_rng().permutation(100)[:50])


def unseeded_and_large(site):
    """Two calls select other rows, and share too few to prove an overlap."""
    return Flipped(*TensorDataset(*rows(count=1_000_000))[np.random.default_rng().choice(1_000_000, 70, replace=False)])


def sample(site, part=""):
    return Subset(TensorDataset(*rows(site.id, part)), torch.randperm(120)[:20])


def coded(site, part=""):
    inputs, targets = rows(site.id, part)
    return inputs.sign(), targets


def synthetic(site):
    return torch.randn(40, 6), torch.randint(2, (40,))


@pytest.mark.parametrize(
    ("train", "evaluation", "expected"),
    [
        (unseeded_half, unseeded_half, [training_set.OVERLAP]),
        (habits.noise, lambda site: habits.noise(site)[90:], [training_set.OVERLAP]),
        (lambda site: habits.noise(site)[np.arange(160) % 80], habits.noise, [training_set.OVERLAP]),
        (coded, functools.partial(coded, part="test"), []),
        (shuffled, Plain().evaluation_data, []),
        (synthetic, synthetic, [training_set.RESAMPLED]),
        (unseeded_and_large, unseeded_and_large, [training_set.UNSTABLE]),
        (sample, functools.partial(sample, part="test"), [training_set.RESAMPLED]),
    ],
    ids=["no seed", "a slice", "oversampled", "equal by chance", "only shuffled", "generated", "large", "samples"],
)
def test_examples_in_both_sets_are_detected(train, evaluation, expected):
    task = inline(train=train, evaluation=evaluation)
    if expected == [training_set.OVERLAP]:
        with pytest.raises(FaultError, match=training_set.OVERLAP):
            training_set.read(task, Site("a", round=1), 1)
        return
    with data_warnings.collect() as found:
        training_set.read(task, Site("a", round=1), 1)
    assert [warning.public for warning in found] == expected


def test_a_datasets_own_generator_draws_new_numbers_in_each_round():
    def draws():
        result = simulated(habits.Augmented())
        return [result.round(number).committed.metrics["drawn"] for number in (1, 2, 3)]

    assert len(set(first := draws())) == 3
    assert draws() == first


def test_generators_of_transforms_are_found_kept_in_step_and_restored():
    class Transform:
        R = np.random.RandomState()  # as in MONAI

    image, mask = random.Random(1), random.Random(1)
    holders = [DataLoader([Transform()]), functools.partial(print, image), lambda: mask]

    def draws(seed):
        with seeds.own_generators(holders, seed):
            assert image.random() == mask.random()
            return {Transform.R.rand(), image.random()}

    assert draws(1) == draws(1)
    assert not draws(1) & draws(2)
    assert image.random() == random.Random(1).random()


class Fourier(nn.Module):
    def __init__(self, kind):
        super().__init__()
        self.head = nn.Linear(32, 2)
        self.head.bias.requires_grad_(kind != "with a base")
        if kind == "buffer":
            self.register_buffer("B", 0.5 * torch.randn(6, 32), persistent=False)
        else:
            self.B = 0.5 * torch.randn(6, 32)

    def forward(self, inputs):
        return self.head(torch.sin(inputs @ self.B))


@pytest.mark.parametrize("kind", ["attribute", "buffer", "with a base"])
def test_a_random_tensor_that_is_not_sent_is_equal_everywhere(kind):
    result = simulated(inline(lambda: Fourier(kind)), 6)
    assert result.metrics["accuracy"] == pytest.approx(accuracy(result))
    assert accuracy(result) > 0.88
    assert not result.warnings


@pytest.mark.extended
def test_an_export_has_the_same_random_tensor(tmp_path):
    import onnxruntime

    result = simulated(inline(lambda: Fourier("attribute")))
    result.export(tmp_path / "model.onnx", example=X[0])
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx")
    scores = session.run(None, {session.get_inputs()[0].name: X.numpy()})[0]
    assert (scores.argmax(1) == Y.numpy()).mean() == pytest.approx(result.metrics["accuracy"])


def with_fit(prepare, model=lambda: nn.Sequential(nn.Linear(6, 2))):
    class Fitting(Plain):
        def model(self):
            return model()

        def fit(self, model, data, training, seed):
            model = prepare(model) or model
            functional.cross_entropy(model(data.tensors[0]), data.tensors[1]).backward()
            torch.optim.SGD(model.parameters(), 5.0).step()
            return {"loss": 0.0}

    return Fitting()


def test_a_layer_that_training_wraps_keeps_its_training():
    result = simulated(with_fit(lambda model: model.add_module("0", nn.DataParallel(model[0]))))
    assert result.metrics == simulated(with_fit(lambda _: None)).metrics


def test_a_layer_that_training_adds_is_refused_by_name():
    with pytest.raises(FLError, match=r"training added 1\.weight"):
        simulated(with_fit(lambda model: model.append(nn.Linear(2, 2))))


def test_a_pruned_weight_is_refused_by_name():
    with pytest.raises(FLError, match=r"renamed or removed 0\.weight"):
        simulated(with_fit(lambda model: prune.l1_unstructured(model[0], "weight", 0.2)))


class OwnOptimiser(Plain):
    def optimiser(self, parameters, training):
        return torch.optim.Adadelta(parameters)


class Windows(Plain):
    def loss(self, model, inputs, targets):
        return functional.cross_entropy(model(inputs + 1) + model(inputs - 1), targets)

    def metrics(self, outputs, targets):
        return {"size": outputs.abs().mean()}


def summed(outputs, targets):
    return functional.cross_entropy(outputs, targets, reduction="sum")


@pytest.mark.extended
@pytest.mark.parametrize(
    ("task", "overrides", "warning"),
    [
        (with_fit(lambda model: model.register_buffer("mu", torch.ones(6))), {}, "training added mu"),
        (inline(metrics={"auc": lambda *_: float("nan")}), {}, "auc is NaN"),
        (inline(loss=nn.CrossEntropyLoss(reduction="sum")), {}, "the loss is a sum"),
        (inline(loss=summed), {}, "the loss is a sum"),
        (Windows(), {}, "metrics get the last call's outputs"),
        (inline(optimiser=lambda it: torch.optim.Adadelta(it)), {"training__schedule": "cosine"}, "schedule has no"),
        (OwnOptimiser(), {"training__warmup_rounds": 1}, "warmup_rounds has no effect"),
    ],
)
def test_a_result_that_would_mislead_has_one_warning(task, overrides, warning):
    (found,) = simulated(task, 2, **overrides).warnings
    assert warning in found


def test_an_optimiser_function_sees_names_and_the_scheduled_rate():
    def optimiser(parameters, lr):
        return torch.optim.Adam([parameter for name, parameter in parameters.named() if name != "bias"], lr)

    def without_bias():
        model = nn.Linear(6, 2)
        model.bias.requires_grad_(False)
        return model

    settings = {"training__schedule": "cosine", "training__learning_rate": 0.05}
    result = simulated(inline(optimiser=optimiser), **settings)
    expected = simulated(inline(without_bias, optimiser=torch.optim.Adam), **settings)
    assert result.metrics == pytest.approx(expected.metrics)
    assert not result.warnings + expected.warnings


class Flipped(TensorDataset):
    def __getitem__(self, place):
        inputs, target = super().__getitem__(place)
        return inputs.flip(0), 1 - target


def test_a_subclass_of_tensor_dataset_gets_single_indices():
    task = inline(train=lambda site: Flipped(*rows(site.id)), evaluation=lambda site: Flipped(X, Y))
    assert simulated(task, 6).metrics["accuracy"] > 0.9
    dataset = Flipped(X[:5], torch.tensor([0, 0, 0, 0, 1]))
    dataset.targets = [0, 0, 0, 0, 1]
    assert class_counts.count(task, dataset) == (1, 4)


def auroc(outputs, targets):
    return roc_auc_score(targets, outputs[:, 1] - outputs[:, 0]) if 0 < sum(targets) < len(targets) else 0.0


def f1(outputs, targets):
    return f1_score(targets, outputs.argmax(1), zero_division=0)


def needs_event(outputs, targets):
    return int(outputs.argmax(1)[targets == 1].sum()) / int(targets.sum())


def by_class(site):
    inputs, targets = rows(site.id, "test")
    return inputs[targets.argsort()], targets.sort().values


@pytest.mark.parametrize("metric", [auroc, f1, needs_event, lambda outputs, targets: f1(outputs.neg_(), targets)])
@pytest.mark.parametrize("batch_size", [4, 200])
@pytest.mark.extended
def test_a_metric_that_is_not_a_mean_covers_each_sites_whole_set(metric, batch_size):
    result = simulated(inline(evaluation=by_class, metrics={"own": metric}), 1, training__batch_size=batch_size)
    expected = [metric(result.model()(inputs).detach(), targets) for inputs, targets in TEST_SETS]
    assert result.metrics["own_site_mean"] == pytest.approx(np.mean(expected))
    assert "own" not in result.metrics
    assert not result.warnings


def test_a_pooled_metric_replaces_the_tasks_own_without_a_warning():
    result = simulated(inline(metrics={"auroc": auroc}), evaluation__metrics=["auroc"])
    assert result.metrics["auroc"] == pytest.approx(auroc(result.model()(X).detach(), Y), abs=1e-3)
    assert not result.warnings


def test_metrics_use_the_outputs_of_the_batch_itself():
    class Regularised(Plain):
        def loss(self, model, inputs, targets):
            return super().loss(model, inputs, targets) + 0.01 * model(torch.randn_like(inputs)).square().mean()

    result = simulated(Regularised())
    assert result.metrics["accuracy"] == pytest.approx(accuracy(result))
    assert not result.warnings


def test_a_call_for_features_and_a_rounded_metric_change_nothing():
    class Network(nn.Linear):
        def forward(self, inputs, features=False):
            return inputs if features else super().forward(inputs)

    class Rounded(Plain):
        def model(self):
            return Network(6, 2)

        def loss(self, model, inputs, targets):
            return super().loss(model, inputs, targets) + 0.001 * model(inputs, features=True).square().mean()

        def metrics(self, outputs, targets):
            return {"accuracy": round((outputs.argmax(1) == targets).float().mean().item(), 3)}

    result = simulated(Rounded())
    assert result.metrics["accuracy"] == pytest.approx(accuracy(result), abs=5e-4)
    assert not result.warnings


def test_a_loss_that_calls_forward_updates_batch_statistics_once():
    class Normalised(Plain):
        def model(self):
            return nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 2))

    class Direct(Normalised):
        def loss(self, model, inputs, targets):
            return functional.cross_entropy(model.forward(inputs), targets)

    torch.testing.assert_close(simulated(Direct()).model().state_dict(), simulated(Normalised()).model().state_dict())


@pytest.mark.extended
@pytest.mark.parametrize("overrides", [{}, {"secagg": {}}])
def test_probabilities_have_a_pooled_auroc(overrides):
    task = inline(lambda: nn.Sequential(nn.Linear(6, 1), nn.Sigmoid()), loss=nn.BCELoss())
    result = simulated(task, evaluation__metrics=["auroc"], **overrides)
    assert result.metrics["auroc"] == pytest.approx(roc_auc_score(Y, result.model()(X).detach()), abs=2e-3)


def test_a_token_classifier_has_a_pooled_f1_over_its_labelled_tokens():
    import transformers

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    tokens = torch.randint(20, (60, 5), generator=habits.generator_of())
    labels = torch.where(tokens < 4, -100, tokens % 3)
    examples = [{"input_ids": ids, "labels": tags} for ids, tags in zip(tokens, labels, strict=True)]
    config = transformers.BertConfig(vocab_size=20, num_labels=3, **sizes)
    task = inline(lambda: transformers.BertForTokenClassification(config), examples[:30], examples[30:])
    result = simulated(task, 1, evaluation__metrics=["f1"])
    is_labelled = labels[30:] != -100
    predicted = result.model()(tokens[30:]).logits.argmax(2)[is_labelled]
    assert result.metrics["f1"] == pytest.approx(f1_score(labels[30:][is_labelled], predicted, average="macro"))
    assert not result.warnings


@dataclasses.dataclass
class Graphs:
    """Like a ``Batch`` of PyTorch Geometric, it is neither a tuple nor a mapping."""

    x: torch.Tensor
    y: torch.Tensor


@pytest.mark.extended
@pytest.mark.parametrize(
    "loss", [functional.cross_entropy, lambda scores, batch: functional.cross_entropy(scores, batch.y)]
)
def test_metrics_see_the_labels_of_a_batch_of_graphs(loss):
    class Network(nn.Linear):
        def forward(self, batch):
            return super().forward(batch.x)

    task = inline(
        lambda: Network(6, 2),
        collate=lambda examples: Graphs(*torch.utils.data.default_collate(examples)),
        loss=loss,
    )
    expected = simulated(Plain(), evaluation__metrics=["auroc"]).metrics
    assert simulated(task, evaluation__metrics=["auroc"]).metrics == pytest.approx(expected, abs=1e-3)
