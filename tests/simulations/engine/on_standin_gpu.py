"""Tests that need two stand-in GPUs; ``test_standin_gpu.py`` runs them.

Each simulation runs in a fork, because it initialises CUDA, and the next one must start without that.
"""

import dataclasses
import json
import logging
import os
import signal

import numpy as np
import pytest
import torch
from torch import nn

from fl.arrays import ArrayFile
from fl.journal import checkpoint
from fl.tasks import TrainingConfig
from fl.tasks.runtime.device import suppress_unused_gpus_warning
from simulations import Scenario, simulate
from simulations.app import simulate_app
from simulations.engine import choose
from simulations.engine.executors import ExecutorFactory
from simulations.engine.pool import Pool
from simulations.engine.process import run_in_child
from tests.simulations.engine.flower.conftest import make_app  # noqa: F401
from tests.support import made_up

ROUNDS = 2
TABLES = {
    "task": {"name": "digits", "network": "mlp"},
    "run": {"rounds": ROUNDS, "seed": 5},
    "round": {"cohort": 4},
    "population": {"sites": 20},
}


@pytest.fixture
def in_fork(caplog):
    """Call a function in a fork, and return its result and the warnings that it logged."""

    def call(function):
        logging.getLogger("flwr").addHandler(caplog.handler)
        return function(), [it.getMessage() for it in caplog.records if it.levelno >= logging.WARNING]

    return lambda function: run_in_child(lambda: call(function))


def simulated(directory, device="cuda", precision="float32", tables=(), **engine):
    training = {"batch_size": 16, "device": device, "precision": precision}
    simulate(Scenario.from_dict({**TABLES, **dict(tables), "training": training, "engine": engine}), directory)
    with ArrayFile(checkpoint.model_path(directory, ROUNDS)) as file:
        return np.array(file.vector_P)


def choice_in(directory):
    return json.loads((directory / choose.FILE).read_text())


@pytest.fixture(scope="module")
def expected(tmp_path_factory):
    directory = tmp_path_factory.mktemp("cpu") / "run"
    return run_in_child(lambda: simulated(directory, "cpu", mode="sequential"))


@pytest.mark.parametrize(
    ("gpus", "engine", "workers"),
    [
        (1, {"mode": "sequential"}, 1),
        (1, {"mode": "vectorised", "compile": False}, 1),
        (1, {"mode": "pool", "workers": 2}, 2),
        (2, {"mode": "pool"}, 2),
        (2, {"mode": "vectorised", "compile": False, "width": 2}, 2),
    ],
)
def test_each_engine_matches_the_cpu(tmp_path, monkeypatch, in_fork, expected, gpus, engine, workers):
    monkeypatch.setenv("STANDIN_GPUS", str(gpus))
    for name in ("MIN_POOL_RUN_S", "MIN_WORK_UNIT_S"):
        monkeypatch.setattr(choose, name, 0)
    model, warnings = in_fork(lambda: simulated(tmp_path / "run", **engine))
    assert warnings == []
    assert model == pytest.approx(expected, abs=1e-5)
    choice = choice_in(tmp_path / "run")
    assert (choice["mode"], choice["workers"]) == (engine["mode"], workers)


@pytest.mark.parametrize("device", ["cuda", "cpu"])
def test_the_automatic_choice_starts_workers_that_can_train(tmp_path, monkeypatch, in_fork, expected, device):
    monkeypatch.setattr("simulations.engine.executors.cores", lambda: 2)
    for name in ("MIN_TRIAL_RUN_S", "MIN_POOL_RUN_S", "MIN_WORK_UNIT_S"):
        monkeypatch.setattr(choose, name, 0)
    model, warnings = in_fork(lambda: simulated(tmp_path / "run", device, compile=False, width=2))
    choice = choice_in(tmp_path / "run")
    assert (warnings, choice["why"], choice["workers"]) == ([], "fastest in the trial", 2)
    assert model == pytest.approx(expected, abs=1e-5)


def test_the_default_precision_keeps_the_batched_kernels(tmp_path, in_fork, expected):
    model, _ = in_fork(lambda: simulated(tmp_path / "run", precision="auto", mode="vectorised", compile=False))
    assert model == pytest.approx(expected, abs=1e-5)
    assert any("kernels" in name for name in choice_in(tmp_path / "run")["seconds_a_site"])


