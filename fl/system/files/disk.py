"""Measure disk use, and decide when free space is low. The centre and the sites use the same thresholds."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Literal

GIB = 1024**3
WARN_BYTES, WARN_SHARE = 5 * GIB, 0.10
BAD_BYTES, BAD_SHARE = 1 * GIB, 0.02
"""Each threshold is the smaller of a size and a share of the file system, so that it suits small and large disks."""
_FULL_BYTES = 1024**2
"""With less free space than this, a disk counts as full: a step of a run cannot expect to write its files."""


def is_full(path: Path) -> bool:
    """Return whether the file system of a path has run out of space or of inodes; false if the path is missing."""
    try:
        status = os.statvfs(path)
    except OSError:
        return False
    has_no_space = status.f_blocks > 0 and status.f_bavail * status.f_frsize < _FULL_BYTES
    return has_no_space or (status.f_files > 0 and not status.f_favail)  # a total of 0 means that it is unlimited


def level(free_bytes: int, total_bytes: int, needed_bytes: int = 0) -> Literal["good", "warn", "bad"]:
    """Rate the space that remains free after ``needed_bytes`` have been written.

    Example:
        >>> level(20 * GIB, 100 * GIB), level(4 * GIB, 100 * GIB), level(20 * GIB, 100 * GIB, 30 * GIB)
        ('good', 'warn', 'bad')
    """
    spare_bytes = free_bytes - needed_bytes
    if spare_bytes < min(BAD_BYTES, BAD_SHARE * total_bytes):
        return "bad"
    return "warn" if spare_bytes < min(WARN_BYTES, WARN_SHARE * total_bytes) else "good"


def size_bytes(path: Path) -> int:
    """Return the size of a file, or of all files in a directory tree; 0 if it is missing. Links are not followed."""
    total, pending = 0, [str(path)]
    while pending:
        with contextlib.suppress(OSError):  # a running process may remove a file at any time
            current = pending.pop()
            if os.path.isdir(current) and not os.path.islink(current):
                pending += [os.path.join(current, name) for name in os.listdir(current)]
            else:
                total += os.lstat(current).st_size
    return total
