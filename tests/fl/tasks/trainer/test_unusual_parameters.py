"""Sparse gradients, lazy modules, parameters that a batch skips, and integer buffers."""

import copy

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from fl.data import data_warnings
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Initialise
from fl.tasks import Site, Task, TrainingConfig
from fl.tasks.interface.hooks import ProximalTerm, trainable
from fl.tasks.interface.site import use_site
from fl.tasks.trainer import loop, parameters
from fl.worker.worker import Worker

SITE, TOKENS, LABELS = Site("ulm"), torch.tensor([0, 1, 1, 2, 3, 3]), torch.tensor([0, 1, 1, 0, 1, 0])


def task_of(model, inputs=TOKENS, **methods):
    def data(self, site):
        data_warnings.warn("a row is blank", public="a row is blank")
        return TensorDataset(inputs, LABELS)

    return type("Own", (Task,), {"model": lambda _: model(), "train_data": data, "evaluation_data": data, **methods})()


def update_of(task, **training):
    return loop.train(task, loop.initial_arrays(task, 0), SITE, TrainingConfig(**training), seed=0).update["weight"]


def initialise(task, **options):
    worker = Worker(task, TrainingConfig(), SITE, policy=OPEN)
    return worker.answer(Initialise(**options).request(round=0, attempt=1, seed=1), None)


@pytest.mark.parametrize("optimiser", ["sgd", "adam", "adamw"])
@pytest.mark.parametrize("more", [{"weight_decay": 0.1}, {"max_gradient_norm": 0.1}, {"proximal_mu": 1.0}])
def test_sparse_gradients_train_as_dense_ones_do(optimiser, more):
    tasks = task_of(lambda: nn.Embedding(5, 2, sparse=True)), task_of(lambda: nn.Embedding(5, 2))
    sparse, dense = (update_of(task, batch_size=2, optimiser=optimiser, **more) for task in tasks)
    np.testing.assert_allclose(sparse, dense, atol=1e-6)


def test_sparse_adam_works_with_clipping_and_fedprox():
    task = task_of(lambda: nn.Embedding(5, 2, sparse=True), optimiser=lambda _, it, __: torch.optim.SparseAdam(it))
    update = update_of(task, batch_size=2, max_gradient_norm=0.1, proximal_mu=1.0)
    assert update.any(axis=1).tolist() == [True, True, True, True, False]


def test_fedprox_pulls_back_a_parameter_that_only_an_earlier_batch_used():
    model, term = nn.Linear(1, 1), ProximalTerm(0.5)
    term.before_training(model, TrainingConfig())
    model.weight.sum().backward()
    term.correct_gradients(trainable(model))
    torch.optim.SGD(model.parameters(), lr=2).step()
    model.zero_grad()
    term.correct_gradients(trainable(model))
    assert (model.weight.grad.item(), model.bias.grad) == (pytest.approx(-1), None)


def lazy():
    convolutions = nn.LazyConv1d(6, 2, groups=2), nn.LazyConvTranspose1d(4, 2, groups=2)
    return nn.Sequential(*convolutions, nn.LazyBatchNorm1d(), nn.LazyInstanceNorm1d(), nn.Flatten(), nn.LazyLinear(2))


def test_lazy_modules_take_only_shapes_from_a_site_and_load_without_data():
    first, second = (initialise(task_of(lazy, torch.randn(6, 4, 5))) for _ in range(2))
    np.testing.assert_equal(first.arrays, second.arrays)
    assert not first.warnings
    (expected := lazy())(torch.randn(2, 4, 5))
    assert repr(copy.deepcopy(parameters.load_model(task_of(lazy, None), first.arrays))) == repr(expected)


def test_a_lazy_layer_can_stay_local():
    task = task_of(lazy, torch.randn(6, 4, 5), role=lambda _, name, __: "local" if name[0] == "5" else "shared")
    arrays = initialise(task).arrays
    with use_site(SITE):
        local = parameters.snapshot(parameters.load_model(task, arrays, {}), ["5.weight", "5.bias"])
    np.testing.assert_equal(parameters.load_model(task, arrays, local)[5].weight.detach().numpy(), local["5.weight"])


def test_a_lazy_layer_that_is_never_called_is_named():
    def model():
        (made := nn.Embedding(5, 2)).spare = nn.LazyLinear(2)
        return made

    assert "spare.weight has no shape" in initialise(task_of(model)).failure.reason


def test_extra_state_that_is_not_a_tensor_is_not_sent():
    versioned = type("Versioned", (nn.Embedding,), {"get_extra_state": lambda _: {"version": 1}})
    assert list(initialise(task_of(lambda: versioned(5, 2)), protects="record").arrays) == ["weight"]


def test_a_buffer_that_no_seed_controls_is_shared_or_refused():
    def model(*, persistent):
        order = torch.tensor(np.random.default_rng().permutation(20))
        (made := nn.Embedding(5, 2)).register_buffer("order", order, persistent)
        return made

    reply = initialise(task_of(lambda: model(persistent=True)))
    assert (list(reply.arrays), reply.warnings) == (["weight", "order"], ())
    assert "order is not sent, and differs" in initialise(task_of(lambda: model(persistent=False))).failure.reason


def test_a_site_refuses_to_initialise_a_private_run_whose_gradients_it_cannot_compute():
    def loss(self, model, inputs, targets):
        return checkpoint(torch.square, model(inputs), use_reentrant=False).mean()

    task = task_of(lambda: nn.Embedding(5, 2), loss=loss)
    assert "cannot run on single records" in initialise(task, protects="record").failure.reason
    reply = initialise(task, protects="site")
    assert (reply.failure, reply.warnings) == (None, ())
