"""Decides whether this process may be forked, and detects a fork that waits for threads that it does not have.

A fork copies only the calling thread. A library whose thread pool has started then waits for ever in the child.
``obstacle`` finds such threads by their names. An unnamed thread looks like those of OpenMP, OpenBLAS and
pyarrow, which almost every process has and which do no harm, so callers also watch their forks with ``DeadlockWatch``.
"""

from __future__ import annotations

import contextlib
import gc
import os
import threading
from collections.abc import Collection
from pathlib import Path

from fl.system.machine import cgroup, portable

HARMLESS_THREADS = (
    "jemalloc",  # only releases memory
    "polars-ooc-clea",  # Polars 2.2 starts it at import, and its computing threads only at first use
    "ZMQbg",  # a notebook's kernel
    "libuv",  # the event loop of a web server
    *("cuda", "pt_", "gloo"),  # ``cuda_probe`` tries whether torch can train in a fork
    *("grpc", "event_engine", "lifeguard", "timer_manager", "default-execut", "resolver-execut"),  # Flower's gRPC
)
"""Prefixes of the names of threads that a fork does not need."""

DEADLOCKED = "a forked process stopped responding, probably because it needs threads that do not survive a fork"

POLL_S = 1.0
MAX_IDLE_S = 10.0
"""It is counted in polls, so that a suspended program does not look deadlocked."""

IDLE_TICKS = 5
"""The CPU time, in hundredths of a second, that timers may use meanwhile."""

_has_deadlocked = False


def obstacle() -> str:
    """Return why a user's code may hang in a fork of this process; empty if no reason is known."""
    if _has_deadlocked:
        return DEADLOCKED
    if names := library_threads():
        return f"a library has started threads that do not survive a fork, such as {names[0]}"
    return ""


def library_threads() -> list[str]:
    """Return the sorted names of the threads that libraries have started and named."""
    inherited_name = cgroup.read(portable.process_directory() / "comm")
    python_names = {thread.name[:15].strip() for thread in threading.enumerate()}  # the kernel has them since 3.14
    names = set(portable.thread_names()) - python_names - {inherited_name}
    return sorted(name for name in names if not name.startswith(HARMLESS_THREADS))


def fork() -> int:
    """Call ``os.fork``, and keep the child's garbage collector away from the objects that it has inherited.

    Their destructors may free CUDA memory, or wait for threads that the child does not have, as that of gloo's process
    group does. A collection would also copy the pages that the two processes share.
    """
    was_enabled = gc.isenabled()
    gc.disable()  # the handlers of ``os.register_at_fork`` could start a collection
    try:
        pid = os.fork()
        if pid == 0:
            gc.freeze()
    finally:
        if was_enabled:
            gc.enable()
    return pid


def record_deadlock() -> None:
    """Rule out further forks. A library keeps its threads, so they would hang too."""
    global _has_deadlocked  # a property of the process
    _has_deadlocked = True


class DeadlockWatch:
    """Watches forks during one wait. A fork that computes, sleeps or reads is never deadlocked, however slow it is."""

    def __init__(self, poll_s: float = POLL_S) -> None:
        self._poll_s = poll_s
        self._ticks = 0
        self._idle_polls = 0

    def poll(self, pids: Collection[int]) -> bool:
        """Return whether all these processes have only waited for locks. Call it every ``poll_s``."""
        ticks = sum(map(_cpu_ticks, pids))
        if abs(ticks - self._ticks) <= IDLE_TICKS and all(map(_waits_for_lock, pids)):
            self._idle_polls += 1
        else:
            self._ticks = ticks
            self._idle_polls = 0
        return self._idle_polls * self._poll_s >= MAX_IDLE_S


def wait_channel(pid: int) -> str:
    """Return the kernel's function in which a process's main thread sleeps; empty or ``0`` if that is unknown."""
    return cgroup.read(portable.process_directory(pid) / "wchan")


def children(pid: int) -> list[int]:
    """Return the processes that any thread of a process has started."""
    pids: list[int] = []
    threads = portable.process_directory(pid) / "task"
    with contextlib.suppress(OSError):
        for thread in os.listdir(threads):
            pids += map(int, cgroup.read(Path(threads, thread, "children")).split())
    return pids


def _waits_for_lock(pid: int) -> bool:
    """Where the kernel does not name the call in which a process sleeps, any sleep counts."""
    call = wait_channel(pid)
    is_event_loop = "ep_poll" in call or "epoll" in call  # asyncio waits there for a thread pool
    return "futex" in call or is_event_loop or (call in ("", "0") and _stat(pid)[:1] == ["S"])


def _cpu_ticks(pid: int) -> int:
    """Return the CPU time of a process and its descendants, such as loader workers."""
    ticks = sum(map(int, _stat(pid)[11:15]))
    return ticks + sum(map(_cpu_ticks, children(pid)))


def _stat(pid: int) -> list[str]:
    """Return the fields of proc_pid_stat(5), from the third."""
    return cgroup.read(portable.process_directory(pid) / "stat").rpartition(")")[2].split()
