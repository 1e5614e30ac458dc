"""Scripts of real libraries. With one site, a run must give the model of the same script run by hand."""

import dataclasses
import subprocess
import sys

import numpy as np
import pytest

from fl.protocol.operations import Evaluate, Initialise, Train
from fl.tasks.script.loaded_script import placed
from fl.tasks.script.trainer import CHANGED_COUNTER
from fl.tasks.trainer import rank_processes
from fl.tasks.trainer.selection import trainer_of
from tests.fl.tasks.script.test_trainer import by_hand, make_site  # noqa: F401  # a fixture
from tests.support import peers
from tests.support.script_projects import federated_average, old_python

# ruff: noqa: F811

pytestmark = pytest.mark.extended

HEAD = """\
import argparse, os
import numpy as np
from fedfleet_script import fit, rounds

parser = argparse.ArgumentParser()
parser.add_argument("--data")
parser.add_argument("--random", type=float, default=0.0)
args = parser.parse_args()
table = np.load(f"{args.data}/table.npy").astype("float32")
x, y = table[:, :3], (table[:, 3] > 0).astype("int64")
"""
TORCH_HEAD = f"""{HEAD}
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

torch.manual_seed(1)
x, y = torch.from_numpy(x), torch.from_numpy(y)
first = nn.Linear(3, 8, bias=False)  # the gradient of a bias would be rounding noise, which Adam magnifies
net = nn.Sequential(first, nn.BatchNorm1d(8, momentum=None), nn.Dropout(args.random), nn.Linear(8, 2))
loader = DataLoader(TensorDataset(x[5:], y[5:]), 8, shuffle=bool(args.random))
held_out = DataLoader(TensorDataset(x[:5], y[:5]), 2)
"""
SAVE_TORCH = 'np.savez("alone", *[t.detach().numpy() for t in net.state_dict().values() if t.is_floating_point()])\n'

TORCH = f"""{TORCH_HEAD}
optimiser = torch.optim.AdamW(net.parameters(), 0.05)
schedules = [torch.optim.lr_scheduler.LambdaLR(optimiser, lambda epoch: 0.8**epoch)]
schedules.append(torch.optim.lr_scheduler.MultiStepLR(optimiser, [2]))
model = torch.compile(nn.DataParallel(net), backend="eager")
validate = lambda: dict(logits=model(x[:5]), labels=y[:5])
for _ in rounds(model, examples=40, keep=[optimiser, *schedules, None], evaluate=validate, alone=3):
    for inputs, labels in loader:
        optimiser.zero_grad()
        nn.functional.cross_entropy(net(inputs), labels).backward()
        optimiser.step()
    for schedule in schedules:
        schedule.step()
{SAVE_TORCH}"""

TRANSFORMERS = f"""{TORCH_HEAD}
from transformers import Trainer, TrainingArguments

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.net = net
    def forward(self, inputs, labels):
        logits = self.net(inputs)
        return dict(loss=nn.functional.cross_entropy(logits, labels), logits=logits)

rows = [dict(inputs=inputs, labels=label) for inputs, label in zip(x, y)]
settings = TrainingArguments(
    "out", num_train_epochs=3, per_device_train_batch_size=8, gradient_accumulation_steps=2, learning_rate=0.05,
    warmup_steps=2, data_seed=4, report_to="none", use_cpu=True,
    train_sampling_strategy="random" if args.random else "sequential",
)
fit(Trainer(Model(), settings, train_dataset=rows[5:], eval_dataset=rows[:5]))
{SAVE_TORCH}"""

LIGHTNING = f"""{TORCH_HEAD}
import lightning

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net
    def training_step(self, batch):
        loss = nn.functional.cross_entropy(self.net(batch[0]), batch[1])
        return loss * (1 + self.current_epoch) * (1 + self.global_step % 3)
    def validation_step(self, batch):
        self.log("val_loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]))
    def configure_optimizers(self):
        optimiser = torch.optim.SGD(self.parameters(), 0.05, momentum=0.9)
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimiser, 0.05, self.trainer.estimated_stepping_batches)
        return [optimiser], [dict(scheduler=schedule, interval="step")]

fit(lightning.Trainer(max_epochs=3, accelerator="cpu", logger=False), Model(), loader, held_out)
{SAVE_TORCH}"""

LIGHTNING_WITH_LIMITS = LIGHTNING.replace(
    "logger=False), Model(), loader, held_out)",
    """logger=False, max_steps=1000), Model(),
    DataLoader(TensorDataset(x, y), 8, sampler=range(5, 45)), DataLoader(TensorDataset(x, y), 2, sampler=range(5)))""",
)

KERAS = f"""{HEAD}
os.environ["KERAS_BACKEND"] = "BACKEND_NAME"
import keras

keras.utils.set_random_seed(1)
layers = keras.layers
net = keras.Sequential(
    [keras.Input((3,)), layers.Dense(8), layers.BatchNormalization(), layers.Dropout(args.random), layers.Dense(2)]
)
optimiser = keras.optimizers.SGD(keras.optimizers.schedules.CosineDecay(0.1, 15), momentum=0.9)
net.compile(optimiser, keras.losses.SparseCategoricalCrossentropy(from_logits=True), metrics=["accuracy"])
fit(net, x[5:], y[5:], 8, epochs=3, shuffle=bool(args.random), validation_data=(x[:5], y[:5]), verbose=0)
np.savez("alone", *net.get_weights())
"""

