"""Measures the CPU time of a command, and compares it with a baseline's."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
from pathlib import Path

from benchmarks.support.report import Row
from fl.system.processes.supervision import program

SITES = 3
_ONE_THREAD = dict.fromkeys(("FEDFLEET_CPUS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")


def simulation_s(project: Path, setup: str = "") -> float:
    """Return the CPU time of simulating ``run.toml``, in a process that first runs the Python code ``setup``."""
    code = f"{setup}\nimport runpy\nrunpy.run_path({str(program('fl'))!r}, run_name='__main__')"
    return cpu_s(project, "-c", code, "sim", "run", "run.toml", "--data", "sites", "--out", os.urandom(4).hex())


def cpu_s(project: Path, *arguments: object, python: Path | str = sys.executable) -> float:
    """Return the CPU time of a Python program and of all its processes."""
    environment = os.environ | _ONE_THREAD | {"READER_CALLS": str(project / "calls")}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run([python, *map(str, arguments)], cwd=project, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def ratio_row(name: str, own_s: float, baseline: str, baseline_s: float, max_ratio: float | None) -> Row:
    """Return the row of a ratio of CPU times."""
    ratio = own_s / baseline_s
    target = f"≤ {max_ratio}" if max_ratio else ""
    times = f"{own_s:.1f} s against {baseline_s:.1f} s with {baseline}"
    return Row(name, ratio, "×", times, "", target, not max_ratio or ratio <= max_ratio)