def test_a_process_that_has_used_the_gpu_starts_no_pool(tmp_path, in_fork, expected):
    def run():
        torch.cuda.init()
        return simulated(tmp_path / "run", mode="pool")

    model, (warning,) = in_fork(run)
    assert "this process has initialised CUDA" in warning
    assert model == pytest.approx(expected, abs=1e-5)


def mlp():
    return nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 3))


class HeldOut(made_up.MadeUp):
    def evaluation_data(self, site):
        inputs, targets = self.train_data(site).tensors
        return -inputs, targets


@dataclasses.dataclass(frozen=True)
class CustomLoss(HeldOut):
    def loss(self, model, inputs, targets):
        return nn.BCELoss()(model(inputs)[:, 0].sigmoid(), (targets == 0).float())


def test_torch_func_matches_the_cpu_with_bceloss_and_the_default_precision(in_fork):
    task, training = CustomLoss(make=mlp, sizes=(10, 10, 7)), TrainingConfig(batch_size=5)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)

    def run():
        executor = ExecutorFactory(task, training, made_up.alone(task, training), model.layout).vectorised(3, False)
        on_cpu = made_up.alone(task, dataclasses.replace(training, device="cpu"))
        replies = [made_up.kept(it.execute(jobs, model)) for it in (executor, on_cpu)]
        return executor.program.name, executor.problem, made_up.distance(*replies)

    assert in_fork(run) == (("torch.func", None, pytest.approx(0, abs=1e-5)), [])


@dataclasses.dataclass(frozen=True)
class ReportsGpu(HeldOut):
    def metrics(self, outputs, targets):
        return {"gpu": torch.cuda.current_device()}


def test_each_worker_has_its_own_gpu_and_is_replaced_after_the_parent_has_used_one(in_fork):
    task = ReportsGpu(make=mlp, sizes=(5,) * 4)
    model, jobs = made_up.start_of(task), made_up.jobs_of(task)

    def run():
        suppress_unused_gpus_warning()
        sequential = made_up.alone(task, TrainingConfig(batch_size=5, device="cuda"))
        pool = Pool(lambda: sequential, 2, model.layout, sequential, on_cuda=True)
        try:
            before = made_up.kept(pool.execute(jobs, model))
            torch.cuda.init()
            os.kill(pool.pids[1], signal.SIGKILL)
            after = made_up.kept(pool.execute(jobs, model))
        finally:
            pool.close()
        return [reply.metrics["gpu"] for reply in after], made_up.distance(before, after)

    result, (warning,) = in_fork(run)
    assert result == ([0, 1, 0, 1], 0)
    assert "simulation worker 1 died" in warning


def test_a_secure_and_private_run_trains_on_the_gpu(tmp_path, in_fork):
    def run():
        small = {"secagg": {}, "privacy": {"epsilon": 8.0, "delta": 1e-5}, "round": {}, "population": {"sites": 4}}
        return simulated(tmp_path / "run", tables=small), torch.cuda.standin("kernels").value

    (model, kernels), warnings = in_fork(run)
    assert not [warning for warning in warnings if "fail" in warning or "died" in warning]
    with ArrayFile(checkpoint.model_path(tmp_path / "run", ROUNDS - 1)) as file:
        assert 0 < np.linalg.norm(model - file.vector_P) < np.inf
    assert kernels > 0


SERVER = """
replies = list(grid.send_and_receive(ask()))
context.state["pids"] = ConfigRecord({"all": [reply.content["result"]["pid"] for reply in replies]})
"""
CLIENT = """
@app.train()
def train(message, context):
    assert torch.ones(3, device=DEVICE).is_cuda
    return Message(RecordDict({"result": MetricRecord({"pid": os.getpid()})}), reply_to=message)
"""


@pytest.mark.parametrize(
    ("at_import", "processes"),
    [
        ('DEVICE = "cuda" if torch.cuda.is_available() else "cpu"', 2),
        ('DEVICE = torch.zeros(1, device="cuda").device', 1),
        ('del os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"]; DEVICE = "cuda" if torch.cuda.is_available() else "cpu"', 1),
    ],
)
def test_a_flower_app_may_select_its_device_at_import(make_app, in_fork, at_import, processes):  # noqa: F811
    app = make_app(SERVER, f"import torch\n{at_import}\n{CLIENT}")
    pids, warnings = in_fork(lambda: list(simulate_app(app, sites=4, workers=2).state["pids"]["all"]))
    assert (len(pids), len(set(pids))) == (4, processes)
    assert any("clients run in one process" in warning for warning in warnings) == (processes == 1)
