"""Tune glibc's allocator for the executors, so that memory stays flat as models and updates are allocated and freed."""

from __future__ import annotations

import functools

from fl.system.machine.portable import glibc_function

TRIM_BYTES = 16 << 20
"""Free memory is returned to the operating system after this many bytes of updates."""


MMAP_THRESHOLD_BYTES = 32 << 20
"""glibc's upper limit for the mmap threshold. Larger blocks always come directly from the operating system."""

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
