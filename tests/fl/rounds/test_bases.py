"""Runs whose model has a frozen part."""

import dataclasses

import numpy as np
import pytest

from fl.arrays import ArrayFile
from fl.rounds.checkpoint import model_path
from fl.tasks import load_model, parameters
from fl.tasks.digits import Digits
from tests.support.rounds.working import measuring, serve


@dataclasses.dataclass(frozen=True)
class Head(Digits):
    changed: float = 0.0

    def model(self):
        model = super().model()
        next(model.parameters()).requires_grad_(False).view(-1)[7] += self.changed
        return model


def trained(directory, *, secure=False, damaged="", strategy="fedavg", **run):
    tables = {"run": {"rounds": 2, **run}, "task": {"name": "digits"}, "training": {"max_batches": 2}}
    tables |= {"strategy": {"name": strategy}, "round": {"quorum": 3}}
    config, sites, credentials = measuring(directory, tables, dict.fromkeys("abcde"), secure=secure)
    for name, worker in sites.workers.items():
        sites.workers[name] = dataclasses.replace(worker, task=Head(network="mlp", changed=1e-4 * (name == damaged)))
    return serve(directory / "run", config, sites, credentials), model_path(directory / "run", 2)


def whole(path):
    return parameters.get(load_model(Head(network="mlp"), path))


@pytest.mark.parametrize("strategy", ["fedavg", "fedadam", "flwr.serverapp.strategy:FedAvg"])
def test_less_travels_and_the_model_is_the_same(tmp_path, strategy):
    lean, part = trained(tmp_path / "lean", strategy=strategy)
    full, everything = trained(tmp_path / "full", strategy=strategy, send_frozen=True)
    assert 4 * (full.initialised.parameters - lean.initialised.parameters) == lean.initialised.base_bytes > 0
    assert not full.initialised.base
    for ours, theirs in zip(whole(part).values(), whole(everything).values(), strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=1e-6 * (":" in strategy))  # Flower averages frozen ones


@pytest.mark.parametrize(("damaged", "secure"), [("a", False), ("e", False), ("b", True)])
def test_the_site_with_a_changed_weight_is_left_out_even_if_it_was_asked_first(tmp_path, damaged, secure):
    state, _ = trained(tmp_path, damaged=damaged, secure=secure)
    assert set(state.round(2).closed.survivors) == set("abcde") - {damaged}
    failure = state.round(1).failed[damaged]
    assert failure.code == "other_base"
    assert state.initialised.base[:16] in failure.reason


@pytest.mark.variant
def test_the_masked_sum_is_the_plain_mean(tmp_path):
    plain, masked = (whole(trained(tmp_path / str(secure), secure=secure)[1]) for secure in (False, True))
    for name in plain:
        np.testing.assert_allclose(masked[name], plain[name], atol=1e-4)


@pytest.mark.parametrize("send_frozen", [False, True])
def test_a_run_with_another_seed_goes_on_from_a_model_with_that_model_s_frozen_part(tmp_path, send_frozen):
    _, first = trained(tmp_path / "first", send_frozen=send_frozen)
    _, second = trained(tmp_path / "second", initial_model=str(first), seed=5)
    assert ArrayFile(first).layout == ArrayFile(second).layout
    assert np.array_equal(*(next(iter(whole(path).values())) for path in (first, second)))
