"""Reports whether processes compute, sleep or have been stopped by a signal.

Each function imports psutil itself, because that import reads ``/proc``, and confined processes import this module too.
"""

from __future__ import annotations

import contextlib
import os


def status_of(pid: int) -> str | None:
    """Return psutil's status of a process or thread; ``None`` if it has ended. A debugger's stop is not ``stopped``."""
    import psutil

    try:
        status: str = psutil.Process(pid).status()
    except psutil.Error:
        return None
    return None if status in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD) else status


def is_busy(pid: int) -> bool:
    """Return whether one of a process's threads computes, or waits for a CPU or a disk."""
    import psutil

    try:
        threads = psutil.Process(pid).threads()
    except psutil.Error:
        return False
    return any(status_of(thread.id) in (psutil.STATUS_RUNNING, psutil.STATUS_DISK_SLEEP) for thread in threads)


def stopped_in(group: int) -> dict[int, float]:
    """Return the stopped processes of a process group, with their CPU time in seconds."""
    import psutil

    stopped = {}
    for pid in psutil.pids():
        with contextlib.suppress(OSError, psutil.Error):
            if os.getpgid(pid) == group and status_of(pid) == psutil.STATUS_STOPPED:
                times = psutil.Process(pid).cpu_times()
                stopped[pid] = times.user + times.system
    return stopped


def ancestors(pid: int) -> list[int]:
    """Return the parent of a process, the parent's parent, and so on."""
    import psutil

    try:
        return [parent.pid for parent in psutil.Process(pid).parents()]
    except psutil.Error:
        return []
