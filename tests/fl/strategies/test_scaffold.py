"""SCAFFOLD through the whole engine, against a plain PyTorch implementation of the paper's Algorithm 1."""

import dataclasses

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

from fl import RunConfig, Site, Task, TrainingConfig
from fl.aggregation.private import terms_of
from fl.arrays import ArrayFile
from fl.config import to_dict
from fl.errors import ConfigError
from fl.journal import checkpoint
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Train
from fl.strategies import RoundResult, create
from fl.tasks.interface.hooks import TrainingHook
from fl.tasks.trainer import loop
from fl.worker.state_store import DirectoryStore
from fl.worker.state_versions import StateVersions
from fl.worker.worker import Worker
from simulations import Scenario, simulate

SITES, ROUNDS, RATE = 5, 5, 0.1


def data_of(number):
    """A regression problem with a different optimum and size at each site."""
    generator = torch.Generator().manual_seed(number)
    inputs = torch.randn(6 + 3 * number, 3, generator=generator) + number / 4
    return inputs, inputs @ torch.randn(3, 1, generator=generator)


@dataclasses.dataclass(frozen=True)
class Regression(Task):
    def model(self):
        return nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1))

    def train_data(self, site):
        return TensorDataset(*data_of(site.partition_id))

    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return TensorDataset(inputs * 1.001, targets)

    def loss(self, model, inputs, targets):
        return nn.functional.mse_loss(model(inputs), targets) / 4

    def metrics(self, outputs, targets):
        return {}

    def labels(self, source):
        return np.zeros(100, int)


class OwnFit(Regression):
    def fit(self, model, data, training, seed):
        return {}


class OwnOptimiser(Regression):
    def optimiser(self, parameters, training):
        return torch.optim.Adam(parameters)


def scenario(**tables):
    """Full-batch steps, so that the reference needs no random numbers."""
    defaults = {
        "task": {"name": f"{__name__}:Regression"},
        "run": {"rounds": ROUNDS},
        "strategy": {"name": "scaffold"},
        "training": {"epochs": 3, "batch_size": 100, "learning_rate": RATE, "momentum": 0.0},
        "round": {"cohort": 3},
        "evaluation": {"sites_every": 0},
        "journal": {"keep_models": ROUNDS + 1},
        "population": {"sites": SITES},
    }
    return Scenario.from_dict({name: defaults.get(name, {}) | tables.get(name, {}) for name in defaults | tables})


def model_of(directory, number):
    with ArrayFile(checkpoint.model_path(directory, number)) as file:
        return file.vector_P.copy()


def control_of(directory):
    with ArrayFile(
        checkpoint.model_path(directory, ROUNDS).with_name(checkpoint.file_name(checkpoint.VARIABLES))
    ) as file:
        return file.vector_P[:-1].copy()


def cohorts_of(state):
    return [[int(site[-1]) - 1 for site in state.rounds[number].closed.survivors] for number in range(1, ROUNDS + 1)]


def paper(x, cohorts, *, steps=3, server_rate=1.0, momentum=0.0):
    """Algorithm 1 with option II. With momentum, cᵢ is the mean gradient with the weights that it has in y − x."""
    network, x = Regression().model().double(), torch.from_numpy(x).double()
    c, own = torch.zeros_like(x), [torch.zeros_like(x)] * SITES

    def gradient(y, site):
        nn.utils.vector_to_parameters(y, network.parameters())
        inputs, targets = data_of(site)
        loss = ((network(inputs.double()) - targets) ** 2).mean() / 4
        return nn.utils.parameters_to_vector(torch.autograd.grad(loss, network.parameters()))

    for cohort in cohorts:
        delta_y, delta_c = [], []
        for i in cohort:
            y, velocity, gradients = x, 0, []
            for _ in range(steps):
                gradients.append(gradient(y, i))
                velocity = momentum * velocity + gradients[-1] - own[i] + c
                y = y - RATE * velocity
            updated = own[i] - c + (x - y) / (steps * RATE)
            if momentum:
                weights = [sum(momentum**age for age in range(steps - step)) for step in range(steps)]
                updated = sum(weight * g for weight, g in zip(weights, gradients, strict=True)) / sum(weights)
            delta_y.append(y - x)
            delta_c.append(updated - own[i])
            own[i] = updated
        x = x + server_rate * sum(delta_y) / len(cohort)
        c = c + len(cohort) / SITES * sum(delta_c) / len(cohort)
    return x.numpy(), c.numpy()


MASKED = {"training": {"max_batches": 1}}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("tables", "options", "tolerance"),
    [
        ({}, {}, 1e-5),
        ({"strategy": {"server_learning_rate": 1.5}}, {"server_rate": 1.5}, 1e-5),
        ({"training": {"momentum": 0.5}}, {"momentum": 0.5}, 1e-5),
        ({"training": {"epochs": 1, "max_batches": 4}}, {"steps": 4}, 1e-5),
        ({"round": {"encoding": "float16"}}, {}, 2e-3),
        ({"round": {"encoding": "bfloat16"}}, {}, 1e-2),
        (MASKED | {"secagg": {"clip": 4.0}}, {}, 1e-5),
        (MASKED | {"secagg": {"profile": "packed16"}, "strategy": {"control_clip": 4.0}}, {}, 3e-3),
    ],
)
def test_partial_participation_follows_the_paper(tmp_path, tables, options, tolerance):
    state = simulate(scenario(**tables), tmp_path / "run")

    x, c = paper(model_of(tmp_path / "run", 0), cohorts_of(state), **options)
    assert len({tuple(cohort) for cohort in cohorts_of(state)}) > 1
    np.testing.assert_allclose(model_of(tmp_path / "run", ROUNDS), x, atol=tolerance)
    np.testing.assert_allclose(control_of(tmp_path / "run"), c, atol=tolerance)


