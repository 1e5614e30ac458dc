"""With a run's secret, every generator that custom code draws from has a secret state, and a round still repeats."""

import dataclasses
import random

import numpy as np
import pytest
import torch
from scipy import stats
from torch.utils.data import DataLoader

import fl
from fl import seeding
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Initialise, Train
from fl.system.standalone import fedfleet_generators
from fl.tasks import Site, TrainingConfig
from fl.worker.worker import Worker
from tests.fl.tasks.script.test_trainer import make_site  # noqa: F401  # a fixture

# ruff: noqa: F811

SECRET = bytes(range(32))

PROBE = '''
import random
import numpy as np
import torch

def is_short(words):
    """Whether a Mersenne Twister was seeded with 32 bits, by the recurrence of its authors' init_genrand."""
    words = [int(word) for word in words]
    return words[2] == (1812433253 * (words[1] ^ (words[1] >> 30)) + 2) % 2**32

def probe():
    """Return a number from each library, and how many of their states follow from a 32-bit seed."""
    short = is_short(np.random.get_state()[1]) + is_short(torch.get_rng_state().numpy()[24:].view(np.uint64))
    return torch.tensor([random.random(), np.random.rand(), torch.rand(()).item(), short])

class Probed(torch.utils.data.Dataset):
    def __len__(self):
        return 1
    def __getitem__(self, index):
        return probe()

def usual_recipe(number):
    seed = torch.initial_seed() % 2**32
    np.random.seed(seed)
    random.seed(seed)

def probe_worker():
    return next(iter(torch.utils.data.DataLoader(Probed(), num_workers=1, worker_init_fn=usual_recipe)))[0]
'''
probes = {}
exec(PROBE, probes)


class Noisy(fl.Task):
    """Its update is what ``fit`` draws, in its own process and in a worker of torch."""

    def model(self):
        return torch.nn.Embedding(2, 4)

    def train_data(self, site):
        return [(torch.zeros(1), 0)] * 20

    evaluation_data = train_data

    def fit(self, model, data, training, seed):
        assert 0 <= seed < 2**32
        model.weight.data += torch.stack([probes["probe"](), probes["probe_worker"]()])
        return {"loss": float(seed)}


class Reseeding(Noisy):
    """Passes its seed on, as many loops do, and then a constant."""

    def fit(self, model, data, training, seed):
        for row, own_seed in enumerate((seed + 3, 7)):
            random.seed(own_seed)
            np.random.seed(seed=own_seed)
            torch.manual_seed(own_seed)
            model.weight.data[row] += probes["probe"]()
        return {"loss": 0.0}


class Augmented(torch.utils.data.Dataset):
    def __init__(self):
        self.own = np.random.default_rng(0)

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return torch.cat([probes["probe"](), torch.tensor([self.own.random()])]).float(), 0


class InWorkers(fl.Task):
    """Its gradient is the sum of what its dataset has drawn in the workers of the built-in loop."""

    def model(self):
        return torch.nn.Linear(5, 1, bias=False)

    def train_data(self, site):
        return DataLoader(Augmented(), batch_size=1, num_workers=2)

    def evaluation_data(self, site):
        return []

    def loss(self, model, inputs, targets):
        return model(inputs).sum()


def train(task, secret=SECRET, *, number=2, seed=1, start=0.0, **training):
    site = Site("north", num_rounds=3, _run_secret=secret)
    worker = Worker(task, TrainingConfig(device="cpu", **training), site, policy=OPEN)
    initial = worker.answer(Initialise().request(round=0, attempt=1, seed=1), None).arrays
    model = {name: np.full_like(array, start) for name, array in initial.items()}
    reply = worker.answer(Train().request(round=number, attempt=1, seed=seed), model)
    assert reply.failure is None
    return reply


