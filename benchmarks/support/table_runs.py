"""The CPU time of ``fl sim run`` on generated CSV files, against a plain script that pools the same files."""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.csv
import tomli_w

from benchmarks.support.report import Row
from fl.system.processes.supervision import program

SITES = 3
_ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
_READ_POOLED = """
import glob
import pandas as pd
table = pd.concat(map(pd.read_csv, sorted(glob.glob("sites/*/table.csv"))), ignore_index=True)
"""


def compare_command(
    task: Mapping[str, Any], shape: tuple[int, int], *, baseline: str, script: str, max_ratio: float | None
) -> Row:
    """Run a task with secure aggregation on a table of numeric columns and the binary column ``y``.

    Args:
        task: The run file's ``[task]``, without ``columns``.
        shape: The rows of all sites together, and the numeric columns.
        baseline: The libraries that the script uses.
        script: Python code that does the same work on the data frame ``table``.
        max_ratio: The target, if there is one.
    """
    rows, columns = shape
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-") as name:
        folder = Path(name)
        names = write_sites(folder / "sites", rows, columns)
        (folder / "run.toml").write_text(tomli_w.dumps({"task": {**task, "columns": names}, "secagg": {}}))
        own_s = _cpu_s([program("fl"), "sim", "run", "run.toml", "--data", "sites", "--out", "run"], folder)
        plain_s = _cpu_s([sys.executable, "-c", _READ_POOLED + script], folder)
    return Row(
        f"CPU time of fl sim run, {task['name']}, {rows:,} × {columns}",
        own_s / plain_s,
        "×",
        f"{baseline} {plain_s:.1f} s",
        f"{own_s:.1f} s for the centre and {SITES} sites",
        f"≤ {max_ratio}" if max_ratio else "",
        not max_ratio or own_s <= max_ratio * plain_s,
    )


def write_sites(folder: Path, rows: int, columns: int) -> list[str]:
    """Write each site's table, and return the names of the numeric columns, of which there must be at least three."""
    random = np.random.default_rng(0)
    names = [f"x{index}" for index in range(columns)]
    for site in range(SITES):
        inputs = random.normal(size=(columns, len(range(site, rows, SITES)))).round(3)
        log_odds = inputs[0] * inputs[1] + inputs[2:].sum(axis=0) / (columns - 2) ** 0.5
        target = (random.logistic(size=len(log_odds)) < log_odds).astype(np.int64)
        path = folder / f"site-{site}" / "table.csv"
        path.parent.mkdir(parents=True)
        pyarrow.csv.write_csv(pa.table([*inputs, target], names=[*names, "y"]), path)
    return names


def _cpu_s(argv: Sequence[str | Path], folder: Path) -> float:
    """Return the CPU time of a command and of all its processes."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(argv, cwd=folder, env=os.environ | _ONE_THREAD, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
