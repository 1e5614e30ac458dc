"""Native kernels match sequential training for any supported network, sites and thread count."""

from __future__ import annotations

import dataclasses
import importlib.util
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from torch import nn
from torch.utils.data import TensorDataset

from fl.tasks import Site, TrainingConfig
from simulations.engine.vectorised import network as networks
from simulations.engine.vectorised.executor import TOLERANCE, Vectorised
from simulations.engine.vectorised.lanes import torch_permutations
from simulations.engine.vectorised.network import Network, network_of
from simulations.engine.vectorised.program import program_for
from tests.support import made_up
from tests.support.made_up import CPU, Counting, MadeUp, OneIsHuge, alone, distance, kept, same_metrics, vector

TRAINING = TrainingConfig(epochs=2, batch_size=5, learning_rate=0.1, momentum=0.0, device="cpu")

NETWORKS: dict[str, dict[str, Any]] = {
    "one layer": {},
    "wide and narrow": {"make": lambda: nn.Sequential(nn.Linear(6, 40), nn.ReLU(), nn.Linear(40, 3))},
    "sixteen classes": {"make": lambda: nn.Sequential(nn.Linear(6, 9), nn.ReLU(), nn.Linear(9, 16))},
    "deep": {
        "make": lambda: nn.Sequential(
            nn.Linear(6, 17), nn.ReLU(), nn.Linear(17, 9), nn.Linear(9, 9), nn.ReLU(), nn.Linear(9, 30), nn.ReLU(),
            nn.Linear(30, 3),
        )
    },
    "without biases": {
        "make": lambda: nn.Sequential(nn.Linear(6, 8, bias=False), nn.ReLU(), nn.Linear(8, 3, bias=False))
    },
    "one bias": {"make": lambda: nn.Sequential(nn.Linear(6, 8, bias=False), nn.ReLU(), nn.Linear(8, 3))},
    "rectified outputs": {"make": lambda: nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3), nn.ReLU())},
    "pictures": {
        "make": lambda: nn.Sequential(
            nn.Flatten(), nn.Identity(), nn.Sequential(nn.Linear(12, 8), nn.ReLU()), nn.Linear(8, 3)
        ),
        "shape": (3, 2, 2),
    },
    "convolutions": {
        "make": lambda: nn.Sequential(
            nn.Conv2d(1, 20, 3, padding=1), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(20, 33, 3), nn.ReLU(), nn.Flatten(),
            nn.Linear(33 * 4, 17), nn.ReLU(), nn.Linear(17, 3),
        ),
        "shape": (1, 8, 8),
    },
    "maxima first, gaps and odd sides": {
        "make": lambda: nn.Sequential(
            nn.Conv2d(3, 5, (5, 3), padding=(2, 0), stride=(2, 1)), nn.MaxPool2d(2), nn.ReLU(),
            nn.Conv2d(5, 7, 2, stride=2, padding=1, bias=False), nn.Flatten(), nn.Linear(7 * 2 * 3, 3),
        ),
        "shape": (3, 9, 11),
    },
    "single pixels": {
        "make": lambda: nn.Sequential(nn.Conv2d(2, 16, 1), nn.Identity(), nn.Flatten(), nn.Linear(16 * 9, 3)),
        "shape": (2, 3, 3),
    },
    "sites of one example": {"sizes": (1, 4, 1, 2)},
    "sites as large as others": {"sizes": (10, 10, 10)},
}  # fmt: skip


def native(task: MadeUp, training: TrainingConfig, *, width: int = 8, threads: int = 1) -> Vectorised:
    program, why = program_for(task, training, CPU)
    assert program, why
    program.compile()
    assert program.name == "native"
    executor = made_up.side_by_side(task, training, width=width, of=program)
    executor.threads = threads
    return executor


