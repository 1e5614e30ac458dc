"""Simulations on a real Ray head and two worker nodes. ``test_ray.py`` runs this file in a network namespace.

The tasks are in a directory that the worker nodes cannot see. GPUs are logical resources: Ray assigns them, and the
sites train on the CPU.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import tomli_w

from fl import cli
from fl.arrays import ArrayFile
from fl.errors import ConfigError, UnreachableError
from fl.journal import events
from fl.journal.checkpoint import model_path
from fl.journal.event_log import load_state, read
from fl.simulation import Scenario, simulate, simulate_app
from simulations.engine.ray.actors import WAIT_VARIABLE
from simulations.engine.ray.connection import connected
from simulations.engine.site_stores import DIRECTORY
from tests.simulations import test_isolated_sites
from tests.support import task_projects
from tests.support.ray_cluster import ADDRESS, BOOTSTRAP, CLIENT_ADDRESS, Cluster, check_isolated
from tests.support.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

FL = str(Path(sys.executable).with_name("fl"))
NODES = ("3", "5")

TASK = """
import dataclasses, logging, os, signal, time
from pathlib import Path

import torch
from torch import nn

from fl.system.machine.portable import cpu_count
from fl.tasks import Task

CALLS = []


@dataclasses.dataclass(frozen=True, kw_only=True)
class Blobs(Task):
    normalised: bool = False
    data: Path | None = None

    def model(self):
        norm = [nn.BatchNorm1d(2048)] if self.normalised else []
        return nn.Sequential(nn.Linear(16, 2048), *norm, nn.ReLU(), nn.Linear(2048, 3))  # too large for Ray to inline

    def train_data(self, site):
        from ray_test_examples import examples

        return examples(site.partition_id)

    def evaluation_data(self, site):
        from ray_test_examples import examples

        return examples(1000 + site.partition_id)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Eventful(Blobs):
    \"""On Ray, site-2 does ``event`` in round 2. It does so only once if ``once`` names a new directory.\"""

    event: str = ""
    once: str = ""

    def train_data(self, site):
        if node := os.environ.get("TEST_NODE_PID"):
            resources = f"GPU '{os.environ['CUDA_VISIBLE_DEVICES']}', {cpu_count()} CPU"
            logging.getLogger("task").warning(resources)
            if self.once:  # a log record is lost if its node dies before the call returns
                open(f"{self.once} saw {resources}", "w").close()
            if site.round == 2 and site.id == "site-2" and self._is_due():
                if self.event == "hang":
                    time.sleep(600)
                if self.event == "kill the node":
                    os.killpg(int(node), signal.SIGKILL)
                os.kill(os.getpid(), signal.SIGKILL)
        return super().train_data(site)

    def _is_due(self):
        try:
            return self.event and not (self.once and os.mkdir(self.once))
        except FileExistsError:
            return False


@dataclasses.dataclass(frozen=True, kw_only=True)
class Stateful(Blobs):
    def train_data(self, site):
        if site.round > 1:
            CALLS.append(site.id)
        return super().train_data(dataclasses.replace(site, partition_id=site.partition_id + len(CALLS)))
"""

EXAMPLES = """
import torch


def examples(seed):
    generator = torch.Generator().manual_seed(seed)
    targets = torch.randint(3, (24,), generator=generator)
    return torch.utils.data.TensorDataset(torch.randn(24, 16, generator=generator) + targets[:, None], targets)
"""

APP = """
import numpy as np
from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

server = ServerApp()
client = ClientApp()


@server.main()
def main(grid, context):
    strategy = FedAvg(fraction_train=1.0, fraction_evaluate=0.0)
    context.state["model"] = strategy.start(grid=grid, initial_arrays=ArrayRecord([np.zeros(3)]), num_rounds=2).arrays


@client.train()
def train(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    seen = context.state.get("seen", MetricRecord({"times": 0}))["times"] + context.run_config["step"]
    context.state["seen"] = MetricRecord({"times": seen})
    model = model + seen * (context.node_config["partition-id"] + 1)
    metrics = MetricRecord({"num-examples": 1})
    return Message(RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics}), reply_to=message)
"""


