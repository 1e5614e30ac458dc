"""Benchmarks of the simulator: round time against Flower (Ray), pfl-research and bare loops, start-up and memory.

python -m benchmarks.simulation [--quick] [--json] [NAME …]

Every engine uses the same data, model, initial parameters, sites and batch order, and all final models must agree.
The engines run in turn, each in its own process, and this is repeated. Each repeat gives one ratio of median round
times, because Flower's rounds take 0.1 or 0.2 s depending on its polling. A row has the median ratio and the range. The
first run installs Flower and pfl-research (``tests/support/peers.py``); ``--quick`` measures them only if
they are already there.
Ray runs in a network namespace, which needs ``unshare`` and ``ip``.
"""

from __future__ import annotations

import functools
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import torch
from torch.nn import functional
from torch.utils.flop_counter import FlopCounterMode

from benchmarks.simulation.workloads import DATA, WORKLOADS, data, model
from benchmarks.support.report import Row, main
from fl.system.machine.portable import cpu_count
from simulations.engine.vectorised.machine_code import functions as native_functions
from tests.support import peers

ROOT = Path(__file__).parents[2]

ROUNDS = {"w1": (60, 60), "w2": (16, 6), "w3": (4, 3)}
"""Rounds per repeat, normally and with ``--quick``. The first two are not measured. ``w1`` is never shortened: in its
first 20 rounds the simulator still reads and checks sites' data for the first time, which adds a third to a round."""

REPEATS = {"w1": (5, 2), "w2": (3, 1), "w3": (2, 1)}
"""How often each engine runs, normally and with ``--quick``."""

TOLERANCE = 1e-3
"""Maximum distance between final models, relative to their L2 norm. Only the order of summation differs."""

TARGETS = {
    ("w1", "flower"): 60.0,
    ("w1", "pfl"): 20.0,
    ("w2", "flower"): 12.0,
    ("w2", "pfl"): 4.0,
    ("w3", "flower"): 1.25,
    ("w3", "limit"): 0.95,
}


def foreign(quick: bool) -> Path | None:
    """Return the Python of the other engines' environment. ``--quick`` does not install it."""
    if quick and not peers.is_installed("simulators"):
        print("Flower and pfl-research aren't installed: python -m benchmarks.simulation does that", file=sys.stderr)
        return None
    return Path(peers.python("simulators"))


def _run(command: list[str], cwd: Path = ROOT, **environment: str) -> None:
    settings = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "RAY_DEDUP_LOGS": "1", "FLWR_TELEMETRY_ENABLED": "0"}
    done = subprocess.run(
        command, cwd=cwd, env={**os.environ, **settings, **environment}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}\n{done.stdout[-2000:]}\n{done.stderr[-4000:]}")


def _run_ray(command: list[str], cwd: Path = ROOT, **environment: str) -> None:
    """Run a command that starts Ray in a network namespace with only a loopback interface.

    Ray also queries cloud metadata addresses unless its home directory has a ``ray_bootstrap_config.yaml``.
    """
    namespace = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as home:
        Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
        loopback_only = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0", "RAY_USAGE_STATS_ENABLED": "0"}
        _run([*namespace, *command], cwd, HOME=home, **loopback_only, **environment)


def _engine(engine: str, python: Path, schedule: Path, result: Path, **environment: str) -> None:
    script = ["-m", "benchmarks.simulation.baselines", engine, str(schedule), str(result)]
    if engine == "pfl":
        count = str(cpu_count())
        script = ["-m", "torch.distributed.run", "--standalone", "--nproc_per_node", count, *script]
    run = _run_ray if engine == "flower" else _run
    run([str(python), *script], ROOT, PFL_PYTORCH_DEVICE="cpu", **environment)


@functools.cache
def seconds(name: str, quick: bool) -> dict[str, list[float]]:
    """Return each available engine's median round time in each repeat."""
    medians: dict[str, list[float]] = {}
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as scratch:
        _run([sys.executable, "-m", "benchmarks.simulation.workloads", name, scratch])
        for turn in range(REPEATS[name][quick]):
            for engine, rounds_s in _turn(name, quick, Path(scratch) / str(turn), is_first=turn == 0):
                medians.setdefault(engine, []).append(statistics.median(rounds_s))
    times = (f"{engine} {_range(1e3 * value for value in values)} ms" for engine, values in medians.items())
    print(f"{name}: {', '.join(times)}", file=sys.stderr)
    return medians


def _range(values: Iterable[float]) -> str:
    """Format the smallest and the largest value, or the only one."""
    ordered = [f"{float(f'{value:.3g}'):g}" for value in sorted(values)]
    return ordered[0] if ordered[0] == ordered[-1] else f"{ordered[0]} to {ordered[-1]}"


