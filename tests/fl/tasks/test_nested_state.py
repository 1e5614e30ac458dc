"""Site state takes the state dictionaries of optimisers and schedulers."""

import collections
import math
import random

import numpy as np
import pytest
import torch
from torch import nn

import fl
from fl.errors import TaskError

INPUTS = torch.linspace(-1, 1, 24).reshape(12, 2)
TARGETS = (INPUTS.sum(1) > 0).long()


def prepared(model):
    optimiser = torch.optim.AdamW(model.parameters(), 0.1)
    return optimiser, torch.optim.lr_scheduler.MultiStepLR(optimiser, [2], 0.3)


def step(model, optimiser, scheduler):
    optimiser.zero_grad()
    nn.functional.cross_entropy(model(INPUTS), TARGETS).backward()
    optimiser.step()
    scheduler.step()


class Resuming(fl.Task):
    def model(self):
        model = nn.Linear(2, 2, bias=False)
        nn.init.eye_(model.weight)
        return model

    def train_data(self, site):
        return INPUTS, TARGETS

    def evaluation_data(self, site):
        return INPUTS * 3, TARGETS

    def fit(self, model, data, training, seed):
        state = fl.current_site().state
        kept = dict(zip(("optimiser", "scheduler"), prepared(model), strict=True))
        for name, holder in kept.items():
            if saved := state.get(name):
                holder.load_state_dict(saved)
        step(model, **kept)
        for name, holder in kept.items():
            state.put(name, holder.state_dict())
        return {"loss": 1.0}


def test_rounds_with_stored_state_dictionaries_equal_one_uninterrupted_training(tmp_path):
    result = fl.simulate(Resuming(), tmp_path, sites=2, rounds=4, overrides={"run.site_state": True})
    model = Resuming().model()
    holders = prepared(model)
    for _ in range(4):
        step(model, *holders)
    torch.testing.assert_close(result.model().weight, model.weight)


def after_a_round(value, **options):
    state = fl.SiteState()
    state.put("value", value, **options)
    return fl.SiteState(state.next_values()).get("value")


def test_a_nested_value_returns_with_its_types():
    value = {
        0: {"half": torch.tensor([1.5, 3e38], dtype=torch.bfloat16), "array": np.arange(3, dtype=np.int8)},
        "0": [None, "max", math.inf, 2**100, (True, np.float32(0.1)), collections.Counter({3: 1}), {}],
        ("a", 1): random.Random(1).getstate(),
    }
    assert repr(after_a_round(value)) == repr(value)


def test_a_flat_value_returns_as_arrays_unless_it_keeps_its_types():
    value = nn.BatchNorm1d(2).state_dict()
    assert all(isinstance(array, np.ndarray) for array in after_a_round(value).values())
    torch.testing.assert_close(after_a_round(value, keep_types=True), value)


def test_a_value_that_contains_itself_is_refused():
    value = {}
    value["inner"] = value
    with pytest.raises(TaskError, match="contains itself"):
        after_a_round(value)