@pytest.fixture(scope="module")
def head(tmp_path_factory):
    with contextlib.closing(Cluster(tmp_path_factory.mktemp("ray"))) as cluster:
        (cluster.private / "ray_test_task.py").write_text(TASK)
        (cluster.private / "ray_test_examples.py").write_text(EXAMPLES)
        yield cluster


@pytest.fixture
def cluster(head):
    """The head with two live worker nodes."""
    head.start_workers(NODES, gpus=True)
    return head


@pytest.fixture
def work(head, request):
    """A directory for journals, which the worker nodes cannot see."""
    (directory := head.private / f"work-{abs(hash(request.node.name))}").mkdir()
    return directory


@pytest.fixture
def app(work):
    (work / "app" / "ray_test_app").mkdir(parents=True)
    (work / "app" / "ray_test_app" / "__init__.py").touch()
    (work / "app" / "ray_test_app" / "main.py").write_text(APP)
    components = {"serverapp": "ray_test_app.main:server", "clientapp": "ray_test_app.main:client"}
    settings = {"publisher": "test", "components": components, "config": {"step": 1}}
    project = {"project": {"name": "app", "version": "1.0.0"}, "tool": {"flwr": {"app": settings}}}
    (work / "app" / "pyproject.toml").write_text(tomli_w.dumps(project))
    return work / "app"


def tables(task="Blobs", **changes):
    base = {
        "task": {"name": f"ray_test_task:{task}"},
        "run": {"rounds": 3},
        "population": {"sites": 6},
        "training": {"batch_size": 8, "learning_rate": 0.01},
        "engine": {"mode": "pool"},
    }
    changes["task"] = changes.pop("options", {})
    return {name: base.get(name, {}) | changes.get(name, {}) for name in base | changes}


def run(cluster, directory, settings, **options):
    """Return everything that a run computed: its model, its metrics and its sites' state."""
    state = simulate(Scenario.from_dict(settings), directory, search_path=cluster.private, **options)
    assert state.status == "completed"
    metrics = [it.event.metrics for it in read(directory) if isinstance(it.event, events.Evaluated)]
    return state.model_digest, metrics, sorted(path.name for path in (directory / DIRECTORY).glob("*"))


def locally(cluster, directory, settings):
    engine = settings["engine"] if settings["engine"]["mode"] == "vectorised" else {"mode": "sequential"}
    return run(cluster, directory, settings | {"engine": engine})


def failures(directory):
    return [record.event for record in read(directory) if isinstance(record.event, events.ReplyFailed)]


def engine_of(directory):
    return json.loads((directory / "engine.json").read_text())


def scenario_file(cluster, name, settings):
    (path := cluster.private / f"{name}.toml").write_text(tomli_w.dumps(settings))
    return str(path)


def assert_all_cpus_become_free():
    with connected(ADDRESS) as ray:
        wait_until(lambda: ray.available_resources().get("CPU") == len(NODES), timeout_s=60)


def test_a_cluster_without_usable_resources_is_an_error_and_not_a_hang(head, work, app, monkeypatch):
    too_large = tables(training={"cpu_threads": 2})
    with pytest.raises(ConfigError, match="no node of the Ray cluster has 2 CPUs"):
        run(head, work / "run", too_large, ray_address=ADDRESS)
    monkeypatch.setenv(WAIT_VARIABLE, "1")
    with pytest.raises(UnreachableError, match=r"has not had 2 CPUs.* free for a worker in 1 s"):
        run(head, work / "run", too_large | {"engine": {"workers": 2}}, ray_address=ADDRESS)
    assert not (work / "run").exists()


def test_an_address_without_a_cluster_gives_one_line(head, work, capsys):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        for port in (unused.getsockname()[1], 10001):  # the second is Ray's, but needs ray://
            arguments = ["--ray-address", f"127.0.0.1:{port}", "--out", str(work / "run")]
            assert cli.run(["sim", "run", scenario_file(head, "plain", tables()), *arguments]) == 4
            error, hint = capsys.readouterr().err.splitlines()
            assert error.startswith("fl: error: cannot ")
            assert f"127.0.0.1:{port}" in error
            assert hint.startswith("fl: hint: ")
            assert not (work / "run").exists()


