"""If both readers draw from one generator, a sample changes in each round, but a split never does."""

import pytest
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

import fl
from fl.data import data_warnings
from fl.tasks import Site
from fl.tasks.data.loading import loaders, training_set
from fl.tasks.data.loading.training_set import FIXED_SAMPLE, RESAMPLED
from fl.tasks.interface import loaded_parts
from fl.tasks.keep_loaded.run import LoadedRun

X = torch.randn(1000, 6, generator=torch.Generator().manual_seed(0))
IDS = torch.arange(1000)


class Lazy(TensorDataset):
    pass


class Augmented(TensorDataset):
    def __getitem__(self, place):
        inputs, identifier = super().__getitem__(place)
        return inputs + torch.randn(6), identifier


class Files:
    def __init__(self, rows):
        self.files = [f"{row}.png" for row in rows]

    def __len__(self):
        return len(self.files)

    def __getitem__(self, place):
        row = int(self.files[place].removesuffix(".png"))
        return X[row] + torch.randn(6), row


def standardised(rows):
    return X[rows] - X[rows].mean(0), rows


FORMS = {
    "tensors": (lambda rows: (X[rows], rows),) * 2,
    "subsets": (lambda rows: Subset(Augmented(X, IDS), rows), lambda rows: Subset(Lazy(X, IDS), rows)),
    "lazy": (Files, Files),
    "standardised": (standardised, standardised),
    "clamped": (lambda rows: (X[rows].clamp(-0.1, 0.1) + X[rows], rows), lambda rows: (X[rows], rows)),
    "cropped": (lambda rows: (X[rows, :4], rows), lambda rows: (X[rows], rows)),
}
DRAWS = {
    "split": (lambda: torch.randperm(1000)[:800], lambda: torch.randperm(1000)[800:]),
    "shuffles": (lambda: torch.randperm(800), lambda: 800 + torch.randperm(200)),
    "three sets": (lambda: torch.randperm(1000)[:600], lambda: torch.randperm(1000)[800:]),
    "split and sample": (lambda: torch.randperm(1000)[torch.randperm(800)[:200]], lambda: torch.randperm(1000)[800:]),
    "sample and shuffle": (lambda: torch.randperm(800)[:200], lambda: 800 + torch.randperm(200)),
    "two samples": (lambda: torch.randperm(800)[:200], lambda: 800 + torch.randperm(200)[:50]),
}


def expected_warning(draws, form):
    if draws in ("split", "shuffles", "three sets"):
        return None
    is_provable = form == "subsets" or (draws == "sample and shuffle" and form in ("tensors", "clamped", "cropped"))
    return RESAMPLED if is_provable and draws != "split and sample" else FIXED_SAMPLE


def identifiers(data):
    return frozenset(int(data[place][1]) for place in range(len(data)))


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("draws", DRAWS)
def test_a_sample_is_drawn_again_where_the_sets_stay_disjoint_and_otherwise_gives_a_warning(draws, form):
    def reader(part):
        return lambda site: FORMS[form][part](DRAWS[draws][part]())

    def rounds(secret=0):
        sites = (Site("a", round=number, secret=secret) for number in (1, 2, 3))
        return [identifiers(training_set.read(task, site, site.round)) for site in sites]

    task = fl.Task.from_datasets(nn.Identity, reader(0), reader(1))
    with data_warnings.collect() as found:
        trained = rounds()
    expected = expected_warning(draws, form)
    assert [warning.public for warning in found] == ([expected] if expected else [])
    assert len(set(trained)) == (3 if expected == RESAMPLED else 1)
    assert all(map(identifiers(loaders.read(task, Site("a"), "evaluation")).isdisjoint, trained))
    assert len(set(rounds(secret=5))) == 1
    with loaded_parts.using(LoadedRun("run", task, may_stay=True)), data_warnings.collect():
        assert rounds() == trained
