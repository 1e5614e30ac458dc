"""Data-parallel training with gloo on CPU processes gives the update of one device, and fails cleanly."""

import dataclasses
import gc
import os
import signal
import subprocess
import sys

import numpy as np
import psutil
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from edge.status import selftest
from fl.data import data_warnings
from fl.errors import TaskError
from fl.tasks import Site, Task
from fl.tasks.interface.training import TrainingConfig
from fl.tasks.trainer import loop, rank_processes
from tests.support.waiting import wait_until

SITE = Site("lyon")
TRAINING = TrainingConfig(device="cpu", batch_size=10, epochs=2, learning_rate=0.1, weight_decay=0.01)
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="sites run on Linux")


class Branches(nn.Module):
    """Has a layer that only some examples use, and one that none does."""

    def __init__(self):
        super().__init__()
        self.common, self.rare, self.unused = nn.Linear(4, 3), nn.Linear(4, 3), nn.Linear(4, 3)

    def forward(self, inputs):
        is_rare = inputs[:, :1] > 1.5
        return self.common(inputs) + (is_rare * self.rare(inputs) if is_rare.any() else 0)


@dataclasses.dataclass(frozen=True)
class Small(Task):
    size: int = 31
    layer: str = ""
    has_loader: bool = False

    def model(self):
        layers = {"norm": nn.BatchNorm1d(4), "dropout": nn.Dropout(0.5)}
        return nn.Sequential(layers.get(self.layer, nn.Identity()), Branches())

    def train_data(self, site):
        inputs = torch.randn(self.size, 4, generator=torch.Generator().manual_seed(1))
        data = TensorDataset(inputs, torch.arange(self.size) % 3)
        return DataLoader(data, batch_size=7, shuffle=True) if self.has_loader else data

    def evaluation_data(self, site):
        return self.train_data(site)


def train(task, ranks, training=TRAINING):
    arrays = loop.initial_arrays(task, 1)
    with rank_processes.allowed(ranks), rank_processes.started("cpu"):
        return loop.train(task, arrays, SITE, training, seed=5)


def assert_same(one, other):
    for name, values in one.update.items():
        np.testing.assert_allclose(other.update[name], values, atol=2e-6, err_msg=name)
    assert other.metrics == pytest.approx(one.metrics, abs=1e-5)
    assert other.num_examples == one.num_examples


@pytest.fixture(autouse=True)
def no_rank_is_left():
    before = set(psutil.Process().children())
    yield
    assert set(psutil.Process().children()) <= before


@pytest.fixture(scope="module", autouse=True)
def no_process_group_is_left():
    """A failed training's traceback holds its process group, which would hang a later test's own fork."""
    yield
    gc.collect()


@pytest.mark.parametrize(
    ("task", "changes"),
    [
        pytest.param(Small(31), {}, id="a last batch of one example"),
        pytest.param(Small(2), {}, id="fewer examples than ranks"),
        pytest.param(Small(35), {"proximal_mu": 0.5, "max_gradient_norm": 0.3}, id="FedProx and clipping"),
        pytest.param(Small(35), {"class_weights": (1.0, 5.0, 0.5), "max_batches": 2}, id="class weights"),
        pytest.param(Small(30, has_loader=True), {}, id="a DataLoader"),
    ],
)
def test_three_ranks_give_the_update_of_one_device(task, changes):
    training = dataclasses.replace(TRAINING, **changes)
    parallel = train(task, 3, training)
    assert_same(train(task, 1, training), parallel)
    assert not parallel.update["1.unused.weight"].any()  # weight decay would change it if its gradient were zero


def test_a_short_last_batch_is_not_split_into_single_examples():
    class Squeezing(Small):
        def loss(self, model, inputs, targets):
            return nn.functional.binary_cross_entropy_with_logits(model(inputs)[:, :1].squeeze(), (targets > 0).float())

    assert_same(train(Squeezing(23), 1), train(Squeezing(23), 3))


