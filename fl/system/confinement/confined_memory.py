"""Ends one confined process before the kernel would end the centre's whole container for lack of memory.

Each confined process is watched by its own parent, and the parents of different runs do not communicate. A parent kills
its child only if no other such pair is larger. A dying process no longer shows the memory that it is still releasing,
so the parent locks the cgroup's directory until the child is gone, and the next largest is not killed as well.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

from fl.errors import ProcessError
from fl.system.confinement import quotas
from fl.system.machine import cgroup

BOOTSTRAP = (
    "import sys; sys.path.append(sys.argv[1]); from fl.system.confinement.centre_confinement import _main; _main()"
)
"""The program of every confined process, by which its command line is recognised."""
EXIT_TIMEOUT_S = 10.0


class ContainerGuard(cgroup.MemoryGuard):
    """A context that kills a confined child if the container is within its margin and this run is the largest.

    Attributes:
        error: Why the child was killed; ``None`` if it was not.
    """

    def __init__(self, child: subprocess.Popen[bytes]) -> None:
        super().__init__(self._kill_if_largest)
        self._child = child
        self.error: ProcessError | None = None

    def _kill_if_largest(self, limit: cgroup.MemoryLimit) -> None:
        if self._child.poll() is not None:
            return
        others_bytes = [_run_bytes(pid) for pid in _confined_pids() if pid != self._child.pid]
        used_bytes = _run_bytes(self._child.pid)
        if used_bytes < max(others_bytes, default=0):
            return
        with _try_lock(limit.directory) as may_kill:
            if not may_kill or limit.free_bytes() >= limit.margin_bytes:
                return
            self.error = ProcessError(
                f"the centre's container nearly reached its memory limit of {limit.max_bytes // cgroup.MIB:,} MiB, "
                f"of which this run used {used_bytes // cgroup.MIB:,} MiB",
                hint="use less memory at the centre, or ask an admin to raise the chart's resources.limits.memory",
            )
            self._child.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.wait(EXIT_TIMEOUT_S)


def _confined_pids() -> list[int]:
    """Return the confined processes in this process's cgroup."""
    members = cgroup.directories("memory")[0] / "cgroup.procs"
    pids = []
    for pid in members.read_text(encoding="ascii").split():
        with contextlib.suppress(OSError):  # it has ended
            if BOOTSTRAP.encode() in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"):
                pids.append(int(pid))
    return pids


def _run_bytes(pid: int) -> int:
    """Return the resident memory of a confined process and of its parent, which holds its messages."""
    parent = cgroup.read_counters(Path(f"/proc/{pid}/status")).get("PPid", 0)
    return quotas.resident_bytes(pid) + quotas.resident_bytes(parent)


@contextlib.contextmanager
def _try_lock(directory: Path) -> Iterator[bool]:
    """Yield false if another process holds the lock. Where locks are not permitted, continue without one."""
    with contextlib.ExitStack() as stack:
        is_free = True
        try:
            descriptor = os.open(directory, os.O_RDONLY)
            stack.callback(os.close, descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as err:
            is_free = not isinstance(err, BlockingIOError)
        yield is_free