SAME = {
    "vectorised": tables(engine={"mode": "vectorised", "width": 4, "compile": False}, population={"sites": 40}),
    "scaffold in 16 bits with faults": tables(
        strategy={"name": "scaffold"},
        round={"encoding": "bfloat16", "quorum": 3, "attempts": 20},
        faults={"dropout": 0.2},
        engine={"mode": "auto"},
    ),
    "fedbn": tables(options={"normalised": True}, personalisation={"method": "fedbn"}),
}


@pytest.mark.parametrize("name", SAME)
def test_the_result_is_bit_identical_to_that_of_one_machine(cluster, work, name):
    on_ray = run(cluster, work / "ray", SAME[name], ray_address=ADDRESS)
    assert on_ray == locally(cluster, work / "local", SAME[name])
    assert engine_of(work / "ray")["why"].startswith("on Ray")
    assert engine_of(work / "ray")["mode"] == ("vectorised" if name == "vectorised" else "pool")
    assert not failures(work / "ray")


def test_masked_updates_differ_from_local_ones_only_by_their_random_rounding(cluster, work, caplog):
    settings = tables(
        "Eventful", strategy={"name": "scaffold"}, secagg={}, training={"max_batches": 3}, evaluation={"sites_every": 0}
    )
    run(cluster, work / "ray", settings, ray_address=ADDRESS)
    assert "1 CPU" in caplog.text  # so the workers trained
    assert not failures(work / "ray")
    locally(cluster, work / "local", settings)
    with ArrayFile(model_path(work / "ray", 3)) as on_ray, ArrayFile(model_path(work / "local", 3)) as local:
        np.testing.assert_allclose(on_ray.vector_P, local.vector_P, atol=1e-4)


def test_ray_client_works_and_workers_without_a_reserved_gpu_see_none(cluster, work, caplog):
    settings = tables("Eventful", training={"device": "cpu"})
    assert run(cluster, work / "ray", settings, ray_address=CLIENT_ADDRESS) == locally(cluster, work / "here", settings)
    assert {record.message for record in caplog.records if record.name == "task"} == {"GPU '', 1 CPU"}


def test_a_task_with_python_side_state_continues_in_the_driver(cluster, work, caplog):
    on_ray = run(cluster, work / "ray", tables("Stateful"), ray_address=ADDRESS)
    assert "sequential from round 2, because the task keeps Python-side state" in caplog.text
    sys.modules["ray_test_task"].CALLS.clear()
    assert on_ray == locally(cluster, work / "local", tables("Stateful"))


@pytest.mark.parametrize("mode", ["auto", "pool"])
@pytest.mark.parametrize("file", ["opt.pth", "cached_train.pt"])
def test_isolated_sites_continue_in_the_driver_only_if_they_keep_a_file(cluster, work, caplog, monkeypatch, file, mode):
    monkeypatch.delitem(sys.modules, "script", raising=False)
    is_kept = file == "cached_train.pt"  # a reader's file outlasts the request, and a training's does not
    task = test_isolated_sites.OPTIMISER.format(path="'opt.pth'", save="SAVE")
    if is_kept:
        task = 'SAVE = getattr(torch, "save")' + test_isolated_sites.CACHED_FILE.replace("torch.save", "SAVE")
    project = task_projects.write(work / "project", {"script.py": test_isolated_sites.SOURCE + task})
    settings = {"task": {"name": "script:Script"}, "code": {}, "engine": {"mode": mode, "isolate_sites": True}}
    on_ray = simulate(settings, sites=3, rounds=3, search_path=project, ray_address=ADDRESS)
    assert ("instead of on Ray" in caplog.text) == is_kept
    assert (f"the task may keep state in files (it writes {file})" in caplog.text) == is_kept
    assert on_ray.metrics == simulate(settings, sites=3, rounds=3, search_path=project).metrics


