"""A trainer that the worker has never seen takes part in runs, and what it does not declare is refused."""

import dataclasses
import re
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import fl
from fl.errors import FLError
from fl.journal.checkpoint import model_path
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Initialise
from fl.protocol.port import Request
from fl.worker.worker import Worker
from simulations import arguments
from simulations.baselines.run import compare_baselines
from tests.fl.tasks.trainer.numpy_task import GradientDescent, Regression, examples, stacked

ROOT = Path(__file__).parents[4]
ROUNDS = 4
RATE = 0.3
SETTINGS = {"training.learning_rate": RATE}


def pooled(sites, part):
    return stacked([pair for site in sites for pair in examples(site, part)])


def pooled_descent(sites):
    """FedAvg with one full-batch step is gradient descent on the pooled rows, which has a closed form."""
    inputs, targets = pooled(sites, "training")
    optimum = np.linalg.lstsq(inputs, targets, rcond=None)[0]
    contraction = np.eye(3) - RATE * inputs.T @ inputs / len(inputs)
    return optimum - np.linalg.matrix_power(contraction, ROUNDS) @ optimum


def test_a_secure_simulation_equals_gradient_descent_on_the_pooled_rows(tmp_path):
    result = fl.simulate(Regression(), tmp_path, sites=3, rounds=ROUNDS, overrides=SETTINGS | {"secagg": {}})
    sites = result.rounds[ROUNDS].sum.survivors
    assert len(sites) == 3
    expected = pooled_descent(sites)
    assert load_file(model_path(tmp_path, ROUNDS))["slopes"] == pytest.approx(expected, abs=1e-4)
    inputs, targets = pooled(sites, "evaluation")
    assert result.metrics["loss"] == pytest.approx(np.mean((inputs @ expected - targets) ** 2), rel=1e-3)
    assert not result.warnings


class TwoArrays(GradientDescent):
    """Moves each array by a constant, and returns them as the task's ``arrangement`` says."""

    def initial_arrays(self, seed, *, with_frozen):
        return {"slopes": np.zeros(3, np.float32), "table": np.zeros((1, 2), np.float32)}

    def train(self, work):
        slopes = np.float32([0.1, 0.2, 0.3])
        table = np.float32([[0.4, 0.5]])
        updates = {
            "reversed": {"table": table, "slopes": slopes},
            "transposed": {"slopes": slopes, "table": table.T},
            "renamed": {"slopes": slopes, "other": table},
        }
        return dataclasses.replace(super().train(work), update=updates[self.task.arrangement])


@dataclasses.dataclass(frozen=True)
class Arranged(Regression):
    _fedfleet_trainer = TwoArrays
    arrangement: str = "reversed"


def test_a_masked_update_is_matched_with_the_model_by_name(tmp_path):
    fl.simulate(Arranged(), tmp_path, sites=3, rounds=1, overrides={"secagg": {}})
    model = load_file(model_path(tmp_path, 1))
    assert model["slopes"] == pytest.approx([0.1, 0.2, 0.3], abs=1e-4)
    assert model["table"].ravel() == pytest.approx([0.4, 0.5], abs=1e-4)


@pytest.mark.parametrize(("arrangement", "words"), [("transposed", "table has shape"), ("renamed", "table is missing")])
def test_an_update_that_does_not_fit_the_model_is_refused(tmp_path, arrangement, words):
    with pytest.raises(FLError, match=words):
        fl.simulate(Arranged(arrangement), tmp_path, sites=3, rounds=1, overrides={"secagg": {}})


def test_a_simulation_continues_with_more_rounds(tmp_path):
    for rounds in (1, ROUNDS):
        fl.simulate(Regression(), tmp_path, sites=2, rounds=rounds, overrides=SETTINGS)
    expected = pooled_descent(["site-1", "site-2"])
    assert load_file(model_path(tmp_path, ROUNDS))["slopes"] == pytest.approx(expected, abs=1e-6)


def test_a_stated_weight_is_refused_instead_of_ignored(tmp_path):
    class Weighted(Regression, site_weight=True):
        def site_weight(self, data):
            return 1

    with pytest.raises(FLError, match="does not support a task's own evaluate or site_weight"):
        fl.simulate(Weighted(), tmp_path, sites=2, rounds=1)


