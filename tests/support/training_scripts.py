"""Training scripts wrapped in ``fit``, correct and faulty. The file is also sent as a bundle, so it stands alone."""

import copy
import dataclasses
import os
import zlib

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, Subset, TensorDataset

import fl


def examples(name, count=120):
    inputs = torch.randn(count, 6, generator=torch.Generator().manual_seed(zlib.crc32(name.encode())))
    return TensorDataset(inputs, (inputs[:, 0] > 0).long())


def epoch(model, data, optimiser):
    for inputs, targets in DataLoader(data, 32, shuffle=True):
        optimiser.zero_grad()
        loss = functional.cross_entropy(model(inputs.to(model[0].weight.dtype)), targets)
        loss.backward()
        optimiser.step()
    return {"loss": loss.item()}


@dataclasses.dataclass(frozen=True)
class Plain(fl.Task):
    def model(self):
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2))

    def train_data(self, site):
        return examples(site.id)

    def evaluation_data(self, site):
        return examples(f"{site.id} test", 40)


class Script(Plain):
    def fit(self, model, data, training, seed):
        return epoch(model, data, self.optimiser(model.parameters(), training))


class Resuming(Script):
    def fit(self, model, data, training, seed):
        if os.path.exists("last.pth"):
            model.load_state_dict(torch.load("last.pth"))
        metrics = super().fit(model, data, training, seed)
        torch.save(model.state_dict(), "last.pth")
        return metrics


class Finished(Resuming):
    """Finds a finished training, and takes no step."""

    def fit(self, model, data, training, seed):
        if not os.path.exists("last.pth"):
            return super().fit(model, data, training, seed)
        model.load_state_dict(torch.load("last.pth"))
        return {"loss": 0.0}


class OwnModel(Script):
    def fit(self, model, data, training, seed):
        torch.manual_seed(0)
        own = self.model()
        metrics = super().fit(own, data, training, seed)
        model.load_state_dict(own.state_dict())
        return metrics


class BestOfRound(Script):
    def fit(self, model, data, training, seed):
        torch.manual_seed(seed)
        metrics = super().fit(model, data, training, seed)
        torch.save(model.state_dict(), "best.pth")
        super().fit(model, data, training, seed)
        model.load_state_dict(torch.load("best.pth"))
        return metrics


class HalfCopy(Script):
    def fit(self, model, data, training, seed):
        own = copy.deepcopy(model).bfloat16()
        metrics = super().fit(own, data, training, seed)
        model.load_state_dict(own.state_dict())
        return metrics


class TeacherFirst(Script):
    def fit(self, model, data, training, seed):
        super().fit(self.model(), data, training, seed)
        return super().fit(model, data, training, seed)


class NewHead(Script):
    def fit(self, model, data, training, seed):
        model[2].reset_parameters()
        return super().fit(model, data, training, seed)


class ConstantSeed(Script):
    def fit(self, model, data, training, seed):
        torch.manual_seed(42)
        return super().fit(model, data, training, seed)


class SeededByRound(Script):
    """Also keeps a value in site state."""

    def fit(self, model, data, training, seed):
        state = fl.current_site().state
        count = (state.get("rounds") or {"count": np.zeros(1)})["count"] + 1
        state.put("rounds", {"count": count})
        torch.manual_seed(int(count[0]))
        return super().fit(model, data, training, seed)


class Decaying(Script):
    """Keeps its schedule in a file."""

    def fit(self, model, data, training, seed):
        with open("epochs", "a") as file:
            file.write(".")
        rate = training.learning_rate / os.path.getsize("epochs")
        return super().fit(model, data, dataclasses.replace(training, learning_rate=rate), seed)


class Converging(Plain):
    """Reaches the same optimum from any start, and draws nothing."""

    def model(self):
        return nn.Linear(6, 1)

    def loss(self, model, inputs, targets):
        return functional.mse_loss(model(inputs)[:, 0], targets.float())

    def train_data(self, site):
        return DataLoader(examples(site.id), 120)


class HashSplit(Plain):
    """Disjoint within each process, but Python's hash of a string differs between processes."""

    def train_data(self, site):
        return Subset(examples(site.id), [row for row in range(120) if hash(str(row)) % 4])

    def evaluation_data(self, site):
        return Subset(examples(site.id), [row for row in range(120) if not hash(str(row)) % 4])


class UnseededSplit(Plain):
    def train_data(self, site):
        return Subset(examples(site.id), np.random.default_rng().permutation(120)[:80])

    evaluation_data = train_data


class FromPath(Script, site_weight=True):
    def train_data(self, site):
        return site.data_dir / "count.txt"

    def site_weight(self, data):
        return int(data.read_text())

    def fit(self, model, data, training, seed):
        return super().fit(model, examples("path", self.site_weight(data)), training, seed)


@dataclasses.dataclass(frozen=True)
class Scaled(BestOfRound):
    scale: dict[str, tuple[float, ...]] = dataclasses.field(default_factory=dict)

    def survey(self, site):
        return fl.Survey.from_columns({"pressure": np.arange(101.0)})

    def train_data(self, site):
        assert self.scale["pressure"][0] == 50
        return super().train_data(site)


class Exiting(Plain):
    def fit(self, model, data, training, seed):
        os._exit(7)
