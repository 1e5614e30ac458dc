"""Decides when a process of a ``Group`` has hung. ``docs/reference/monitoring.md`` has the limits.

fedfleet's processes send heartbeats (``liveness``), and Flower's are probed. Three rules keep a slow process alive:

* Silence counts only while the supervisor runs too, so a suspended host adds almost none.
* It counts at a tenth while the process computes, or waits for a CPU or a disk.
* Each replacement doubles the time that the process gets, so a step that is merely long completes eventually.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator

from fl.system.processes import liveness, process_states

SHOWN_FOR_S = 3600.0
"""How long the status and the metrics name a hang."""

BUSY_RATE = 0.1
MAX_DOUBLINGS = 6
DOUBLED_FOR_S = 7 * 86_400.0
"""A nightly run must still find the time that the previous night's has shown to be necessary."""
SCANS_PER_LIMIT = 4
PROBES_PER_LIMIT = 4
MAX_DATAGRAMS = 1024
MAX_DATAGRAM_BYTES = 8192
_CREDENTIALS = struct.Struct("iII")

Probe = Callable[[float], bool]
"""Asks a process for an answer within the given seconds, and returns whether it came."""


@dataclasses.dataclass(frozen=True, slots=True)
class Hang:
    """A process that has hung."""

    process: str
    silent_s: float
    is_replaced: bool = True

    @property
    def reason(self) -> str:
        """What happened, as a predicate. It has no text from the process, so it may leave a site."""
        outcome = "was replaced" if self.is_replaced else "must be restarted"
        return f"did not answer for {self.silent_s:.0f} s, and {outcome}"


@dataclasses.dataclass(slots=True)
class _Silence:
    """The time since one loop's last turn."""

    turn: int = 0
    patience: int = 1
    pause_s: float = 0.0
    passed_s: float = 0.0
    counted_s: float = 0.0


