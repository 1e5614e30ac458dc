"""Decides whether the computer has the memory for the simulated scripts that wait for their next request."""

from __future__ import annotations

import contextlib
import logging
import resource

import psutil

from fl.system.machine.memory import free_bytes

log = logging.getLogger(__name__)

RESERVED_FRACTION = 0.25
"""So much of the memory that was free when the run began is left to the engine and to other programs."""


class MemoryBound:
    """Leaves a part of the memory free, and beyond that enough for the processes that are starting.

    It reads the free memory each time, so pages that forks share count once, and a script that grows counts in full.
    """

    def __init__(self) -> None:
        self._reserved_bytes = int(RESERVED_FRACTION * free_bytes())
        self._largest_bytes = 0
        self._has_warned = False

    def has_room(self, pid: int, num_starting: int) -> bool:
        """Return whether a waiting process may remain while so many start, each as large as the largest so far."""
        with contextlib.suppress(psutil.Error):
            memory = psutil.Process(pid).memory_info()
            mapped_bytes = getattr(memory, "shared", 0)  # of files, which the kernel can drop; macOS does not tell
            self._largest_bytes = max(self._largest_bytes, memory.rss - mapped_bytes)
        if free_bytes() < self._reserved_bytes + num_starting * self._largest_bytes:
            shortage = "memory is short"
        elif _is_short_of_descriptors():
            shortage = "the limit on open files (ulimit -n) is low"
        else:
            return True
        if not self._has_warned:
            self._has_warned = True
            log.warning("%s, so some sites start their script again for each request, which is slower", shortage)
        return False


def _is_short_of_descriptors() -> bool:
    """Return whether half of the allowed files are open. This process has at least two for each script."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return limit != resource.RLIM_INFINITY and bool(psutil.Process().num_fds() > limit // 2)
