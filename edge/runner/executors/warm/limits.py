"""Resource limits of task processes: kernel limits where possible, otherwise monitoring by the executor."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Protocol

from edge.runner.config import Limits
from edge.runner.executors.warm import process_family, process_tree
from fl.system.machine import cgroup
from fl.system.processes.supervision import describe_status

MIB = 1024 * 1024
# RLIMIT_DATA makes one huge allocation fail immediately in the app, with a traceback. It counts mapped memory, so it
# needs slack for thread stacks and the GPU driver, which map more than they use.
SLACK_MIB = 4096
GPU_DEVICES = ("/dev/nvidia-uvm", "/dev/kfd", "/dev/dri/render", "/dev/nvgpu/", "/dev/nvhost-ctrl-gpu")
"""Prefixes of the compute devices of NVIDIA, AMD and Intel, and of Jetson's integrated GPU."""
_OOM_SCORE_FILE = Path("/proc/self/oom_score_adj")
_TASK_OOM_SCORE = 700
_FREED_WITHIN_S = 0.5
"""The time for killed processes to give back their memory."""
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
        status = cgroup.read_counters(Path("/proc/self/status"))
        mapped = status.get("VmData", 0) + (limits.memory_mib + SLACK_MIB) * MIB
        resource.setrlimit(resource.RLIMIT_DATA, (mapped, mapped))
    prefer_for_oom_killer()


def prefer_for_oom_killer() -> None:
    """Make the OOM killer prefer this process to the site's. A container's first score is often higher, and a floor."""
    with contextlib.suppress(OSError):
        if int(_OOM_SCORE_FILE.read_text()) < _TASK_OOM_SCORE:
            _OOM_SCORE_FILE.write_text(str(_TASK_OOM_SCORE))


class _LoadedProcesses(Protocol):
    def used_mib(self) -> int: ...

    def kill_for_memory(self) -> bool: ...


