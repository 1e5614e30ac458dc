"""Times simulated trainings on data in files, against ``baselines``."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from benchmarks.files.timing import SITES, cpu_s, ratio_row, simulation_s
from benchmarks.support.report import Row

HERE = Path(__file__).parent
BASELINE = "one loop"

RUN_FILE = """\
version = 2
run.rounds = {rounds}
training = {{ epochs = 1, batch_size = {batch_size}, optimiser = "sgd", learning_rate = 0.01, device = "cpu" }}
{tables}
"""

GROWTH_LIMIT = """
from simulations.engine import memory
memory.growth_limit_bytes = lambda: {limit_mib} << 20
"""
IMAGE_LIMIT = """
from fl.tasks.builtin import images
images.CACHED_BYTES = {limit_bytes}
"""


def image_files(quick: bool) -> Iterator[Row]:
    """Time three rounds of ``images`` on 5,000 JPEG files of 640 × 480, and again with room for half of them."""
    from PIL import Image

    num_images = 300 if quick else 5000
    generator = np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as name:
        for index in range(num_images):
            folder = Path(name, "sites", f"site-{index % SITES}", str(index % 2))
            folder.mkdir(parents=True, exist_ok=True)
            coarse = Image.fromarray(generator.integers(0, 200 + 50 * (index % 2), (30, 40, 3), np.uint8))
            coarse.resize((640, 480), Image.Resampling.NEAREST).save(folder / f"{index}.jpg")
        tables = 'task = { name = "images", classes = ["0", "1"], size = 32, width = 16 }'
        baseline_s = _prepare(Path(name), "images", tables, rounds=3, batch_size=32)
        yield ratio_row("image_files", simulation_s(Path(name)), BASELINE, baseline_s, 1.3)
        half_bytes = int(0.8 * num_images / SITES / 2) * 3 * 32 * 32  # of a site's training set
        own_s = simulation_s(Path(name), IMAGE_LIMIT.format(limit_bytes=half_bytes))
        yield ratio_row("images_beyond_limit", own_s, BASELINE, baseline_s, None)


def task_files(quick: bool) -> Iterator[Row]:
    """Time ten rounds of a custom task, and count the calls of its readers."""
    with tempfile.TemporaryDirectory() as name:
        tables = _write_archives(Path(name), 500 if quick else 10_000)
        baseline_s = _prepare(Path(name), "archives", tables, rounds=10, batch_size=256)
        simulation_s(Path(name))  # compiles the native kernels, which each machine does once
        Path(name, "calls").write_bytes(b"")
        yield ratio_row("task_files", simulation_s(Path(name)), BASELINE, baseline_s, 2)
        calls = Path(name, "calls").stat().st_size
        target = "2 for each site, and at most 6 more for each site's checks"
        yield Row("task_reads", calls, "calls", str(2 * SITES), "", target, calls <= 8 * SITES)


def task_beyond_limit(quick: bool) -> Iterator[Row]:
    """Time five rounds of that task with 440 MiB of data, in a process that may grow by 400 MiB."""
    with tempfile.TemporaryDirectory() as name:
        tables = _write_archives(Path(name), 3_000 if quick else 30_000)
        tables += '\nengine.mode = "sequential"'  # the vectorised engine has its own cache of training sets
        baseline_s = _prepare(Path(name), "archives", tables, rounds=5, batch_size=256)
        own_s = simulation_s(Path(name), GROWTH_LIMIT.format(limit_mib=40 if quick else 400))
        yield ratio_row("task_beyond_limit", own_s, BASELINE, baseline_s, 3)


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
        baseline_s = _prepare(Path(name), "table", tables, rounds=5, batch_size=32)
        yield ratio_row("table_files", simulation_s(Path(name)), BASELINE, baseline_s, 2)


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
    shutil.copy(HERE / "archives.py", project)
    (project / "calls").touch()
    return 'task.name = "archives:Archives"'


def _prepare(project: Path, kind: str, tables: str, *, rounds: int, batch_size: int) -> float:
    """Write the run file, and return the CPU time of the baseline."""
    (project / "run.toml").write_text(RUN_FILE.format(rounds=rounds, batch_size=batch_size, tables=tables))
    return cpu_s(project, HERE / "baselines.py", kind, "sites", rounds, batch_size)
