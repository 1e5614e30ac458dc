"""Measures a task's process together with its descendants.

The cost of reading ``/proc`` grows with their threads, open files and pages. Each kind of measurement is therefore
repeated only as often as ``CPU_FRACTION`` of a core allows.
"""

from __future__ import annotations

import contextlib
import math
import os
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path

from fl.system.current_task.task_process import LOADER_NAME
from fl.system.machine import cgroup

CPU_FRACTION = 0.002
MIN_GROWTH_BYTES = 16 << 20


class Pace:
    """Limits a repeated action to a fraction of a core, unless the interval would exceed ``longest_s``."""

    def __init__(self, longest_s: float = math.inf, cpu_fraction: float = CPU_FRACTION) -> None:
        self._longest_s = longest_s
        self._cpu_fraction = cpu_fraction
        self._due_at = 0.0

    @property
    def left_s(self) -> float:
        """The time until the action is due; 0 if it is."""
        return max(0.0, self._due_at - time.monotonic())

    @contextlib.contextmanager
    def acting(self) -> Iterator[None]:
        """Measure the enclosed action, and schedule the next."""
        began_cpu_s = time.thread_time()
        yield
        interval_s = (time.thread_time() - began_cpu_s) / self._cpu_fraction
        self._due_at = time.monotonic() + min(interval_s, self._longest_s)


class Memory:
    """The resident memory of a family, in which a page that several members map counts once.

    Finding the shared pages takes a walk of the page tables, so they are assumed to stay the same between two walks.
    """

    def __init__(self) -> None:
        self._walks = Pace()
        self._at_walk = 0, 0
        """The bytes of the family and of the machine at the last walk."""
        self._shared_bytes: dict[int, int] = {}
        """The part of each child's resident memory that another member accounts for."""

    def estimate_bytes(self, pid: int, children: Iterable[int]) -> int:
        """Return the memory without a walk. A new child counts as a fork that has not written anything yet."""
        own_bytes = resident_bytes(pid)
        total_bytes = own_bytes
        for child in children:
            child_bytes = resident_bytes(child)
            shared_bytes = self._shared_bytes.setdefault(child, min(child_bytes, own_bytes))
            total_bytes += max(0, child_bytes - shared_bytes)
        return total_bytes

    def is_walk_due(self, limit_bytes: int) -> bool:
        """Return whether a walk is affordable again, or the family may have reached a limit since the last.

        Writing to a shared page adds to the machine's memory, but not to any process's resident memory.
        """
        if not self._walks.left_s:
            return True
        family_bytes, machine_bytes = self._at_walk
        return _machine_bytes() - machine_bytes > max(limit_bytes - family_bytes, MIN_GROWTH_BYTES)

    def measure_bytes(self, pid: int, children: Iterable[int]) -> int:
        """Return the memory after a walk."""
        machine_bytes = _machine_bytes()
        with self._walks.acting():
            own_bytes, own_proportional_bytes, _ = _walk(pid)
            walked = {child: _walk(child) for child in children}
        private_bytes = sum(private for _, _, private in walked.values())
        proportional_bytes = own_proportional_bytes + sum(proportional for _, proportional, _ in walked.values())
        # The first sum misses the pages that only children share, and the second misses the zygotes' share.
        total_bytes = max(own_bytes + private_bytes, proportional_bytes)
        self._at_walk = total_bytes, machine_bytes
        common_bytes = total_bytes - own_bytes - private_bytes
        self._shared_bytes = {
            child: resident - private - common_bytes // len(walked) for child, (resident, _, private) in walked.items()
        }
        return total_bytes


def resident_bytes(pid: int) -> int:
    """Return the resident anonymous and shared memory, excluding file-backed pages."""
    status = _read(pid, "status")
    values = [status.partition(key)[2].split(maxsplit=1) for key in (b"\nRssAnon:", b"\nRssShmem:")]
    return sum(int(words[0]) for words in values if words) * 1024


def cpu_s(pid: int, *, with_reaped: bool = False) -> float:
    """Return a process's processor time, optionally with that of the children that it has waited for."""
    fields = _read(pid, "stat").rpartition(b") ")[2].split()
    ticks = fields[11:15] if with_reaped else fields[11:13]
    return sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")


def loaders(pids: Iterable[int]) -> list[int]:
    """Return the loader workers that still have memory."""
    return [pid for pid in pids if _read(pid, "comm").strip() == LOADER_NAME.encode() and resident_bytes(pid)]


def count_zombies(pids: Iterable[int]) -> int:
    """Count the processes that have exited and were not waited for."""
    return sum(b"\nState:\tZ" in _read(pid, "status") for pid in pids)


def any_alive(pids: Iterable[int]) -> bool:
    """Return whether any has not finished exiting. Until then it holds memory, although it may report none."""
    statuses = (_read(pid, "status") for pid in pids)
    return any(status and b"\nState:\tZ" not in status for status in statuses)


def kill(pids: Iterable[int]) -> None:
    """Kill the processes that still exist."""
    for pid in pids:
        with contextlib.suppress(OSError):
            os.kill(pid, signal.SIGKILL)


def _machine_bytes() -> int:
    counters = cgroup.read_counters(cgroup.MEMINFO)
    return counters.get("AnonPages", 0) + counters.get("Shmem", 0)


def _walk(pid: int) -> tuple[int, int, int]:
    """Return a process's resident, proportional and private bytes. If the kernel hides them, nothing is shared."""
    rollup = cgroup.read_counters(Path(f"/proc/{pid}/smaps_rollup"))
    resident = resident_bytes(pid)
    proportional = rollup.get("Pss_Anon", rollup.get("Pss", resident)) + rollup.get("Pss_Shmem", 0)
    return resident, min(proportional, resident), min(rollup.get("Private_Dirty", resident), proportional, resident)


def _read(pid: int, name: str) -> bytes:
    with contextlib.suppress(OSError), open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:
        return file.read(1 << 16)
    return b""
