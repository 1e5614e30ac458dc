"""The simulator's wrappers, caches and batched private rounds call a task as a site does."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

import fl
from fl.tasks import current_site
from simulations.world.attacks import Attackers, HostileConfig, PoisonedTask, marked_examples

SITES = ["site-1", "site-2", "site-3"]
STEPS = []
VECTORISED = {"engine.mode": "vectorised", "engine.compile": False, "evaluation.sites_every": 0}


def rows(name, *, seed=0):
    x = torch.randn(12, 6, generator=torch.Generator().manual_seed(100 * seed + int(name[-1])))
    return x, (x[:, 0] + x[:, 1] > 0).long()


class Plain(fl.Task):
    def model(self):
        model = nn.Linear(6, 2, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_data(self, site):
        return TensorDataset(*rows(site.id))

    def evaluation_data(self, site):
        return TensorDataset(*rows(site.id, seed=9))

    def check_private(self):
        pass


def simulate(task, directory, overrides, **options):
    tables = {"task": {"name": f"{__name__}:{task.__name__}"}}
    return fl.simulate(tables, directory, sites=3, rounds=2, overrides=overrides, **options)


class Counting(Plain):
    def loss(self, model, inputs, targets):
        STEPS.append(1)
        return cross_entropy(model(inputs), targets) * len(STEPS)


def test_the_trial_restores_the_state_of_a_pooled_task(tmp_path):
    digests = set()
    for mode in ("sequential", "auto"):
        STEPS.clear()
        overrides = {"population.pooled": True, "round.min_online": 1, "engine.mode": mode}
        digests.add(simulate(Counting, tmp_path / mode, overrides).model_digest)
    assert len(digests) == 1


class Leaking(Plain):
    def evaluation_data(self, site):
        return TensorDataset(*rows(site.id, seed=site.id != "site-5"))


class Stuck(Plain):
    def train_data(self, site):
        x, y = rows(site.id)
        return TensorDataset(x * (site.id != "site-5"), y)


def test_the_vectorised_engine_leaves_an_update_of_zero_to_the_trainer(tmp_path):
    fl.simulate(Stuck(), tmp_path, sites=5, rounds=1, overrides=VECTORISED)
    updates = fl.load_state(tmp_path).round(1).landed
    assert [site for site, update in updates.items() if update.report.get("is_idle")] == ["site-5"]


def test_the_vectorised_engine_refuses_an_overlap_at_a_site_that_its_comparison_does_not_reach(tmp_path):
    with pytest.raises(fl.errors.RunError, match=r"site-5: .*contains training examples"):
        fl.simulate(Leaking(), tmp_path, sites=5, rounds=1, overrides=VECTORISED)
    assert '"mode": "vectorised"' in (tmp_path / "engine.json").read_text()


class Flagged(nn.Linear):
    def forward(self, x):
        self.ready.fill_(1)
        return super().forward(x)


class WithFlag(Plain):
    def model(self):
        model = Flagged(6, 2)
        model.register_buffer("ready", torch.zeros((), dtype=torch.uint8))
        return model


def test_a_changing_integer_buffer_is_not_vectorised(tmp_path):
    with pytest.raises(fl.errors.ConfigError, match="cannot reproduce"):
        simulate(WithFlag, tmp_path, VECTORISED)


class ByRound(Plain):
    def train_data(self, site):
        return TensorDataset(*rows(site.id, seed=site.round))


class BySite(Plain):
    def loss(self, model, inputs, targets):
        return cross_entropy(model(inputs), targets) * int(current_site().id[-1])


@pytest.mark.parametrize("task", [Plain, ByRound, BySite])
def test_a_batched_private_run_gives_the_task_its_round_and_site(tmp_path, task):
    """Without noise or clipping, the run is gradient descent with the rate ``learning_rate / clip``."""
    privacy = {"epsilon": 8.0, "mode": "central", "clip": 100.0}
    overrides = {"privacy": privacy, "strategy.name": "fedavg", "training.learning_rate": 10.0}
    result = simulate(task, tmp_path, overrides, noise=False)
    model = Plain().model()
    optimiser = torch.optim.SGD(model.parameters(), lr=0.1 * (1 - 2**-10))  # clipping's margin for rounding errors
    for number in (1, 2):
        optimiser.zero_grad()
        for place, name in enumerate(SITES, start=1):
            x, y = rows(name, seed=number if task is ByRound else 0)
            (cross_entropy(model(x), y) * (place if task is BySite else 1) / 3).backward()
        optimiser.step()
    np.testing.assert_allclose(result.model().weight.detach(), model.weight.detach(), atol=1e-5)


def test_an_attacker_keeps_the_transform_of_a_subclass_of_tensor_dataset():
    class Doubled(TensorDataset):
        def __getitem__(self, place):
            return 2 * self.tensors[0][place], self.tensors[1][place]

    class Transformed(Plain):
        def train_data(self, site):
            return Doubled(*rows(site.id))

    attackers = Attackers([HostileConfig(kind="label_flip", share=1.0)], seed=0)
    x, y = rows("site-1")
    torch.testing.assert_close(
        PoisonedTask(Transformed(), attackers).train_data(fl.Site("site-1")).tensors, (2 * x, 1 - y)
    )


def test_a_backdoor_marks_every_row_of_a_table():
    assert marked_examples(torch.arange(9.0).view(3, 3)).tolist() == [[0, 8, 8], [3, 8, 8], [6, 8, 8]]
