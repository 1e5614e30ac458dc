"""Latency that an operator sees: state changes at a real centre, and rejection of files that exceed a limit."""

from __future__ import annotations

import itertools
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.support.report import Row
from fl.errors import ConfigError
from fl.system.processes.supervision import program

ALIASES = "a: &a [x, x, x, x, x, x, x, x, x, x]\n" + "".join(
    f"{name}: &{name} [{', '.join([f'*{before}'] * 10)}]\n" for before, name in itertools.pairwise("abcdefghij")
)
REFUSED = {
    "aliases.yaml": ALIASES,
    "deep.yaml": "a: " + "[" * 500 + "]" * 500,
    "large.yaml": "#" * 5_000_000,
    "dotted.toml": "[" + ".".join("a" * 100_000) + "]",
    "deep.toml": "a = " + "[" * 500 + "]" * 500,
    "large.toml": "#" * 5_000_000,
    "name.toml": f'task.name = "digits"\nrun.name = "{"a" * 240}"',
}


def change_seen_s(quick: bool) -> Iterator[Row]:
    """Time from a round's commit in the journal until a viewer has received the event and fetched the run's state."""
    from fl.journal import events
    from fl.journal.event_log import read
    from tests.support.real_centre import RealCentre

    rounds, seen_s = 5 if quick else 30, {}
    with tempfile.TemporaryDirectory() as folder:
        centre = RealCentre(Path(folder), sites=1)
        try:
            with centre.client() as client:
                config = {"task": {"name": "digits"}, "run": {"rounds": rounds}, "round": {"min_online": 1}}
                name = client.start_run(config=config | {"secagg": False})
                for _ in client.events(run=name):
                    run = client.run(name).row
                    for number in range(1, run.rounds_done + 1):
                        seen_s.setdefault(number, time.time())
                    if run.state in ("completed", "failed"):
                        break
            committed = [it for it in read(centre.home.runs / name) if isinstance(it.event, events.RoundCommitted)]
        finally:
            centre.end()
    assert len(committed) == rounds
    took = [seen_s[number] - it.time.timestamp() for number, it in enumerate(committed, 1)]
    median = f"{statistics.median(took):.2f} s median"
    yield Row("change_seen_s", max(took), "s", median, f"the longest of {rounds}", "≤ 1 s", max(took) <= 1)


def refusals(quick: bool) -> Iterator[Row]:
    """Measure the worst CPU time and memory needed to reject an oversized fleet file or run file."""
    costs = []
    with tempfile.TemporaryDirectory() as folder:
        for name, text in REFUSED.items():
            Path(folder, name).write_text(text)
            words = ["fleet", "plan"] if name.endswith(".yaml") else ["run", "check"]
            costs.append(_cost([*words, name], folder, ConfigError.exit_status))
        least = _cost(["--help"], folder, 0)
    for place, (row, unit, most) in enumerate((("refusal_s", "CPU-s", 1), ("refusal_mib", "MiB", 100))):
        value, name = max(zip((cost[place] for cost in costs), REFUSED, strict=True))
        yield Row(row, value, unit, f"{least[place]:.3g} for fl --help", name, f"≤ {most}", value <= most)


def _cost(arguments: list[str], folder: str, status: int) -> tuple[float, float]:
    with subprocess.Popen(
        [program("fl"), *arguments], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as fl:
        assert fl.stdout is not None
        output = fl.stdout.read()
        _, ended, used = os.wait4(fl.pid, 0)
        fl.returncode = os.waitstatus_to_exitcode(ended)
    assert fl.returncode == status, output
    assert not status or any(words in output for words in (b"more than", b"up to", b"exceeds")), output
    return used.ru_utime + used.ru_stime, used.ru_maxrss / 1024
