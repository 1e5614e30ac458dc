"""Notices within seconds that some directories have outgrown a limit, without walking them all the time."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Sequence
from pathlib import Path

from edge.runner.executors.warm.process_family import Pace

ENTRY_BYTES = 4096
"""The least that a file or a directory counts, so that their number is limited too."""
ROUTINE_CPU_FRACTION = 0.005
URGENT_CPU_FRACTION = 0.25


class DiskWatch:
    """Walks the directories now and then, and as soon as their disks have lost more space than the limit leaves."""

    def __init__(self, directories: Sequence[Path], limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._directories = directories
        self._routine = Pace(cpu_fraction=ROUTINE_CPU_FRACTION)
        self._urgent = Pace(cpu_fraction=URGENT_CPU_FRACTION)
        self._free_bytes = self._measure_free_bytes()
        self._most_bytes = 0
        """What the directories can have grown to."""

    def is_exceeded(self) -> bool:
        """Return whether they are too large, as far as that is known. Call this often."""
        free_bytes = self._measure_free_bytes()
        self._most_bytes += max(0, self._free_bytes - free_bytes)  # what others free must not hide any growth
        self._free_bytes = free_bytes
        if self._urgent.left_s or (self._routine.left_s and self._most_bytes <= self.limit_bytes):
            return False
        with self._routine.acting(), self._urgent.acting():
            self._most_bytes = used_bytes(self._directories, self.limit_bytes)
        return self._most_bytes > self.limit_bytes

    def _measure_free_bytes(self) -> int:
        by_disk = {}
        for directory in self._directories:
            with contextlib.suppress(OSError):
                disk = os.statvfs(directory)
                by_disk[disk.f_fsid] = disk.f_bfree * disk.f_frsize + disk.f_ffree * ENTRY_BYTES
        return sum(by_disk.values())


def used_bytes(directories: Sequence[Path], limit_bytes: int) -> int:
    """Return the size of the content of some directories, or a part of it that exceeds a limit."""
    total = 0
    pending = list(map(str, directories))
    while pending and total <= limit_bytes:
        directory = pending.pop()
        if not os.access(directory, os.R_OK | os.X_OK) and os.path.isdir(directory):  # it could hide any amount
            return limit_bytes + 1
        with contextlib.suppress(OSError), os.scandir(directory) as entries:  # the code may remove it at any time
            for entry in entries:
                with contextlib.suppress(OSError):
                    status = entry.stat(follow_symlinks=False)
                    total += max(status.st_size, status.st_blocks * 512, ENTRY_BYTES)
                    if stat.S_ISDIR(status.st_mode):
                        pending.append(entry.path)
    return total