@pytest.mark.parametrize("tables", [{}, MASKED | {"secagg": {}}])
def test_the_servers_variate_stays_the_mean_of_the_sites_when_replies_are_clipped(tmp_path, tables):
    run = tmp_path / "run"
    state = simulate(scenario(strategy={"control_clip": 0.02}, evaluation={"sites_every": ROUNDS}, **tables), run)

    stores = [StateVersions(DirectoryStore(path), state.run_id) for path in (run / "site-state").iterdir()]
    variates = [found for store in stores if (found := store.latest().get("scaffold"))]
    total = sum(np.concatenate([array.ravel() for array in variate.values()]) for variate in variates)
    assert 0 < np.abs(control_of(run)).max() <= 0.02 * ROUNDS
    np.testing.assert_allclose(control_of(run), total / SITES, atol=1e-6)


def test_an_interrupted_run_resumes_to_the_same_model_without_the_variates_in_it(tmp_path):
    def interrupt(progress):
        if progress.round == 3:
            raise KeyboardInterrupt

    whole = simulate(scenario(), tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        simulate(scenario(), tmp_path / "resumed", progress=interrupt)
    resumed = simulate(scenario(), tmp_path / "resumed")

    assert resumed.model_digest == whole.model_digest
    with ArrayFile(checkpoint.model_path(tmp_path / "resumed", ROUNDS)) as file:
        assert list(file.arrays()) == list(Regression().model().state_dict())
    assert not list((tmp_path / "resumed").rglob(checkpoint.BROADCAST))


def test_a_process_pool_gives_the_same_model(tmp_path):
    engines = {"sequential": {"mode": "sequential"}, "pool": {"mode": "pool", "workers": 2}}
    tables = {"evaluation": {"sites_every": 1}}  # whose requests are shorter than those for training

    states = [simulate(scenario(engine=engine, **tables), tmp_path / name) for name, engine in engines.items()]

    assert states[0].model_digest == states[1].model_digest


@pytest.mark.parametrize("mode", ["finetune", "fedper"])
def test_only_shared_parameters_have_variates(tmp_path, mode):
    simulate(scenario(personalisation={"method": mode}), tmp_path / "run")

    assert control_of(tmp_path / "run").size == model_of(tmp_path / "run", ROUNDS).size == {"fedper": 16}.get(mode, 21)
    assert control_of(tmp_path / "run").all()


def test_a_new_site_counts_with_a_variate_of_zero():
    values = {"control": np.float32([3.0]), "num_sites": np.float32(2)}  # two sites, whose variates add up to 6
    result = RoundResult(round=2, means={"control": np.float32([1.0])}, num_survivors=2, num_sites=4)

    assert create("scaffold", {}).update_variables(values, result) == {"control": [(6 + 2) / 4], "num_sites": 4}


@pytest.mark.parametrize(
    ("tables", "cause"),
    [
        ({"training": {"optimiser": "adam"}}, "training.optimiser is adam"),
        ({"training": {"max_gradient_norm": 1.0}}, "training.max_gradient_norm"),
        ({"training": {"proximal_mu": 0.1}}, "training.proximal_mu"),
        ({"task": {"name": f"{__name__}:OwnFit"}}, "own fit"),
        ({"task": {"name": f"{__name__}:OwnOptimiser"}}, "own optimiser"),
        ({"round": {"count_late": True}}, "round.count_late"),
        ({"privacy": {"epsilon": 5.0, "mode": "local", "clip": 1}, "training": {"epochs": 1}}, r"\[privacy\]"),
        ({"secagg": {}}, "needs training.max_batches"),
        (MASKED | {"secagg": {"l2_clip": 1.0}}, "secagg.l2_clip"),
        (MASKED | {"secagg": {}, "round": {"work": "equal_time"}}, "equal_time"),
    ],
)
def test_an_unsound_run_is_refused_before_it_starts(tmp_path, tables, cause):
    with pytest.raises(ConfigError, match=f"strategy scaffold .*{cause}"):
        scenario(**tables).with_resolved_paths(tmp_path)


@pytest.mark.parametrize(
    ("privacy", "cause"), [(None, "own fit method"), ({"epsilon": 5.0, "mode": "local"}, "does not cover a strategy")]
)
def test_a_site_refuses_too_if_the_centre_has_not(tmp_path, privacy, cause):
    config = RunConfig.from_dict({"task": {"name": "digits"}} | ({"privacy": privacy} if privacy else {}))
    terms = {"run": "r", "terms": to_dict(terms_of(config))} if privacy else None
    operation = Train(variables=[{"name": "control"}], method="scaffold")
    arrays = loop.initial_arrays(OwnFit(), 0) | {"__strategy__/control": np.zeros((), np.float32)}
    worker = Worker(OwnFit(), config.training, Site("a"), home=tmp_path, policy=OPEN)

    reply = worker.answer(operation.request(round=1, attempt=1, seed=0, privacy=terms), arrays)

    assert cause in reply.failure.reason


def test_the_run_needs_sites_that_keep_state():
    assert RunConfig(task={"name": "digits"}, strategy={"name": "scaffold"}).uses_site_state


def test_a_hook_can_make_a_small_site_repeat_its_data_up_to_max_batches():
    class Counter(TrainingHook):
        repeats_data, calls = True, 0

        def correct_gradients(self, parameters):
            self.calls += 1

        def after_training(self, model, steps):
            self.steps = steps

    task, hook, training = Regression(), Counter(), TrainingConfig(epochs=1, batch_size=4, max_batches=5)
    loop.train(task, loop.initial_arrays(task, 0), Site("two-batches"), training, seed=0, hooks=[hook])

    assert hook.calls == hook.steps == 5
