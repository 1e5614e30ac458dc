"""Tunes Python's garbage collector and glibc's allocator, whose defaults suit small programs."""

import atexit
import gc

from fl.system.machine.portable import glibc_function

GC_THRESHOLD = 20_000
"""Allocations between two collections. With Python's default of 700, large imports trigger many full scans."""
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8
"""Parameters of glibc's ``mallopt(3)``."""


def raise_gc_threshold() -> None:
    """Collect garbage less often. Call it before large imports, but not where models train: they could pile up."""
    gc.set_threshold(GC_THRESHOLD)


def skip_gc_at_exit() -> None:
    """Skip garbage collection at exit. Not for processes that run user code, whose open files would not be flushed."""
    atexit.register(gc.freeze)


def reuse_buffers() -> None:
    """Let malloc reuse up to 32 MiB of freed buffers, because the kernel zeroes every page that it maps again."""
    if mallopt := glibc_function("mallopt"):
        mallopt(M_MMAP_THRESHOLD, 4 << 20)
        mallopt(M_TRIM_THRESHOLD, 32 << 20)
        mallopt(M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Collect garbage and return freed heap pages to the kernel, which glibc otherwise keeps."""
    gc.collect()
    if malloc_trim := glibc_function("malloc_trim"):
        malloc_trim(0)
