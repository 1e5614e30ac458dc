"""A site state of many GB, scaled down: its memory, its copies on disk, and its transfers to task pods."""

import dataclasses
import gc
import os
import pickle
import shutil
import subprocess
import sys
import tempfile
import tracemalloc

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file

from edge.runner.task.task_state import TaskState
from fl import disclosure
from fl.causes import Cause
from fl.config import to_dict
from fl.errors import StorageError, TaskError
from fl.policy.owner_policy import OPEN
from fl.protocol.operations import Train, TrainBaseline
from fl.protocol.site_state import StateRef
from fl.tasks import Site, SiteState, Task, TrainingConfig, current_site
from fl.tasks.interface.baseline_config import BaselineSection
from fl.tasks.interface.state import UnavailableState
from fl.tasks.personalisation.local_baseline import PROGRESS
from fl.worker import state_file
from fl.worker.state_draft import LARGE_BYTES
from fl.worker.state_store import ANSWER, DirectoryStore, apply_changes, run_key
from fl.worker.state_versions import Outlook, StateVersions, overlay
from fl.worker.update_slot import PREFIX, UPDATE
from fl.worker.worker import Worker
from tests.support.errors import raises_error
from tests.support.state_pod import StatePod

RUN = "run"
MIB = 1 << 20
SIZE = LARGE_BYTES
MODEL = {"weight": np.zeros((1, 8), np.float32)}


@dataclasses.dataclass(frozen=True)
class Counting(Task):
    """Adds one to each byte of its state, as the trainer of scripts passes it."""

    size_bytes: int = SIZE

    def model(self):
        return torch.nn.Linear(8, 1, bias=False)

    def train_data(self, site):
        return torch.utils.data.TensorDataset(torch.zeros(20, 8), torch.zeros(20))

    evaluation_data = train_data

    def evaluate(self, model, data, training):
        return {"loss": 0.0}

    def fit(self, model, data, training, seed):
        state = current_site().state
        state.reserve(self.size_bytes)
        TRAINED.append(current_site().round)
        before = state.view("counts")
        after = state.allocate(self.size_bytes)
        np.add(before["bytes"] if before else np.uint8(0), np.uint8(1), out=after)
        state.adopt("counts", {"bytes": after})
        model.weight.data += 1
        return {"loss": 0.0}


TRAINED = []


@pytest.fixture
def store(tmp_path):
    TRAINED.clear()
    return DirectoryStore(tmp_path / "store", durable=False)


def ref_before(number):
    return StateRef(run=RUN, round=number - 1, attempt=min(1, number - 1))


def train(store, number, size_bytes=SIZE, num_rounds=9):
    worker = Worker(Counting(size_bytes), TrainingConfig(), Site("a", num_rounds=num_rounds), policy=OPEN, store=store)
    return worker.answer(Train().request(round=number, attempt=1, seed=1), MODEL, state=ref_before(number))


def task_state(store, number):
    return TaskState(store, frozenset({run_key(RUN), PREFIX}), ref_before(number))


def train_in(pod, store, number, **options):
    return pod.run(task_state(store, number), lambda copy: train(copy, number), **options)


def train_in_overlay(store, number):
    copy = overlay(store, ref_before(number))
    reply = train(copy, number)
    apply_changes(store, copy.changes)
    return reply


def file_of(store, number, attempt=1):
    return store.path / run_key(RUN) / f"state-{number}-{attempt}.safetensors"


def count_in(store, number):
    counts = load_file(file_of(store, number))["counts/bytes"]
    assert counts.min() == counts.max()
    return counts[0]


def written_bytes():
    with open("/proc/self/io") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("wchar"))


@pytest.mark.parametrize("where", ["host", "pod", "simulator"])
def test_no_step_has_the_state_in_memory(store, tmp_path, where):
    def in_a_pod(store, number):
        return train_in(StatePod(tmp_path / "pod"), store, number)

    answer = {"host": train, "pod": in_a_pod, "simulator": train_in_overlay}[where]
    answer(store, 1)
    tracemalloc.start()
    try:
        assert answer(store, 2).failure is None
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < SIZE / 2
    assert count_in(store, 2) == 2


@pytest.mark.parametrize("answer", [train, train_in_overlay])
def test_the_received_state_becomes_the_version_without_a_copy(store, answer):
    answer(store, 1)
    before = written_bytes()
    answer(store, 2)
    assert written_bytes() - before < SIZE / 2
    assert (count_in(store, 1), count_in(store, 2)) == (1, 2)
    assert file_of(store, 2).stat().st_mode & 0o777 == 0o600


def test_a_request_leaves_no_file_open_without_a_garbage_collection(store):
    train(store, 1)
    gc.collect()
    gc.disable()
    try:
        train(store, 2)
        links = [os.path.realpath(f"/proc/self/fd/{name}") for name in os.listdir("/proc/self/fd")]
    finally:
        gc.enable()
    assert not [link for link in links if link.startswith(str(store.path))]


