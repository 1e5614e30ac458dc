"""A script with FSDP2 on two ranks, against FedAvg written by hand without any sharding."""

import itertools
from pathlib import Path

import numpy as np
import pytest
import torch

from fl.protocol.operations import Evaluate, Initialise, Train
from fl.tasks.script.supplied.fedfleet_script import PROBLEMS
from fl.tasks.trainer import rank_processes
from tests.fl.tasks.script.programs import sharded
from tests.fl.tasks.script.test_libraries import LIGHTNING, TORCH_HEAD, TRANSFORMERS
from tests.fl.tasks.script.test_trainer import make_site  # noqa: F401  # a fixture

# ruff: noqa: F811

pytestmark = pytest.mark.extended

SOURCE = Path(sharded.__file__).read_text()


def federated_average(directories, num_rounds):
    sites = []
    for directory in directories:
        model = sharded.build()
        loaders = [
            torch.utils.data.DataLoader(sharded.Texts(directory, rank, 2), sharded.BATCH_SIZE) for rank in (0, 1)
        ]
        batches = zip(*map(itertools.cycle, loaders), strict=True)
        sites.append((model, sharded.optimiser_of(model), batches, len(np.load(directory / "table.npy"))))
    shared = sharded.build().state_dict()
    total = sum(size for *_, size in sites)
    for _ in range(num_rounds):
        for model, optimiser, batches, _ in sites:
            model.load_state_dict(shared)
            for pair in itertools.islice(batches, sharded.STEPS):
                optimiser.zero_grad()
                (sum(sharded.loss_of(model, tokens) for tokens in pair) / 2).backward()
                optimiser.step()
        shared = {name: sum(it.state_dict()[name] * size / total for it, *_, size in sites) for name in shared}
    return shared


def test_sharded_ranks_train_as_one_model_in_kept_and_new_processes(make_site):
    site = make_site(SOURCE, torchrun=True)
    with rank_processes.allowed(2):
        model = site.succeed(Initialise()).arrays
        for number in (1, 2, 3):
            if number == 3:
                site.processes.close()
            site.succeed(Evaluate(), {name: 2 * array for name, array in model.items()}, number=number)
            update = site.succeed(Train(), model, number=number).arrays
            model = {name: model[name] + update[name] for name in model}
        loss = site.succeed(Evaluate(), model, number=4).metrics["loss"]
    expected = federated_average([site.data], 3)
    for name, tensor in expected.items():
        np.testing.assert_allclose(model[name], tensor, atol=1e-6, err_msg=name)
    whole = sharded.build()
    whole.load_state_dict(expected)
    assert loss == pytest.approx(sharded.loss_of(whole, torch.from_numpy(sharded.Texts(site.data, 0, 1).tokens)).item())
    with rank_processes.allowed(1):
        assert PROBLEMS["resized"] in site.ask(Train(), model, number=4).failure.reason


REPLICATED = {
    "transformers": TRANSFORMERS.replace("num_train_epochs=3", 'max_steps=6, ddp_backend="gloo"'),
    "lightning": LIGHTNING.replace("max_epochs=3", "max_steps=6, devices=2"),
}


@pytest.mark.parametrize("library", REPLICATED)
def test_a_trainer_on_two_ranks_continues_in_a_new_process_and_evaluates_each_example_once(make_site, library):
    site = make_site(REPLICATED[library], torchrun=True, arguments="--data {data} --random 0.3")
    with rank_processes.allowed(2):
        model = site.run(1)
        kept = site.succeed(Train(), model, number=2)
        assert site.succeed(Evaluate(), model, number=2).num_examples == 5
        np.testing.assert_equal(dict(site.succeed(Train(), model, number=2, attempt=2).arrays), dict(kept.arrays))


def test_an_engine_of_deepspeed_is_refused_before_round_1(make_site):
    engine = 'engine = type("DeepSpeedEngine", (nn.Module,), {"__module__": "deepspeed.runtime.engine"})()'
    site = make_site(f"{TORCH_HEAD}{engine}\nfor _ in rounds(net, examples=40): pass")
    assert PROBLEMS["sharded"] in site.ask(Initialise()).failure.reason
