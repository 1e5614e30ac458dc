"""The cost of ``fl sim run`` of a script, against FedAvg in one plain loop, and that of its rehearsal.

python -m benchmarks.simulated_script [NAME ...] [--quick] [--json]

A CNN trains on 6,000 images in files. A figure is the CPU time of all processes of the command, with their imports, on
one thread each. ``beyond_memory`` tells the simulator of a computer so small that only some sites keep their process.
"""

from __future__ import annotations

import hashlib
import sys
from collections.abc import Iterator, Sequence

from benchmarks.support.report import Row, main
from benchmarks.support.script_project import FL, command_cpu_s, script_project
from fl.commands.init import copy_script_module

FL_ON_SMALL_COMPUTER = (
    "-c",
    """\
import sys, psutil
from fl import cli
from simulations.engine import script_memory

script_memory.free_bytes = lambda: (4 << 30) - (128 << 20) * len(psutil.Process().children(recursive=True))
sys.exit(cli.run(sys.argv[1:]))
""",
)
"""It has 4 GiB, of which each process takes 128 MiB."""


def _compare(name: str, fl: Sequence[str], num_sites: int, num_rounds: int, target: float | None, quick: bool) -> Row:
    with script_project(num_sites, num_rounds, 600 if quick else 6000) as project:
        journal = project.with_name("journal")
        plain_s = command_cpu_s(["plain.py", "sites", str(num_rounds)], project)
        simulated_s = command_cpu_s([*fl, "sim", "run", "run.toml", "--out", str(journal)], project)
        starts = sum(log.read_text().count("started") for log in journal.glob("site-files/*.log"))
        model = max(journal.glob("rounds/*/model.safetensors")).read_bytes()
    weights = model[8 + int.from_bytes(model[:8], "little") :]
    print(f"{name}: {starts} starts; weights {hashlib.sha256(weights).hexdigest()[:12]}", file=sys.stderr)
    ratio = simulated_s / plain_s
    baseline = f"{simulated_s:.1f} s against {plain_s:.1f} s for a plain loop"
    return Row(name, ratio, "times", baseline, "–", f"≤ {target}" if target else "–", not target or ratio <= target)


def sites_3(quick: bool) -> Iterator[Row]:
    """Three sites, five rounds."""
    yield _compare("script_sites_3", FL, 3, 5, 1.3, quick)


def sites_20(quick: bool) -> Iterator[Row]:
    """Twenty sites, two rounds."""
    yield _compare("script_sites_20", FL, 20, 2, 2.5, quick)


def beyond_memory(quick: bool) -> Iterator[Row]:
    """Twenty sites, two rounds, and memory for about half of the processes."""
    yield _compare("script_beyond_memory", FL_ON_SMALL_COMPUTER, 20, 2, None, quick)


def rehearsal(quick: bool) -> Iterator[Row]:
    """``fl run check --data`` on 300 images, against two epochs of the script by hand."""
    with script_project(1, 2, 60 if quick else 300) as project:
        rehearsal_s = command_cpu_s([*FL, "run", "check", "run.toml", "--data", "sites/site-0"], project)
        copy_script_module(project)
        alone_s = command_cpu_s(["train.py", "sites/site-0"], project)
    ratio = rehearsal_s / alone_s
    baseline = f"{rehearsal_s:.1f} s against {alone_s:.1f} s for the script by hand"
    yield Row("script_rehearsal", ratio, "times", baseline, "–", "≤ 3", ratio <= 3)


if __name__ == "__main__":
    main(str(__doc__), [sites_3, sites_20, beyond_memory, rehearsal])
