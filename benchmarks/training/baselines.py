"""The limit and the peers."""

from __future__ import annotations

import dataclasses
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from benchmarks.support import flare
from benchmarks.support.report import Sample
from benchmarks.training.photos import APP, SITES, Workload
from tests.support.plain_flower import run_on_flower

LONGEST_S = 1800


@dataclasses.dataclass(frozen=True)
class Times:
    """The rounds after the first."""

    round_s: Sample
    """From the end of one round's last epoch to the end of the next round's."""
    epoch_s: float
    """The median."""


def limit(work: Workload) -> Times:
    """Run one plain PyTorch process for each site, all at once."""
    command = [sys.executable, APP / "plain.py"]
    arguments = [str(work.wait_s), str(work.rounds)]
    processes = [subprocess.Popen([*command, work.folder / site, *arguments]) for site in SITES]
    for process in processes:
        process.wait()
    return _take_times(work)


def on_flare(work: Workload) -> Times:
    """Run FLARE's FedAvg with its Client API."""
    arguments = (work.folder, work.wait_s, work.rounds, len(SITES))
    with (
        tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name,
        flare.running("training.py", "job", *arguments, folder=Path(name)) as process,
    ):
        process.wait(LONGEST_S)
    return _take_times(work)


def on_flower(work: Workload) -> Times:
    """Run Flower's FedAvg on its own SuperLink and SuperNodes."""
    run_config = {"sites": len(SITES), "rounds": work.rounds, "wait-s": work.wait_s}
    node_configs = [f'data="{work.folder / site}"' for site in SITES]
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        run_on_flower(APP, run_config, node_configs, Path(name))
    return _take_times(work)


def _take_times(work: Workload) -> Times:
    """Read and delete the logs of ``plain.train``. Shapes: S sites and R rounds."""
    logs = []
    for site in SITES:
        path = work.folder / f"{site}.epochs"
        logs.append(np.loadtxt(path, ndmin=2))
        path.unlink()
        if len(logs[-1]) != work.rounds:
            raise RuntimeError(f"{site} trained {len(logs[-1])} of {work.rounds} rounds")
    began_RS, ended_RS = np.transpose(logs)
    round_s = Sample(np.diff(ended_RS.max(axis=1)))
    epoch_s = np.median((ended_RS - began_RS)[1:])
    return Times(round_s, float(epoch_s))