def test_fit_and_its_loader_workers_draw_from_whole_secret_states():
    public = train(Noisy(), b"")
    seed = seeding.derive(1, "north")
    assert public.arrays["weight"][0, 1] == np.float32(np.random.RandomState(seed % 2**32).rand())
    assert public.arrays["weight"][:, 3].tolist() == [2, 2]

    secret = train(Noisy())
    assert secret.arrays["weight"][:, 3].tolist() == [0, 0]
    assert len(np.unique([secret.arrays["weight"][:, :3], public.arrays["weight"][:, :3]])) == 12
    assert secret.metrics != public.metrics
    assert np.array_equal(train(Noisy()).arrays["weight"], secret.arrays["weight"])
    assert np.array_equal(train(Noisy(), b"").arrays["weight"], public.arrays["weight"])


@pytest.mark.parametrize(
    "change", [{"secret": bytes(32)}, {"number": 3}, {"seed": 2}, {"start": 1e-3}, {"learning_rate": 0.5}], ids=str
)
def test_noise_never_repeats_for_other_work_where_it_would_cancel(change):
    difference = train(Noisy(), **change).arrays["weight"] - train(Noisy()).arrays["weight"]
    assert (np.abs(difference[:, :3]) > 1e-5).all()


def test_passing_on_the_short_seed_gives_a_whole_state_and_a_constant_seed_keeps_its_effect():
    passed_on, constant = train(Reseeding()).arrays["weight"]
    assert passed_on[3] == 0
    of_torch = torch.rand((), generator=torch.Generator().manual_seed(7)).item()
    assert constant.tolist() == pytest.approx([random.Random(7).random(), np.random.RandomState(7).rand(), of_torch, 2])
    assert np.array_equal(train(Reseeding()).arrays["weight"][0], passed_on)


def test_the_workers_of_the_built_in_loop_draw_from_whole_secret_states():
    public, secret, again, other = (train(InWorkers(), key).arrays["weight"][0] for key in (b"", SECRET, SECRET, b"x"))
    assert public[3] != 0
    assert secret[3] == 0
    assert np.array_equal(secret, again)
    assert len(np.unique(np.delete([public, secret, other], 3, axis=1))) == 12


LATE_IMPORT = f"""
import numpy as np
from fedfleet_script import rounds

model = {{"drawn": np.zeros((2, 4))}}
for _ in rounds(model, examples=20):
    exec({PROBE!r})
    model["drawn"] = np.stack([probe().numpy(), probe_worker().numpy()])
"""


def test_a_script_draws_from_whole_secret_states_also_if_it_imports_torch_in_its_loop(make_site):
    site = make_site(LATE_IMPORT)

    def drawn(secret):
        site.worker = dataclasses.replace(site.worker, site=dataclasses.replace(site.worker.site, _run_secret=secret))
        return site.succeed(Train(), {"drawn": np.zeros((2, 4), np.float32)}, number=1).arrays["drawn"]

    in_new_process, public, in_kept_process, other = drawn(SECRET), drawn(b""), drawn(SECRET), drawn(b"x")
    assert public[:, 3].tolist() == [2, 2]
    assert in_new_process[:, 3].tolist() == [0, 0]
    assert np.array_equal(in_new_process[0, 2], in_kept_process[0, 2])
    assert len(np.unique(np.stack([public, in_kept_process, other])[..., :3])) == 18


@pytest.mark.parametrize("create", [random.Random, np.random.RandomState, np.random.default_rng, torch.Generator])
def test_a_filled_generator_is_uniform_and_follows_from_its_key_alone(create):
    def draws(key):
        generator = create()
        fedfleet_generators.fill(generator, key)
        if isinstance(generator, torch.Generator):
            return torch.rand(2000, generator=generator).tolist()
        return [generator.random() for _ in range(2000)]

    assert draws(SECRET) == draws(SECRET) != draws(SECRET[:-1] + b"x")
    assert stats.kstest(draws(SECRET), "uniform").pvalue > 0.001
