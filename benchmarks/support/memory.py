"""How much memory a process holds, as Linux counts it."""

from __future__ import annotations

from pathlib import Path


def resident_bytes(key: str) -> int:
    """Return this process's resident memory: ``VmRSS`` for the current value, ``VmHWM`` for the peak.

    Unlike the peak from getrusage, this does not include the memory of the parent process.
    """
    status = Path("/proc/self/status").read_text()
    return 1024 * int(status.split(f"{key}:")[1].split()[0])
