"""A snapshot notices and undoes a draw from each kind of random generator."""

import random

import numpy as np
import pytest
import torch

from fl.tasks.user_code.snapshots.walk import Snapshot

GENERATORS = {
    "Python": lambda: random.Random(0),
    "torch": torch.Generator,
    "RandomState": lambda: np.random.RandomState(0),
    "PCG64": lambda: np.random.default_rng(0),
    "MT19937": lambda: np.random.Generator(np.random.MT19937(0)),
    "Philox": lambda: np.random.Generator(np.random.Philox(0)),
}


def draw(generator):
    return torch.rand(1, generator=generator).item() if isinstance(generator, torch.Generator) else generator.random()


@pytest.mark.parametrize("kind", GENERATORS)
def test_a_draw_is_noticed_and_undone(kind):
    generator = GENERATORS[kind]()
    snapshot = Snapshot([random.SystemRandom(), generator], "noise", copies_bytes=0)
    first = draw(generator)
    assert snapshot.changed() == "noise"
    snapshot.restore()
    assert snapshot.changed() is None
    assert draw(generator) == first
