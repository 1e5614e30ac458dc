"""Simulations on a Ray cluster: round time against the local pool and Flower, and the driver's memory.

python -m benchmarks.ray_simulation [--quick] [--json] [NAME …]

The cluster is a head node without CPUs and two worker nodes with one CPU each, in a network namespace. Everything is
confined to two cores, so Ray's own processes and the transfers between its nodes compete with training. The local
engines are measured while no cluster runs.
"""

from __future__ import annotations

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support.report import Row, main
from fl.system.machine.portable import allowed_cpus, pin_to_cpus
from tests.support import ray_cluster
from tests.support.ray_cluster import ADDRESS, ROOT, Cluster

WORKLOAD = "w3"
"""The CNN with 1.2 million parameters, ten sites per round."""

WARM_UP_ROUNDS = 2
MODES = ("pool", "auto")

PEAK = """
import json, sys, tempfile
from pathlib import Path
from benchmarks.support.memory import resident_bytes
from simulations import Scenario, simulate

with tempfile.TemporaryDirectory() as scratch:
    simulate(Scenario.from_dict(json.loads(sys.argv[1])), Path(scratch) / "run", ray_address=sys.argv[2])
print(resident_bytes("VmHWM"))
"""


@contextlib.contextmanager
def cluster() -> Iterator[None]:
    with tempfile.TemporaryDirectory() as scratch, contextlib.closing(Cluster(Path(scratch))) as nodes:
        nodes.start_workers(["1", "2"])
        yield


def python(*arguments: object, **variables: str) -> str:
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)
    if done.returncode:
        raise SystemExit(f"{' '.join(command)}\n{done.stderr[-4000:]}")
    return done.stdout


def round_time(quick: bool) -> Iterator[Row]:
    """Compare the median round on Ray with that of the same mode locally, and with Flower's on the same cluster."""
    import torch

    from benchmarks.simulation.workloads import DATA

    rounds, simulator = WARM_UP_ROUNDS + (2 if quick else 6), ("-m", "benchmarks.simulation.simulator", WORKLOAD)
    seconds: dict[str, list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory() as scratch, contextlib.ExitStack() as stack:
        os.environ |= {DATA: scratch, "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}  # the nodes inherit them
        stack.callback(os.environ.pop, DATA)
        python("-m", "benchmarks.simulation.workloads", WORKLOAD, scratch)
        for turn in range(1 if quick else 2):
            out = Path(scratch, str(turn))
            for mode in MODES:
                python(*simulator, rounds, out / f"local {mode}", mode)
            with cluster():
                for mode in MODES:
                    python(*simulator, rounds, out / f"ray {mode}", mode, ADDRESS)
                flower = ("-m", "benchmarks.simulation.baselines", "flower", out / "ray pool" / "schedule.json")
                python(*flower, out / "flower.pt", RAY_ADDRESS=ADDRESS)
            results = {path.parent.name: torch.load(path) for path in out.glob("*/ours.pt")}
            results["flower"] = torch.load(out / "flower.pt")
            expected = results["local pool"]["model"]
            for name, result in results.items():
                distance = float((result["model"] - expected).norm() / expected.norm())
                if distance > (0 if name == "ray pool" else 1e-3):
                    raise SystemExit(f"the model of {name} differs from that of the local pool by {distance:.2g}")
                print(
                    f"{name}: {[round(it, 2) for it in result['seconds']]} {result.get('engine', '')}", file=sys.stderr
                )
                seconds[name] += result["seconds"][WARM_UP_ROUNDS:]
    median = {name: statistics.median(values) for name, values in seconds.items()}
    for mode in MODES:
        ray_s, local_s, flower_s = median[f"ray {mode}"], median[f"local {mode}"], median["flower"]
        spread = f"on Ray {ray_s:.3g} s ({min(seconds[f'ray {mode}']):.3g} to {max(seconds[f'ray {mode}']):.3g})"
        ratio = ray_s / local_s
        yield Row(f"{mode}_against_local", ratio, "×", f"local {local_s:.3g} s", spread, "≤ 1.2", ratio <= 1.2)
        ratio = ray_s / flower_s
        yield Row(f"{mode}_against_flower", ratio, "×", f"Flower {flower_s:.3g} s", spread, "< 1", ratio < 1)


def driver_memory(quick: bool) -> Iterator[Row]:
    """Compare the driver's peak memory, including its pages of the object store, for few and many sites of 1 MB."""

    def peak_mib(sites: int) -> float:
        tables = {
            "task": {"name": "benchmarks.simulation.task:Bench", "parameters": 250_000},
            "run": {"rounds": 2},
            "population": {"sites": sites},
            "evaluation": {"sites_every": 0, "centre_every": 0},
            "training": {"device": "cpu"},
            "engine": {"mode": "pool"},
        }
        return int(python("-c", PEAK, json.dumps(tables), ADDRESS).split()[-1]) / 2**20

    small, large = 50, 200 if quick else 2000
    with cluster():
        few, many = peak_mib(small), peak_mib(large)
    sizes = f"{small} sites: {few:.0f} MiB", f"{large} sites: {many:.0f} MiB"
    yield Row("driver_memory", many / few, "×", *sizes, "≤ 1.3", many / few <= 1.3)


if __name__ == "__main__":
    try:
        ray_cluster.check_isolated()
    except RuntimeError:
        if reason := ray_cluster.missing():
            raise SystemExit(reason) from None
        pin_to_cpus(allowed_cpus()[:2])
        again = [sys.executable, "-m", "benchmarks.ray_simulation", *sys.argv[1:]]
        raise SystemExit(ray_cluster.run_isolated(again).returncode) from None
    main(__doc__, [round_time, driver_memory])
