"""The workers of a ``DataLoader``: their results, limits, fallbacks and end."""

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import socket
import sqlite3
import threading
import time
import zipfile
from pathlib import Path

import numpy as np
import psutil
import pytest
import torch
from PIL import Image
from torch import nn
from torch.utils.data import DataLoader, Dataset, get_worker_info

import fl
from fl.data import data_warnings
from fl.errors import TaskError
from fl.system.current_task import task_times
from fl.system.current_task.task_process import TaskProcess, described_as
from fl.system.machine import cgroup
from fl.tasks import Site, Task, TrainingConfig, create
from fl.tasks.data import batches
from fl.tasks.data.loading import loaders
from fl.tasks.interface.site import current_site
from fl.tasks.per_example import sums
from fl.tasks.trainer import rank_processes
from fl.tasks.trainer.loop import initial_arrays
from fl.tasks.trainer.workers import pool, process, transport
from fl.tasks.trainer.workers.hazards import Obstacle
from simulations.world.pooled import PooledTask
from tests.fl.tasks.trainer.test_loaders import (
    CPU,
    SEQUENCES,
    SITE,
    Recurrent,
    Stream,
    evaluated,
    packed,
    task_of,
    time_first,
    trained,
)

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")
TWO_EPOCHS = [*range(16)] * 2


class Rows(Dataset):
    """Each example's first input is the result of ``read(dataset, index)``."""

    def __init__(self, read=lambda self, index: index, length=16, **attributes):
        vars(self).update(attributes, read=read, length=length)

    def __len__(self):
        return self.length

    def __getitem__(self, index):
        return torch.tensor([float(self.read(self, index)), 1.0, 0.0]), index % 2


def is_worker():
    return Path("/proc/self/comm").read_text().strip() == "fl-loader"


def workers_of(pid=None):
    found = []
    for child in psutil.Process(pid).children():
        with contextlib.suppress(psutil.NoSuchProcess):
            if child.name() == "fl-loader":
                found.append(child)
    return found


@pytest.fixture(autouse=True)
def _no_container_and_no_leftovers(monkeypatch, tmp_path):
    monkeypatch.setattr(cgroup, "MOUNT", tmp_path)
    monkeypatch.setattr(cgroup, "MEMBERSHIP", tmp_path / "membership")
    yield
    assert not workers_of()
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("fl-loader")]


def loaded(dataset, run=trained, num_workers=2, **options):
    """Return the values that the loss receives, and the notes for the centre."""
    values = []

    def loss(self, model, inputs, targets):
        values.extend(inputs[:, 0].tolist())
        return model(inputs).mean()

    with data_warnings.collect() as notes:
        run(task_of(DataLoader(dataset, 4, num_workers=num_workers, **options), loss=loss))
    return values, [note.public for note in notes]


def pid(self, index):
    return os.getpid()


def augmented(self, index):
    return random.random() + np.random.rand() + torch.rand(()) + self.generator.random()


@pytest.mark.parametrize("run", [trained, evaluated])
def test_eight_workers_wait_at_the_same_time_on_any_number_of_cores(run):
    barrier = multiprocessing.get_context("fork").Barrier(8)
    values, notes = loaded(Rows(lambda self, index: barrier.wait(60), 32), run, 8)
    assert set(values) == set(range(8))
    assert not notes


def test_workers_change_nothing_for_a_dataset_without_randomness():
    def update(num_workers):
        loader = DataLoader(Rows(), 4, shuffle=True, num_workers=num_workers)
        return trained(task_of(loader, lambda: nn.Sequential(nn.Dropout(), nn.Linear(3, 2)))).update

    np.testing.assert_equal(update(2), update(0))


def test_augmentation_depends_on_the_batch_epoch_and_seed_but_not_on_the_workers():
    dataset = Rows(augmented, generator=np.random.default_rng(0))
    values, notes = loaded(dataset)
    other_round, _ = loaded(dataset, lambda task: trained(task, seed=2))
    assert len({*values, *other_round}) == 64
    assert not notes
    assert loaded(dataset, num_workers=3, persistent_workers=True, prefetch_factor=1)[0] == values
    assert loaded(dataset, num_workers=1, worker_init_fn=np.random.seed)[0] == values


@pytest.mark.parametrize(("is_persistent", "expected"), [(True, 2), (False, 4)])
def test_persistent_workers_serve_all_epochs(is_persistent, expected):
    assert len(set(loaded(Rows(pid), persistent_workers=is_persistent)[0])) == expected