@pytest.mark.parametrize("is_updated", [False, True])
def test_a_buffer_that_follows_the_batches_causes_a_warning(is_updated):
    class Centring(nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("centre", torch.zeros(4))

        def forward(self, inputs):
            if is_updated:
                self.centre.lerp_(inputs.mean(0), 0.1)
            return inputs - self.centre

    class Centred(Small):
        def model(self):
            return nn.Sequential(Centring(), nn.BatchNorm1d(4), Branches())

    with data_warnings.collect() as found:
        train(Centred(30), 2)
    assert ["updates a buffer" in warning.public for warning in found] == [True] * is_updated


def test_a_rank_that_runs_out_of_memory_uses_micro_batches_on_its_own():
    class Limited(Small):
        def loss(self, model, inputs, targets):
            if (ranks := rank_processes.current()) and ranks.rank == 1 and len(inputs) > 2:
                raise torch.OutOfMemoryError
            return super().loss(model, inputs, targets)

    parallel = train(Limited(), 2)
    assert_same(train(Small(), 1), parallel)
    assert parallel.report.out_of_memory == 1


def test_batch_normalisation_sees_shares_of_at_least_two_examples_and_keeps_rank_0s_statistics():
    task, training = Small(5, "norm"), dataclasses.replace(TRAINING, epochs=1)
    order = torch.randperm(5, generator=torch.Generator().manual_seed(loop.seeding.derive(5, "order")))
    first_share = task.train_data(SITE).tensors[0][order[:3]]
    np.testing.assert_allclose(train(task, 3, training).update["0.running_mean"], 0.1 * first_share.mean(0), atol=1e-6)


def test_ranks_draw_different_dropout_masks_and_a_run_repeats(tmp_path):
    class Recording(Small):
        def loss(self, model, inputs, targets):
            (tmp_path / str(rank_processes.current().rank)).write_text(str(torch.rand(1).item()))
            return super().loss(model, inputs, targets)

    first, second = (train(Recording(layer="dropout"), 2) for _ in range(2))
    assert all(np.array_equal(first.update[name], second.update[name]) for name in first.update)
    assert (tmp_path / "0").read_text() != (tmp_path / "1").read_text()


@pytest.mark.parametrize(
    ("fault", "error", "words"),
    [
        (lambda: os.kill(os.getpid(), signal.SIGKILL), TaskError, "was killed by SIGKILL"),
        (lambda: int("no number"), ValueError, "invalid literal"),
    ],
)
@pytest.mark.parametrize("where", ["train_data", "loss"])
def test_the_failure_of_another_rank_is_the_tasks(fault, error, words, where):
    def fail(self, *arguments):
        if (ranks := rank_processes.current()) and ranks.rank == 2:
            fault()
        return getattr(Small, where)(self, *arguments)

    with pytest.raises(error, match=words):
        train(type("Failing", (Small,), {where: fail})(), 3)


@pytest.mark.extended
def test_a_rank_does_not_finalise_the_process_group_of_an_earlier_failure():
    """The group's destructor waits for threads that a fork does not have. A hang cannot be interrupted in-process."""
    script = """
import gc, pytest, torch._dynamo
from tests.fl.tasks.trainer.test_data_parallel import Small, rank_processes, train

class Failing(Small):
    def loss(self, model, inputs, targets):
        if rank_processes.current().rank:
            gc.collect()
            raise ValueError
        return super().loss(model, inputs, targets)

gc.disable()
for _ in range(2):
    with pytest.raises(ValueError) as failure:
        train(Failing(), 2)
    failure.value.cycle = failure.value
    del failure
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


def test_the_ranks_end_while_a_thread_of_gloo_is_freeing_a_tensor():
    """With torch 2.6, the group's destructor waits for that thread, which waits for the GIL."""
    script = """
import multiprocessing, threading, time, torch
from fl.tasks.trainer import rank_processes

dropped = multiprocessing.Event()
freeing = threading.Event()

class SlowToFree:
    def __del__(self):
        print("main" if threading.current_thread() is threading.main_thread() else "gloo")
        freeing.set()
        time.sleep(0.5)

with rank_processes.allowed(2), rank_processes.started("cpu") as rank:
    values = torch.zeros(1)
    if rank == 0:
        values.attached = SlowToFree()
        torch.distributed.all_reduce(values, async_op=True)
        del values
        dropped.set()
        freeing.wait()
    else:
        dropped.wait()  # so that gloo's thread in rank 0 has the last reference
        torch.distributed.all_reduce(values)
    rank_processes.current().dismiss("the test ends")
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=120)
    assert (done.returncode, done.stdout) == (0, "gloo\n"), done.stderr


def test_ranks_with_different_data_are_refused():
    class Unstable(Small):
        def train_data(self, site):
            return (
                Small(20 + rank_processes.current().rank).train_data(site)
                if rank_processes.current()
                else super().train_data(site)
            )

    with pytest.raises(TaskError, match="have different data"):
        train(Unstable(), 2)


def test_a_model_with_sparse_gradients_trains_on_one_device_and_says_so(caplog):
    class Sparse(Small):
        def model(self):
            return nn.Embedding(3, 3, sparse=True)

        def train_data(self, site):
            return TensorDataset(torch.arange(12) % 3, torch.arange(12) % 3)

    assert_same(train(Sparse(), 1), train(Sparse(), 2))
    assert "training on one device despite data_parallel, because the model has sparse gradients" in caplog.text


def test_a_sparse_gradient_from_a_function_is_refused_with_the_fix():
    class Functional(Small):
        def loss(self, model, inputs, targets):
            return nn.functional.embedding(targets, model[1].common.weight, sparse=True).mean()

    with pytest.raises(TaskError, match="cannot average a sparse gradient"):
        train(Functional(), 2)


def test_all_gpus_means_one_device_on_a_cpu(caplog):
    assert_same(train(Small(), 1), train(Small(), rank_processes.ALL_GPUS))
    assert "because the device is cpu" in caplog.text


def test_the_ranks_listen_only_on_loopback_and_end_with_a_cancelled_task(tmp_path):
    """The runner cancels a task by killing its process."""
    script = f"""
import pathlib, time, torch
from fl.tasks.trainer import rank_processes
with rank_processes.allowed(3), rank_processes.started("cpu") as rank:
    pathlib.Path({str(tmp_path)!r}, f"rank-{{rank}}").touch()
    time.sleep(600)
"""
    with subprocess.Popen([sys.executable, "-c", script], env={**os.environ, "TMPDIR": str(tmp_path)}) as task:
        try:
            wait_until(lambda: len(list(tmp_path.glob("rank-*"))) == 3)
            others = psutil.Process(task.pid).children()
            addresses = {it.laddr.ip for rank in others for it in rank.net_connections()}
        finally:
            task.kill()
    assert len(others) == 2
    assert sorted(path.name for path in tmp_path.iterdir()) == ["rank-0", "rank-1", "rank-2"]
    assert addresses
    assert addresses <= {"127.0.0.1", "::1"}
    wait_until(lambda: not any(it.is_running() and it.status() != psutil.STATUS_ZOMBIE for it in others))


@pytest.mark.extended
def test_a_task_that_is_stuck_after_another_rank_has_died_exits():
    """As it would be on a GPU that waits in NCCL."""
    script = """
import os, time
from fl.tasks.trainer import rank_processes
rank_processes.STUCK_AFTER_S = 0
with rank_processes.allowed(2), rank_processes.started("cpu") as rank:
    time.sleep(2 if rank else 600)
    os.kill(os.getpid(), 9)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=300)
    assert done.returncode == 1
    assert "the first one is stuck" in done.stderr


@pytest.mark.extended
def test_the_selftest_compares_several_devices_with_one():
    check = selftest._parallel_check("cpu", 3)
    assert (check.status, check.values["count"]) == ("ok", 3)
    assert 0 < check.values["error"] < 1e-4
