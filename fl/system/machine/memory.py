"""The memory that a process may use, and settings for the garbage collector and glibc's allocator."""

import atexit
import gc
import os

from fl.system.machine import cgroup
from fl.system.machine.portable import glibc_function

GC_THRESHOLD = 20_000
"""Allocations between two collections. With Python's default of 700, large imports trigger many full scans."""
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8
"""Parameters of glibc's ``mallopt(3)``."""


def physical_bytes() -> int:
    """Return the size of this machine's memory."""
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def limit_bytes(task_mib: int | None = None) -> int:
    """Return the lowest of the machine's memory, the container's limit, and an owner's limit for a task."""
    sizes_bytes = [physical_bytes()]
    if container := cgroup.memory_limit():
        sizes_bytes.append(container.max_bytes)
    if task_mib:
        sizes_bytes.append(task_mib * cgroup.MIB)
    return min(sizes_bytes)


def free_bytes() -> int:
    """Return the memory that can still be allocated, within any limit of this process's container."""
    import psutil  # every command imports this module

    available_bytes = int(psutil.virtual_memory().available)
    container = cgroup.memory_limit()
    return min(available_bytes, container.free_bytes()) if container else available_bytes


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
