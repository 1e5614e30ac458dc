"""Tasks with ordinary PyTorch habits. The file has no other project imports, so that deployed sites can run it."""

import zlib

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset, random_split

import fl

SITES = ("site-1", "site-2", "site-3")


def generator_of(*names):
    return torch.Generator().manual_seed(zlib.crc32(repr(names).encode()))


def rows(*names, count=120):
    inputs = torch.randn(count, 6, generator=generator_of(*names))
    return inputs, (inputs[:, 0] + inputs[:, 1] > 0).long()


def noise(site):
    generator = generator_of(site.id)
    return TensorDataset(torch.randn(100, 300, generator=generator), torch.randint(2, (100,), generator=generator))


class Plain(fl.Task):
    def model(self):
        return nn.Linear(6, 2)

    def train_data(self, site):
        return TensorDataset(*rows(site.id))

    def evaluation_data(self, site):
        return TensorDataset(*rows(site.id, "test"))


class RandomSplit(fl.Task):
    def model(self):
        return nn.Linear(300, 2)

    def train_data(self, site):
        return random_split(noise(site), [80, 20])[0]

    def evaluation_data(self, site):
        return random_split(noise(site), [80, 20])[1]


class Compiling(Plain, lightning=True):
    """Its warm-up reads the run's length."""

    def model(self):
        import lightning

        class Module(lightning.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = nn.Linear(6, 2)

            def setup(self, stage):
                if stage == "fit":
                    self.net = torch.compile(self.net, backend="eager")

            def forward(self, inputs):
                return self.net(inputs)

            def training_step(self, batch):
                return nn.functional.cross_entropy(self(batch[0]), batch[1])

            def configure_optimizers(self):
                sgd = torch.optim.SGD(self.parameters(), 4.0)
                return [sgd], [torch.optim.lr_scheduler.LambdaLR(sgd, lambda epoch: epoch / self.trainer.max_epochs)]

        return Module()


class Draws(Dataset):
    def __init__(self, value=1.0):
        self.value = value
        self.rng = np.random.default_rng(0)

    def __len__(self):
        return 8

    def __getitem__(self, place):
        return torch.full((6,), self.value), self.rng.random()


class Augmented(Plain):
    """The training metric ``drawn`` is the mean of a round's random numbers."""

    def train_data(self, site):
        return Draws(1 + int(site.id[-1]) / 8)

    def loss(self, model, inputs, targets):
        return model(inputs).square().mean()

    def metrics(self, outputs, targets):
        return {"drawn": targets.double().mean()}


class Evaluating(Plain, evaluate=True):
    def evaluate(self, model, data):
        inputs, targets = data.tensors
        found = model(inputs).argmax(1)[targets == 1]
        return {"loss": nn.functional.cross_entropy(model(inputs), targets), "found": (found.sum(), len(found))}
