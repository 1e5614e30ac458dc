"""Seeded combinations of models, datasets, loaders, losses and metrics, each compared with a plain FedAvg loop.

The loop uses only torch. A run has its model and metrics, or the warning that a feature names in ``WARNINGS``.
"""

import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import ConcatDataset, DataLoader, Subset, TensorDataset

import fl
from fl.journal.checkpoint import model_path
from fl.tasks import load_model
from tests.fl.tasks.test_habits import Flipped, Fourier, auroc, f1
from tests.support.habits import SITES, rows

ROUNDS, EPOCHS, RATE = 2, 2, 0.1
SIZES = dict(zip(SITES, (18, 27, 44), strict=True))


class Doubled(nn.Linear):
    def forward(self, inputs):
        return 2 * super().forward(inputs)


class Counting(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.register_buffer("calls", torch.tensor(0))

    def forward(self, inputs):
        self.calls += self.training
        return super().forward(inputs) / (1 + int(self.calls))


class Permuted(nn.Linear):
    def __init__(self):
        super().__init__(6, 2)
        self.register_buffer("order", torch.randperm(6))

    def forward(self, inputs):
        return super().forward(inputs[:, self.order])


def hooked():
    layer = nn.Linear(6, 2)
    layer.register_forward_pre_hook(lambda _, inputs: inputs[0].tanh())
    layer.weight.register_hook(lambda gradient: gradient.clamp(-0.05, 0.05))
    return layer


MODELS = {
    "perceptron": lambda: nn.Sequential(nn.Linear(6, 5), nn.ReLU(), nn.Linear(5, 2)),
    "subclass": lambda: nn.Sequential(Doubled(6, 2)),
    "batch norm": lambda: nn.Sequential(nn.BatchNorm1d(6), nn.Linear(6, 2)),
    "layer norm": lambda: nn.Sequential(nn.LayerNorm(6), nn.Linear(6, 2)),
    "repeated": lambda: nn.Sequential(*[nn.Linear(6, 6), nn.Tanh()] * 2, nn.Linear(6, 2)),
    "frozen": lambda: nn.Sequential(nn.Linear(6, 6).requires_grad_(False), nn.Linear(6, 2)),
    "weight norm": lambda: nn.utils.parametrizations.weight_norm(nn.Linear(6, 2)),
    "spectral norm": lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(6, 2)),
    "random features": lambda: Fourier("attribute"),
    "permuted": Permuted,
    "hooks": hooked,
    "counter": Counting,
}
DATASETS = {
    "tensors": TensorDataset,
    "flipped": Flipped,
    "list": lambda *columns: list(zip(*columns, strict=True)),
    "subset": lambda inputs, targets: Subset(Flipped(inputs, targets), range(len(inputs) - 1, 7, -1)),
    "concatenated": lambda x, y: ConcatDataset([Flipped(x[:5], y[:5]), TensorDataset(x[5:], y[5:])]),
}


def scaled(examples):
    inputs, targets = torch.utils.data.default_collate(examples)
    return inputs / 2, targets


LOADERS = {
    "none": lambda data: data,  # one batch, so that the order does not matter
    "ordered": lambda data: DataLoader(data, 8),
    "drop last": lambda data: DataLoader(data, 7, drop_last=True),
    "sampler": lambda data: DataLoader(data, 8, sampler=range(len(data))[::-1]),
    "collate": lambda data: DataLoader(data, 8, collate_fn=scaled),
}
LOSSES = {
    "default": lambda model, x, y: functional.cross_entropy(model(x), y),
    "smoothed": lambda model, x, y: functional.cross_entropy(model(x), y, label_smoothing=0.2),
    "second call": lambda model, x, y: functional.cross_entropy(model(x), y) + 0.1 * model(-x).square().mean(),
    "forward": lambda model, x, y: functional.cross_entropy(model.forward(x), y),
    "divided sum": lambda model, x, y: functional.cross_entropy(model(x), y, reduction="sum") / len(y),
    "sum": lambda model, x, y: functional.cross_entropy(model(x), y, reduction="sum") / 20,
}
METRICS = {
    "accuracy": lambda outputs, targets: (outputs.argmax(1) == targets).float().mean().item(),
    "margin": lambda outputs, targets: outputs.diff().abs().mean().item(),
    "largest": lambda outputs, targets: outputs.max().item(),
    "area": auroc,
    "harmonic": f1,
}
FEATURES = (MODELS, DATASETS, LOADERS, LOSSES, METRICS)
WARNINGS = {
    "sum": "the loss is a sum",
}


