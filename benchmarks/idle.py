"""What an idle federation costs with default settings, how soon a centre is ready, and the first run after standby.

python -m benchmarks.idle [--quick] [--json] [NAME …]

``fl server up`` and three ``fl site run`` train on the digits. The baseline is the same processes just after that run.
The idle cost is measured ten minutes after it; with ``--quick``, standby begins after 40 s instead of the default.
Memory is the PSS of a process tree. The four trees share their libraries, so the figure for a machine of one's own
counts each mapped file in full.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import tomli_w

from benchmarks.support.report import Row, main
from fl.journal import events
from fl.journal.event_log import read
from fl.runfile import RunConfig
from fl.system.network.ports import free_port
from fl.system.processes.supervision import Group

FL = [sys.executable, "-m", "fl.cli"]
SITES = ("site-1", "site-2", "site-3")
RUN = {"task": {"name": "digits"}, "run": {"rounds": 1}, "round": {"min_online": len(SITES)}, "secagg": False}
IDLE_S, QUICK_STANDBY_S = 600.0, 40.0
MIB = 1 << 20


@dataclasses.dataclass(frozen=True)
class Cost:
    """The cost of one process tree."""

    mib: float
    alone_mib: float
    cpu_s_per_minute: float
    written_kib_per_minute: float


class Federation:
    """A centre and its sites, started as their operators would."""

    def __init__(self, group: Group, folder: Path, quick: bool) -> None:
        self._group, self._folder, self._home = group, folder, folder / "centre"
        self._settings = {"standby_after_s": QUICK_STANDBY_S} if quick else {}
        self._idle_s, self._watch_s = (QUICK_STANDBY_S + 15, 20.0) if quick else (IDLE_S, 60.0)
        address = f"127.0.0.1:{free_port()}"
        self._fl(
            "server", "init", "--address", address, "--listen", address, "--approval", "automatic", "--roster-key-here"
        )
        _add_keys(self._home / "server.toml", {"control": {"listen": "127.0.0.1:0", **self._settings}})

    def start_centre(self) -> float:
        """Start the centre, and return the seconds until sites and clients can reach it."""
        began, log = time.monotonic(), self._folder / "centre.log"
        self._group.start("centre", [*FL, "server", "up", "--home", str(self._home)], env=os.environ, log=log)
        self._wait(lambda: "sites reach it" in log.read_text())
        return time.monotonic() - began

    def train(self) -> None:
        """Start the sites, train twice, and measure the baseline."""
        for site in SITES:
            home, token = self._folder / site, self._folder / f"{site}.token"
            self._fl("server", "site", "invite", site, "--out", str(token))
            subprocess.run(
                [*FL, "site", "join", f"@{token}", "--home", str(home), "--policy", "open"],
                check=True,
                capture_output=True,
            )
            _add_keys(home / "site.toml", self._settings)
            self._group.start(site, [*FL, "site", "run", "--home", str(home)], env=os.environ, log=home / "site.log")
        (self._folder / "run.toml").write_text(tomli_w.dumps(RUN))
        _, self._warm = self._run(), self._run()
        self._ended_at = time.monotonic()
        time.sleep(6)  # until the last task's process has exited
        self._before = self._costs(15.0)

    def rows(self) -> Iterator[Row]:
        """Wait until the federation has been idle for long enough, measure it, and start another run."""
        time.sleep(max(0.0, self._ended_at + self._idle_s - time.monotonic()))
        after = self._costs(self._watch_s)
        for part, field, unit, target in (
            ("site", "mib", "MiB", 150),
            ("site", "cpu_s_per_minute", "s per minute", 0.2),
            ("centre", "mib", "MiB", 300),
            ("centre", "cpu_s_per_minute", "s per minute", 1),
            ("centre", "written_kib_per_minute", "KiB per minute", 100),
        ):
            value, before = getattr(after[part], field), getattr(self._before[part], field)
            unit += f" ({after[part].alone_mib:.0f} on its own machine)" if field == "mib" else ""
            baseline = f"{before:.0f} when awake" if before >= 10 else f"{before:.2f} when awake"
            ratio = f"{value / before:.2f} times as much" if before else ""
            comparison = (f"{value:.3g} {unit}", baseline, ratio)
            yield Row(f"idle_{part}_{field}", value, unit, baseline, "–", f"≤ {target}", value <= target, comparison)
        (command_s, run_s), (warm_command_s, warm_s) = self._run(), self._warm
        deadline_s, delay_s = RunConfig.from_dict(RUN).round.deadline_min_s, run_s - warm_s
        baseline = f"fl run start takes {command_s:.1f} s instead of {warm_command_s:.1f} s"
        comparison = (
            f"{command_s:.1f} s",
            f"{warm_command_s:.1f} s when awake",
            f"{command_s - warm_command_s:.1f} s longer",
        )
        is_met = delay_s <= deadline_s
        yield Row("first_task_delay", delay_s, "s", baseline, "–", f"≤ {deadline_s:g}", is_met, comparison)

    def _run(self) -> tuple[float, float]:
        """Return the seconds of the command, and those from the ServerApp's start to the run's end."""
        began, known = time.monotonic(), set((self._home / "runs").iterdir())
        self._fl("run", "start", str(self._folder / "run.toml"))
        (journal,) = set((self._home / "runs").iterdir()) - known
        at_s = {type(record.event): record.clock_s for record in read(journal)}
        return time.monotonic() - began, at_s[events.RunEnded] - at_s[events.RunStarted]

    def _costs(self, watch_s: float) -> dict[str, Cost]:
        """Return the cost of the centre and of one site."""
        roots = {"centre": self._group.children["centre"], "site": self._group.children[SITES[0]]}
        trees = {name: _tree(child.process.pid) for name, child in roots.items()}
        before = {name: _counters(tree) for name, tree in trees.items()}
        time.sleep(watch_s)
        if any(_tree(child.process.pid) != trees[name] for name, child in roots.items()):
            return self._costs(watch_s)  # a process that has exited has no counters
        costs = {}
        for name, tree in trees.items():
            cpu_s, written = (
                60 * (new - old) / watch_s for new, old in zip(_counters(tree), before[name], strict=True)
            )
            mib = sum(process.memory_full_info().pss for process in tree) / MIB
            costs[name] = Cost(mib, _alone_bytes(tree) / MIB, cpu_s, written / 1024)
        return costs

    def _fl(self, *words: str) -> None:
        done = subprocess.run([*FL, *words, "--home", str(self._home)], capture_output=True, text=True, timeout=300)
        if done.returncode:
            raise SystemExit(done.stderr)

    def _wait(self, until: Callable[[], bool]) -> None:
        self._group.wait(until, what="the start of the centre", timeout_s=120, say=print, tick_s=0.02)


def _add_keys(file: Path, keys: dict[str, object]) -> None:
    file.write_text(tomli_w.dumps(tomllib.loads(file.read_text()) | keys))


def _tree(pid: int) -> list[psutil.Process]:
    members = psutil.Process(pid), *psutil.Process(pid).children(recursive=True)
    return [process for process in members if process.status() != psutil.STATUS_ZOMBIE]


def _counters(tree: list[psutil.Process]) -> tuple[float, float]:
    """Return the CPU seconds and the bytes written to disk."""
    clocks = ((~process.pid << 3) | 2 for process in tree)  # as clock_getcpuclockid, which is finer than /proc's ticks
    return sum(map(time.clock_gettime, clocks)), sum(process.io_counters().write_bytes for process in tree)


def _alone_bytes(tree: list[psutil.Process]) -> int:
    """Return the anonymous PSS, plus the largest resident size of each mapped file."""
    anonymous, files = 0, Counter[str]()
    for process in tree:
        anonymous += 1024 * int(Path(f"/proc/{process.pid}/smaps_rollup").read_text().split("Pss_Anon:")[1].split()[0])
        files |= Counter({mapped.path: mapped.rss - mapped.anonymous for mapped in process.memory_maps()})
    return anonymous + files.total()


@contextlib.contextmanager
def federation(quick: bool) -> Iterator[Federation]:
    """Yield a federation that has not started, on a real disk so that its writes count."""
    with tempfile.TemporaryDirectory(prefix="fedfleet-bench-", dir="/var/tmp") as name, Group(grace_s=15) as group:
        yield Federation(group, Path(name), quick)


def centre_ready(quick: bool) -> Iterator[Row]:
    """Time ``fl server up`` until it says that sites can reach it, against importing Flower's SuperLink."""
    times_s = []
    for _ in range(1 if quick else 3):
        with federation(quick) as it:
            times_s.append(it.start_centre())
    began = time.monotonic()
    subprocess.run([sys.executable, "-c", "import flwr.superlink.cli.flower_superlink"], check=True)
    value, baseline = statistics.median(times_s), f"{time.monotonic() - began:.1f} s to import SuperLink"
    yield Row("centre_ready", value, "s", baseline, "–", "≤ 5", value <= 5)


def idle_cost(quick: bool) -> Iterator[Row]:
    """Memory, CPU time and disk writes of a site and of the centre, and the delay of the next run's first task."""
    with federation(quick) as it:
        it.start_centre()
        it.train()
        yield from it.rows()


if __name__ == "__main__":
    main(str(__doc__), [centre_ready, idle_cost])