class Answers:
    """Watches one supervised process, across its restarts.

    Args:
        probe: How to ask a program that sends no heartbeats.

    Raises:
        ConfigError: If the limit in the environment is invalid.
    """

    def __init__(self, probe: Probe | None = None) -> None:
        self._limit_s = liveness.limit_s()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._socket.bind("")  # the kernel chooses an abstract name
        self.environment = {liveness.SOCKET_ENV_VAR: self._socket.getsockname()[1:].decode()}
        self._probe = probe
        self._prober: threading.Thread | None = None
        self._hung_at: list[float] = []
        self.begin()

    def begin(self) -> None:
        """Forget the previous process, because a new one is about to start."""
        self._loops: dict[int, dict[str, _Silence]] = {}
        """The loops of each process that has sent a heartbeat. Behind a fork server's proxy, none is the child."""
        self._unheard = _Silence(patience=liveness.BACKGROUND)
        """The silence while no loop is known: during the start, and between two answers to the probe."""
        self._has_answered_probe = threading.Event()
        self._since_probe_s = 0.0

    @property
    def pids(self) -> list[int]:
        """The processes that have sent heartbeats."""
        return list(self._loops)

    @property
    def is_answering(self) -> bool:
        """Whether the process has answered one of the last two probes."""
        has_started = self._unheard.patience == 1
        return has_started and self._unheard.passed_s < 2 * self._limit_s / PROBES_PER_LIMIT

    def check(self, child: int, passed_s: float) -> float | None:
        """Count the time since the last check. If the process has hung, return for how long it has been silent."""
        self._receive()
        self._ask(passed_s)
        for pid, silence in self._silences(child):
            silence.passed_s += passed_s
            if silence.passed_s <= silence.pause_s:
                continue
            if silence.counted_s < self._limit_s / 2:  # this saves reading the state of a healthy process
                silence.counted_s += passed_s
                continue
            status = process_states.status_of(pid)
            if status is None:
                self._loops.pop(pid, None)
                continue
            silence.counted_s += passed_s * (BUSY_RATE if process_states.is_busy(pid) else 1.0)
            if silence.counted_s >= self._allowed_s(silence):
                if status != "stopped":  # more time would not help a stopped process
                    self._hung_at = [*self._hung_at, time.monotonic()][-MAX_DOUBLINGS:]
                return silence.passed_s - silence.pause_s
        return None

    def await_probe(self) -> None:
        """Wait for the last probe of a process that has ended, so that it cannot reach the port's next owner."""
        if self._prober:
            self._prober.join(self._limit_s)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def _silences(self, child: int) -> list[tuple[int, _Silence]]:
        of_loops = [(pid, silence) for pid, loops in self._loops.items() for silence in loops.values()]
        program = next(iter(self._loops), child)
        return of_loops or [(program, self._unheard)]

    def _allowed_s(self, silence: _Silence) -> float:
        now = time.monotonic()
        doublings = sum(now - hung_at < DOUBLED_FOR_S for hung_at in self._hung_at)
        return self._limit_s * silence.patience * 2.0**doublings

    def _receive(self) -> None:
        for pid, message in self._datagrams():
            with contextlib.suppress(ValueError, TypeError, AttributeError, OverflowError, RecursionError):
                known = self._loops.get(pid, {})
                loops = {}
                for name, (turn, patience, pause_s) in json.loads(message).items():
                    has_turned = name not in known or known[name].turn != turn
                    loops[name] = _Silence(turn, int(patience), float(pause_s)) if has_turned else known[name]
                self._loops[pid] = loops
                self._unheard = _Silence(patience=self._unheard.patience)

    def _datagrams(self) -> Iterator[tuple[int, bytes]]:
        """Yield and acknowledge the waiting heartbeats. Any user can send to an abstract socket, so check who has."""
        for _ in range(MAX_DATAGRAMS):
            try:
                message, ancillary, _, sender = self._socket.recvmsg(
                    MAX_DATAGRAM_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size)
                )
            except BlockingIOError:
                return
            pid, user, _ = _CREDENTIALS.unpack(ancillary[0][2])
            if user != os.getuid():
                continue
            if sender:
                with contextlib.suppress(OSError):
                    self._socket.sendto(b"!", sender)
            yield pid, message

    def _ask(self, passed_s: float) -> None:
        """Probe in a thread, because the supervisor must not wait for a hung process."""
        probe = self._probe
        has_answered = self._has_answered_probe
        if has_answered.is_set():
            has_answered.clear()
            self._unheard = _Silence()
            self._loops = {pid: {} for pid in self._loops}  # its start is over, even if that heartbeat was dropped
        self._since_probe_s += passed_s
        is_asking = self._prober is not None and self._prober.is_alive()
        if probe is None or is_asking or self._since_probe_s < self._limit_s / PROBES_PER_LIMIT:
            return
        timeout_s = self._allowed_s(_Silence())

        def ask() -> None:
            if probe(timeout_s):
                has_answered.set()

        self._since_probe_s = 0.0
        self._prober = threading.Thread(target=ask, name="probe", daemon=True)
        self._prober.start()


class StoppedProcesses:
    """Finds the members of a process group that a signal has stopped, including those that run users' code.

    Args:
        group: The process group's ID.
    """

    def __init__(self, group: int) -> None:
        self._group = group
        self._since_scan_s = 0.0
        self._stopped_s: dict[tuple[int, float], float] = {}
        """By process and CPU time, because a throttling tool also stops a process, but lets it advance in between."""

    def check(self, passed_s: float) -> dict[int, float]:
        """Count the time since the last check, and return the processes that have reached the limit, with theirs."""
        limit_s = liveness.limit_s()
        self._since_scan_s += passed_s
        if self._since_scan_s < limit_s / SCANS_PER_LIMIT:
            return {}
        before = self._stopped_s
        self._stopped_s = {}
        for pid, cpu_s in process_states.stopped_in(self._group).items():
            key = pid, cpu_s
            self._stopped_s[key] = before[key] + self._since_scan_s if key in before else 0.0
        self._since_scan_s = 0.0
        return {pid: stopped_s for (pid, _), stopped_s in self._stopped_s.items() if stopped_s >= limit_s}
