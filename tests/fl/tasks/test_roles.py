"""Parameter roles, and the tensors that each personalisation method keeps local."""

import dataclasses

import pytest
from torch import nn

from fl.errors import TaskError
from fl.tasks import Site, TrainingConfig, create
from fl.tasks.interface.personalisation import PersonalisationConfig
from fl.tasks.personalisation.site import LOCAL_STATE, initial_arrays, train
from fl.tasks.trainer import loop
from fl.tasks.weights.frozen import local_names
from tests.support.personalised import OwnHead, Shifted

CPU, FEDBN = TrainingConfig(device="cpu"), PersonalisationConfig(method="fedbn")
NORM = ("bn.weight", "bn.bias", "bn.running_mean", "bn.running_var")


@pytest.mark.parametrize(
    ("options", "local"),
    [
        ({"method": "fedbn"}, NORM),
        ({"method": "fedper"}, ("head.weight", "head.bias")),
        ({"method": "fedper", "local_layers": ("bn", "h*.bias")}, (*NORM, "head.bias")),
        ({"method": "ditto"}, ()),
    ],
)
def test_local_tensors_are_in_neither_the_initial_model_nor_an_update(options, local):
    config, site = PersonalisationConfig(**options), Site("site-1")
    arrays = initial_arrays(Shifted(), config, 1)
    update = train(Shifted(), arrays, site, dataclasses.replace(CPU, personalisation=config), seed=1).update
    shared = {"body.weight", "body.bias", *NORM, "head.weight", "head.bias"} - set(local)
    assert local_names(arrays) == local
    assert list(update) == list(arrays)
    assert {name for name, array in update.items() if array.size} == shared
    assert set(site.state.staged.get(LOCAL_STATE, ())) - {"bn.num_batches_tracked"} == set(local)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("digits", {}),
        ("digits", {"network": "mlp"}),
        ("images", {"classes": ["a", "b"]}),
        ("tabular", {"target": "y", "columns": ["x"], "classes": [0, 1]}),
    ],
)
def test_built_in_tasks_have_batch_normalisation_for_fedbn(name, options):
    task = create(name, options | {"normalisation": "batch"})
    assert any(name.endswith("running_var") for name in local_names(initial_arrays(task, FEDBN, 1)))


def test_the_fix_that_the_error_names_for_a_trained_unshared_tensor_works():
    class Unshared(Shifted):
        def is_shared(self, name, tensor):
            return not name.startswith("bn.")

    class Fixed(Unshared):
        def role(self, name, tensor):
            return "shared" if self.is_shared(name, tensor) else "local"

    with pytest.raises(TaskError, match=r"training changed bn\.weight") as raised:
        train(Unshared(), initial_arrays(Unshared(), None, 1), Site("site-1"), CPU, seed=1)
    assert raised.value.hint.endswith('return "shared" if self.is_shared(name, tensor) else "local"')
    train(Fixed(), initial_arrays(Fixed(), None, 1), site := Site("site-1"), CPU, seed=1)
    assert set(NORM) < set(site.state.staged[LOCAL_STATE])


def test_a_site_refuses_a_global_model_that_shares_a_tensor_which_its_task_keeps_local():
    with pytest.raises(TaskError, match=r"keeps head\.weight local, but the run's model shares it"):
        train(OwnHead(), initial_arrays(Shifted(), None, 1), Site("site-1"), CPU, seed=1)


def test_the_centralised_baseline_trains_local_tensors_too():
    ours, shared = (
        loop.centralised(task, CPU, epochs=2, seed=1, site=Site("site-1")) for task in (OwnHead(), Shifted())
    )
    assert ours.metrics == shared.metrics


class Tied(Shifted):
    def model(self):
        model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
        model[1].weight = model[0].weight
        return model


class Misspelt(Shifted):
    def role(self, name, tensor):
        return "private"


class OwnFit(Shifted):
    def fit(self, model, data, training, seed):
        return {}


class FrozenNorm(Shifted):
    def role(self, name, tensor):
        return "frozen" if name.startswith("bn.") else "shared"


@pytest.mark.parametrize(
    ("task", "options", "message"),
    [
        (Tied, {"method": "fedper", "local_layers": ("1",)}, r"1\.weight is local, but .* same tensor as 0\.weight"),
        (Misspelt, {"method": "fedbn"}, r"unknown role for body\.weight"),
        (OwnFit, {"method": "ditto"}, "has its own fit method"),
        (FrozenNorm, {"method": "fedbn"}, "no normalisation layer that the sites share"),
    ],
)
def test_roles_that_cannot_work_are_refused_with_the_initial_model(task, options, message):
    with pytest.raises(TaskError, match=message):
        initial_arrays(task(), PersonalisationConfig(**options), 1)
