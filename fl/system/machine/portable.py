"""The Linux-only calls that simulations and client commands use, each with a fallback for macOS.

The centre and the sites use further Linux features directly, and their commands call ``require_linux``. Each function
tests for the feature and not for the platform, so that ``tests/test_portability.py`` can remove the features.
"""

from __future__ import annotations

import contextlib
import functools
import os
import resource
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from fl.errors import InputError
from fl.system.handles import open_descriptor
from fl.system.machine import cgroup

SHARED_MEMORY = "/dev/shm"  # noqa: S108
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
MAX_SOCKET_PATH_BYTES = 103
"""The limit of macOS; that of Linux is 107."""

MACOS_OPEN_MAX = 10_240

CPU_LIMIT_VARIABLE = "FEDFLEET_CPUS"
"""Set in a Ray worker, because Ray reserves a number of CPUs without restricting the process to any."""


def require_linux(what: str, instead: str = "run it on a Linux computer, virtual machine or container") -> None:
    """Refuse to continue on another system.

    Raises:
        InputError: If this is not Linux.
    """
    if sys.platform != "linux":
        raise InputError(f"{what} needs Linux", hint=instead)


def allowed_cpus() -> list[int]:
    """Return the CPUs in this process's affinity mask, sorted; all CPUs if the system has no such mask."""
    return sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else [*range(os.cpu_count() or 1)]


def cpu_count() -> int:
    """Return how many CPUs this process may use: its affinity, within its quota and ``CPU_LIMIT_VARIABLE``."""
    limits = [len(allowed_cpus()), _cpu_quota(cgroup.MOUNT, int(time.monotonic()))]
    configured = os.environ.get(CPU_LIMIT_VARIABLE, "")
    if configured.isdecimal():
        limits.append(int(configured))
    return min(filter(None, limits))


@functools.lru_cache(maxsize=1)
def _cpu_quota(_mount: Path, _second: int) -> int | None:
    """Read the quota once a second at most: every mask asks for it, and Kubernetes can resize a running container."""
    return cgroup.cpu_limit()


def pin_to_cpus(cpus: Iterable[int]) -> None:
    """Restrict this process to some CPUs, if the system supports that."""
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, cpus)


def raise_open_file_limit() -> None:
    """Raise the soft limit on open files, usually 1,024 or 256, for this process and those that it starts."""
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, max(soft_limit, MACOS_OPEN_MAX)):  # macOS may refuse its hard limit, "unlimited"
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
            return


def thread_names() -> list[str]:
    """Return the names of this process's native threads; none if the system does not list them."""
    names = []
    with contextlib.suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with contextlib.suppress(OSError):  # it has just ended
                names.append(Path(f"/proc/self/task/{thread}/comm").read_text("utf-8", "replace").strip())
    return names


def start_time(pid: int) -> str:
    """Return a text that distinguishes a process from a later one with the same PID; empty if it is unknown."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        fields = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace").rpartition(")")[2].split()
    except OSError:
        return ""
    return f"{boot} {fields[19]}"  # field 22 of proc_pid_stat(5), after removing the first two


def glibc_function(name: str) -> Callable[..., int] | None:
    """Return a function that tunes glibc's allocator; ``None`` with other C libraries, which need no such tuning."""
    import ctypes

    found: Callable[..., int] | None = getattr(ctypes.CDLL(None), name, None)
    return found


def descriptor_path(descriptor: int) -> str:
    """Return a path that opens a descriptor's file again, even if the file has no name."""
    return f"{'/proc/self' if sys.platform == 'linux' else '/dev'}/fd/{descriptor}"


def can_fork_workers() -> bool:
    """Return whether this is Linux, which the next two functions need. macOS's libraries can crash in a fork."""
    return hasattr(os, "O_PATH")


def process_directory(pid: int | None = None) -> Path:
    """Return the kernel's directory for a process; by default for this one."""
    return Path("/proc", str(pid or "self"))


def open_unusable() -> int:
    """Return a descriptor that fails every read and write."""
    return os.open(os.devnull, os.O_PATH)


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent exits. Only Linux can."""
    if prctl := glibc_function("prctl"):
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def set_process_name(name: str) -> None:
    """Set the name that ``ps`` shows, on Linux. Confined code cannot write it to ``/proc``."""
    if prctl := glibc_function("prctl"):
        prctl(_PR_SET_NAME, name.encode(), 0, 0, 0)


@contextlib.contextmanager
def socket_name(path: Path) -> Iterator[str]:
    """Yield a short name for a Unix socket, because the kernel limits the length of socket paths."""
    if hasattr(os, "O_PATH"):
        with open_descriptor(path.parent, os.O_PATH | os.O_DIRECTORY) as descriptor:
            yield f"/proc/self/fd/{descriptor}/{path.name}"
    elif len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        yield str(path)
    else:
        import tempfile

        with tempfile.TemporaryDirectory(dir="/tmp") as short:  # TMPDIR is itself long on macOS
            Path(short, "d").symlink_to(path.parent.absolute())
            yield f"{short}/d/{path.name}"


def memory_directory(min_free_bytes: int) -> str | None:
    """Return a writable directory whose files stay in memory; ``None`` if there is none with that much room."""
    has_room = os.access(SHARED_MEMORY, os.W_OK) and shutil.disk_usage(SHARED_MEMORY).free >= min_free_bytes
    return SHARED_MEMORY if has_room else None
