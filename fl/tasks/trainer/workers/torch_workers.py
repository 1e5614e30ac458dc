"""torch's own loader workers, which a task's ``fit`` or ``evaluate`` may start."""

from __future__ import annotations

import collections
import contextlib
import multiprocessing
import os
import signal
import threading
from collections.abc import Iterator

from fl.errors import TaskError
from fl.system.machine import cgroup, forks, portable

WORKER_NAME = "pt_data_worker"
"""The name that a worker gives to its process in torch 2.13."""

DEADLOCKED = "a DataLoader's worker stopped responding, probably because it needs threads that do not survive a fork"
HINT = "set num_workers=0, or convert the data to NumPy before the DataLoader gets it"


@contextlib.contextmanager
def torch_workers_allowed() -> Iterator[None]:
    """Let a task's own method iterate a ``DataLoader``, also in a simulation's daemonic process.

    The rule against a daemon's children prevents orphans, but torch's workers exit when their parent has gone.

    Raises:
        TaskError: If a worker waits for the threads of a library such as Polars, for which torch has no time limit.
    """
    process = multiprocessing.current_process()
    was_daemon = process.daemon
    process.daemon = False
    try:
        with _ending_deadlocks() if forks.library_threads() else contextlib.nullcontext():
            yield
    finally:
        process.daemon = was_daemon


@contextlib.contextmanager
def _ending_deadlocks() -> Iterator[None]:
    """Kill a deadlocked worker, so that torch raises an exception, and name the cause."""
    has_left = threading.Event()
    has_killed = threading.Event()

    def watch() -> None:
        watches: dict[int, forks.DeadlockWatch] = collections.defaultdict(forks.DeadlockWatch)
        while not has_left.wait(forks.POLL_S):
            for pid in filter(_is_worker, forks.children(os.getpid())):
                # An idle worker sleeps too, so the kernel must name the lock.
                if watches[pid].poll([pid]) and "futex" in forks.wait_channel(pid):
                    has_killed.set()
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
                    return

    thread = threading.Thread(target=watch, name="fedfleet-loader", daemon=True)
    thread.start()
    try:
        yield
    except RuntimeError as err:
        if has_killed.is_set():
            raise TaskError(DEADLOCKED, hint=HINT, public=True) from err
        raise
    finally:
        has_left.set()
        thread.join()


def _is_worker(pid: int) -> bool:
    return cgroup.read(portable.process_directory(pid) / "comm") == WORKER_NAME
