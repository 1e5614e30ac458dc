"""A run ends if it trains nothing or cannot evaluate, but not if it only resembles such a run."""

import copy
import dataclasses
import os

import numpy as np
import pytest
import torch
from torch import nn

import fl
from fl.errors import RunError
from fl.metrics.pooled import FEW_SITES
from tests.simulations.test_script import final_model, simulate
from tests.support import training_scripts as scripts
from tests.support.errors import raises_error
from tests.support.script_projects import SCRIPT, script

MASKS = pytest.mark.parametrize("masks", [{}, {"secagg": {}}], ids=["plain", "masked"])


def run(task, directory, rounds=3, sites=3, **overrides):
    fl.simulate(task, directory, sites=sites, rounds=rounds, overrides={"engine.mode": "sequential", **overrides})
    return fl.load_state(directory)


class TrainsCopy(scripts.Script):
    def fit(self, model, data, training, seed):
        return super().fit(copy.deepcopy(model), data, training, seed)


class OnlyBuffers(TrainsCopy):
    def model(self):
        return nn.Sequential(nn.Linear(6, 2), nn.BatchNorm1d(2))

    def fit(self, model, data, training, seed):
        model(data[:][0])
        return super().fit(model, data, training, seed)


class OtherOptimiser(scripts.Plain):
    def optimiser(self, parameters, training):
        return torch.optim.SGD(nn.Linear(6, 2).parameters())


class Finishes(scripts.Script):
    def fit(self, model, data, training, seed):
        return super().fit(model, data, training, seed) if fl.current_site().round == 1 else {"loss": 0.0}


@dataclasses.dataclass(frozen=True)
class Scheduled(scripts.Script):
    zero_rounds: tuple[int, ...] = ()

    def fit(self, model, data, training, seed):
        rate = 0.0 if fl.current_site().round in self.zero_rounds else 0.1
        return scripts.epoch(model, data, torch.optim.SGD(model.parameters(), rate))


@MASKS
@pytest.mark.parametrize(
    ("task", "committed"),
    [(TrainsCopy(), 0), (OnlyBuffers(), 0), (OtherOptimiser(), 0), (Finishes(), 1), (Scheduled((1, 2, 3)), 2)],
    ids=lambda value: type(value).__name__,
)
def test_a_run_that_trains_nothing_fails_as_soon_as_that_is_certain(tmp_path, task, committed, masks):
    with raises_error(RunError, "trains_nothing"):
        run(task, tmp_path, **masks)
    state = fl.load_state(tmp_path)
    assert (state.status, state.committed_rounds) == ("failed", committed)


class Separable(scripts.Plain):
    """The hinge loss has no gradient after round 1."""

    def model(self):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_data(self, site):
        return torch.full((8, 1), 30.0 + site.partition_id), torch.ones(8, 1)

    def evaluation_data(self, site):
        return torch.full((4, 1), 40.0), torch.ones(4, 1)

    def loss(self, model, x, y):
        return (1 - y * model(x)).clamp(min=0).mean()


class SeparableByHand(Separable):
    def fit(self, model, data, training, seed):
        self.loss(model, *data).backward()
        model.weight.data -= 0.1 * model.weight.grad
        return {}


class Cancelling(Separable):
    """From round 2 on, the sites' updates add up to zero."""

    def fit(self, model, data, training, seed):
        model.weight.data.fill_(fl.current_site().partition_id)
        return {}


class OneIdle(scripts.Script):
    def fit(self, model, data, training, seed):
        return {} if fl.current_site().partition_id == 0 else super().fit(model, data, training, seed)


@MASKS
@pytest.mark.parametrize(
    "task",
    [Scheduled((1,)), Scheduled((3,)), Separable(), SeparableByHand(), Cancelling(), OneIdle()],
    ids=lambda value: type(value).__name__,
)
def test_a_rate_of_zero_convergence_and_a_single_idle_site_are_no_fault(tmp_path, task, masks):
    state = run(task, tmp_path, **masks)
    has_two_losses = masks and isinstance(task, OneIdle)
    expected = [f"the training loss is left out of some rounds: {FEW_SITES}"] if has_two_losses else []
    assert (state.committed_rounds, state.warnings) == (3, expected)
    if type(task) in (Separable, SeparableByHand):
        assert state.round(1).committed.model_digest == state.model_digest


def test_a_private_run_is_not_refused_because_of_its_updates(tmp_path):
    privacy = {"epsilon": 8.0, "protects": "site"}
    assert run(TrainsCopy(), tmp_path, privacy=privacy, secagg={}).committed_rounds == 3