def _turn(name: str, quick: bool, directory: Path, *, is_first: bool) -> Iterator[tuple[str, list[float]]]:
    """Run each engine in turn, check that their models agree, and yield their round times."""
    python, rounds = foreign(quick), ROUNDS[name][quick]
    bare = ["tight", "pool"] if name == "w3" or not quick else ["tight"]
    examples = {DATA: str(directory.parent)}
    _run([sys.executable, "-m", "benchmarks.simulation.simulator", name, str(rounds), str(directory)], **examples)
    ours: dict[str, Any] = torch.load(directory / "ours.pt", weights_only=False)
    if is_first:
        print(f"{name}: {json.dumps(ours['engine'])}", file=sys.stderr)
    for engine in ["ours", *bare, *(["flower", "pfl"] if python else [])]:
        result = directory / f"{engine}.pt"
        if engine != "ours":
            interpreter = python if python and engine in ("flower", "pfl") else Path(sys.executable)
            _engine(engine, interpreter, directory / "schedule.json", result, **examples)
        found: dict[str, Any] = torch.load(result, weights_only=False)
        distance = float((found["model"] - ours["model"]).norm() / ours["model"].norm())
        if not distance < TOLERANCE:
            raise SystemExit(f"{name}: the model of {engine} differs from fedfleet's by {distance:.2g}")
        yield engine, found["seconds"][min(2, rounds - 1) :]


@functools.cache
def operations_per_s() -> float:
    """Return the machine's FLOP/s on all cores: a large matrix product or a convolution, whichever is faster.

    They come from different libraries, and one of them may not use the CPU's widest vector registers.
    """
    size, side, channels = 1024, 64, 128
    one, other = torch.randn(2, size, size)
    images = torch.randn(2, channels, side, side).contiguous(memory_format=torch.channels_last)
    weight = torch.randn(channels, channels, 3, 3).contiguous(memory_format=torch.channels_last)
    previous_threads = torch.get_num_threads()
    torch.set_num_threads(cpu_count())
    matrices_s = _fastest_s(lambda: one @ other)
    convolution_s = _fastest_s(lambda: functional.conv2d(images, weight, padding=1))
    torch.set_num_threads(previous_threads)
    return max(2 * size**3 / matrices_s, 2 * 2 * side**2 * channels**2 * 9 / convolution_s)


def _fastest_s(work: Callable[[], object]) -> float:
    best_s = math.inf
    for _ in range(20):
        started = time.perf_counter()
        work()
        best_s = min(best_s, time.perf_counter() - started)
    return best_s


def arithmetic_s(name: str) -> float:
    """Return the time that a round's FLOPs would take at the machine's peak rate."""
    work, net = WORKLOADS[name], model(name)
    inputs, targets = data(name, 0)
    with FlopCounterMode(display=False) as counter:
        functional.cross_entropy(net(inputs[: work.batch]), targets[: work.batch]).backward()
    examples = work.cohort * work.examples * work.epochs
    return counter.get_total_flops() / work.batch * examples / operations_per_s()


def _rows(name: str, quick: bool) -> Iterator[Row]:
    medians = seconds(name, quick)
    limit = min((medians[engine] for engine in ("tight", "pool") if engine in medians), key=statistics.median)
    for (workload, other), target in TARGETS.items():
        baseline = limit if other == "limit" else medians.get(other)
        if workload == name and baseline:
            ratios = [theirs / ours for theirs, ours in zip(baseline, medians["ours"], strict=True)]
            value = statistics.median(ratios)
            label = {"flower": "Flower, Ray", "pfl": "pfl-research", "limit": "the best bare loop"}[other]
            theirs_ms, ours_ms, limit_ms = (_range(1e3 * s for s in it) for it in (baseline, medians["ours"], limit))
            spread = f": {_range(ratios)} × in {len(ratios)} repeats" if len(ratios) > 1 else ""
            yield Row(
                f"{name}_vs_{other}",
                value,
                "×",
                f"{label} {theirs_ms} ms per round, here {ours_ms}{spread}",
                f"the FLOPs alone {1e3 * arithmetic_s(name):.3g} ms, the best bare loop {limit_ms}",
                f"≥ {target:g}",
                value >= target,
                comparison=(f"{ours_ms} ms", f"{label}: {theirs_ms} ms", f"{value:.3g} times as fast{spread}"),
            )


def w1(quick: bool) -> Iterator[Row]:
    """MLP 64-64-10, 100 sites × 15 examples, 10 per round, batches of 5, 5 epochs."""
    return _rows("w1", quick)


