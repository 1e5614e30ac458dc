"""Keeps the executors' memory flat: tunes glibc's allocator, and bounds the growth that loaded data causes."""

from __future__ import annotations

import functools
import os
import resource

from fl.system.confinement.quotas import resident_bytes
from fl.system.machine.memory import free_bytes, limit_bytes
from fl.system.machine.portable import cpu_count, glibc_function

TRIM_BYTES = 16 << 20
"""Free memory is returned to the operating system after this many bytes of updates."""


MMAP_THRESHOLD_BYTES = 32 << 20
"""glibc's upper limit for the mmap threshold. Larger blocks always come directly from the operating system."""

GROWTH_FRACTION = 0.25
"""The part of the memory by which a simulation may grow and still keep its sites' data, as a deployed site may."""

RESERVE_FRACTION = 0.1
"""The part of the memory that must stay available, because a sweep runs several simulations side by side."""

CHECKED_GROWTH_BYTES = 16 << 20
"""The available memory is checked whenever the process has grown by this much."""

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # malloc.h

_glibc_function = functools.cache(glibc_function)


class HeapTrimmer:
    """Periodically trims the heap, because glibc would keep the memory of freed updates.

    Args:
        threshold_bytes: Freed bytes after which the heap is trimmed.
    """

    def __init__(self, threshold_bytes: int = TRIM_BYTES) -> None:
        self._threshold_bytes, self._freed_bytes = threshold_bytes, 0

    def record_freed(self, size_bytes: int) -> None:
        """Count freed bytes, and trim the heap once the threshold is reached."""
        self._freed_bytes += size_bytes
        if self._freed_bytes >= self._threshold_bytes:
            self._freed_bytes = 0
            trim_heap()


class MemoryBound:
    """Measures the growth of this process from now on, because the size of an arbitrary dataset is unknown."""

    def __init__(self) -> None:
        self._checked_bytes = _used_bytes()
        self._max_bytes = self._checked_bytes + growth_limit_bytes()

    def share_with_other_forks(self) -> None:
        """Leave this process, a new fork, one core's share of the remaining room."""
        used_bytes = _used_bytes()
        self._max_bytes = used_bytes + (self._max_bytes - used_bytes) // cpu_count()

    def is_exceeded(self) -> bool:
        """Return whether the process has grown too much, or its growth has left too little memory available."""
        if not self._seems_exceeded():
            return False
        trim_heap()
        return self._seems_exceeded()

    def _seems_exceeded(self) -> bool:
        used_bytes = _used_bytes()
        if used_bytes > self._max_bytes:
            return True
        if used_bytes > self._checked_bytes + CHECKED_GROWTH_BYTES:
            if free_bytes() < RESERVE_FRACTION * limit_bytes():
                return True
            self._checked_bytes = used_bytes
        return False


def growth_limit_bytes() -> int:
    """Return by how much a simulation may grow and still keep its sites' data."""
    return int(GROWTH_FRACTION * limit_bytes())


def _used_bytes() -> int:
    """Return the resident memory. macOS has no ``/proc``, and gives the peak in bytes."""
    return resident_bytes(os.getpid()) or resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def retain_freed_memory() -> None:
    """Make glibc keep freed memory for reuse until the heap is trimmed explicitly.

    By default each large tensor is a new allocation from the operating system, which zeroes every page. That took a
    tenth of a training step with small convolutions.
    """
    if tune := _glibc_function("mallopt"):
        tune(_M_MMAP_THRESHOLD, MMAP_THRESHOLD_BYTES)
        tune(_M_TRIM_THRESHOLD, 4 * MMAP_THRESHOLD_BYTES)


def trim_heap() -> None:
    """Return free heap memory to the operating system."""
    if trim := _glibc_function("malloc_trim"):
        trim(0)
