"""Resource limits of task processes: kernel limits where possible, otherwise monitoring by the executor."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
from collections.abc import Iterator
from pathlib import Path

from edge.runner.config import Limits
from edge.runner.warm import _process_tree
from fl.system import _cgroup
from fl.system.processes import describe_status

MIB = 1024 * 1024
# RLIMIT_DATA makes one huge allocation fail immediately in the app, with a traceback. It counts mapped memory, so it
# needs slack for thread stacks and the GPU driver, which map more than they use.
SLACK_MIB = 4096
GPU_DEVICES = ("/dev/nvidia-uvm", "/dev/kfd", "/dev/dri/render", "/dev/nvgpu/", "/dev/nvhost-ctrl-gpu")
"""Prefixes of the compute devices of NVIDIA, AMD and Intel, and of Jetson's integrated GPU."""
_OOM_SCORE_FILE = Path("/proc/self/oom_score_adj")
_TASK_OOM_SCORE = 700
_PR_SET_PDEATHSIG, _PR_SET_CHILD_SUBREAPER = 1, 36
_SYS_PIDFD_OPEN = 434
_libc = ctypes.CDLL(None, use_errno=True)


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent exits for any reason."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)


def adopt_orphans() -> None:
    """Become a subreaper, so that orphaned descendants can be found and killed."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


def apply(limits: Limits) -> None:
    """Set the kernel's resource limits for this process and its future children."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump would contain the site's data
    if limits.cpu_s is not None:
        resource.setrlimit(resource.RLIMIT_CPU, (limits.cpu_s, limits.cpu_s + 5))
    if limits.memory_mib is not None:
        status = _cgroup.read_counters(Path("/proc/self/status"))
        mapped = status.get("VmData", 0) + (limits.memory_mib + SLACK_MIB) * MIB
        resource.setrlimit(resource.RLIMIT_DATA, (mapped, mapped))
    # Make the OOM killer prefer a task to the SuperNode. A container's initial score is often higher, and is a floor.
    with contextlib.suppress(OSError):
        if int(_OOM_SCORE_FILE.read_text()) < _TASK_OOM_SCORE:
            _OOM_SCORE_FILE.write_text(str(_TASK_OOM_SCORE))


class Watch:
    """Monitors a task's processes from the runner.

    Args:
        limits: The task's resource limits.
        gpu_left_s: The remaining GPU time for today; ``None`` without a budget.
    """

    def __init__(self, limits: Limits, gpu_left_s: float | None = None) -> None:
        self._limits = limits
        self._gpu_left_s = gpu_left_s
        self._kills = _cgroup.oom_kills()
        self.used_gpu = False
        self.peak_mib = 0
        self._pid = 0
        self.memory_failure = ""
        """Why ``kill_for_memory`` has ended the task; empty if it has not."""

    def kill_for_memory(self, limit: _cgroup.MemoryLimit) -> None:
        """Kill the task's processes, because the container is nearly full. Called from the memory guard's thread."""
        pid = self._pid
        if not pid:
            return
        self.memory_failure = (
            f"the app ran out of memory: its container came within {limit.margin_bytes // MIB} MiB "
            f"of the {limit.max_bytes // MIB} MiB that the site allows"
        )
        for member in [pid, *descendants(pid)]:
            with contextlib.suppress(OSError):
                os.kill(member, signal.SIGKILL)

    def check_limits(self, pid: int, passed_s: float) -> str:
        """Measure the task's usage, and return a description of the limit that it exceeds, or an empty string."""
        self._pid = pid
        if self.memory_failure:
            return self.memory_failure
        family = [pid, *descendants(pid)] if pid else []
        self.used_gpu = self.used_gpu or any(holds_gpu(member) for member in family)
        used_mib = sum(_resident(member) for member in family) // MIB
        self.peak_mib = max(self.peak_mib, used_mib)
        limits = self._limits
        if limits.memory_mib is not None and used_mib > limits.memory_mib:
            return f"the app used {used_mib} MiB of memory, and the site allows {limits.memory_mib} MiB"
        if passed_s > limits.time_s:
            return f"the app ran longer than the {limits.time_s:g} s that the site allows"
        if self.used_gpu and self._gpu_left_s is not None and passed_s > self._gpu_left_s:
            return "the GPU time that the site allows today is spent"
        return ""

    def describe(self, status: int) -> str:
        """Describe why a task exited without a reply.

        Args:
            status: The wait status from ``os.waitpid``.
        """
        code = os.waitstatus_to_exitcode(status)
        description = f"the app's process {describe_status(code)}"
        if code == -signal.SIGXCPU:
            return f"the app used the {self._limits.cpu_s} s of processor time that the site allows"
        if code == -signal.SIGKILL and _cgroup.oom_kills() > self._kills:
            return f"{description}: the machine's memory ran out"
        if code == -signal.SIGKILL:
            return f"{description}, by a user at the site or for lack of memory"
        if code < 0:
            return f"{description}, in native code; the site's log has the traceback"
        return f"{description} before it answered"


def descendants(pid: int) -> Iterator[int]:
    """Yield the ids of a process's descendants."""
    children_of = _process_tree.reader()
    pending = children_of(pid)
    while pending:
        child = pending.pop()
        yield child
        pending += children_of(child)


def holds_gpu(pid: int) -> bool:
    """Return whether a process has a GPU context, judging by whether it has a compute device open."""
    with contextlib.suppress(OSError):
        for name in os.listdir(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{pid}/fd/{name}").startswith(GPU_DEVICES):
                    return True
    return False


def resident_mib(pid: int) -> int:
    """Return a process's resident memory, without file-backed pages."""
    return _resident(pid) // MIB


def _resident(pid: int) -> int:
    """Return the resident anonymous and shared memory in bytes, excluding file-backed pages."""
    status = _cgroup.read_counters(Path(f"/proc/{pid}/status"))
    return status.get("RssAnon", 0) + status.get("RssShmem", 0)


def _pidfd_open(pid: int) -> int:
    """As ``os.pidfd_open``, which conda-forge's Python 3.11 lacks because it is built with old kernel headers."""
    descriptor: int = _libc.syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _prctl(option: int, value: int) -> None:
    if _libc.prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl {option}")