@pytest.fixture
def stepless(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fail if training falls back to torch."""

    def fail(*_: Any) -> None:
        raise AssertionError("trained step by step")

    monkeypatch.setattr(Vectorised, "_train_with_torch", fail)


TRAININGS = {
    "batches of 8": dataclasses.replace(TRAINING, batch_size=8, epochs=1),
    "of all": dataclasses.replace(TRAINING, batch_size=100, epochs=3),
    "a few": dataclasses.replace(TRAINING, batch_size=3, max_batches=2),
    "momentum": dataclasses.replace(TRAINING, momentum=0.9),
    "everything": dataclasses.replace(TRAINING, momentum=0.5, weight_decay=0.1, proximal_mu=0.5),
    "FedProx": dataclasses.replace(TRAINING, proximal_mu=2.0),
}


@pytest.mark.usefixtures("stepless")
@pytest.mark.parametrize(
    ("name", "training"),
    [(name, TRAINING) for name in NETWORKS]
    + [(name, it) for it in TRAININGS.values() for name in ("deep", "one bias", "convolutions")],
    ids=[*NETWORKS, *(f"{name}, {it}" for it in TRAININGS for name in ("deep", "one bias", "convolutions"))],
)
def test_native_training_matches_sequential_training(name: str, training: TrainingConfig) -> None:
    task = MadeUp(**NETWORKS[name])
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(native(task, training).execute(jobs, model))
    theirs = kept(alone(task, training).execute(jobs, model))
    assert distance(mine, theirs) < TOLERANCE
    same_metrics(mine, theirs)


@pytest.mark.usefixtures("stepless")
@pytest.mark.parametrize(("width", "threads"), [(1, 1), (2, 2), (5, 2), (8, 3)])
def test_results_are_bit_identical_for_any_width_and_thread_count(width: int, threads: int) -> None:
    task = MadeUp(**NETWORKS["deep"])
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    one = kept(native(task, TRAINING).execute(jobs, model))
    executor = native(task, TRAINING, width=width, threads=threads)
    other = kept(executor.execute(jobs, model))
    executor.close()
    assert distance(other, one) == 0
    assert [dict(reply.metrics) for reply in other] == [dict(reply.metrics) for reply in one]


@pytest.mark.parametrize("modules", [
    [nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3)],
    [nn.Linear(6, 8), nn.Dropout(0.1), nn.Linear(8, 3)],
    [nn.ReLU(), nn.Linear(6, 3)],
    [nn.Linear(6, 8), nn.ReLU(), nn.ReLU(), nn.Linear(8, 3)],
    [nn.Linear(6, 8), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Flatten(0, 1), nn.Linear(6, 3)],
    [nn.Conv2d(1, 2, 3), nn.Linear(8, 3)],
    [nn.Conv2d(1, 2, 3), nn.Flatten()],
    [nn.Conv2d(1, 2, 3), nn.MaxPool2d(3), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Conv2d(1, 2, 3), nn.MaxPool2d(2), nn.MaxPool2d(2), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Conv2d(2, 2, 3, groups=2), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Conv2d(1, 2, 3, dilation=2), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Conv2d(1, 2, 3, padding=3), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Conv2d(1, 2, 3, padding="same"), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Conv2d(1, 2, 3, padding=1, padding_mode="reflect"), nn.Flatten(), nn.Linear(8, 3)],
    [nn.Flatten()],
], ids=lambda modules: ", ".join(type(module).__name__ for module in modules))  # fmt: skip
def test_unsupported_networks_do_not_use_native_kernels(modules: list[nn.Module]) -> None:
    assert network_of(modules) is None


@pytest.mark.parametrize(("task", "optimiser"), [(MadeUp(), "adam"), (MadeUp(), "adamw"), (Counting(), "sgd")])
def test_other_optimisers_and_custom_metrics_do_not_use_native_kernels(task: MadeUp, optimiser: Any) -> None:
    program, why = program_for(task, dataclasses.replace(TRAINING, optimiser=optimiser), CPU)
    assert program, why
    assert (program.network, program.can_compile) == (None, False)


@pytest.mark.usefixtures("stepless")
def test_a_strategys_overrides_are_applied() -> None:
    task = MadeUp(**NETWORKS["deep"])
    model, jobs = made_up.start_of(task), made_up.jobs_of(task, proximal_mu=0.5)
    mine = kept(native(task, TRAINING).execute(jobs, model))
    assert distance(mine, kept(alone(task, TRAINING).execute(jobs, model))) < TOLERANCE


def test_a_site_with_unknown_classes_fails_without_affecting_others() -> None:
    @dataclasses.dataclass(frozen=True)
    class OneIsWrong(MadeUp):
        def train_data(self, site: Site) -> TensorDataset:
            inputs, targets = super().train_data(site).tensors
            return TensorDataset(inputs, targets + (3 if site.partition_id == 1 else 0))

    task = OneIsWrong(make=NETWORKS["deep"]["make"])
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(native(task, TRAINING).execute(jobs, model))
    theirs = kept(alone(task, TRAINING).execute(jobs, model))
    assert [reply.failure for reply in mine] == [reply.failure for reply in theirs]
    assert [reply.failure is None for reply in mine] == [True, False, True, True, True]
    others = [0, 2, 3, 4]
    assert distance([mine[i] for i in others], [theirs[i] for i in others]) < TOLERANCE


@pytest.mark.usefixtures("stepless")
def test_a_diverging_site_is_reported_as_it_is_and_harms_no_other() -> None:
    task = OneIsHuge(make=NETWORKS["wide and narrow"]["make"])
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(native(task, TRAINING).execute(jobs, model))
    theirs = kept(alone(task, TRAINING).execute(jobs, model))
    assert not np.isfinite(vector(mine[1])).all()
    others = [0, 2, 3, 4]
    assert distance([mine[i] for i in others], [theirs[i] for i in others]) < TOLERANCE


def test_inputs_of_another_type_are_left_to_torch() -> None:
    @dataclasses.dataclass(frozen=True)
    class Double(MadeUp):
        def train_data(self, site: Site) -> TensorDataset:
            inputs, targets = super().train_data(site).tensors
            return TensorDataset(inputs.double(), targets)

    task = Double()
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)
    mine = kept(native(task, TRAINING).execute(jobs, model))
    theirs = kept(alone(task, TRAINING).execute(jobs, model))
    assert [reply.failure for reply in mine] == [reply.failure for reply in theirs]


@pytest.mark.parametrize("size", [1, 2, 15, 1000])
def test_permutations_match_torch(size: int) -> None:
    network = _compiled()
    seeds = [0, 5, 1 << 32, (1 << 62) + 11]
    assert (network.draw(seeds, 3, size) == torch_permutations(seeds, 3, size)).all()
    assert network._matches_torch


def test_torch_shuffles_if_the_native_permutations_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    def backwards(seeds: Any, epochs: int, size: int) -> Any:
        return torch_permutations(seeds, epochs, size)[..., ::-1]

    monkeypatch.setattr(networks, "torch_permutations", backwards)
    network = _compiled()
    assert not network._matches_torch
    assert (network.draw([7], 2, 9) == backwards([7], 2, 9)).all()


def test_native_kernels_are_unavailable_without_numba(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    assert network_of([nn.Linear(6, 3)]) is None


DIGEST = """
import hashlib
from tests.support import made_up
from tests.simulations.engine.vectorised.test_native_network import NETWORKS, TRAINING, MadeUp, native as executor_of
digest = hashlib.sha256()
for name in ("deep", "convolutions"):
    task = MadeUp(**NETWORKS[name])
    for reply in executor_of(task, TRAINING).execute(made_up.jobs_of(task), made_up.start_of(task)):
        digest.update(made_up.vector(reply).tobytes())
print(digest.hexdigest())
"""


def digest(**environment: str) -> str:
    """Return a digest of several networks' updates, computed in a new process."""
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **environment}
    return subprocess.run(
        [sys.executable, "-c", DIGEST], env=environment, check=True, capture_output=True, text=True
    ).stdout


@pytest.mark.extended
def test_freshly_compiled_and_cached_kernels_are_bit_identical(tmp_path: Path) -> None:
    def kept_files() -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for path in tmp_path.rglob("*.o")}

    compiled = digest(XDG_CACHE_HOME=str(tmp_path))
    written = kept_files()
    assert len(written) == 1
    assert [digest(XDG_CACHE_HOME=str(tmp_path)) for _ in range(2)] == [compiled] * 2
    assert kept_files() == written


@pytest.mark.extended
def test_results_are_bit_identical_for_any_register_width(tmp_path: Path) -> None:
    import llvmlite.binding

    there = llvmlite.binding.get_host_cpu_features()
    if not (there.get("avx512f") and there.get("fma")):
        pytest.skip("this processor has no AVX-512 to be compared with AVX2")
    narrow = digest(
        XDG_CACHE_HOME=str(tmp_path), NUMBA_CPU_NAME="haswell", NUMBA_CPU_FEATURES="+avx,+avx2,+fma,+bmi,+bmi2"
    )
    assert narrow == digest()


def _compiled() -> Network:
    network = network_of([nn.Linear(6, 3)])
    assert network
    network.compile()
    return network