def plain_fedavg(model, loaders, loss):
    for _ in range(ROUNDS):
        states = []
        for loader in loaders:
            local = model()
            sgd = torch.optim.SGD(local.parameters(), RATE, momentum=0.9)
            for batch in [*loader] * EPOCHS:
                sgd.zero_grad()
                loss(local, *batch).backward()
                sgd.step()
            states.append(local.state_dict())
        sizes = [len(loader.dataset) for loader in loaders]
        mean = {name: np.average([it[name].numpy() for it in states], 0, sizes) for name in states[0]}
        mean |= {name: np.rint(mean[name]) for name, tensor in states[0].items() if not tensor.is_floating_point()}
        model = with_state(model, {name: torch.tensor(value).float() for name, value in mean.items()})
    return model().eval()


def with_state(build, state):
    def built():
        model = build()  # a copy would lose the hooks of tensors
        model.load_state_dict(state)
        return model

    return built


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(n, marks=pytest.mark.extended) for n in range(12, 120))])
def test_a_task_equals_a_plain_loop_or_has_a_warning(seed):
    rng = random.Random(seed)
    names = [list(MODELS)[seed % len(MODELS)], *(rng.choice(list(table)) for table in FEATURES[1:])]
    build, dataset, loader, loss, metric = (table[name] for table, name in zip(FEATURES, names, strict=True))
    training = {site: loader(dataset(*rows(seed, site, count=size))) for site, size in SIZES.items()}
    tests = {site: dataset(*rows(seed, site, "test", count=90)) for site in SITES}
    members = {
        "model": lambda _: build(),
        "train_data": lambda _, site: training[site.id],
        "evaluation_data": lambda _, site: tests[site.id],
    }
    if "default" not in names:
        members["loss"] = lambda _, *arguments: loss(*arguments)
    if "accuracy" not in names:
        members["metrics"] = lambda _, *arguments: {names[-1]: metric(*arguments)}
    task = type("Drawn", (fl.Task,), members)()
    settings = {"epochs": EPOCHS, "learning_rate": RATE} | ({"batch_size": 64} if "none" in names else {})
    result = fl.simulate(task, rounds=ROUNDS, overrides={"training": settings, "journal.keep_models": ROUNDS + 1})

    expected_warnings = [WARNINGS[name] for name in names if name in WARNINGS]
    assert len(result.warnings) == len(expected_warnings), (names, result.warnings)
    assert all(warning in " ".join(result.warnings) for warning in expected_warnings), (names, result.warnings)
    loaders = [it if isinstance(it, DataLoader) else DataLoader(it, 64) for it in training.values()]
    model = plain_fedavg(lambda: load_model(task, model_path(result.directory, 0)), loaders, loss)
    whole_sets = [next(iter(DataLoader(it, 90))) for it in tests.values()]
    with torch.no_grad():
        torch.testing.assert_close(result.model()(whole_sets[0][0]), model(whole_sets[0][0]), atol=1e-4, rtol=0)
        name = names[-1] if names[-1] in ("accuracy", "margin") else f"{names[-1]}_site_mean"
        expected = {name: np.mean([metric(model(inputs), targets) for inputs, targets in whole_sets])}
        divisor = len(whole_sets[0][1]) if "sum" in names else 1  # a subset has fewer than 90 examples
        expected["loss"] = np.mean([loss(model, *pair).item() for pair in whole_sets]) / divisor
    assert {name: result.metrics[name] for name in expected} == pytest.approx(expected, abs=1e-4), names
