"""Dictionary batches with named keys, and Lightning's data modules, train as pairs in plain loaders do."""

import lightning
import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset, default_collate, random_split

import fl
from fl.errors import FLError, TaskError
from fl.tasks import Site
from fl.tasks.data.loading import loaders

X = torch.randn(60, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
PAIRS = list(zip(X, Y, strict=True))
RECORDS = [{"seg": y, "img": x, "label": 1 - y, "file": "a.nii"} for x, y in PAIRS]
KEYS = ("img", "seg")


def linear():
    return nn.Linear(6, 2)


def task_of(train, model=linear, **arguments):
    return fl.Task.from_datasets(model, train, **arguments)


def outcome(task, overrides=None):
    result = fl.simulate(task, rounds=2, overrides={"engine.mode": "sequential", **(overrides or {})})
    return [tensor.tolist() for tensor in result.model().parameters()], result.metrics


@pytest.mark.parametrize(
    "overrides",
    [
        {"evaluation.metrics": ["auroc"], "training.class_weights": "balanced"},
        {"split.kind": "dirichlet", "split.alpha": 5.0},
        {"privacy": {"epsilon": 8.0, "mode": "local"}},
    ],
    ids=lambda overrides: next(iter(overrides)),
)
def test_named_keys_give_the_result_of_pairs(overrides):
    named = task_of(RECORDS, batch_keys=KEYS, independent=True)
    assert outcome(named, overrides) == outcome(task_of(PAIRS, independent=True), overrides)


@pytest.mark.extended
def test_keys_are_selected_after_a_collate_function_in_workers():
    def crops(examples):
        def join(lists):
            return default_collate([crop for crops in lists for crop in crops])

        return DataLoader([[example] * 2 for example in examples], 16, collate_fn=join, num_workers=1)

    assert outcome(task_of(crops(RECORDS), batch_keys=KEYS)) == outcome(task_of(crops(PAIRS)))


def test_evaluate_receives_whole_dictionaries_also_from_pooled_sites():
    task = task_of(DataLoader(RECORDS, 8), batch_keys=KEYS, evaluate=lambda _, data: {"keys": len(next(iter(data)))})
    assert outcome(task)[1]["keys"] == 4
    pooled = loaders.concatenate([loaders.read(task, Site("a"))] * 2)
    assert next(iter(pooled.source)).keys() == RECORDS[0].keys()


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = linear()

    def forward(self, image):
        return self.net(image)

    def training_step(self, batch):
        return functional.cross_entropy(self(batch["img"]), batch["seg"])


def test_lightning_steps_receive_the_named_keys():
    assert outcome(task_of(RECORDS, Module, batch_keys=KEYS)) == outcome(task_of(PAIRS))


@pytest.mark.parametrize("model", [lambda: nn.Conv3d(1, 2, 1), lambda: nn.BatchNorm3d(1)])
def test_unnamed_keys_are_not_guessed(model):
    volumes = [{"img": torch.full((1, 2, 2, 2), n / 30), "seg": torch.ones(2, 2, 2).long()} for n in range(30)]
    with pytest.raises(FLError, match="the batch is a dictionary") as caught:
        outcome(task_of(volumes, model))
    assert "batch_keys=" in caught.value.hint


@pytest.mark.parametrize(
    ("data", "keys", "message"),
    [(RECORDS, "img", "must list"), (RECORDS, ("img", "mask"), "names 'mask'"), (PAIRS, KEYS, "yields a tuple")],
)
def test_wrong_keys_are_refused(data, keys, message):
    with pytest.raises(FLError, match=message):
        outcome(task_of(data, batch_keys=keys))


class TrainingOnly(lightning.LightningDataModule):
    def prepare_data(self):
        torch.rand(3)
        self.dataset = TensorDataset(X, Y)

    def setup(self, stage):
        if stage == "fit":
            self.parts = random_split(self.dataset, [40, 20])

    def train_dataloader(self):
        return DataLoader(self.parts[0], 8, shuffle=True)


class Data(TrainingOnly):
    def val_dataloader(self):
        return DataLoader(self.parts[1], 8)


class WithDataModule(fl.Task):
    def model(self):
        return linear()

    def train_data(self, site):
        return Data()

    evaluation_data = train_data


def test_a_data_module_gives_the_result_of_its_loaders():
    def loader(part):
        return DataLoader(random_split(TensorDataset(X, Y), [40, 20])[part], 8, shuffle=not part)

    expected = outcome(task_of(lambda site: loader(0), evaluation=lambda site: loader(1)))
    assert outcome(task_of(lambda site: Data())) == expected
    assert outcome(WithDataModule()) == expected


@pytest.mark.parametrize("train", [Data(), [Data()], lambda site: Data(), lambda site: TrainingOnly(), TrainingOnly()])
def test_the_parts_of_a_data_module_are_disjoint_and_repeatable(train):
    def rows(part):
        return {x[0].item() for x, _ in loaders.read(task_of(train), Site("site-1"), part)}

    assert len(rows("training")) > len(rows("evaluation")) > 0
    assert rows("training").isdisjoint(rows("evaluation"))


@pytest.mark.parametrize(
    ("members", "message"),
    [
        ({"on_after_batch_transfer": lambda self, batch, index: batch}, "uses on_after_batch_transfer"),
        ({"val_dataloader": lambda self: [DataLoader(PAIRS)] * 2}, "not one DataLoader"),
    ],
)
def test_unsupported_parts_of_a_data_module_are_refused(members, message):
    with pytest.raises(TaskError, match=message):
        task_of(type("Other", (Data,), members)())
