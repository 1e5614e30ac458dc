"""The limits of this process's cgroup (v1 or v2), which in a pod are those of its container.

With cgroup v2, the kubelet sets ``memory.oom.group``, so the kernel kills every process of a container that reaches
``memory.max``. An unprivileged container cannot create a cgroup for one task. ``MemoryGuard`` therefore ends the task
shortly before the kernel would end the container.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Self

MIB = 1 << 20
MOUNT = Path("/sys/fs/cgroup")
MEMBERSHIP = Path("/proc/self/cgroup")
MEMINFO = Path("/proc/meminfo")

MARGIN_FRACTION = 1 / 16
MIN_MARGIN_BYTES = 64 * MIB
MAX_MARGIN_BYTES = 1024 * MIB
FASTEST_GROWTH_BYTES_PER_S = 32 << 30
"""An assumed bound on how fast threads can fill huge pages, from which the guard's interval follows."""
MIN_INTERVAL_S = 0.002
MAX_INTERVAL_S = 0.25
UNLIMITED_BYTES = 1 << 60
"""Cgroup v1 shows the absence of a limit as a number above this."""


def read_counters(path: Path) -> dict[str, int]:
    """Parse lines such as ``anon 4096`` or ``RssFile: 4 kB``, with sizes in bytes. A missing file has none."""
    counters = {}
    for line in read(path).splitlines():
        words = line.split()
        if len(words) > 1 and words[1].isdecimal():
            unit = 1024 if words[-1] == "kB" else 1
            counters[words[0].rstrip(":")] = int(words[1]) * unit
    return counters


def directories(controller: str) -> list[Path]:
    """Return this process's cgroup for a controller, followed by its visible ancestors."""
    paths = {}
    for line in read(MEMBERSHIP).splitlines():
        _, controllers, path = line.split(":", 2)
        paths.update(dict.fromkeys(controllers.split(","), path.lstrip("/")))
    hierarchy = controller if controller in paths else ""
    root = MOUNT / hierarchy
    own = root / paths.get(hierarchy, "")
    if ".." in own.parts or not read(own / "cgroup.procs"):
        return [root]  # a container sees its own cgroup at the mount point, whatever path /proc shows
    return [directory for directory in (own, *own.parents) if directory.is_relative_to(root)]


def cpu_limit() -> int | None:
    """Return the CPU quota in cores, rounded up; ``None`` without a quota."""
    limits = []
    for directory in directories("cpu"):
        quota_us, _, period_us = read(directory / "cpu.max").partition(" ")
        if not quota_us:
            quota_us = read(directory / "cpu.cfs_quota_us")
            period_us = read(directory / "cpu.cfs_period_us")
        if quota_us.isdecimal() and period_us.isdecimal():
            limits.append(math.ceil(int(quota_us) / int(period_us)))
    return min(limits, default=None)


def oom_kills(directory: Path | None = None) -> int:
    """Return the number of OOM kills in a cgroup, by default this process's own."""
    cgroup = directory or directories("memory")[0]
    events = read_counters(cgroup / "memory.events") or read_counters(cgroup / "memory.oom_control")
    return events.get("oom_kill", 0)


@dataclasses.dataclass(frozen=True, slots=True)
class MemoryLimit:
    """A cgroup with a memory limit."""

    directory: Path
    max_bytes: int

    @property
    def margin_bytes(self) -> int:
        """How close to the limit a task may bring the cgroup."""
        proportional_bytes = int(self.max_bytes * MARGIN_FRACTION)
        return min(max(proportional_bytes, MIN_MARGIN_BYTES), MAX_MARGIN_BYTES)

    def free_bytes(self) -> int:
        """Return what can still be allocated. Caches count as free, because the kernel drops them before it kills."""
        # Subtracting the caches from memory.current would be wrong while they change, because two files cannot be read
        # at the same moment.
        stat = read_counters(self.directory / "memory.stat")
        if "total_rss" in stat:
            used_keys = ["total_rss", "total_shmem"]
        else:
            used_keys = ["anon", "shmem", "pagetables", "kernel_stack", "slab_unreclaimable", "sock", "percpu"]
        used_bytes = sum(stat.get(key, 0) for key in used_keys)
        return self.max_bytes - used_bytes + self._free_swap_bytes()

    def _free_swap_bytes(self) -> int:
        swap_max = read(self.directory / "memory.swap.max")
        if swap_max == "0" or read(self.directory / "memory.swappiness") == "0":
            return 0
        free_bytes = read_counters(MEMINFO).get("SwapFree", 0)
        if swap_max.isdecimal():
            swapped_bytes = int(read(self.directory / "memory.swap.current") or 0)
            free_bytes = min(free_bytes, int(swap_max) - swapped_bytes)
        return free_bytes


def memory_limit() -> MemoryLimit | None:
    """Return the lowest memory limit that applies to this process; ``None`` without one."""
    limits = []
    for directory in directories("memory"):
        text = read(directory / "memory.max") or read(directory / "memory.limit_in_bytes")
        if text.isdecimal() and int(text) < UNLIMITED_BYTES:
            limits.append(MemoryLimit(directory, int(text)))
    return min(limits, key=lambda limit: limit.max_bytes, default=None)


class MemoryGuard:
    """A context in which a thread watches the cgroup, more often the fuller it is. Without a limit, it does nothing.

    Args:
        on_full: Called from that thread, repeatedly, while the cgroup is within its margin. It must kill at once.
        margins: A multiple of the margin, for a process that must give way before a task does.
    """

    def __init__(self, on_full: Callable[[MemoryLimit], None], *, margins: int = 1) -> None:
        self._on_full = on_full
        self._margins = margins
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        limit = memory_limit()
        if limit is not None:
            self._thread = threading.Thread(target=self._watch, args=(limit,), name="memory guard", daemon=True)
            self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        if self._thread is not None:
            self._thread.join()

    def _watch(self, limit: MemoryLimit) -> None:
        while True:
            free_bytes = limit.free_bytes()
            if free_bytes < self._margins * limit.margin_bytes:
                current = memory_limit()  # Kubernetes can resize a running container
                if current is None:
                    return
                if current == limit:
                    self._on_full(limit)
                limit = current
            interval_s = (free_bytes - self._margins * limit.margin_bytes) / FASTEST_GROWTH_BYTES_PER_S
            if self._stopped.wait(min(max(interval_s, MIN_INTERVAL_S), MAX_INTERVAL_S)):
                return


def read(path: Path) -> str:
    with contextlib.suppress(OSError):
        return path.read_text(errors="replace").strip()
    return ""