SOURCES = {
    "torch": TORCH,
    "transformers": TRANSFORMERS,
    "lightning": LIGHTNING,
    "lightning with a sampler and a limit": LIGHTNING_WITH_LIMITS,
    "keras on jax": KERAS.replace("BACKEND_NAME", "jax"),
    "keras on torch": KERAS.replace("BACKEND_NAME", "torch"),
}
on_each_library = pytest.mark.parametrize(
    "library", [pytest.param(name, marks=[pytest.mark.download] if "keras" in name else []) for name in SOURCES]
)


@pytest.fixture
def python(library, monkeypatch):
    interpreter = str(peers.python("keras")) if "keras" in library else sys.executable
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OWN", interpreter)
    return interpreter


@on_each_library
def test_the_schedule_and_the_optimiser_span_the_run(make_site, library, python):
    site = make_site(SOURCES[library], environment="own")
    model = site.run(repeats=True)
    evaluated = site.succeed(Evaluate(), model)
    by_hand(site, python=python)
    with np.load(site.directory / "alone.npz") as alone:
        for (name, array), expected in zip(model.items(), alone.values(), strict=True):
            np.testing.assert_allclose(array, expected, atol=1e-5, err_msg=name)
            assert not name.startswith(("module.", "_orig_mod."))
    assert evaluated.num_examples == 5
    assert 0 < evaluated.metrics["loss"] < 2
    assert len(site.succeed(Initialise(list_buffers=True)).report["buffers"]) == 2


@on_each_library
@pytest.mark.parametrize("secret", [b"", b"secret"], ids=["public", "secret"])
def test_with_dropout_and_shuffling_a_new_process_gives_the_same_bits(make_site, library, python, secret):
    site = make_site(SOURCES[library], environment="own", arguments="--data {data} --random 0.3")
    site.worker = dataclasses.replace(site.worker, site=dataclasses.replace(site.worker.site, _run_secret=secret))
    model = site.run(2, repeats=True)
    kept = site.succeed(Train(), model, number=3)
    site.processes.close()
    new = site.succeed(Train(), model, number=3)
    assert {name: array.tobytes() for name, array in kept.arrays.items()} == {
        name: array.tobytes() for name, array in new.arrays.items()
    }
    assert kept.num_examples == 40


@pytest.mark.parametrize("wrapper", ["nn.DataParallel(first)", "torch.compile(first, backend='eager')"])
def test_a_wrapper_around_a_part_does_not_change_the_model(make_site, wrapper):
    source = TORCH.replace("nn.Sequential(first,", "nn.Sequential(nn.Sequential(OrderedDict(module=PART)),")
    source = f"from collections import OrderedDict\n{source}"
    plain = make_site(source.replace("PART", "first")).run(2)
    wrapped = make_site(source.replace("PART", wrapper)).run(2)
    assert "0.module.weight" in plain  # an ordinary part keeps this name
    np.testing.assert_equal(wrapped, plain)


def test_persistent_workers_augment_as_those_of_a_new_process(make_site):
    noisy = """
class Noisy(TensorDataset):
    def __getitem__(self, index):
        return x[index] + torch.randn(3), y[index]
loader = DataLoader(Noisy(x, y), 9, shuffle=True, num_workers=1, persistent_workers=True)
"""
    source = TORCH.replace(TORCH_HEAD, TORCH_HEAD + noisy)
    site = make_site(source.replace('torch.compile(nn.DataParallel(net), backend="eager")', "net"))
    model = site.run(2)
    kept = site.succeed(Train(), model, number=3)
    site.processes.close()
    np.testing.assert_equal(dict(site.succeed(Train(), model, number=3).arrays), dict(kept.arrays))


@pytest.mark.parametrize("model", ["net", "{name: value for name, value in net.named_buffers() if value.ndim}"])
def test_site_level_privacy_refuses_batch_statistics(make_site, model):
    site = make_site(f"{TORCH_HEAD}for _ in rounds({model}, examples=40): pass")
    assert "batch statistics" in site.ask(Initialise(protects="site")).failure.reason


def test_site_level_privacy_gives_a_frozen_parameter_no_noise(make_site):
    loop = "for _ in rounds(dict(net.named_parameters()), examples=40): pass"
    site = make_site(f"{TORCH_HEAD}first.requires_grad_(False)\n{loop}")
    with placed(site.place):
        names = trainer_of(site.worker.task).private_names(site.worker.site)
    assert names == ("1.weight", "1.bias", "3.weight", "3.bias")


