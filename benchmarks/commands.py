"""Start-up latency: of ``fl --help``, the demo, a Flower app's message, a submission, a deployed script and an export.

python -m benchmarks.commands [--quick] [--json] [NAME …]
"""

from __future__ import annotations

import contextlib
import datetime
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np

from benchmarks.link.runner import FL, _group, _up
from benchmarks.support.processes import cpu_s_during
from benchmarks.support.report import Row, Sample, main
from benchmarks.support.script_project import command_cpu_s, script_project
from fl.commands.init import copy_script_module

APP = Path(__file__).parents[1] / "examples" / "flower_app"
ONE_SITE = "secagg = false\nround.min_online = 1\n"
TASK_RUN = f'task.name = "task:Images"\n{ONE_SITE}[code]\n'
IMAGES_RUN = """\
run.rounds = 1
population.data = "sites"
engine.mode = "sequential"
task = { name = "images", classes = ["0", "1"], size = 32, width = 16 }
"""
PLAIN_EXPORT = """\
import network, torch
batch = {0: torch.export.Dim.DYNAMIC}
torch.onnx.export(network.build().eval(), (torch.zeros(2, 1, 20, 20),), "plain.onnx", dynamic_shapes=(batch,))
"""


def first_words(quick: bool) -> list[Row]:
    """Measure the median time to the first line of output, compared with a bare Python."""

    def median_s(*argv: str) -> float:
        return statistics.median(_first_line_s(argv) for _ in range(3 if quick else 7))

    limit = f"{median_s(sys.executable, '-c', 'print()'):.3f} s: Python alone"
    help_s, demo_s = median_s(*FL, "--help"), median_s(*FL, "demo")
    return [
        Row("help_seconds", help_s, "s", "-", limit, "≤ 0.4", help_s <= 0.4),
        Row("first_line_seconds", demo_s, "s", "-", limit, "≤ 0.5", demo_s <= 0.5),
    ]


def second_message(quick: bool) -> list[Row]:
    """Time a message from claim to reply at the slower of two real sites.

    The result is the median of messages 2 to 6, and includes waiting for the ServerApp's upload.
    """
    from fl.simulation import simulate_app

    with _group() as (group, directory):
        home = directory / "home"
        _up(group, home, 2)
        argv = [*FL, "run", "start", str(APP), "-c", "rounds=6", "--home", str(home)]
        subprocess.run(argv, check=True, capture_output=True, timeout=300)
        logs = (re.findall(r"([\d.]+) s in all", log.read_text()) for log in (home / "sites").rglob("runner.log"))
        second_s = max(statistics.median(map(float, times[1:])) for times in logs)
    _, warm = (simulate_app(APP, sites=2, run_config={"rounds": 2}, workers=1) for _ in range(2))
    work_s = warm.seconds / warm.answered
    more_s, limit = second_s - work_s, f"{work_s:.2f} s: the same work in one process"
    return [Row("second_message_seconds", more_s, "s more", "-", limit, "≤ 0.5", more_s <= 0.5)]


def submission(quick: bool) -> list[Row]:
    """Time ``fl run start --detach`` of a task that is edited each time, at an awake ``fl up``.

    The CPU time includes the task's trial and the centre's work. The runs are for tomorrow, so that none starts.
    """
    tomorrow = f"{datetime.datetime.now() + datetime.timedelta(days=1):%Y-%m-%dT%H:%M}"
    times_s = Sample()
    cpu_times_s = Sample()
    with _one_site() as (project, start):
        (project / "task.toml").write_text(TASK_RUN)
        argv = [*start, "task.toml", "--detach", "--at", tomorrow]
        for number in range(2 if quick else 7):
            with (project / "task.py").open("a") as file:
                file.write(f"# edit {number}\n")
            began = time.perf_counter()
            cpu_times_s.append(cpu_s_during(argv, project))
            times_s.append(time.perf_counter() - began)
    with script_project(0, 0, 0) as project:
        limit = f"{command_cpu_s(['-c', 'import task'], project):.1f} CPU-s: importing the task"
    return [
        Row("submission_seconds", times_s.median, "s", "-", "-", "≤ 1.5", times_s.median <= 1.5),
        Row("submission_cpu", cpu_times_s.median, "CPU-s", "-", limit, "≤ 1.5", cpu_times_s.median <= 1.5),
    ]


def deployed_script(quick: bool) -> Iterator[Row]:
    """Compare the CPU time of a followed run of two rounds at one site, in all processes, with the script by hand."""
    with script_project(1, 2, 300) as project:
        copy_script_module(project)
        alone_s = command_cpu_s(["train.py", "sites/site-0"], project)
    with _one_site() as (project, start):
        if not quick:
            cpu_s_during([*start, "run.toml"], project)  # wakes the site
        for name, trial in (("deployed_script", "true"), ("deployed_script_without_trial", "false")):
            run_s = cpu_s_during([*start, "run.toml", "--set", f"run.trial={trial}"], project)
            baseline = f"{run_s:.1f} s against {alone_s:.1f} s for the script by hand"
            yield Row(name, run_s / alone_s, "times", baseline, "-", "≤ 1.5", run_s <= 1.5 * alone_s)


def export(quick: bool) -> list[Row]:
    """Compare the CPU time of ``fl model export`` of the CNN of ``images`` with torch's export of a similar one."""
    from PIL import Image

    generator = np.random.default_rng(0)
    with script_project(0, 0, 0) as project:
        for index in range(90):
            folder = project / f"sites/site-{index % 3}/{index % 2}"
            folder.mkdir(parents=True, exist_ok=True)
            Image.fromarray(generator.integers(0, 256, (32, 32, 3), np.uint8)).save(folder / f"{index}.jpg")
        (project / "run.toml").write_text(IMAGES_RUN)
        subprocess.run([*FL, "sim", "run", "run.toml", "--out", "run"], cwd=project, check=True, capture_output=True)
        own_s = command_cpu_s(["-m", "fl.cli", "model", "export", "./run", "model.onnx"], project)
        plain_s = command_cpu_s(["-c", PLAIN_EXPORT], project)
    baseline = f"{own_s:.1f} s against {plain_s:.1f} s for torch.onnx.export alone"
    return [Row("export", own_s / plain_s, "times", baseline, "-", "-", True)]


@contextlib.contextmanager
def _one_site() -> Iterator[tuple[Path, list[str]]]:
    """Yield the script's project with 300 images at a running site, and the command that starts a run there."""
    with script_project(1, 2, 300) as project, _group() as (group, directory):
        run_file = project / "run.toml"
        run_file.write_text(run_file.read_text().replace('population.data = "sites"\n', ONE_SITE))
        home = directory / "home"
        _up(group, home, 1, "--task", str(run_file), "--data", str(project / "sites"))
        yield project, [*FL, "run", "start", "--home", str(home)]


def _first_line_s(argv: tuple[str, ...]) -> float:
    with tempfile.TemporaryDirectory() as directory:
        began = time.perf_counter()
        with subprocess.Popen(argv, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
            process.stdout.readline()
            passed_s = time.perf_counter() - began
            process.terminate()
            process.communicate()
    return passed_s


if __name__ == "__main__":
    main(str(__doc__), [first_words, second_message, submission, deployed_script, export])