def test_data_that_a_node_lacks_is_reported_before_the_run(cluster, work):
    (work / "data.csv").write_text("a\n1\n")
    with pytest.raises(ConfigError, match=r"data\.csv does not exist on Ray node") as raised:
        run(cluster, work / "run", tables(options={"data": str(work / "data.csv")}), ray_address=ADDRESS)
    assert "same path on every node" in raised.value.hint
    assert not (work / "run").exists()


def test_a_site_that_kills_every_worker_fails_alone(cluster, work):
    settings = tables("Eventful", options={"event": "kill the worker"}, evaluation={"sites_every": 0})
    run(cluster, work / "run", settings, ray_address=ADDRESS)
    assert [(event.site, event.round, event.code) for event in failures(work / "run")] == [("site-2", 2, "site_lost")]


def test_ctrl_c_releases_the_actors_and_the_run_resumes_anywhere(cluster, work):
    marker = cluster.shared / "hanging"
    settings = tables("Eventful", options={"event": "hang", "once": str(marker)})
    command = [FL, "sim", "run", scenario_file(cluster, "hang", settings), "--out", str(work / "run")]
    with subprocess.Popen([*command, "--ray-address", ADDRESS], stderr=subprocess.PIPE, text=True) as process:
        wait_until(lambda: marker.exists() or process.poll() is not None, timeout_s=300)
        process.send_signal(signal.SIGINT)
        stderr = process.communicate()[1]
    assert process.returncode == 130, stderr
    assert f"to resume: fl sim run {work / 'run'} --ray-address {ADDRESS}" in stderr
    assert "Traceback" not in stderr
    assert_all_cpus_become_free()
    assert cli.run(["sim", "run", str(work / "run"), "--mode", "sequential", "--out", str(work / "run")]) == 0
    assert load_state(work / "run").model_digest == locally(cluster, work / "local", settings)[0]


def test_a_sweep_returns_its_journals_even_if_it_is_interrupted(cluster, work, capsys):
    marker = cluster.shared / "hanging-sweep"
    settings = tables(
        "Eventful",
        options={"event": "hang", "once": str(marker)},
        strategy={"name": "scaffold"},
        engine={"mode": "sequential"},
    )
    command = ["sim", "sweep", scenario_file(cluster, "sweep", settings), "--seeds", "1-3", "--out", str(work / "all")]
    command += ["--ray-address", ADDRESS]
    with subprocess.Popen([FL, *command, "--jobs", "1"], stderr=subprocess.PIPE, text=True) as process:
        wait_until(lambda: marker.exists() or process.poll() is not None, timeout_s=300)
        process.send_signal(signal.SIGINT)
        stderr = process.communicate()[1]
    assert process.returncode == 130, stderr
    (interrupted,) = (path for path in (work / "all").iterdir() if path.is_dir())
    assert load_state(interrupted).committed_rounds == 1

    assert cli.run([*command, "--json"]) == 0
    runs = json.loads(capsys.readouterr().out)["runs"]
    assert len(runs) == 3
    for trial in runs:
        seeded = settings | {"run": settings["run"] | {"seed": trial["seed"]}}
        digest, _, sites = locally(cluster, work / trial["name"], seeded)
        assert trial["model_digest"] == load_state(work / "all" / trial["name"]).model_digest == digest
        assert sorted(path.name for path in (work / "all" / trial["name"] / DIRECTORY).iterdir()) == sites
        assert "1 CPU" in (work / "all" / f"{trial['name']}.log").read_text()
    assert load_state(interrupted).sessions == 2


def test_a_client_app_that_a_worker_cannot_load_ends_the_run(cluster, app):
    (needed := cluster.private / "vocabulary.txt").touch()
    (app / "ray_test_app" / "main.py").write_text(f"{APP}\nopen({str(needed)!r}).close()\n")
    with pytest.raises(ConfigError, match=r"cannot load the ClientApp: FileNotFoundError.*vocabulary"):
        simulate_app(app, sites=2, backend="ray", ray_address=ADDRESS)


