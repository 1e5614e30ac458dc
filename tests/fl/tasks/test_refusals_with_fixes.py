"""Following the first advice of a refusal gives a working task."""

import copy
import itertools

import pytest
import torch
from torch import nn

import fl
from fl.errors import TaskError
from fl.tasks.trainer import loop

SITE = fl.Site("a")
CPU = fl.TrainingConfig(device="cpu")


class Plain(fl.Task):
    def model(self):
        return nn.Linear(2, 2)

    def train_data(self, site):
        return torch.arange(16.0).reshape(8, 2), torch.arange(8) % 2

    def evaluation_data(self, site):
        return -torch.ones(4, 2), torch.arange(4) % 2


class Averaging(Plain):
    def model(self):
        model = nn.Linear(2, 2)
        model.ema = copy.deepcopy(model).requires_grad_(False)
        return model

    def fit(self, model, data, training, seed):
        model.weight.data += 1
        model.ema.weight.data.lerp_(model.weight.data, 0.5)
        return {"loss": 1.0}


def trained(task):
    return loop.train(task, loop.initial_arrays(task, 1, with_frozen=False), SITE, CPU, seed=1)


def test_the_first_advice_for_an_ema_copy_shares_it():
    class Fixed(Averaging):
        def is_shared(self, name, tensor):
            return True

    with pytest.raises(TaskError) as raised:
        trained(Averaging())
    assert raised.value.hint.split(". ")[0].endswith("def is_shared(self, name, tensor): return True")
    assert trained(Fixed()).update["ema.weight"] == pytest.approx(0.5)


@pytest.mark.parametrize("has_frozen", [False, True])
def test_layers_that_are_numbered_in_each_call_are_named_as_the_cause(has_frozen):
    numbers = itertools.count()

    class Numbering(Plain):
        def model(self):
            layer = nn.Linear(2, 2)
            layer.bias.requires_grad_(not has_frozen)
            return nn.ModuleDict({f"dense_{next(numbers)}": layer})

    with pytest.raises(TaskError, match="different names") as raised:
        trained(Numbering())
    assert "clear_session" in raised.value.hint


def test_a_vector_among_the_metrics_is_named():
    class Vector(Plain, evaluate=True):
        def evaluate(self, model, data):
            return {"map": torch.tensor(0.5), "classes": torch.tensor([41, 42])}

    with pytest.raises(TaskError, match="'classes' is neither") as raised:
        loop.evaluate_at_site(Vector(), loop.initial_arrays(Vector(), 1), SITE, CPU)
    assert "classes" not in raised.value.public  # a name may come from a record
