import importlib
import os
import random
import stat
import subprocess
import sys

import numpy as np
import pytest

from fl.errors import JournalError
from fl.flower.apps import seed
from fl.flower.wire import jitter

pytestmark = pytest.mark.guarantee

A, B = b"a" * 32, b"a" * 31 + b"b"


def draw():
    return random.random(), np.random.random(), np.random.default_rng().random(), np.random.RandomState().random()


def test_the_seed_is_created_once_and_only_its_owner_can_read_it(tmp_path):
    assert seed.load_or_create(tmp_path) == seed.load_or_create(tmp_path)
    assert stat.S_IMODE((tmp_path / "replay/seed").stat().st_mode) == 0o600
    (tmp_path / "other").mkdir()
    assert seed.load_or_create(tmp_path / "other") != seed.load_or_create(tmp_path)


def test_a_lost_or_damaged_seed_is_not_replaced(tmp_path):
    (tmp_path / "replay").mkdir()
    (tmp_path / "replay/calls").touch()
    with pytest.raises(JournalError, match="cannot read the run's seed"):
        seed.load_or_create(tmp_path)
    (tmp_path / "replay/seed").write_bytes(b"short")
    with pytest.raises(JournalError, match="is damaged"):
        seed.load_or_create(tmp_path)


def test_the_whole_seed_determines_every_generator_but_only_within_the_context():
    def run(secret):
        with seed.seeded(secret):
            return draw() + draw()

    assert run(A) == run(A)
    assert len({*run(A), *run(B)}) == 16
    after_first = draw()
    run(A)
    assert not set(after_first) & set(draw())


def test_flowers_jitter_and_the_layers_below_replay_do_not_use_the_apps_random_numbers():
    with seed.seeded(A):
        expected = draw()
    with seed.seeded(A):
        for name in jitter.MODULES:
            importlib.import_module(name).random.uniform(0, 1)
        with seed.unaffected(restore=True):
            draw()
        assert draw() == expected


def test_forks_of_the_app_do_not_get_equal_generators():
    def draw_in_fork():
        reader, writer = os.pipe()
        if (pid := os.fork()) == 0:
            os.write(writer, np.random.default_rng().bytes(16))
            os._exit(0)
        os.close(writer)
        os.waitpid(pid, 0)
        with os.fdopen(reader, "rb") as pipe:
            return pipe.read()

    with seed.seeded(A):
        assert draw_in_fork() != draw_in_fork()


def test_torch_is_seeded_beyond_32_bits_when_the_app_imports_it():
    script = """
import sys
from fl.flower.apps.seed import seeded
with seeded(b"a" * 32):
    assert "torch" not in sys.modules
    import torch
    first, number = torch.rand(3), torch.initial_seed()
with seeded(b"a" * 32):
    assert torch.equal(torch.rand(3), first)
torch.manual_seed(number)
assert not torch.equal(torch.rand(3), first)
"""
    subprocess.run([sys.executable, "-c", script], check=True)
