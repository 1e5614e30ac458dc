"""Tasks whose habits could make a loaded process differ from a new one. They print each read and each new model."""

import dataclasses
import functools
import random

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset, random_split

import fl
from fl.data import data_warnings

GENERATOR = torch.Generator().manual_seed(1)
NOISE = np.random.default_rng(1)
TABLES = {}
steps = 0
mode = None


def table(site):
    inputs = torch.from_numpy(np.load(site.data_dir / "x.npy"))
    return TensorDataset(inputs, (inputs[:, 0] > 0).long())


def divided(site, part):
    data_warnings.warn("age has -999", public="age has a code")
    whole = table(site)
    return TensorDataset(*whole[fl.divide(len(whole), site, part, keys=np.arange(len(whole)) + 7)])


@dataclasses.dataclass(frozen=True)
class Plain(fl.Task):
    scale: float = 1.0

    def model(self):
        print("model")
        return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6, momentum=None), nn.Dropout(0.2), nn.Linear(6, 2))

    def train_data(self, site):
        print("training")
        return self.read(site, "training")

    def evaluation_data(self, site):
        print("evaluation")
        return self.read(site, "evaluation")

    def read(self, site, part):
        inputs, targets = divided(site, part).tensors
        return TensorDataset(inputs * self.scale, targets)

    def used_columns(self):
        return ("age",)


class RandomSplit(Plain):
    def read(self, site, part):
        return random_split(table(site), [0.8, 0.2])[part == "evaluation"]


class Resamples(Plain):
    def read(self, site, part):
        examples = list(divided(site, part))
        return random.sample(examples, 16) if part == "training" else examples


class ByRound(Plain):
    def read(self, site, part):
        return list(divided(site, part))[fl.current_site().round :]


class ByState(Plain):
    def train_data(self, site):
        skipped = int((site.state.get("skipped") or {"rows": 0})["rows"])
        site.state.put("skipped", {"rows": skipped + 2})
        return TensorDataset(*super().train_data(site)[skipped:])


class Examples(Dataset):
    def __init__(self, site, part):
        self.site, self.rows = site, divided(site, part)
        self.generator = random.Random(3)
        self.cache = {}
        self.calls = 0

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        inputs, target = self.rows[index]
        return self.change(inputs, index), target


def with_examples(change):
    dataset = type("Changed", (Examples,), {"change": change})
    return type(
        "WithExamples", (Plain,), {"read": lambda self, site, part: dataset(site, part), "__module__": __name__}
    )


def count(self, inputs, index):
    self.calls += 1
    return inputs + self.calls / 100


def count_each(self, inputs, index):
    self.cache[index] = self.cache.get(index, 0) + 1
    return inputs * self.cache[index]


def decode(self, inputs, index):
    if index not in self.cache:
        print("decoded")
        self.cache[index] = inputs * 2
    return self.cache[index]


HoldsSite = with_examples(lambda self, inputs, index: inputs * self.site.round)
Augments = with_examples(lambda self, inputs, index: inputs + self.generator.random() + torch.rand(4))
InPlace = with_examples(lambda self, inputs, index: inputs.mul_(1.1))
Counts, CountsEach, Decodes = map(with_examples, (count, count_each, decode))


class StoresSize(Plain):
    def read(self, site, part):
        data = divided(site, part)
        self.size = len(data)
        return data

    def loss(self, model, inputs, targets):
        return super().loss(model, inputs, targets) / self.size


@functools.cache
def both_parts(site):
    return {part: divided(site, part) for part in ("training", "evaluation")}


class OwnCache(Plain):
    def read(self, site, part):
        return TABLES.setdefault(part, both_parts(site)[part])


class LateImport(RandomSplit):
    def read(self, site, part):
        import seeding_script  # noqa: F401

        return super().read(site, part)


class LateImportInLoss(Plain):
    def loss(self, model, inputs, targets):
        import seeding_script  # noqa: F401

        return super().loss(model, inputs, targets)


class OwnFit(Plain):
    def read(self, site, part):
        return DataLoader(divided(site, part), 8, shuffle=True, drop_last=True, generator=GENERATOR)

    def fit(self, model, data, training, seed):
        optimiser = torch.optim.SGD(model.parameters(), 0.1)
        for inputs, targets in data:
            nn.functional.cross_entropy(model(inputs), targets).backward()
            optimiser.step()
        return {"loss": 0.0}


class PersistentWorkers(OwnFit):
    def read(self, site, part):
        workers = {"num_workers": 1, "persistent_workers": True} if part == "training" else {}
        return DataLoader(Augments().read(site, part), 8, drop_last=True, **workers)


class FitReads(OwnFit):
    def fit(self, model, data, training, seed):
        return super().fit(model, self.train_data(fl.current_site()), training, seed)


class ChangesModel(OwnFit):
    def fit(self, model, data, training, seed):
        model[0].register_forward_hook(lambda layer, inputs, outputs: outputs * 2)
        metrics = super().fit(model, data, training, seed)
        model[2].p += 0.2
        model[3].requires_grad_(False)
        return metrics


class HooksTensor(OwnFit):
    def fit(self, model, data, training, seed):
        model[0].weight.register_hook(lambda gradient: gradient / 2)
        return super().fit(model, data, training, seed)


class Frozen(Plain):
    def model(self):
        model = super().model()
        model[0].requires_grad_(False)
        model.register_forward_hook(lambda layer, inputs, outputs: outputs + model[3].bias)
        return model