def w2(quick: bool) -> Iterator[Row]:
    """CNN of 87 k parameters, 28 × 28, 1,000 sites × 50, 50 per round, batches of 10."""
    return _rows("w2", quick)


def w3(quick: bool) -> Iterator[Row]:
    """CNN of 1.2 M parameters, 32 × 32 × 3, 100 sites × 500, 10 per round, batches of 50."""
    return _rows("w3", quick)


def small_models(quick: bool) -> Iterator[Row]:
    """``w1`` and ``w2`` with fewer repeats, for ``benchmarks.headline``."""
    REPEATS.update(w1=(2, 1), w2=(1, 1))
    yield from (*w1(quick), *w2(quick))


def legacy_app(quick: bool) -> Iterator[Row]:
    """Time ``examples/legacy_app``, a ``NumPyClient`` app with 20 sites, against Flower's Ray backend."""
    if (python := foreign(quick)) is None:
        return
    rounds, took, models = 5 if quick else 30, {}, {}
    for backend, run, interpreter in (("in-process", _run, sys.executable), ("ray", _run_ray, str(python))):
        with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as scratch:
            run([interpreter, "-m", "benchmarks.simulation.legacy_app", backend, "20", str(rounds)], Path(scratch))
            found = json.loads(Path(scratch, "seconds.json").read_text())
            took[backend] = {"run": found["run"], "round": statistics.median(found["rounds"][2:])}
            weights = torch.load(Path(scratch, "final_model.pt")).values()
            models[backend] = torch.cat([tensor.flatten() for tensor in weights])
    distance = float((models["ray"] - models["in-process"]).norm() / models["in-process"].norm())
    if not distance < TOLERANCE:
        raise SystemExit(f"legacy_app: the model on Ray differs from fedfleet's by {distance:.2g}")
    for part, label in (("run", f"for {rounds} rounds with start-up"), ("round", "per round")):
        ray_s, ours_s = took["ray"][part], took["in-process"][part]
        yield Row(
            f"legacy_app_{part}_vs_flower",
            ray_s / ours_s,
            "×",
            f"Flower, Ray {ray_s:.3g} s {label}, here {ours_s:.3g}",
            f"relative distance of the models {distance:.1g}",
            "≥ 5",
            ray_s / ours_s >= 5,
        )


EMPTY = """
import json, sys, time
import numpy as np
from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from simulations.app import simulate_app

clients, rounds = map(int, sys.argv[1:])
server, client = ServerApp(), ClientApp()

@client.train()
def _(message, context):
    return Message(content=message.content, reply_to=message)

@client.evaluate()
def _(message, context):
    return Message(content=RecordDict({"metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

took = []

@server.main()
def _(grid, context):
    arrays = ArrayRecord([np.zeros(25_000, np.float32)])
    for _ in range(rounds):
        for kind in ("train", "evaluate"):
            started = time.perf_counter()
            content = RecordDict({"arrays": arrays})
            nodes = list(grid.get_node_ids())
            replies = list(grid.send_and_receive([Message(content, node, kind) for node in nodes]))
            assert len(replies) == clients and not any(reply.has_error() for reply in replies)
            took.append((time.perf_counter() - started) / clients)

simulate_app((server, client), sites=clients)
print(json.dumps(min(took)))
"""


def empty_client(quick: bool) -> Iterator[Row]:
    """Time an unmodified Flower app whose clients do nothing, with a model of 0.1 MB."""
    rounds = 3 if quick else 10
    started = time.perf_counter()
    done = subprocess.run(
        [sys.executable, "-c", EMPTY, "100", str(rounds)], cwd=ROOT, capture_output=True, text=True, check=True
    )
    value = 1e6 * float(done.stdout.split()[-1])
    whole = f"the command {time.perf_counter() - started:.2g} s for {rounds} rounds of 100"
    yield Row("empty_client_us", value, "µs", "–", whole, "≤ 500", value <= 500)


def start(quick: bool) -> Iterator[Row]:
    """Time from the command to the first round of a digits scenario, including the import of torch."""
    from fl.journal import events
    from fl.journal.event_log import read

    best, torch_s = math.inf, math.inf
    # Allow bytecode caching, because an installed package has its bytecode too.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    for _ in range(2 if quick else 5):
        with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as scratch:
            out = Path(scratch) / "run"
            command = [sys.executable, "-m", "fl.cli", "sim", "run", "first-steps", "--out", str(out)]
            command += ["--set", "run.rounds=1"]
            began = time.time()
            subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, check=False)
            opened = next(record for record in read(out) if isinstance(record.event, events.RoundOpened))
            best = min(best, opened.time.timestamp() - began)
            began = time.time()
            subprocess.run([sys.executable, "-c", "import torch"], check=True)
            torch_s = min(torch_s, time.time() - began)
    yield Row("start_s", best, "s", "–", f"import torch {torch_s:.2g} s", "≤ 2.5", best <= 2.5)