def test_a_flower_app_runs_on_an_existing_cluster(cluster, app, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", ADDRESS)
    # Flower's loader does not find an annotated assignment.
    (app / "ray_test_app" / "main.py").write_text(APP.replace("client = ", "client: object = "))
    result = simulate_app(app, sites=2, run_config={"step": 2}, workers=2, backend="ray")
    np.testing.assert_array_equal(result.state["model"]["0"].numpy(), [(2 + 4) * 1.5] * 3)


def test_a_project_brings_its_source_directory_and_its_files(cluster, work, monkeypatch):
    project = task_projects.write(cluster.private / "project", task_projects.FILES)
    monkeypatch.chdir(project)
    arguments = ["run.toml", "--set", "population.sites=2", "--set", "engine.mode=pool"]
    assert cli.run(["sim", "run", *arguments, "--out", str(work / "local")]) == 0
    assert cli.run(["sim", "run", *arguments, "--out", str(work / "ray"), "--ray-address", ADDRESS]) == 0
    assert load_state(work / "ray").model_digest == load_state(work / "local").model_digest
    assert cli.run(["sim", "sweep", *arguments, "--seeds", "1", "--out", "sweep", "--ray-address", ADDRESS]) == 0
    (journal,) = project.glob("sweep/**/events.jsonl")
    assert load_state(journal.parent).model_digest == load_state(work / "local").model_digest


def test_the_jobs_of_a_dead_node_are_repeated_and_each_worker_sees_its_own_gpu(cluster, work, caplog):
    settings = tables(
        "Eventful",
        options={"event": "kill the node", "once": str(cluster.shared / "killed")},
        strategy={"name": "scaffold"},
    )
    assert run(cluster, work / "ray", settings, ray_address=ADDRESS) == locally(cluster, work / "local", settings)
    assert sum(node.poll() is None for node in cluster.workers.values()) == 1
    assert "repeating its work" in caplog.text
    assert not failures(work / "ray")
    seen = {path.name.removeprefix("killed saw ") for path in cluster.shared.glob("killed saw *")}
    assert seen == {f"GPU '{name}', 1 CPU" for name in NODES}


def test_a_sweep_repeats_the_run_of_a_dead_node_and_accepts_differential_privacy(cluster, work, capsys):
    settings = tables(
        "Eventful",
        options={"event": "kill the node", "once": str(cluster.shared / "killed-in-sweep")},
        engine={"mode": "sequential"},
        strategy={"name": "fedavg"},
        privacy={"epsilon": 8.0, "delta": 1e-5, "mode": "local", "clip": 1.0},
    )
    file = scenario_file(cluster, "private", settings)
    assert cli.run(["sim", "sweep", file, "--seeds", "1", "--out", str(work), "--ray-address", ADDRESS, "--json"]) == 0
    (trial,) = json.loads(capsys.readouterr().out)["runs"]
    assert (cluster.shared / "killed-in-sweep").exists()
    assert trial["model_digest"] == locally(cluster, work / "local", settings)[0]


def test_a_local_instance_has_its_own_home_with_the_file_that_prevents_metadata_requests(app):
    check_isolated()
    own_home = Path.home()
    with connected("local", cpus=1) as ray:
        from ray._private.worker import global_worker

        (dashboard,) = global_worker.node.all_processes["dashboard"]  # the process that would make the requests
        variables = Path(f"/proc/{dashboard.process.pid}/environ").read_text().split("\0")
        (home,) = (Path(text.removeprefix("HOME=")) for text in variables if text.startswith("HOME="))
        assert home != own_home == Path.home()
        assert (home / BOOTSTRAP).is_file()
        assert ray.get(ray.remote(lambda: os.environ["HOME"]).remote()) == str(own_home)
    assert not home.exists()
    result = simulate_app(app, sites=2, run_config={"step": 2}, workers=1, backend="ray")
    np.testing.assert_array_equal(result.state["model"]["0"].numpy(), [(2 + 4) * 1.5] * 3)