class WithTrainer(OwnFit, lightning=False):
    def model(self):
        import lightning

        class Module(lightning.LightningModule):
            def forward(self, inputs):
                return self.layers(inputs)

            def training_step(self, batch):
                return nn.functional.cross_entropy(self(batch[0]), batch[1])

            def configure_optimizers(self):
                return torch.optim.Adam(self.parameters())

        module = Module()
        module.layers = super().model()
        return module

    def fit(self, model, data, training, seed):
        import lightning

        lightning.Trainer(max_epochs=2, barebones=True).fit(model, data)
        return {"loss": 0.0}


class ModelByRound(Plain):
    def model(self):
        model = super().model()
        model[2].p = fl.current_site().round / 10
        return model


def backend(graph, inputs):
    print("compiled")
    return graph


class Compiled(Plain):
    def model(self):
        return torch.compile(nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 2)), backend=backend)


class CompiledInPlace(Plain):
    def model(self):
        class Network(nn.Linear):
            def forward(self, inputs):
                return super().forward(inputs).tanh()

        model = Network(4, 2)
        model.compile(backend=backend)
        return model


class CompiledInFit(OwnFit):
    def fit(self, model, data, training, seed):
        model[1].momentum = 0.1
        return super().fit(torch.compile(model, backend=backend), data, training, seed)


class GlobalCounter(Plain):
    def loss(self, model, inputs, targets):
        global steps
        steps += 1
        return super().loss(model, inputs, targets) / steps


class GlobalGenerator(Plain):
    def loss(self, model, inputs, targets):
        return super().loss(model, inputs + NOISE.random(), targets)


class Attribute(OwnFit):
    def fit(self, model, data, training, seed):
        self.previous = model[0].weight.detach().clone()
        return super().fit(model, data, training, seed)


class NamedByRecord(OwnFit):
    def fit(self, model, data, training, seed):
        vars(self)["Jane Doe"] = seed
        return super().fit(model, data, training, seed)


class CachesByRound(ByRound):
    read = functools.cache(ByRound.read)


class WritesCache(Plain):
    def read(self, site, part):
        (site.data_dir / "cache").write_text(part)
        return super().read(site, part)


class Settings:
    augments = False


class Transformed(Dataset):
    def __init__(self, examples, transforms=None):
        self.examples = examples
        self.transforms = transforms

    def __len__(self):
        return len(self.examples)

    def __getitem__(self, index):
        inputs, target = self.examples[index]
        for transform in self.transforms or ():
            inputs = transform(inputs)
        return inputs, target


class GlobalFlag(Plain):
    def read(self, site, part):
        Settings.augments = part == "training"
        return Transformed(divided(site, part), [lambda inputs: inputs + Settings.augments])


class OwnFlag(Plain):
    def __init__(self, **options):
        self.augments = True

    def read(self, site, part):
        self.augments = part == "training"
        return Transformed(divided(site, part), [lambda inputs: inputs + self.augments])


class GlobalCache(Plain):
    def whole(self, site):
        if "whole" not in TABLES:
            TABLES["whole"] = Transformed(table(site))
        return TABLES["whole"]

    def read(self, site, part):
        whole = self.whole(site)
        return torch.utils.data.Subset(whole, range(20, len(whole)) if part == "training" else range(20))


class SharedDataset(GlobalCache):
    def read(self, site, part):
        self.whole(site).transforms = [torch.neg] if part == "training" else None
        return super().read(site, part)


class ScalesCache(GlobalCache):
    def read(self, site, part):
        self.whole(site).examples.tensors[0].div_(2)
        return super().read(site, part)


class SplitsWithGlobal(Plain):
    def read(self, site, part):
        return random_split(table(site), [0.8, 0.2], generator=GENERATOR)[part == "evaluation"]


class Shifted(Plain):
    """Adds 1 to the training inputs. Each subclass does the same through state that the readers share."""

    def read(self, site, part):
        self.choose(part)
        return Transformed(divided(site, part), [lambda inputs: inputs + self.shift(part)])

    def choose(self, part):
        pass

    def shift(self, part):
        return part == "training"


class TrainingSetsFlag(Shifted):
    def choose(self, part):
        if part == "training":
            Settings.augments = True

    def shift(self, part):
        return Settings.augments


class EvaluationSetsMode(Shifted):
    def choose(self, part):
        global mode
        if part == "evaluation":
            mode = "plain"

    def shift(self, part):
        return mode is None


class TrainingSetsAttribute(Shifted):
    augments = False

    def choose(self, part):
        if part == "training":
            self.augments = True

    def shift(self, part):
        return self.augments


class EvaluationSetsAttribute(TrainingSetsAttribute):
    augments = True

    def choose(self, part):
        if part == "evaluation":
            self.augments = False


class SplitsOwnDataset(Plain):
    def whole(self, site):
        return Transformed(table(site))

    def read(self, site, part):
        whole = self.whole(site)
        whole.transforms = [torch.neg] if part == "training" else None
        return random_split(whole, [0.8, 0.2])[part == "evaluation"]


class SplitsSharedDataset(SplitsOwnDataset):
    whole = functools.cache(SplitsOwnDataset.whole)


class ShufflesOwnArray(Plain):
    def order(self):
        return np.arange(60)

    def read(self, site, part):
        order = self.order()
        for pool in self.pools(order):
            np.random.default_rng(5).shuffle(pool)
        return TensorDataset(*table(site)[order[:30] if part == "training" else order[45:]])

    def pools(self, order):
        return order[:40], order[40:]


class ShufflesSharedArray(ShufflesOwnArray):
    order = functools.cache(ShufflesOwnArray.order)


class ShufflesAcrossSets(ShufflesSharedArray):
    def pools(self, order):
        return (order,)
