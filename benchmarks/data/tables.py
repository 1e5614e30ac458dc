"""Reading a large table, compared with pandas given the file's format explicitly."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
from pyarrow import csv

from benchmarks.support.report import Row

COLUMNS = 20
NAMES = [f"c{number}" for number in range(COLUMNS)]

MEASURED = """
import json, sys, time
from pathlib import Path
import numpy, pandas, pyarrow.csv
from benchmarks.support.memory import resident_bytes
from fl.data import tables
path, names = Path(sys.argv[1]), json.loads(sys.argv[2])
Path("/proc/self/clear_refs").write_text("5")  # reset the peak
before, start, start_cpu = resident_bytes("VmRSS"), time.perf_counter(), time.process_time()
{work}
print(time.perf_counter() - start, time.process_time() - start_cpu, resident_bytes("VmHWM") - before)
"""

OURS = """
table = tables.open_table(path, names, numbers=names)
columns = [table.numbers(name) for name in names]
"""
PANDAS = 'columns = pandas.read_csv(path, sep=";", decimal=",")'

RUN_FILE = f"""
[task]
name = "tabular"
target = "{NAMES[0]}"
columns = {json.dumps(NAMES[1:])}
"""


def tables(quick: bool) -> list[Row]:
    """Read a million rows of 20 columns, half of them integers, with semicolons and decimal commas."""
    rows, turns = (100_000, 3) if quick else (1_000_000, 15)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "table.csv"
        _write(path, rows)
        ours, pandas = [], []
        for _ in range(turns):  # interleaved, so that machine load affects both equally
            ours.append(_measure(OURS, path))
            pandas.append(_measure(PANDAS, path))
        check_s = _check_s(path)
        copied_s = _copied_s(path)
    (our_s, our_cpu_s, our_bytes), (pandas_s, pandas_cpu_s, pandas_bytes) = (
        tuple(map(min, zip(*of, strict=True))) for of in (ours, pandas)
    )
    return [
        Row(
            "read_ratio",
            our_s / pandas_s,
            "× pandas' time",
            f"{pandas_s:.2f} s",
            f"{copied_s:.2f} s: reading the bytes alone",
            "≤ 1.2",
            our_s <= 1.2 * pandas_s,
        ),
        Row(
            "read_cpu_ratio",
            our_cpu_s / pandas_cpu_s,
            "× pandas' CPU time",
            f"{pandas_cpu_s:.2f} s of a core",
            f"{copied_s:.2f} s: reading the bytes alone",
            "≤ 1.2",
            our_cpu_s <= 1.2 * pandas_cpu_s,
        ),
        Row(
            "read_memory_ratio",
            our_bytes / pandas_bytes,
            "× pandas' memory",
            f"{pandas_bytes >> 20} MiB peak",
            f"{8 * rows * COLUMNS >> 20} MiB: the numbers alone",
            "≤ 1",
            our_bytes <= pandas_bytes,
        ),
        Row("check_s", check_s, "s", f"{pandas_s:.2f} s: pandas reads it", "-", "≤ 15", check_s <= 15),
    ]


def _write(path: Path, rows: int) -> None:
    random = np.random.default_rng(1)
    with path.open("wb") as file:
        file.write(";".join(NAMES).encode() + b"\n")
        for start in range(0, rows, 100_000):
            count = min(100_000, rows - start)
            block = {
                name: random.normal(50, 20, count).round(2) if place % 2 else random.integers(0, 20_000, count)
                for place, name in enumerate(NAMES)
            }
            text = pa.BufferOutputStream()
            csv.write_csv(pa.table(block), text, csv.WriteOptions(include_header=False, delimiter=";"))
            file.write(text.getvalue().to_pybytes().replace(b".", b","))


def _measure(work: str, path: Path) -> tuple[float, float, int]:
    """Return the wall time, CPU time and peak memory of ``work`` in a new process."""
    command = [sys.executable, "-c", MEASURED.format(work=work), str(path), json.dumps(NAMES)]
    seconds, cpu_seconds, size = subprocess.run(command, check=True, capture_output=True, text=True).stdout.split()
    return float(seconds), float(cpu_seconds), int(size)


def _check_s(path: Path) -> float:
    """Time ``fl data inspect`` on the table."""
    run_file = path.with_name("run.toml")
    run_file.write_text(RUN_FILE)
    start = time.perf_counter()
    command = [sys.executable, "-m", "fl.cli", "data", "inspect", str(run_file), "--data", str(path)]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
    return time.perf_counter() - start


def _copied_s(path: Path) -> float:
    start = time.process_time()
    path.read_bytes()
    return time.process_time() - start
