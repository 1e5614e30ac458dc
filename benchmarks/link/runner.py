"""Task latency and round latency at a site, compared with plain Flower.

Plain Flower is ``flower-superlink`` and ``flower-supernode`` with their own executors, as in its documentation.
fedfleet is ``fl up``: the centre with its gateway, and a link, a SuperNode and a runner at each site.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.support.report import Row
from edge.runner.config import command
from fl.journal.event_log import EVENTS
from fl.policy.templates import PRESETS
from fl.system.network.ports import accepts_connections, free_port
from fl.system.processes.supervision import Group, environment, program

_Ask = Callable[[bytes], object]
"""Sends a message to an app, and waits for the reply."""

APPS = Path(__file__).parents[1] / "apps"
FL = [sys.executable, "-m", "fl.cli"]
SITES = 3
RUN_FILE = """\
secagg = false
[run]
name = "digits"
rounds = {rounds}
seed = 1
[task]
name = "digits"
network = "cnn"
[training]
epochs = {epochs}
batch_size = 32
learning_rate = 0.05
[round]
min_online = 3
cohort = 1.0
quorum = 3
[evaluation]
sites_every = 1
"""
IDLE_APP = """
@app.train()
def train(message, context):
    return reply(message, fine=True)
"""


def round_ratio(quick: bool) -> list[Row]:
    """Time rounds of digits at three sites. The first round includes imports and is reported separately."""
    rounds, epochs = (3, 1) if quick else (6, 3)
    theirs = _rounds_of_flower(rounds, epochs)
    ours = _rounds_of_ours(rounds, epochs)
    work_s = _work_s(epochs)
    value, plain = statistics.median(ours[1:]), statistics.median(theirs[1:])
    return [
        Row(
            "round_ratio",
            plain / value,
            f"times shorter: {value:.2f} s (first {ours[0]:.1f} s)",
            f"flwr: {plain:.1f} s (first {theirs[0]:.1f} s)",
            f"{plain / work_s:.0f} ({work_s:.2f} s of work, sites in parallel)",
            "≥ 30",
            plain / value >= 30,
        )
    ]


def task_seconds(quick: bool) -> list[Row]:
    """Time an empty task from message to reply, in the inbox and at Flower's SuperNode."""
    times = 5 if quick else 20
    ours = _tasks(_runner, times)
    theirs = _tasks(_superexec, 2 if quick else 5)
    fork_s = statistics.median(_fork_s() for _ in range(20))
    value = statistics.median(ours[1:])
    baseline = f"flower-superexec: {statistics.median(theirs):.2f} s"
    return [Row("task_seconds", value, "s", baseline, f"{fork_s:.3f} s (a bare fork)", "≤ 0.3", value <= 0.3)]


def _rounds_of_flower(rounds: int, epochs: int) -> list[float]:
    with _group() as (group, home):
        address = _superlink(group, home)
        for part in range(SITES):
            _supernode(group, home, address, part)
        out = home / "times.json"
        (home / "config.toml").write_text(
            f'[superlink]\ndefault = "bench"\n\n[superlink.bench]\naddress = "{address}"\ninsecure = true\n'
        )
        argv = [program("flwr"), "run", str(APPS / "digits"), "bench", "--run-config"]
        argv += [f'out="{out}" sites={SITES} rounds={rounds} epochs={epochs}']
        subprocess.run(argv, check=True, env=_env(home), stdout=subprocess.DEVNULL)
        _wait(group, out.exists, 300)
        return [float(passed) for passed in json.loads(out.read_text())]


def _rounds_of_ours(rounds: int, epochs: int) -> list[float]:
    """Return the time from each round's start to the next, or to the end of the run."""
    with _group() as (group, directory):
        home = directory / "home"
        _up(group, home, SITES)
        file = directory / "run.toml"
        file.write_text(RUN_FILE.format(rounds=rounds, epochs=epochs))
        argv = [*FL, "run", "start", str(file), "--home", str(home)]
        subprocess.run(argv, check=True, stdout=subprocess.DEVNULL, timeout=300)
        (journal,) = (home / "runs").glob(f"*/{EVENTS}")
        events = [json.loads(line) for line in journal.read_text().splitlines()]
    ends = [event["clock_s"] for event in events if event["event"] in ("round_opened", "run_ended")]
    if len(ends) != rounds + 1:
        raise RuntimeError(f"the run opened {len(ends) - 1} rounds instead of {rounds}")
    return [after - before for before, after in itertools.pairwise(ends)]


def _work_s(epochs: int) -> float:
    """Time one site's training and evaluation in this process, after imports."""
    from fl.tasks import registry
    from fl.tasks.base import Site
    from fl.tasks.interface.training import TrainingConfig
    from fl.tasks.trainer.loop import evaluate, initial_arrays, train

    task = registry.create("digits", {"network": "cnn"})
    site = Site(id="site-0", data_dir=None, partition_id=0, num_partitions=SITES)
    training = TrainingConfig(epochs=epochs, batch_size=32, learning_rate=0.05)
    arrays = initial_arrays(task, 1)
    took = []
    for _ in range(2):
        began = time.monotonic()
        train(task, arrays, site, training, seed=1)
        evaluate(task, arrays, task.evaluation_data(site), training)
        took.append(time.monotonic() - began)
    return took[-1]


