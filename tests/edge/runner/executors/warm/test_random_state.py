"""Forked tasks draw random numbers as tasks do under Flower, which imports the app in a new process for each."""

import random

import numpy as np
import pytest
import torch

from tests.support.probe_apps import app_of
from tests.support.runner import sites

IMPORTS = "import os, random, time, numpy\nIMPORTED_BY = os.getpid()\n"
DRAW = """
@app.train()
def train(message, context):
    {late}
    library = __import__("tor" + "ch")  # an app that names it has its compiler preloaded, which takes seconds
    drawn = [random.random(), float(numpy.random.random()), library.rand(1, dtype=library.float64).item()]
    return reply(message, drawn=drawn, is_warm=IMPORTED_BY != os.getpid())
"""
TORCH = '__import__("tor" + "ch")'
SEED_ALL = f"random.seed(SEED); numpy.random.seed(SEED); {TORCH}.manual_seed(SEED)"
FROM_SEED_1 = [
    random.Random(1).random(),
    np.random.RandomState(1).random(),
    torch.rand(1, dtype=torch.float64, generator=torch.Generator().manual_seed(1)).item(),
]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with sites(tmp_path_factory.mktemp("site")) as make:
        yield make(preload=("torch",))


def draws(site, at_import="", late="", **modules):
    """The numbers of three tasks, by generator."""
    app = app_of(IMPORTS + at_import + DRAW.format(late=late), **modules)
    replies = [site.ask(app) for _ in range(3)]
    assert [reply.error for reply in replies if reply.has_error()] == []
    assert all(reply.content["answer"]["is_warm"] for reply in replies)
    return [set(values) for values in zip(*(reply.content["answer"]["drawn"] for reply in replies), strict=True)]


@pytest.mark.parametrize(
    "at_import",
    [
        "",
        f"random.gauss(); numpy.random.randn(3); {TORCH}.nn.Linear(3, 3)",
        f"SEED = int(time.time()); {SEED_ALL}",
        f"SEED = int.from_bytes(os.urandom(4)); {SEED_ALL}",
    ],
    ids=["no seed", "draws", "seed from the clock", "seed from the system"],
)
def test_each_task_draws_new_numbers(site, at_import):
    assert [len(values) for values in draws(site, at_import)] == [3, 3, 3]


def test_a_constant_seed_at_import_repeats_its_numbers(site):
    assert draws(site, f"SEED = 1; {SEED_ALL}") == [{value} for value in FROM_SEED_1]


def test_seeding_one_generator_leaves_the_others_fresh(site):
    python, numpy, of_torch = draws(site, "numpy.random.seed(1)")
    assert (len(python), numpy, len(of_torch)) == (3, {FROM_SEED_1[1]}, 3)


def test_a_seed_in_a_module_that_the_task_imports_applies_in_every_task(site):
    module = f"import random, numpy; SEED = 1; {SEED_ALL}"
    assert draws(site, late="import seeding", seeding=module) == [{value} for value in FROM_SEED_1]


def test_a_generator_in_a_module_that_the_task_imports_does_not_repeat(site):
    module = "import random; GENERATOR = random.Random()"
    python, _, _ = draws(site, late="from holding import GENERATOR as random", holding=module)
    assert len(python) == 3
