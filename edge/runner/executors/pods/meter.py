"""Measures a task pod's memory and CPU time from inside the pod. Used by the pod's agent.

Memory is the *working set* of the container's cgroup, which the kubelet compares with the request when it ranks pods
for eviction: the usage minus the inactive page cache (cAdvisor, ``setMemoryStats``). It includes child processes and
``/dev/shm``. The kernel charges a library's pages to the cgroup that read them first, so mapped pages that another
cgroup is charged for are added: on a new node, this pod would be charged for them.

Without a cgroup of its own, the meter adds up the memory of its processes instead.
"""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

from edge.runner.executors.warm.limits import MIB, descendants
from fl.system.machine.cgroup import oom_kills, read_counters

CGROUPS = Path("/sys/fs/cgroup")
SHARED_MEMORY = Path("/dev/shm")  # noqa: S108
_MAX_CPU_SHARE = 0.01
"""The share of a core for periodic samples. Without a cgroup, a sample walks the page tables of all processes."""


class Meter:
    """Measures a process and its descendants, one task at a time.

    Args:
        pid: The container's first process.
        cgroups: The mount point of the cgroup file systems.
    """

    def __init__(self, pid: int, cgroups: Path = CGROUPS) -> None:
        self._pid = pid
        self._cgroup = self._find_cgroup(cgroups)
        self._owns_shared_memory = not _shared_memory_bytes()
        """Whether ``/dev/shm`` is the pod's own volume, which starts empty."""
        self._peak_bytes, self._start_cpu_s, self._start_oom_kills = 0, 0.0, 0
        self._sample_at = 0.0

    def start(self) -> None:
        """Start measuring a task."""
        self._peak_bytes, self._start_cpu_s, self._start_oom_kills = 0, self._cpu_s(), self._oom_kills()

    def sample_if_due(self) -> None:
        """Update the peak memory, unless that would take too much time from the task."""
        if time.monotonic() >= self._sample_at:
            began_cpu_s = time.thread_time()
            self.sample()
            self._sample_at = time.monotonic() + (time.thread_time() - began_cpu_s) / _MAX_CPU_SHARE

    def sample(self) -> None:
        """Update the peak memory."""
        pids = self._pids()
        mapped_bytes = max(read_counters(Path(f"/proc/{pid}/status")).get("RssFile", 0) for pid in pids)
        if self._cgroup:
            used_bytes = _cgroup_bytes(self._cgroup, mapped_bytes)
        else:
            sizes = [read_counters(Path(f"/proc/{pid}/smaps_rollup")) for pid in pids]
            anonymous_bytes, shared_bytes = (sum(one.get(key, 0) for one in sizes) for key in ("Pss_Anon", "Pss_Shmem"))
            volume_bytes = _shared_memory_bytes() if self._owns_shared_memory else 0
            used_bytes = anonymous_bytes + max(shared_bytes, volume_bytes) + mapped_bytes
        self._peak_bytes = max(self._peak_bytes, used_bytes)

    def report(self) -> dict[str, float]:
        """Return the peak memory, the CPU time and the number of out-of-memory kills since ``start``."""
        self.sample()
        return {
            "memory_mib": self._peak_bytes / MIB,
            "cpu_s": max(0.0, self._cpu_s() - self._start_cpu_s),
            "oom_kills": self._oom_kills() - self._start_oom_kills,
        }

    def _pids(self) -> list[int]:
        return [self._pid, *descendants(self._pid)]

    def _find_cgroup(self, cgroups: Path) -> Path | None:
        """Return the directory of the memory cgroup (v1 or v2), unless it also contains other processes."""
        with contextlib.suppress(OSError, ValueError):
            entries = [line.split(":", 2) for line in Path(f"/proc/{self._pid}/cgroup").read_text().splitlines()]
            paths = {controllers: path.lstrip("/") for _, controllers, path in entries}
            # A container sees its own cgroup at the mount point, whatever path /proc shows.
            for directory in (
                cgroups / "memory" / paths.get("memory", ""),
                cgroups / "memory",
                cgroups / paths.get("", ""),
                cgroups,
            ):
                if (directory / "memory.stat").exists():
                    members = set(map(int, (directory / "cgroup.procs").read_text().split()))
                    return directory if self._pid in members and members <= set(self._pids()) else None
        return None

    def _cpu_s(self) -> float:
        """Return the user and system time of the processes, including the children that they have reaped."""
        ticks = 0
        for pid in self._pids():
            with contextlib.suppress(OSError):
                ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:15]))
        return ticks / os.sysconf("SC_CLK_TCK")

    def _oom_kills(self) -> int:
        if self._cgroup is None:
            return 0
        return oom_kills(self._cgroup)


def _cgroup_bytes(cgroup: Path, mapped_bytes: int) -> int:
    """Return the cgroup's working set, in which the page cache counts as at least ``mapped_bytes``."""
    stat = read_counters(cgroup / "memory.stat")
    usage_file, prefix = ("memory.usage_in_bytes", "total_") if "total_rss" in stat else ("memory.current", "")
    try:
        usage_bytes = int((cgroup / usage_file).read_text())
    except (OSError, ValueError):
        return 0
    working_set_bytes = max(0, usage_bytes - stat.get(f"{prefix}inactive_file", 0))
    return working_set_bytes + max(0, mapped_bytes - stat.get(f"{prefix}active_file", 0))


def _shared_memory_bytes() -> int:
    try:
        volume = os.statvfs(SHARED_MEMORY)
    except OSError:
        return 0
    return (volume.f_blocks - volume.f_bfree) * volume.f_frsize
