"""Batch normalisation in a frozen backbone."""

import copy
import dataclasses

import numpy as np
import pytest
import torch
from torch import nn

from fl.errors import TaskError
from fl.tasks import Site, TrainingConfig, load_model
from fl.tasks.per_example import sums
from fl.tasks.per_example.preflight import check_task
from fl.tasks.trainer.loop import initial_arrays, train
from tests.support.tasks import Largest

SITE, CPU = Site("ward"), TrainingConfig(device="cpu")


def lean(task):
    return initial_arrays(task, 1, with_frozen=False)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Backbone(Largest):
    """A frozen body with batch normalisation, whose statistics have the given role."""

    statistics: str = "frozen"

    def model(self):
        body = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.ReLU()).requires_grad_(False)
        body[1].running_mean.fill_(0.3)
        return nn.Sequential(body, nn.Linear(8, 3))

    def role(self, name, tensor):
        return self.statistics if "running" in name else super().role(name, tensor)


class BackboneWithFit(Backbone):
    def fit(self, model, data, training, seed):
        copied = copy.deepcopy(model)
        for each in (copied, model):
            each.train()(data[:][0])
        return {"moved": float((copied[0][1].running_mean - 0.3).abs().max())}


def test_a_frozen_backbone_normalises_with_its_stored_statistics():
    task, one_step = Backbone(), dataclasses.replace(CPU, batch_size=10_000, epochs=1)
    inputs, targets = task.train_data(SITE)[:]
    model = load_model(task, lean(task))
    linear, head = model[0][0], model[1]
    nn.functional.cross_entropy(head(((linear(inputs) - 0.3) / (1 + 1e-5) ** 0.5).relu()), targets).backward()
    gradient = torch.cat([head.weight.grad.flatten(), head.bias.grad]).numpy()

    update = train(task, lean(task), SITE, one_step, seed=1).update
    assert list(update)[:-1] == ["1.weight", "1.bias"]
    assert np.append(update["1.weight"], update["1.bias"]) == pytest.approx(-CPU.learning_rate * gradient, abs=1e-6)

    check_task(task, {"name": "own:Backbone"}, "record")
    private = sums.sum_gradients(task, lean(task), SITE, CPU, clip=100.0, seed=1)
    assert private.vector * 100 / len(inputs) == pytest.approx(gradient, rel=2e-3, abs=1e-6)
    assert sums.clipped_update(task, lean(task), SITE, CPU, clip=1.0, seed=1).vector.any()


def test_frozen_statistics_survive_a_fit_that_switches_to_training_mode():
    assert train(BackboneWithFit(), lean(BackboneWithFit()), SITE, CPU, seed=1).metrics == {"moved": 0.0}


def test_shared_statistics_of_a_frozen_layer_are_still_updated():
    task = Backbone(statistics="shared")
    assert train(task, lean(task), SITE, CPU, seed=1).update["0.1.running_mean"].any()
    with pytest.raises(TaskError, match="mixes records"):
        check_task(task, {"name": "own:Backbone"}, "record")


def test_a_trained_layer_with_frozen_statistics_is_refused():
    class Trained(Backbone):
        def model(self):
            return super().model().requires_grad_(True)

    with pytest.raises(TaskError, match=r"training changed 0\.1\.running_mean"):
        train(Trained(), lean(Trained()), SITE, CPU, seed=1)