def test_an_optimiser_that_the_loop_builds_once_is_kept_or_refused(make_site):
    loop = """
for _ in rounds(net, examples=40):
    args.optimiser = getattr(args, "optimiser", None) or torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    nn.functional.cross_entropy(net(x), y).backward()
    args.optimiser.step()
"""
    kept, restarted = (make_site(TORCH_HEAD + loop, may_stay=may_stay).run(2) for may_stay in (True, False))
    np.testing.assert_equal(dict(restarted), dict(kept))

    site = make_site(TORCH_HEAD + loop.replace("args", "torch"))  # a library's module, which is not searched
    assert "before the loop" in site.ask(Train(), site.run(1), number=2).failure.reason


def test_an_optimiser_without_memory_or_of_one_epoch_needs_no_keep(make_site):
    loop = """
plain = torch.optim.SGD(net.parameters(), 0.1)
for _ in rounds(net, examples=40):
    optimiser = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(optimiser, 1)
    nn.functional.cross_entropy(net(x), y).backward()
    optimiser.step(), schedule.step(), plain.step()
"""
    site = make_site(TORCH_HEAD + loop)
    model = site.succeed(Initialise()).arrays
    assert [site.succeed(Train(), model, number=number).warnings for number in (1, 2)] == [(), ()]


@pytest.mark.extended
@pytest.mark.download
@pytest.mark.parametrize("library", ["keras on jax"])
def test_a_subclassed_keras_model_is_told_to_take_a_batch(make_site, python):
    source = f"""{HEAD}
os.environ["KERAS_BACKEND"] = "jax"
import keras

class Net(keras.Model):
    def __init__(self):
        super().__init__()
        self.dense = keras.layers.Dense(2)
    def call(self, inputs):
        return self.dense(inputs)

net = Net()
net.build((None, 3))
for _ in rounds(net, examples=40): pass
"""
    site = make_site(source, environment="own")
    assert "call it once on a batch" in site.ask(Initialise()).failure.reason


DISTRIBUTED = f"""{HEAD}
import torch
torch.distributed.init_process_group("gloo")
rank, size = torch.distributed.get_rank(), torch.distributed.get_world_size()
net = torch.nn.Linear(3, 1, bias=False)
torch.nn.init.zeros_(net.weight)
model = torch.nn.parallel.DistributedDataParallel(net)
optimiser = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
rows = torch.from_numpy(table[5:][rank::size])
for epoch in rounds(model, examples=40, keep=[optimiser]):
    optimiser.param_groups[0]["lr"] = 0.1 / (1 + epoch)
    optimiser.zero_grad()
    ((model(rows[:, :3])[:, 0] - rows[:, 3]).square().mean() / 2).backward()
    optimiser.step()
    os.write(1, f"rank {{rank}} of {{size}}\\n".encode())
    if epoch == 3 and rank == 1:
        raise KeyError("Kari")
"""


def test_torchrun_trains_on_the_ranks_that_the_owner_allows_and_reports_any_ranks_error(make_site):
    site = make_site(DISTRIBUTED, torchrun=True)
    with rank_processes.allowed(2):
        model = site.run()
        reason = site.ask(Train(), model, number=4).failure.reason
    np.testing.assert_allclose(model["weight"][0], federated_average(3, sites=["north"]), rtol=1e-5)
    assert site.log.read_text().count("rank 1 of 2") == 4
    assert reason.startswith("KeyError")
    assert reason.endswith(f"(at train.py:{len(DISTRIBUTED.splitlines())})")


def test_a_script_needs_only_torch(make_site):
    source = """\
import sys
sys.modules["numpy"] = None
import torch
from fedfleet_script import rounds

model = torch.nn.Linear(2, 2).bfloat16()
model.bias.data.zero_()
state = {"steps": torch.zeros(1, dtype=torch.bfloat16)}
validate = lambda: {"logits": model(torch.eye(2).bfloat16()), "labels": [0, 1]}
for epoch in rounds(model, examples=9, keep=[state], evaluate=validate):
    state["steps"] += 1
    model.bias.data += state["steps"]
"""
    site = make_site(source)
    np.testing.assert_allclose(site.run(repeats=True)["bias"], [6, 6], rtol=1e-6)


@pytest.mark.download
@pytest.mark.parametrize("version", ["3.8", "3.10"])
def test_an_old_python_with_numpy_1_gives_the_same_model(make_site, monkeypatch, version):
    python = old_python(version)
    monkeypatch.setenv("FEDFLEET_ENVIRONMENT_OLD", str(python))
    site = make_site(environment="old")
    np.testing.assert_allclose(site.run()["slopes"], federated_average(3, sites=["north"]), rtol=1e-5)
    assert "finished" in by_hand(site, python=python)
    assert subprocess.run([python, "-I", "-c", "import fl"], capture_output=True).returncode


@pytest.mark.parametrize("step", [0, 1])
def test_a_loop_that_changes_an_integer_buffer_is_refused(make_site, step):
    site = make_site(f"""\
import torch
from fedfleet_script import rounds

model = torch.nn.BatchNorm1d(1)
model.register_buffer("steps", torch.tensor(0))
for epoch in rounds(model, examples=20):
    model(torch.randn(4, 1))
    model.weight.data += 1
    model.steps += {step}
""")
    failure = site.ask(Train(), site.succeed(Initialise()).arrays, number=1).failure
    assert CHANGED_COUNTER in failure.reason if step else failure is None
