"""The task processes that wait for the next request of their runs, and the thread that watches them meanwhile.

They are watched, not stopped with ``SIGSTOP``: a stopped worker would outlive a killed runner, and the kernel sends
``SIGHUP`` to a whole process group that is orphaned while one member is stopped.
"""

from __future__ import annotations

import dataclasses
import math
import os
import select
import threading
import time
from collections.abc import Callable

from edge.runner.config import Limits
from edge.runner.executors.warm import limits, process_family
from edge.runner.executors.warm.channel import Channel
from edge.runner.task.clientapp import App
from fl.system.machine import cgroup

WATCH_INTERVAL_S = 0.5
IDLE_CPU_S = 10.0
"""The processor time for finishing a request in the background, as by collecting garbage or prefetching."""
IDLE_CPU_FRACTION = 0.05
"""The part of a core that a waiting process may use after that."""
NEEDS_MEMORY = "the site needed its memory"


@dataclasses.dataclass(slots=True, kw_only=True, eq=False)
class Process:
    """A task's process, as the executor sees it."""

    app: App
    zygote: Channel
    pid: int
    channel: Channel
    pidfd: int
    limits: Limits
    reuse_key: str
    on_end: Callable[[], None] = lambda: None
    modules: list[str] = dataclasses.field(default_factory=list)
    """Its imports that the zygote can preload."""
    holds_gpu: bool = False
    gpu_idle_s: float = 0.0
    """How long it may wait with a GPU."""
    killed_because: str = ""

    def has_exited(self, within_s: float = 0.0) -> bool:
        """Return whether the process has exited, after waiting at most this long for that."""
        return bool(select.select([self.pidfd], [], [], within_s)[0])

    def family(self) -> list[int]:
        """Return the ids of the process and its descendants; none once its id may belong to another process."""
        return [] if self.has_exited() else [self.pid, *limits.descendants(self.pid)]

    def kill(self, reason: str = "") -> None:
        """Kill the process and its descendants."""
        self.killed_because = self.killed_because or reason
        process_family.kill(self.family())

    def close(self) -> None:
        """Close the descriptors, and delete the temporary files."""
        self.on_end()
        self.channel.close()
        os.close(self.pidfd)


class _Wait:
    """One wait of a process for its next request."""

    def __init__(self, process: Process, used_mib: int) -> None:
        self.process = process
        self.used_mib = used_mib
        self._began = self._checked_at = time.monotonic()
        self._watch: limits.LimitWatch | None = None
        self._cpu_s = math.inf
        self._most_cpu_s = min(IDLE_CPU_S, process.limits.cpu_s or math.inf)
        self._cpu_left_s = self._most_cpu_s

    def problem(self) -> str:
        """Measure the process, and return why it must end, or an empty string."""
        process = self.process
        now = time.monotonic()
        self._watch = self._watch or limits.LimitWatch(process.limits)
        if exceeded := self._watch.check_limits(process.pid, 0.0):
            return f"between requests, {exceeded}"
        self.used_mib = self._watch.used_mib
        process.holds_gpu = process.holds_gpu or self._watch.used_gpu
        if process.holds_gpu and now - self._began >= process.gpu_idle_s:
            return f"it held a GPU for {process.gpu_idle_s:g} s without a request (idle_s)"
        cpu_s = sum(process_family.cpu_s(pid, with_reaped=True) for pid in (process.pid, *self._watch.children))
        earned_s = (now - self._checked_at) * IDLE_CPU_FRACTION
        self._cpu_left_s = min(self._cpu_left_s + earned_s, self._most_cpu_s) - max(0.0, cpu_s - self._cpu_s)
        self._cpu_s = cpu_s
        self._checked_at = now
        return "it kept computing between requests" if self._cpu_left_s < 0 else ""


class Waiting:
    """The waiting processes, by run. Other threads only kill them; the executor removes them."""

    def __init__(self) -> None:
        self._waits: dict[str, _Wait] = {}
        self._lock = threading.RLock()
        self._is_watched = False

    def processes(self) -> dict[str, Process]:
        """Return the processes by run, starting with the one that is cheapest to replace."""
        with self._lock:
            waits = sorted(self._waits.items(), key=lambda item: (item[1].process.holds_gpu, item[1].used_mib))
        return {run: wait.process for run, wait in waits}

    def add(self, run: str, process: Process, used_mib: int) -> None:
        """Start watching a process."""
        with self._lock:
            self._waits[run] = _Wait(process, used_mib)
            if not self._is_watched:
                self._is_watched = True
                threading.Thread(target=self._watch, name="loaded processes", daemon=True).start()

    def take(self, run: str) -> Process | None:
        """Stop watching a run's process, and return it."""
        with self._lock:
            wait = self._waits.pop(run, None)
        return wait.process if wait else None

    def used_mib(self) -> int:
        """Return the memory of all processes."""
        with self._lock:
            return sum(wait.used_mib for wait in self._alive())

    def kill_for_memory(self) -> bool:
        """Kill all processes, and return whether there were any."""
        with self._lock:
            waits = self._alive()
            for wait in waits:
                wait.process.kill(NEEDS_MEMORY)
        return bool(waits)

    def _alive(self) -> list[_Wait]:
        return [wait for wait in self._waits.values() if not (wait.process.killed_because or wait.process.has_exited())]

    def _watch(self) -> None:
        container = cgroup.memory_limit()
        while True:
            time.sleep(WATCH_INTERVAL_S)
            with self._lock:
                waits = self._alive()
                if not waits:
                    self._is_watched = False
                    return
                for wait in waits:
                    if problem := wait.problem():
                        wait.process.kill(problem)
            if _is_memory_short(container):
                self.kill_for_memory()


def _is_memory_short(container: cgroup.MemoryLimit | None) -> bool:
    if container and container.free_bytes() < container.margin_bytes:
        return True
    machine = cgroup.read_counters(cgroup.MEMINFO)
    margin_bytes = min(machine.get("MemTotal", 0) * cgroup.MARGIN_FRACTION, cgroup.MAX_MARGIN_BYTES)
    return machine.get("MemAvailable", math.inf) < margin_bytes