@MASKS
def test_a_script_that_replaces_its_model_fails(tmp_path, masks):
    with raises_error(RunError, "trains_nothing"):
        simulate(tmp_path, script(inside="model = dict(model)"), **masks)
    assert fl.load_state(tmp_path / "journal").committed_rounds == 1


def test_a_script_that_has_converged_exactly_completes(tmp_path):
    slopes = simulate(tmp_path, script(inside="model['slopes'] = np.array([1.0, -2.0, 0.5])"))
    np.testing.assert_array_equal(slopes, [1, -2, 0.5])


TORCH_SCRIPT = """\
import copy, torch
from fedfleet_script import rounds
net = torch.nn.ParameterDict({"slopes": torch.ones(3)})
for epoch in rounds(net, examples=5):
    net.zero_grad()
    net["slopes"].square().sum().backward()
    torch.optim.SGD(net.parameters(), RATE).step()
"""


@pytest.mark.extended
def test_a_script_of_torch_may_warm_up_from_zero_but_not_replace_its_model(tmp_path):
    simulate(tmp_path, TORCH_SCRIPT.replace("RATE", "0.1 * epoch"))
    np.testing.assert_allclose(final_model(tmp_path / "journal"), [0.8 * 0.6] * 3, rtol=1e-6)
    with raises_error(RunError, "trains_nothing"):
        simulate(tmp_path, TORCH_SCRIPT.replace("RATE", "0.1") + "    net = copy.deepcopy(net)\n", name="replaced")


# ---- evaluations ----


class Breaks(scripts.Plain):
    def evaluation_data(self, site):
        if site.id in os.environ.get("BROKEN_SITES", ""):
            raise ValueError("no test file")
        return super().evaluation_data(site)


@MASKS
@pytest.mark.parametrize("rounds", [1, 5])
def test_a_run_stops_at_the_first_evaluation_that_no_site_can_compute(tmp_path, monkeypatch, masks, rounds):
    monkeypatch.setenv("BROKEN_SITES", "site-1 site-2 site-3")
    with raises_error(RunError, "not_evaluated") as caught:
        run(Breaks(), tmp_path, rounds, **{"evaluation.best_by": "loss"}, **masks)
    assert "no test file" in caught.value.message
    assert fl.load_state(tmp_path).committed_rounds == min(rounds, 2 if masks else 1)


@MASKS
@pytest.mark.extended
def test_such_a_run_resumes_once_the_sites_can_evaluate(tmp_path, monkeypatch, masks):
    monkeypatch.setenv("BROKEN_SITES", "site-1 site-2 site-3")
    with raises_error(RunError, "not_evaluated"):
        run(Breaks(), tmp_path / "resumed", **masks)
    monkeypatch.delenv("BROKEN_SITES")
    resumed = run(Breaks(), tmp_path / "resumed", **masks)
    whole = run(Breaks(), tmp_path / "whole", **masks)
    assert resumed.round(3).evaluated["sites"].metrics == pytest.approx(whole.round(3).evaluated["sites"].metrics)


@pytest.mark.parametrize(("sites", "rows"), [(3, 0), (4, 120)])
def test_a_site_whose_masked_evaluation_fails_still_trains(tmp_path, monkeypatch, sites, rows):
    monkeypatch.setenv("BROKEN_SITES", "site-2")
    state = run(Breaks(), tmp_path, sites=sites, secagg={})
    evaluated = state.round(1).evaluated["sites"]
    assert (len(state.round(2).closed.survivors), evaluated.sites, evaluated.num_examples) == (sites, sites - 1, rows)
    assert evaluated.undefined.get("loss") == (None if rows else FEW_SITES)


@MASKS
def test_a_best_by_that_no_evaluation_has_is_an_error_at_the_first(tmp_path, masks):
    with raises_error(RunError, "lacks_metric", key="evaluation.best_by"):
        run(scripts.Plain(), tmp_path, 9, **{"evaluation.best_by": "mae"}, **masks)
    assert fl.load_state(tmp_path).committed_rounds == (2 if masks else 1)


@MASKS
def test_only_a_run_that_needs_metrics_fails_without_an_evaluation(tmp_path, masks):
    source = SCRIPT.replace(", evaluate=validate", "")
    simulate(tmp_path, source, **masks)
    with raises_error(RunError, "not_evaluated", key="evaluation.best_by"):
        simulate(tmp_path, source, name="best", **{"evaluation.best_by": "loss"}, **masks)
