"""A label means the same class at every site, or the run is refused."""

import dataclasses
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, WeightedRandomSampler

import fl
from fl.data import data_warnings
from fl.errors import FaultError, RunError
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Train
from fl.tasks import Site
from fl.tasks.data.loading import class_names, loaders
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer.loop import initial_arrays
from fl.worker.worker import Worker
from tests.support.habits import generator_of

ANIMALS = ["cat", "dog", "fox"]
FOUND = {"site-1": ANIMALS, "site-2": ["dog", "fox"], "site-3": ["dog", "fox"]}


def model():
    return nn.Linear(3, 3)


class Folder(Dataset):
    """Numbers its classes as torchvision's ``ImageFolder`` does. The largest input shows the animal."""

    def __init__(self, names, seed="", **attributes):
        self.classes = names
        self.class_to_idx = {name: index for index, name in enumerate(names)}
        self.names = names * 40
        self.inputs = torch.rand(len(self), 3, generator=generator_of(seed))
        for row, name in enumerate(self.names):
            self.inputs[row, ANIMALS.index(name) if name in ANIMALS else 0] += 4
        vars(self).update(attributes)

    def __len__(self):
        return len(self.names)

    def __getitem__(self, index):
        label = self.class_to_idx[self.names[index]]
        return self.inputs[index], getattr(self, "target_transform", int)(label)


def read(site):
    return Folder(FOUND[site.id], site.id)


HELD = {name: read(Site(name)) for name in FOUND}


@pytest.mark.parametrize("train", [read, HELD], ids=["read", "held"])
def test_sites_that_lack_a_class_train_the_right_model_or_are_refused(train):
    with pytest.raises(RunError, match=class_names.UNLISTED):
        fl.simulate(fl.Task.from_datasets(model, train), rounds=1)
    result = fl.simulate(fl.Task.from_datasets(model, train, classes=ANIMALS), rounds=6)
    test = Folder(ANIMALS, "test")
    predicted = [ANIMALS[label] for label in result.model()(test.inputs).argmax(1)]
    assert (predicted, result.metrics["accuracy"], list(result.warnings)) == (test.names, 1, [])


def test_labels_are_renumbered_below_loaders_subsets_and_concatenations():
    parts = Folder(["dog", "fox"]), Folder(["cat", "fox"])
    loader = DataLoader(ConcatDataset([Subset(parts[0], [0, 1]), Subset(parts[1], [0, 1])]), 2)
    task = fl.Task.from_datasets(model, lambda site: loader, lambda site: loader, classes=ANIMALS)
    assert [label for _, label in loaders.read(task, Site("a")).dataset] == [1, 2, 0, 2]
    assert parts[0][0][1] == 0


def test_a_loader_that_cannot_be_rebuilt_is_refused():
    loader = DataLoader(Folder(["dog", "fox"]), 2, sampler=WeightedRandomSampler([1.0] * 80, 80))
    with pytest.raises(FaultError, match=class_names.DIFFERENT):
        loaders.read(fl.Task.from_datasets(model, lambda site: loader, lambda site: loader, classes=ANIMALS), Site("a"))


class Digits(Folder):
    """Has a constant list, as MNIST does."""

    classes = ("0 - zero", "1 - one", "2 - two")

    def __init__(self):
        super().__init__(list(self.classes))
        del self.classes


@pytest.mark.parametrize(
    ("train", "classes"),
    [
        (Folder(ANIMALS), None),
        (Folder(ANIMALS), ["Katze", "Hund", "Fuchs"]),
        ({"a": Folder(ANIMALS), "b": Folder(["cat", "dog"], "b")}, None),
        (lambda site: Digits(), None),
        (lambda site: Digits(), [0, 1, 2]),
    ],
)
def test_a_numbering_that_all_sites_share_is_accepted(train, classes):
    task = fl.Task.from_datasets(model, train, classes=classes)
    labels = {label for _, label in loaders.read(task, Site("a", round=1))}
    assert labels == {0, 1, 2}


@dataclasses.dataclass(frozen=True)
class Animals(fl.Task):
    data: object = None
    classes: tuple[str, ...] = tuple(ANIMALS)

    def model(self):
        return model()

    def train_data(self, site):
        return DataLoader(Subset(self.data, range(40)), 20)

    def evaluation_data(self, site):
        return Subset(self.data, range(40, 80))


@pytest.mark.parametrize(
    ("names", "attributes", "is_refused"),
    [
        (["dog", "fox"], {}, True),
        (["cat", "dog", "patient-ida"], {}, True),
        (ANIMALS, {}, False),
        (["cat", "dog"], {}, False),
        (["dog", "fox"], {"class_to_idx": {"dog": 1, "fox": 2}}, False),
        (["dog", "fox"], {"target_transform": lambda label: label + 1}, False),
    ],
)
def test_a_task_class_with_other_labels_is_refused_without_a_name(names, attributes, is_refused):
    task = Animals(Folder(names, **attributes))
    worker = Worker(task, TrainingConfig(), Site("a", Path()), policy=OPEN)
    reply = worker.answer(Train().request(round=1, attempt=1, seed=1), initial_arrays(task, 0))
    assert class_names.DIFFERENT in reply.failure.reason if is_refused else reply.failure is None
    assert "patient-ida" not in repr(reply)


def test_where_records_are_hidden_only_the_missing_list_is_refused():
    with data_warnings.hiding_records(is_hidden=True):
        assert len(loaders.read(Animals(Folder(["dog", "fox"])), Site("a"))) == 40
        with pytest.raises(FaultError, match=class_names.UNLISTED):
            loaders.read(Animals(Folder(ANIMALS), ()), Site("a"))
