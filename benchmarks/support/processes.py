"""Memory and CPU time of the processes that a benchmark has started."""

from __future__ import annotations

import contextlib
import os
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

CENTRAL = {
    "SuperLink": "flower-superlink",
    "gateway": "server gateway",
    "ServerApp": "flwr-serverapp",
    "control plane": "server.control_plane",
}
PARTS = CENTRAL | {"link": "edge.link"}
"""A substring of each process's command line or name."""
_ALL_PARTS = PARTS | {"task": "edge.runner"}
"""A task is a fork of its runner."""


def part_of(pid: int) -> str:
    """Name the part that a process belongs to. A fork has the fork server's command line, but a name of its own."""
    with contextlib.suppress(OSError):
        words = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ") + Path(f"/proc/{pid}/comm").read_text()
        return next((part for part, name in _ALL_PARTS.items() if name in words), "other")
    return "other"


def descendants(pid: int) -> Iterator[int]:
    """Yield the IDs of a process's descendants."""
    with contextlib.suppress(OSError):
        for path in Path(f"/proc/{pid}/task").glob("*/children"):
            for child in map(int, path.read_text().split()):
                yield child
                yield from descendants(child)


class Watch:
    """Tracks the peak memory of descendant processes, sampled by ``look``."""

    def __init__(self) -> None:
        self.peak_mib = Counter[str]()
        """Peak resident memory per part, including mapped files, as recorded by the kernel."""
        self.all_mib = 0
        """Peak anonymous memory of all processes together; pages shared by forks count once per process."""

    def look(self) -> None:
        all_mib = 0
        for pid in descendants(os.getpid()):
            with contextlib.suppress(OSError, IndexError):
                status = Path(f"/proc/{pid}/status").read_text()
                peak, now = (int(status.split(key)[1].split()[0]) // 1024 for key in ("VmHWM:", "RssAnon:"))
                all_mib += now
                self.peak_mib |= Counter({part_of(pid): peak})
        self.all_mib = max(self.all_mib, all_mib)


def cpu_s(pid: int, *, with_reaped: bool = True) -> float:
    """Return the CPU seconds of a process, by default with its reaped children, or 0 if it has exited."""
    with contextlib.suppress(OSError):
        ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11 : 15 if with_reaped else 13]
        return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    return 0.0


def cpu_s_during(argv: Sequence[str], directory: Path) -> float:
    """Run a command, and return the CPU seconds of all descendants meanwhile, also of those that were running before.

    They are sampled, because a fork server does not reap its children. Each may lose its last 50 ms.
    """

    def sample() -> Counter[int]:
        return Counter({pid: cpu_s(pid, with_reaped=False) for pid in descendants(os.getpid())})

    before = sample()
    latest = before.copy()
    with subprocess.Popen(argv, cwd=directory, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            time.sleep(0.05)
            latest |= sample()
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, argv)
    return latest.total() - before.total()