PEAK = """
import json, logging, resource, sys, tempfile
from pathlib import Path
from benchmarks.support.memory import resident_bytes
from simulations import Scenario, simulate

scenario = Scenario.from_dict(json.loads(sys.argv[1]))
with tempfile.TemporaryDirectory() as scratch:
    state = simulate(scenario, Path(scratch) / "run", search_path=Path.cwd())
assert state.status == "completed", state.ended
print(max(resident_bytes("VmHWM") // 1024, resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss))
"""


def peak_mib(tables: dict[str, Any]) -> float:
    """Return the peak memory of a simulation's largest process."""
    done = subprocess.run(
        [sys.executable, "-c", PEAK, json.dumps(tables)], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise SystemExit(done.stderr[-3000:])
    return int(done.stdout.split()[-1]) / 1024


def memory_flat(quick: bool) -> Iterator[Row]:
    """Compare peak memory with cohorts of 1,000 and 10, for a 1 MB model and the automatically chosen engine."""
    tables: dict[str, Any] = {
        "task": {"name": "benchmarks.simulation.task:Bench", "parameters": 250_000},
        "run": {"rounds": 1},
        "population": {"sites": 1000},
        "evaluation": {"sites_every": 0, "centre_every": 0},
        "training": {"device": "cpu"},
    }
    large = 200 if quick else 1000
    native_functions()  # compile now, or the compiler's memory would be measured
    few, many = (peak_mib({**tables, "round": {"cohort": cohort}}) for cohort in (10, large))
    yield Row(
        "memory_flat", many / few, "×", f"cohort 10: {few:.0f} MiB", f"cohort {large}: {many:.0f} MiB", "≤ 1.3",
        many / few <= 1.3,
    )  # fmt: skip


def state_memory(quick: bool) -> Iterator[Row]:
    """Compare peak memory with 500 and 10 sites that all train with SCAFFOLD, and so keep 1 MB of state each."""
    tables: dict[str, Any] = {
        "task": {"name": "benchmarks.simulation.task:Bench", "parameters": 250_000},
        "strategy": {"name": "scaffold"},
        "run": {"rounds": 2},
        "evaluation": {"sites_every": 0, "centre_every": 0},
        "training": {"device": "cpu"},
        "engine": {"mode": "pool", "workers": 2},
    }
    large = 150 if quick else 500
    few, many = (peak_mib({**tables, "population": {"sites": sites}}) for sites in (10, large))
    yield Row(
        "state_memory", many / few, "×", f"10 sites: {few:.0f} MiB", f"{large} sites: {many:.0f} MiB", "≤ 1.3",
        many / few <= 1.3,
    )  # fmt: skip


def population(quick: bool) -> Iterator[Row]:
    """Compare peak memory with a million sites and with a thousand, for cohorts of 100."""
    tables: dict[str, Any] = {
        "task": {"name": "digits", "network": "mlp"},
        "run": {"rounds": 2},
        "round": {"cohort": 100},
        "evaluation": {"sites_every": 0, "centre_every": 0},
        "training": {"device": "cpu"},
    }
    few, many = (peak_mib({**tables, "population": {"sites": sites, "examples": 20}}) for sites in (1000, 1_000_000))
    yield Row(
        "population_1m", many / few, "×", f"1 k sites: {few:.0f} MiB", f"1 M sites: {many:.0f} MiB", "≤ 1.2",
        many / few <= 1.2,
    )  # fmt: skip


def large_model(quick: bool) -> Iterator[Row]:
    """Compare peak memory of the automatic and the sequential engine, for ten sites and 100 million parameters."""
    parameters = 1_000_000 if quick else 100_000_000
    tables: dict[str, Any] = {
        "task": {"name": "benchmarks.simulation.task:Bench", "parameters": parameters},
        "run": {"rounds": 1},
        "training": {"batch_size": 15, "momentum": 0.0, "device": "cpu"},
        "evaluation": {"sites_every": 0},
        "population": {"sites": 10},
    }
    automatic_mib = peak_mib(tables)
    sequential_mib = peak_mib({**tables, "engine": {"mode": "sequential"}})
    baseline = f"sequential: {sequential_mib:.0f} MiB"
    limit = f"the model: {4 * parameters >> 20} MiB"
    yield Row("large_model", automatic_mib / sequential_mib, "×", baseline, limit, "completes", True)


if __name__ == "__main__":
    main(
        __doc__ or "",
        [w1, w2, w3, legacy_app, empty_client, start, memory_flat, state_memory, population, large_model],
        parts=[small_models],
    )