def test_worker_init_fn_sees_the_users_dataset_as_in_torch():
    def initialise(worker_id):
        get_worker_info().dataset.offset = 100 * (worker_id + get_worker_info().num_workers)

    dataset = Rows(lambda self, index: self.offset + index, offset=0)
    reference = DataLoader(dataset, 4, num_workers=2, worker_init_fn=initialise)
    expected = [value for inputs, _ in reference for value in inputs[:, 0].tolist()]
    assert loaded(dataset, evaluated, worker_init_fn=initialise) == (expected, [])
    pooled, _ = loaded(dataset, lambda task: trained(PooledTask(task, (SITE, Site("graz")))), worker_init_fn=initialise)
    assert min(pooled) >= 200


@pytest.mark.parametrize("collate", [packed, time_first])
def test_collated_batches_are_divided_into_micro_batches(collate):
    def update(num_workers):
        loader = DataLoader(SEQUENCES, 4, collate_fn=collate, num_workers=num_workers)
        return trained(task_of(loader, lambda: Recurrent(2))).update

    with data_warnings.collect() as notes:
        np.testing.assert_equal(update(1), update(0))
    assert not notes


def test_tensors_keep_their_values_and_memory_format():
    image = torch.rand(2, 3, 4, 5).to(memory_format=torch.channels_last)
    sent = [image, image, image[:, 1, ::2], image.bfloat16(), image > 0.5, torch.tensor(3), torch.zeros(0, 2)]
    sent += [torch.arange(9)[4:], torch.ones(1).expand(3), torch.tensor([1j]).conj()]
    first, second = socket.socketpair()
    with first, second:
        transport.send(first, transport.encode(sent))
        received = transport.receive(second)
    torch.testing.assert_close(received, sent, rtol=0, atol=0)
    assert received[0].stride() == image.stride()


def test_a_worker_has_the_site_and_reports_warnings():
    def read(self, index):
        data_warnings.warn("local", public=current_site().id)
        return is_worker()

    assert loaded(Rows(read)) == ([1] * 32, ["ulm"])


def test_no_shared_memory_is_used():
    def collate(examples):
        batch = torch.utils.data.default_collate(examples)
        assert not batch[0].is_shared()
        return batch

    assert loaded(Rows(), collate_fn=collate) == (TWO_EPOCHS, [])


def test_open_files_and_archives_do_not_share_their_offset(tmp_path):
    (tmp_path / "rows").write_bytes(bytes(range(16)))
    with zipfile.ZipFile(tmp_path / "rows.zip", "w") as archive:
        for index in range(16):
            archive.writestr(str(index), bytes([index]) * 20_000)

    def read(self, index):
        self.file.seek(index)
        time.sleep(0.005)  # the other worker seeks meanwhile
        return (self.file.read(1)[0] + self.archive.read(str(index))[-1]) / 2

    with (tmp_path / "rows").open("rb", buffering=0) as file, zipfile.ZipFile(tmp_path / "rows.zip") as archive:
        assert loaded(Rows(read, file=file, archive=archive)) == (TWO_EPOCHS, [])


def test_a_cache_and_a_connection_of_its_own_keep_the_workers():
    def read(self, index):
        self.database = self.database or sqlite3.connect(":memory:")
        self.last = index
        return self.cache.setdefault(index, is_worker())

    assert loaded(Rows(read, cache={}, database=None)) == ([1] * 32, [])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("fault", "obstacle"),
    [
        (lambda: os.kill(os.getpid(), signal.SIGKILL), Obstacle.DIED),
        (lambda: bytearray(1 << 60), Obstacle.DIED),
        (lambda: int("Jane Doe"), Obstacle.ERROR),
        (lambda: threading.Event().wait(), Obstacle.STUCK),
    ],
)
def test_a_fallback_in_the_middle_of_an_epoch_gives_the_same_model(monkeypatch, fault, obstacle):
    def read(self, index):
        if index == 9 and is_worker():
            fault()
        return augmented(self, index)

    def update(read):
        loader = DataLoader(Rows(read, generator=random.Random(0)), 4, num_workers=2)
        return trained(task_of(loader, lambda: nn.Sequential(nn.Dropout(), nn.Linear(3, 2)))).update

    expected = update(augmented)
    if obstacle is Obstacle.STUCK:
        monkeypatch.setattr(process, "MAX_ASLEEP_S", 0.5)
    with data_warnings.collect() as notes:
        np.testing.assert_equal(update(read), expected)
    (note,) = notes
    assert obstacle.value in note.public
    assert "Jane" not in note.public


