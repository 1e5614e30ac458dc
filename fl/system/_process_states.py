"""Reads from ``/proc`` whether processes compute, sleep or have been stopped by a signal; see proc_pid_stat(5)."""

from __future__ import annotations

import contextlib
import dataclasses
import os
from collections.abc import Iterator
from pathlib import Path


@dataclasses.dataclass(frozen=True, slots=True)
class State:
    """A process or a thread at one moment."""

    code: str
    parent: int
    cpu_ticks: int

    @property
    def is_stopped(self) -> bool:
        """Whether a signal has stopped it. A debugger's stop has another code."""
        return self.code == "T"


def state_of(pid: int) -> State | None:
    """Return the state of a process or thread; ``None`` if it has ended."""
    try:
        text = Path(f"/proc/{pid}/stat").read_bytes()
    except OSError:
        return None
    fields = text.rpartition(b") ")[2].split()
    if not fields or fields[0] in b"ZX":
        return None
    return State(code=fields[0].decode(), parent=int(fields[1]), cpu_ticks=int(fields[11]) + int(fields[12]))


def is_busy(pid: int) -> bool:
    """Return whether one of a process's threads computes, or waits for a CPU or a disk."""
    try:
        threads = os.listdir(f"/proc/{pid}/task")
    except OSError:
        return False
    states = (state_of(int(thread)) for thread in threads)
    return any(state.code in "RD" for state in states if state)


def stopped_in(group: int) -> dict[int, State]:
    """Return the stopped processes of a process group."""
    stopped = {}
    for pid in map(int, filter(str.isdecimal, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            state = state_of(pid) if os.getpgid(pid) == group else None
            if state and state.is_stopped:
                stopped[pid] = state
    return stopped


def ancestors(pid: int) -> Iterator[int]:
    """Yield the parent of a process, the parent's parent, and so on."""
    while state := state_of(pid):
        pid = state.parent
        yield pid
