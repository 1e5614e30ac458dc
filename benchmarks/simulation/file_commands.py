"""Times ``fl sim run`` on data in files, against ``file_baselines``: CPU time of all processes, on one thread each."""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from benchmarks.support.report import Row

HERE = Path(__file__).parent
FL = str(Path(sys.executable).with_name("fl"))
SITES = 3
ONE_THREAD = dict.fromkeys(("FEDFLEET_CPUS", "OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")

RUN_FILE = """\
version = 2
run.rounds = {rounds}
population.data = "sites"
training = {{ epochs = 1, batch_size = {batch_size}, optimiser = "sgd", learning_rate = 0.01, device = "cpu" }}
{tables}
"""

WITH_LIMIT = """\
import runpy
from simulations.engine import memory
memory.growth_limit_bytes = lambda: {limit_mib} << 20
runpy.run_path({command!r}, run_name="__main__")
"""
"""Lowers the bound on loaded data, because filling a quarter of the machine's memory would take minutes."""


def image_files(quick: bool) -> Iterator[Row]:
    """Time three rounds of ``images`` on 5,000 JPEG files of 640 × 480."""
    from PIL import Image

    generator = np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as name:
        for index in range(300 if quick else 5000):
            folder = Path(name, "sites", f"site-{index % SITES}", str(index % 2))
            folder.mkdir(parents=True, exist_ok=True)
            coarse = Image.fromarray(generator.integers(0, 200 + 50 * (index % 2), (30, 40, 3), np.uint8))
            coarse.resize((640, 480), Image.Resampling.NEAREST).save(folder / f"{index}.jpg")
        tables = 'task = { name = "images", classes = ["0", "1"], size = 32, width = 16 }'
        yield _compare("image_files", Path(name), "images", tables, rounds=3, batch_size=32, target=1.3)


def task_files(quick: bool) -> Iterator[Row]:
    """Time ten rounds of a custom task, and count the calls of its readers."""
    with tempfile.TemporaryDirectory() as name:
        tables = _write_archives(Path(name), 500 if quick else 10_000)
        yield _compare("task_files", Path(name), "archives", tables, rounds=10, batch_size=256, target=2)
        calls = Path(name, "calls").stat().st_size
        target = "2 for each site, and at most 6 more for each site's checks"
        yield Row("task_reads", calls, "calls", str(2 * SITES), "", target, calls <= 8 * SITES)


def task_beyond_limit(quick: bool) -> Iterator[Row]:
    """Time five rounds of that task with 440 MiB of data, in a process that may grow by 400 MiB."""
    with tempfile.TemporaryDirectory() as name:
        tables = _write_archives(Path(name), 3_000 if quick else 30_000)
        tables += '\nengine.mode = "sequential"'  # the vectorised engine has its own cache of training sets
        limit_mib = 40 if quick else 400
        yield _compare(
            "task_beyond_limit", Path(name), "archives", tables, rounds=5, batch_size=256, target=3, limit_mib=limit_mib
        )


def table_files(quick: bool) -> Iterator[Row]:
    """Time five secure rounds of ``tabular`` on 10,000 rows of 480 columns."""
    generator = np.random.default_rng(0)
    columns = [f"x{index}" for index in range(480)]
    with tempfile.TemporaryDirectory() as name:
        for site in _site_directories(Path(name)):
            values = generator.normal(size=((1_000 if quick else 10_000) // SITES, len(columns)))
            rows = np.column_stack([values, values[:, :8].sum(1) > 0])
            np.savetxt(site / "rows.csv", rows, "%.4g", ",", header=",".join([*columns, "label"]), comments="")
        task = f'name = "tabular", target = "label", classes = ["0", "1"], hidden = [16], columns = {columns}'
        tables = f"task = {{ {task} }}\n[secagg]"
        yield _compare("table_files", Path(name), "table", tables, rounds=5, batch_size=32, target=2)


def _site_directories(project: Path) -> Iterator[Path]:
    for index in range(SITES):
        site = project / "sites" / f"site-{index}"
        site.mkdir(parents=True)
        yield site


def _write_archives(project: Path, rows: int) -> str:
    """Write the custom task with so many training rows at each site, and return its table of the run file."""
    generator = np.random.default_rng(0)
    for site in _site_directories(project):
        for name, number in (("training", rows), ("evaluation", rows // 4)):
            inputs = generator.integers(0, 16, (number, 1024), np.uint8)
            np.savez_compressed(site / name, inputs=inputs, labels=(inputs[:, 0] > 7).astype(np.int64))
    shutil.copy(HERE / "file_task.py", project)
    (project / "calls").touch()
    return 'task.name = "file_task:Archives"'


def _compare(
    row: str, project: Path, kind: str, tables: str, *, rounds: int, batch_size: int, target: float, limit_mib: int = 0
) -> Row:
    (project / "run.toml").write_text(RUN_FILE.format(rounds=rounds, batch_size=batch_size, tables=tables))
    program = ["-c", WITH_LIMIT.format(limit_mib=limit_mib, command=FL)] if limit_mib else [FL]
    simulation_s = _cpu_s(project, *program, "sim", "run", "run.toml")
    baseline_s = _cpu_s(project, HERE / "file_baselines.py", kind, "sites", rounds, batch_size)
    ratio = simulation_s / baseline_s
    baseline = f"{simulation_s:.1f} s against {baseline_s:.1f} s in one loop"
    return Row(row, ratio, "×", baseline, "", f"at most {target}", ratio <= target)


def _cpu_s(project: Path, *arguments: object) -> float:
    environment = os.environ | ONE_THREAD | {"READER_CALLS": str(project / "calls")}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, *map(str, arguments)]
    subprocess.run(command, cwd=project, env=environment, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