class LimitWatch:
    """Monitors a task's processes from the runner.

    If memory is short, the loaded processes of other runs are killed first, then the loader workers, then the task.

    Args:
        limits: The task's resource limits.
        gpu_left_s: The remaining GPU time for today; ``None`` without a budget.
        others: The loaded processes of other runs, which share ``memory_mib`` with the task.
    """

    def __init__(
        self, limits: Limits, gpu_left_s: float | None = None, *, others: _LoadedProcesses | None = None
    ) -> None:
        self._limits = limits
        self._gpu_left_s = gpu_left_s
        self._others = others
        self._kills = cgroup.oom_kills()
        self.used_gpu = False
        self.peak_mib = 0
        self.memory_failure = ""
        """Why ``kill_for_memory`` has ended the task; empty if it has not."""
        self._freed_at = 0.0
        self._killed_loaders: list[int] = []
        self._floor_bytes: int | None = None
        self._follow(0)

    def _follow(self, pid: int) -> None:
        self._pid = pid
        self.children: list[int] = []
        self.used_mib = 0
        self._memory = process_family.Memory()
        self._scans = process_family.Pace(longest_s=2.0)
        self._samples = process_family.Pace(longest_s=0.5)
        self._earlier_cpu_s: dict[int, float] | None = None
        self._most_cpu_s = 0.0

    def limit_cpu_from_now(self, pid: int) -> None:
        """Enforce ``cpu_s`` on a process that may serve several requests, and so has no limit in the kernel."""
        self._follow(pid)
        if self._limits.cpu_s is not None:
            self._earlier_cpu_s = {member: process_family.cpu_s(member) for member in (pid, *descendants(pid))}

    def kill_for_memory(self, limit: cgroup.MemoryLimit) -> None:
        """Kill processes, because the container is nearly full. Called repeatedly from the memory guard's thread."""
        pid = self._pid
        is_freeing = time.monotonic() < self._freed_at or process_family.any_alive(self._killed_loaders)
        free_bytes = limit.free_bytes()
        if free_bytes >= limit.margin_bytes:  # freed since the guard looked
            return
        if is_freeing:
            # A late kill leaves little. Only further growth shows that it was not enough.
            if self._floor_bytes is None:
                self._floor_bytes = min(limit.margin_bytes // 4, free_bytes // 2)
            if free_bytes >= self._floor_bytes:
                return
        self._floor_bytes = None
        if self._others and self._others.kill_for_memory():
            self._freed_at = time.monotonic() + _FREED_WITHIN_S
            return
        if not pid or self._kill_loaders(pid):
            return
        self.memory_failure = (
            f"the app ran out of memory: its container came within {limit.margin_bytes // MIB} MiB "
            f"of the {limit.max_bytes // MIB} MiB that the site allows"
        )
        process_family.kill([pid, *descendants(pid)])

    def _kill_loaders(self, pid: int) -> bool:
        loaders = process_family.loaders(descendants(pid))
        if loaders:
            process_family.kill(loaders)
            self._killed_loaders = loaders
            self._freed_at = time.monotonic() + _FREED_WITHIN_S
        return bool(loaders)

    def _measure(self, pid: int) -> None:
        if not self._scans.left_s:
            with self._scans.acting():
                self.children = list(descendants(pid))
                self.used_gpu = self.used_gpu or any(holds_gpu(member) for member in (pid, *self.children))
        if self._samples.left_s and not self._exceeds_memory():
            return
        with self._samples.acting():
            self.used_mib = self._memory.estimate_bytes(pid, self.children) // MIB
            if (earlier_s := self._earlier_cpu_s) is not None:
                family = (pid, *self.children)
                self._most_cpu_s = max(process_family.cpu_s(member) - earlier_s.get(member, 0.0) for member in family)
            limit_mib = self._limits.memory_mib
            is_walk_due = bool(limit_mib and self.children and self._memory.is_walk_due(limit_mib * MIB))
        if is_walk_due or (self.children and self._exceeds_memory()):
            self.used_mib = self._memory.measure_bytes(pid, self.children) // MIB
        self.peak_mib = max(self.peak_mib, self.used_mib)

    def _exceeds_memory(self, more_mib: int = 0) -> bool:
        return self._limits.memory_mib is not None and self.used_mib + more_mib > self._limits.memory_mib

    def check_limits(self, pid: int, passed_s: float) -> str:
        """Measure the task's usage, and return a description of the limit that it exceeds, or an empty string."""
        if pid != self._pid:
            self._follow(pid)
        if self.memory_failure:
            return self.memory_failure
        if pid:
            self._measure(pid)
        limits = self._limits
        if self._others and self._exceeds_memory(self._others.used_mib()):
            self._others.kill_for_memory()
        if self._exceeds_memory() and time.monotonic() >= self._freed_at and not self._kill_loaders(pid):
            return f"the app used {self.used_mib} MiB of memory, and the site allows {limits.memory_mib} MiB"
        if limits.cpu_s is not None and self._most_cpu_s > limits.cpu_s:
            return self.describe(signal.SIGXCPU)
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
        if code == -signal.SIGKILL and cgroup.oom_kills() > self._kills:
            return f"{description}: the machine's memory ran out"
        if code == -signal.SIGKILL:
            return f"{description}, by a user at the site or for lack of memory"
        if code < 0:
            return f"{description}, in native code; the site's log has the traceback"
        return f"{description} before it answered"


def descendants(pid: int) -> Iterator[int]:
    """Yield the ids of a process's descendants."""
    children_of = process_tree.reader()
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
    return process_family.resident_bytes(pid) // MIB


def pidfd_open(pid: int) -> int:
    """As ``os.pidfd_open``, which conda-forge's Python 3.11 lacks because it is built with old kernel headers."""
    descriptor: int = _libc.syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def _prctl(option: int, value: int) -> None:
    if _libc.prctl(option, value, 0, 0, 0) != 0:
        raise OSError(ctypes.get_errno(), f"prctl {option}")