def assert_falls_back(dataset, obstacle, **options):
    values, (note,) = loaded(dataset, **options)
    assert values == TWO_EPOCHS
    assert obstacle.value in note


def test_a_dataset_with_state_falls_back(tmp_path):
    def count(self, index):
        self.calls += 1
        return self.calls % 16

    assert_falls_back(Rows(count, calls=-1), Obstacle.STATE)
    assert_falls_back(Rows(lambda self, index: next(self.rows), rows=itertools.cycle(range(16))), Obstacle.STATE)
    (tmp_path / "rows").write_text("\n".join(map(str, TWO_EPOCHS)))
    with (tmp_path / "rows").open() as file:
        assert_falls_back(Rows(lambda self, index: self.file.readline(), file=file), Obstacle.STATE)


def test_a_dataset_with_an_open_connection_falls_back():
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        dataset = Rows(lambda self, index: database.execute("select ?", [index]).fetchone()[0])
        assert_falls_back(dataset, Obstacle.DATABASE)
    client, server = socket.socketpair()
    with client, server:
        server.sendall(bytes(TWO_EPOCHS))
        assert_falls_back(Rows(lambda self, index: client.recv(1)[0]), Obstacle.ERROR)


def test_a_batch_that_cannot_be_pickled_falls_back():
    def collate(examples):
        return torch.stack([inputs for inputs, _ in examples]), threading.Lock()

    assert_falls_back(Rows(), Obstacle.UNSENDABLE, collate_fn=collate)


def test_an_error_in_the_data_is_raised_as_without_workers():
    def read(self, index):
        if index == 9:
            raise TaskError("Jane Doe is unreadable", public="a file is unreadable")
        return index

    with data_warnings.collect() as notes, pytest.raises(TaskError) as caught:
        loaded(Rows(read))
    assert caught.value.message == "Jane Doe is unreadable"
    assert not notes


def test_an_iterable_dataset_yields_each_example_once():
    values, notes = loaded(Stream())
    assert values == loaded(Stream(), num_workers=0)[0]
    assert notes == [loaders.STREAM_WITHOUT_WORKERS]


def test_the_cpu_limits_of_the_owner_and_the_container_reduce_the_workers(tmp_path):
    (tmp_path / "cpu.max").write_text("300000 100000")
    for cpus, expected in ((None, 3), (2, 2)):
        with described_as(TaskProcess(cpus=cpus)):
            pids, (note,) = loaded(Rows(pid), evaluated, 4)
        assert len(set(pids)) == expected
        assert "CPU limit" in note


def test_memory_limits_reduce_the_workers_by_the_size_of_their_batches(tmp_path):
    def collate(examples):
        return torch.stack([inputs for inputs, _ in examples]), torch.zeros(len(examples), 1 << 19)  # 8 MiB

    (tmp_path / "memory.max").write_text(str(350 << 20))
    assert len(set(loaded(Rows(pid), evaluated, 4)[0])) == 4
    pids, (note,) = loaded(Rows(pid), evaluated, 4, collate_fn=collate)
    assert len(set(pids)) == 2
    assert "memory limit" in note
    with described_as(TaskProcess(memory_mib=64)):
        assert_falls_back(Rows(), Obstacle.MEMORY)


@pytest.mark.parametrize("is_persistent", [True, False])
def test_an_interrupted_training_ends_its_workers(is_persistent):
    def interrupt(done, total):
        assert workers_of()
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt) as caught:
        loaded(Rows(), lambda task: trained(task, progress=interrupt), persistent_workers=is_persistent)
    assert caught.traceback  # still refers to the loader
    assert not workers_of()


def test_the_workers_of_a_killed_daemonic_process_end():
    dataset = Rows(lambda self, index: time.sleep(600))
    task = multiprocessing.get_context("fork").Process(target=loaded, args=(dataset,), daemon=True)
    task.start()
    deadline = time.monotonic() + 60
    try:
        while len(workers := workers_of(task.pid)) < 2:
            assert time.monotonic() < deadline
            time.sleep(0.01)
    finally:
        task.kill()
        task.join()
    for worker in workers:
        with contextlib.suppress(psutil.NoSuchProcess):
            while worker.status() != psutil.STATUS_ZOMBIE:
                assert time.monotonic() < deadline
                time.sleep(0.01)


