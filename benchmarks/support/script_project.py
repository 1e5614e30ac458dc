"""A small CNN's script with its sites' files, and the CPU time of a command in its directory."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import numpy as np

PROJECT = Path(__file__).parents[1] / "apps/simulated_script"
RUN = 'run = {{ rounds = {} }}\ntask = {{ name = "train.py", arguments = "{{data}}" }}\npopulation.data = "sites"\n'
ONE_THREAD = dict.fromkeys(("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"), "1")
PR_SET_CHILD_SUBREAPER = 36

FL = ("-m", "fl.cli")


def _write_sites(directory: Path, num_sites: int, num_images: int) -> None:
    generator = np.random.default_rng(0)
    patterns = generator.normal(size=(10, 1, 20, 20))
    for number in range(num_sites):
        site = directory / f"site-{number}"
        site.mkdir(parents=True)
        for name, count in (("train", num_images // num_sites), ("test", num_images // num_sites // 5)):
            labels = generator.integers(10, size=count)
            images = patterns[labels] + 2 * generator.normal(size=(count, 1, 20, 20))
            np.savez(site / f"{name}.npz", images=images.astype(np.float32), labels=labels)


def _reap_children() -> None:
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()


def command_cpu_s(arguments: Sequence[str], directory: Path) -> float:
    """Run Python, and return the CPU time of all its descendants, also of those that outlast their parent.

    It waits for every child of this process, so no federation may be running.
    """
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1)
    _reap_children()  # orphans of an earlier measurement would count otherwise
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    command = [sys.executable, *arguments]
    subprocess.run(command, cwd=directory, env=os.environ | ONE_THREAD, check=True, stdout=subprocess.DEVNULL)
    _reap_children()
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


@contextlib.contextmanager
def script_project(num_sites: int, num_rounds: int, num_images: int) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as temporary:
        project = Path(shutil.copytree(PROJECT, Path(temporary, "project")))
        _write_sites(project / "sites", num_sites, num_images)
        (project / "run.toml").write_text(RUN.format(num_rounds))
        yield project