def _tasks(start: Callable[[Group, Path], contextlib.AbstractContextManager[_Ask]], times: int) -> list[float]:
    from tests.support.probe_apps import app_of

    fab = app_of(IDLE_APP)
    took = []
    with _group() as (group, home), start(group, home) as ask:
        for _ in range(times):
            time.sleep(0.7)  # so that messages arrive at different points of the polling interval
            began = time.monotonic()
            ask(fab)
            took.append(time.monotonic() - began)
    return took


@contextlib.contextmanager
def _runner(group: Group, home: Path) -> Iterator[_Ask]:
    from tests.support.inbox import Node

    (home / "site.toml").write_text('id = "probe"\ngateways = ["gateway.invalid:443"]\n')
    (home / "policy.toml").write_text(PRESETS["open"])
    group.start("runner", command(home, preload=()), env=_env(home), log=home / "runner.log")
    yield Node(home).ask


@contextlib.contextmanager
def _superexec(group: Group, home: Path) -> Iterator[_Ask]:
    """Run Flower's executor against a SuperNode's state and Runtime API in this process."""
    import uvicorn
    from flwr.supercore.fab import Fab
    from flwr.supercore.object_store import ObjectStoreFactory
    from flwr.supernode.main import create_app
    from flwr.supernode.nodestate import NodeStateFactory
    from flwr.supernode.start_client_internal import _pull_and_store_message

    from fl.flower.wire import messages
    from tests.support.inbox import message_for, run_for

    factory = NodeStateFactory(ObjectStoreFactory())
    state: Any = factory.state()
    state.set_node_id(7)

    def has_reply(message_id: str) -> bool:
        entries = list(state.msg_store.values())
        return any(entry.message.metadata.reply_to_message_id == message_id for entry in entries)

    def ask(fab: bytes) -> None:
        run = run_for(fab)
        message = message_for(run.run_id)
        parts = messages.split_message(message)
        _pull_and_store_message(
            state,
            factory.objectstore_factory.store(),
            {},
            receive=lambda: (message, parts.tree),
            get_run=lambda _: run,
            get_fab=lambda digest, _: Fab(digest, fab, {}),
            pull_object=lambda _, object_id: parts.objects[object_id].deflate(),
            confirm_message_received=lambda *_: None,
            trusted_entities=None,
        )
        _wait(group, lambda: has_reply(parts.tree.object_id), 120)

    port = free_port()
    server = uvicorn.Server(uvicorn.Config(create_app(factory, None), port=port, log_level="warning", ws="none"))
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    try:
        _wait(group, lambda: server.started, 120)
        argv = [program("flower-superexec"), "--insecure", "--runtime-api-address", f"127.0.0.1:{port}"]
        group.start("executor", argv, env=_env(home), log=home / "executor.log")
        yield ask
    finally:
        server.should_exit = True
        thread.join()


def _fork_s() -> float:
    began = time.monotonic()
    pid = os.fork()
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)
    return time.monotonic() - began


def _env(home: Path) -> dict[str, str]:
    env = environment(home=home / "flower")
    env["FLWR_HOME"] = str(home)
    env.pop("FLWR_SUPEREXEC_TASK_POLL_INTERVAL")  # use Flower's default
    return env


@contextlib.contextmanager
def _group() -> Iterator[tuple[Group, Path]]:
    """Yield a process group that cannot outlive this process, and a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name, Group(grace_s=3.0) as group:
        yield group, Path(name)


def _superlink(group: Group, home: Path) -> str:
    """Start a plain SuperLink and return its address."""
    port = free_port()
    argv = [program("flower-superlink"), "--insecure", "--port", str(port)]
    group.start("superlink", argv, env=_env(home), log=home / "superlink.log")
    _wait(group, lambda: accepts_connections("127.0.0.1", port), 120)
    return f"127.0.0.1:{port}"


def _supernode(group: Group, home: Path, address: str, part: int) -> int:
    """Start a plain SuperNode and return its process ID."""
    argv = [program("flower-supernode"), "--insecure", "--superlink", address, "--port", str(free_port())]
    argv += ["--node-config", f"partition-id={part} num-partitions={SITES}"]
    child = group.start(f"site-{part}", argv, env=_env(home), log=home / f"site-{part}.log")
    return child.process.pid


def _up(group: Group, home: Path, sites: int, *options: str) -> None:
    """Start ``fl up`` and wait until it accepts runs."""
    argv = [*FL, "up", "--num-sites", str(sites), "--home", str(home), *options]
    group.start("up", argv, env=os.environ, log=home.with_suffix(".log"))
    _wait(group, (home / "federation.json").exists, 240)


def _wait(group: Group, until: Callable[[], bool], timeout_s: float) -> None:
    group.wait(until, what="a step of the benchmark", timeout_s=timeout_s, say=print, tick_s=0.05)