LAYOUTS = {
    "gaps and another order": lambda first, second: {"b": first[4096:-8].view("<f4"), "a": first[:5], "c": second},
    "an overlap": lambda first, second: {"a": first, "again": first[8:80].view("<i8").reshape(3, 3), "c": second},
    "little of it": lambda first, second: {"a": first[:100]},
    "strides": lambda first, second: {"a": first[::2], "b": second},
    "an empty array and a scalar": lambda first, second: {"a": first, "b": second[:0], "c": second[:1].reshape(())},
    "a large header": lambda first, second: {"a": first, "b": second, "x" * 2 * MIB: np.ones(1)},
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("has_tmpfile", [True, False])
def test_any_use_of_the_allocations_gives_a_standard_file(store, monkeypatch, layout, has_tmpfile):
    if not has_tmpfile:  # a kernel without it sees only this part of the flag
        monkeypatch.setattr(os, "O_TMPFILE", os.O_DIRECTORY)
        monkeypatch.setattr(tempfile, "_O_TMPFILE_WORKS", False)
        monkeypatch.delattr(os, "posix_fallocate")
    versions = StateVersions(store, RUN)
    state, _ = versions.open(ref_before(1))
    buffers = [state.allocate(SIZE + 8), state.allocate(SIZE + 3)]
    for seed, buffer in enumerate(buffers):
        buffer[:] = np.frombuffer(np.random.default_rng(seed).bytes(len(buffer)), np.uint8)
    arrays = LAYOUTS[layout](*buffers)
    expected = [(key, array.shape, array.tobytes()) for key, array in arrays.items()]
    state.put("small", {"x": 1.5})
    state.adopt("large", arrays)
    state.adopt_result("result", arrays)
    versions.save(state, (1, 1))
    stored, warning = versions.open(ref_before(2))
    standard = load_file(file_of(store, 1))
    for found in (
        stored.view("large"),
        stored.view_result("result"),
        {key: standard[f"large/{key}"] for key in arrays},
    ):
        assert [(key, array.shape, array.tobytes()) for key, array in found.items()] == expected
    assert (list(stored.next_values()), stored.get("small"), warning) == (["small", "large"], {"x": 1.5}, "")
    assert not list(store.path.rglob(".*"))


def test_a_simulated_sites_large_change_can_be_sent_to_another_process(store):
    copy = overlay(store, ref_before(1))
    train(copy, 1)
    assert not list(store.path.iterdir())
    apply_changes(store, pickle.loads(pickle.dumps(copy.changes)))
    assert count_in(store, 1) == 1


def test_a_view_is_read_only_and_adopt_checks_like_put():
    array = np.ones(3)
    state = SiteState({"a": {"x": array}})
    assert np.shares_memory(state.view("a")["x"], array)
    assert (state.view("a")["x"].flags.writeable, state.view("b")) == (False, None)
    for name, value in (("../a", array), ("a", np.array(["text"]))):
        with pytest.raises(TaskError):
            state.adopt(name, {"x": value})


@pytest.mark.parametrize("method", ["view", "reserve", "allocate", "adopt", "view_result", "adopt_result"])
def test_an_unavailable_state_refuses_the_trainers_methods(method):
    with pytest.raises(TaskError, match="the reason"):
        getattr(UnavailableState("the reason", "the hint"), method)("a")


def test_a_task_may_stage_more_than_2_gib():
    state = SiteState()
    state.adopt("a", {"x": np.empty(3 << 30, np.uint8)})  # untouched, so it takes no memory
    state.put("b", {"x": 1})
    assert list(state.next_values()) == ["a", "b"]


def test_a_baseline_keeps_its_state_on_disk_and_apart(store):
    def train_baseline(through):
        operation = TrainBaseline(settings=to_dict(BaselineSection(rounds=9)), through=through, schedule_rounds=9)
        worker = Worker(Counting(), TrainingConfig(), Site("a"), policy=OPEN, store=store)
        return worker.answer(operation.request(round=1, attempt=1, seed=1), MODEL, state=ref_before(2))

    train(store, 1)
    train_baseline(1)
    tracemalloc.start()
    try:
        assert train_baseline(3).failure is None
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < SIZE / 2
    assert set(StateVersions(store, RUN).result(PROGRESS)["state/counts/bytes"][::1000]) == {3}
    assert count_in(store, 1) == 1


def test_a_disk_that_the_run_would_fill_is_refused_before_the_training(store, tmp_path, caplog):
    size_bytes = shutil.disk_usage(tmp_path).free // 2
    failure = train(store, 1, size_bytes).failure
    reason = failure.reason
    assert (TRAINED, failure.cause) == ([], Cause.DISK_FULL)
    assert "storage.size" in reason
    assert not any(map(str.isdigit, reason.partition(" at ")[0]))
    assert "it needs" in caplog.text
    StateVersions(store, RUN).make_room(size_bytes, Outlook(version=(1, 1), later_rounds=0))


ON_A_SMALL_DISK = """
import pathlib, sys
from fl import disclosure
from fl.errors import StorageError
from tests.fl.worker.test_large_state import *

store = DirectoryStore(pathlib.Path(sys.argv[1], "store"))
print([train(store, number).failure for number in range(1, 8)] == [None] * 7, count_in(store, 7))
state, _ = StateVersions(store, RUN).open(ref_before(8))
try:
    state.allocate(SIZE)[:] = 1
except StorageError as err:
    print(disclosure.public(err))
"""


@pytest.mark.extended
def test_a_disk_for_four_versions_lasts_for_a_run_and_a_full_one_is_an_error(tmp_path):
    if subprocess.run(["unshare", "-rm", "true"], capture_output=True).returncode:
        pytest.skip("this machine has no mount namespaces")
    mount = f'mount -t tmpfs -o size={4 * (SIZE + MIB) + MIB} none "$2" && exec "$0" -c "$1" "$2"'
    command = ["unshare", "-rm", "sh", "-c", mount, sys.executable, ON_A_SMALL_DISK, tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert done.stdout.splitlines() == ["True 7", "a disk is full or is not writable"], done.stderr


def test_a_kept_pod_fetches_no_state_that_it_has_and_a_new_one_fetches_it_once(store, tmp_path):
    pod = StatePod(tmp_path / "pod", scratch_mib=2 * SIZE // MIB + 3)
    for number in range(1, 7):
        assert train_in(pod, store, number).failure is None
        assert set(pod.fetched) <= {"index.json"}
        assert SIZE < pod.uploaded_bytes < 1.1 * SIZE
    new_pod = StatePod(tmp_path / "new")
    train_in(new_pod, store, 7)
    assert new_pod.fetched == ["index.json", "state-6-1.safetensors"]
    assert count_in(store, 7) == 7


@pytest.mark.guarantee
@pytest.mark.parametrize("is_stored", [True, False])
def test_a_pod_does_not_use_its_version_if_another_pod_has_written_the_runners(store, tmp_path, is_stored):
    def write_another(copy):
        state_file.write(
            copy, f"{run_key(RUN)}/{file_of(store, 1).name}", {"counts": {"bytes": np.full(SIZE, 7, "u1")}}
        )

    pod = StatePod(tmp_path / "pod")
    train_in(pod, store, 1, is_stored=is_stored)
    StatePod(tmp_path / "other").run(task_state(store, 1), write_another)
    train_in(pod, store, 2)
    assert count_in(store, 2) == 8


@pytest.mark.guarantee
def test_a_pod_keeps_no_update_no_private_answer_and_nothing_for_another_run(store, tmp_path):
    def write_secrets(copy):
        train(copy, 1)
        for key in (UPDATE, f"{run_key(RUN)}/{ANSWER}"):
            copy.write(key, [bytes(MIB)])

    def files():
        return [path.name for path in pod.scratch.rglob("*") if path.is_file()]

    pod = StatePod(tmp_path / "pod")
    pod.run(task_state(store, 1), write_secrets)
    pod.copy.receive(None, "run", None)  # a later stage of the round
    assert files() == ["state-1-1.safetensors"]
    pod.copy.receive(None, "another run", None)
    assert files() == []


def test_the_version_of_a_kept_update_is_not_uploaded_again(store, tmp_path):
    def resume(copy):
        versions = StateVersions(copy, RUN)
        state, _ = versions.open(ref_before(1))
        state.resumed = versions.find(fingerprint)
        versions.save(state, (1, 2))

    train(store, 1)
    fingerprint = StateVersions(store, RUN).fingerprint((1, 1))
    store.write(UPDATE, [b"kept"])
    pod = StatePod(tmp_path / "pod")
    pod.run(task_state(store, 1), resume)
    assert pod.uploaded_bytes < 1000
    assert StateVersions(store, RUN).versions() == [(1, 2)]
    assert StateVersions(store, RUN).find(fingerprint) == (1, 2)


def test_a_pod_that_is_too_small_refuses_before_the_training_or_the_download(store, tmp_path):
    train(store, 1)
    reason = train_in(StatePod(tmp_path / "pod", scratch_mib=2 * SIZE // MIB), store, 2).failure.reason
    assert "scratch_mib in pods.toml, or tasks.scratchMiB" in reason
    pod = StatePod(tmp_path / "pod", scratch_mib=SIZE // MIB)
    with raises_error(StorageError, "scratch_too_small", key="scratch_mib") as raised:
        train_in(pod, store, 2)
    assert (TRAINED, pod.fetched) == ([1], ["index.json"])
    assert not any(map(str.isdigit, disclosure.public(raised.value)))


def test_a_pod_checks_the_disk_of_its_site_and_not_only_its_own(store, tmp_path):
    size_bytes = shutil.disk_usage(tmp_path).free // 3
    pod = StatePod(tmp_path / "pod", scratch_mib=1 << 30)
    reply = pod.run(task_state(store, 1), lambda copy: train(copy, 1, size_bytes))
    assert "storage.size" in reply.failure.reason
    assert TRAINED == []