def test_a_custom_fit_starts_workers_in_a_daemonic_process(monkeypatch):
    monkeypatch.setattr(multiprocessing.current_process(), "daemon", True)
    loader = DataLoader(Rows(), 4, num_workers=1)
    task = task_of(loader, fit=lambda self, model, data, training, seed: {"batches": len(list(data))})
    assert trained(task).metrics == {"batches": 4}
    assert multiprocessing.current_process().daemon


def test_a_record_that_ends_the_workers_changes_nothing_in_a_private_sum():
    def private_sum(fatal_index=None, seed=1):
        def read(self, index):
            if is_worker():
                data_warnings.warn("in a worker", public="in a worker")
                assert index != fatal_index
            return random.random() + (get_worker_info() is None)

        task = task_of(DataLoader(Rows(read, 130), 4, num_workers=2))
        return sums.sum_gradients(task, initial_arrays(task, 1), SITE, CPU, clip=1, seed=seed).vector

    with data_warnings.collect() as notes:
        np.testing.assert_equal(private_sum(70), private_sum())
    assert [note.public for note in notes] == ["in a worker"]
    assert not np.array_equal(private_sum(), private_sum(seed=1 + 2**40))


def test_the_wait_for_batches_is_timed():
    with task_times.collect() as seconds:
        loaded(Rows(), num_workers=0)
    assert seconds["batches"] > 0


def test_images_get_workers_for_a_gpu_until_they_are_cached(tmp_path, monkeypatch):
    monkeypatch.setattr(pool, "MIN_AUTOMATIC_EXAMPLES", 4)
    monkeypatch.setattr(pool.portable, "cpu_count", lambda: 3)
    for number in range(20):
        (tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.effect_noise((8, 8), 40).save(tmp_path / "ab"[number % 2] / f"{number}.png")
    task = create("images", {"classes": ["a", "b"], "size": 8})
    dataset, reference = (task.train_data(Site("ulm", tmp_path)) for _ in range(2))
    index_batches = batches.sample_indices(dataset, 4)
    expected = list(batches.batches(reference, 4))
    with pool.opened(dataset, torch.device("cpu")) as workers:
        assert workers is None
    with pool.opened(dataset, torch.device("cuda"), pin_memory=False) as workers:
        assert workers.is_useful(index_batches)
        for batch, expected_batch in zip(workers.epoch(index_batches), expected, strict=True):
            torch.testing.assert_close(batch, expected_batch, rtol=0, atol=0)
            assert workers_of()
        assert not workers.is_useful(index_batches)
    torch.testing.assert_close(list(batches.batches(dataset, 4)), expected, rtol=0, atol=0)


def marked(self, index):
    return index / 16 + is_worker()


def test_each_rank_has_workers():
    expected = trained(task_of(DataLoader(Rows(lambda self, index: index / 16 + 1), 4)))
    with rank_processes.allowed(2), rank_processes.started("cpu"):
        result = trained(task_of(DataLoader(Rows(marked), 4, num_workers=1)))
    np.testing.assert_allclose(result.update["weight"], expected.update["weight"], atol=1e-6)


@pytest.mark.extended
def test_a_simulation_uses_the_workers_of_a_divided_loader(tmp_path):
    def simulate(name, read, num_workers):
        training = DataLoader(Rows(read, 48), 4, shuffle=True, num_workers=num_workers)
        task = Task.from_datasets(lambda: nn.Linear(3, 2), training, Rows(lambda self, index: -1 - index))
        return fl.simulate(task, tmp_path / name, sites=2, rounds=2).model().weight

    assert torch.equal(simulate("workers", marked, 2), simulate("plain", lambda self, index: index / 16 + 1, 0))
    assert "num_workers" not in (tmp_path / "workers" / "events.jsonl").read_text()


@pytest.mark.extended
def test_a_lightning_module_gets_its_batches_from_workers():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(3, 2)

        def training_step(self, batch, index):
            self.log("from_worker", batch[0][:, 0].mean())
            return self.layer(batch[0]).mean()

        validation_step = training_step

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    task = task_of(DataLoader(Rows(lambda self, index: is_worker()), 4, num_workers=2), Module)
    assert trained(task, TrainingConfig(device="cpu")).metrics["from_worker"] == 1
    assert evaluated(task).metrics["from_worker"] == 1