@pytest.mark.extended
def test_the_baselines_use_the_trainer(tmp_path):
    changes = SETTINGS | {"run.rounds": ROUNDS, "population.sites": 2}
    scenario, search_path = arguments.load(Regression(), changes, None)
    result = compare_baselines(scenario, tmp_path, seeds=[1], search_path=search_path)
    inputs, targets = pooled(result.sites, "evaluation")
    expected = np.mean((inputs @ pooled_descent(result.sites) - targets) ** 2)
    for arm in ("federated", "pooled"):
        assert result.arms[arm]["all rows"]["loss"].mean == pytest.approx(expected, rel=1e-5)
    assert not [warning for warning in result.warnings if "population.seed" in warning]


@dataclasses.dataclass(frozen=True)
class WithExtras(Regression):
    """Looks like a classifier to the baselines, and has data at the centre."""

    def model(self):
        from torch import nn

        return nn.Linear(3, 2)

    def train_data(self, site):
        return [(inputs.astype(np.float32), int(target > 0)) for inputs, target in super().train_data(site)]

    def centre_data(self):
        return examples("centre", "evaluation")


@pytest.mark.extended
def test_the_baselines_add_nothing_that_the_trainer_lacks(tmp_path):
    scenario, search_path = arguments.load(WithExtras(), {"run.rounds": 1, "population.sites": 2}, None)
    result = compare_baselines(scenario, tmp_path, seeds=[1], search_path=search_path)
    assert list(result.arms["federated"]["all rows"]) == ["loss"]


@pytest.mark.parametrize(
    "overrides", [{"strategy.name": "fedprox"}, {"round.work": "equal_time"}, {"evaluation.centre_every": 1}]
)
def test_a_feature_that_only_a_round_needs_is_refused_before_the_journal(tmp_path, overrides):
    with pytest.raises(FLError, match="trainer does not support"):
        fl.simulate(WithExtras(), tmp_path, sites=3, rounds=2, overrides=overrides)
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("overrides", "named"),
    [
        ({"training.proximal_mu": 0.1}, "training.proximal_mu"),
        ({"training.class_weights": "balanced"}, "training.class_weights"),
        ({"evaluation.metrics": ["rmse"]}, "evaluation.metrics"),
        ({"evaluation.centre_every": 1}, "training or evaluation at the centre"),
        ({"personalisation.method": "finetune"}, "[personalisation]"),
        ({"privacy.epsilon": 8, "secagg": {}}, "[privacy]"),
        ({"strategy.name": "scaffold"}, "a strategy with variables"),
        ({"engine.mode": "vectorised"}, "vectorised simulation"),
    ],
)
def test_a_simulation_that_needs_an_undeclared_feature_is_refused(tmp_path, overrides, named):
    with pytest.raises(FLError, match=re.escape(f"trainer does not support {named}")):
        fl.simulate(Regression(), tmp_path, sites=3, rounds=1, overrides=overrides)
    assert not model_path(tmp_path, 1).exists()


def test_a_site_refuses_an_undeclared_feature_before_the_first_round():
    worker = Worker(Regression(), fl.TrainingConfig(proximal_mu=0.1), fl.Site("a"), policy=OPEN)
    reply = worker.answer(Request(phase=Initialise.phase, round=0, attempt=1, seed=0), None)
    assert "does not support training.proximal_mu" in reply.failure.reason


WITHOUT_TORCH = """
import sys
import fl
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Evaluate, Initialise, Train
from fl.protocol.port import Request
from fl.worker.worker import Worker
from tests.fl.tasks.trainer.numpy_task import Regression

worker = Worker(Regression(), fl.TrainingConfig(), fl.Site("a"), policy=OPEN)
arrays = worker.answer(Request(phase=Initialise.phase, round=0, attempt=1, seed=0), None).arrays
for operation in (Train, Evaluate):
    print(worker.answer(Request(phase=operation.phase, round=1, attempt=1, seed=0), arrays).num_examples)
print("torch" in sys.modules)
"""


def test_the_worker_does_not_import_torch_for_such_a_trainer():
    output = subprocess.check_output([sys.executable, "-c", WITHOUT_TORCH], cwd=ROOT, text=True)
    assert output.split() == [str(len(examples("a", "training"))), str(len(examples("a", "evaluation"))), "False"]
