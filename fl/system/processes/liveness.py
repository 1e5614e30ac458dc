"""The heartbeats with which a supervised process shows that its loops still run; ``hangs`` receives them.

A heartbeat is a datagram to an abstract Unix socket, so it never blocks and needs no disk space. Each describes all of
the process's loops, because the kernel drops datagrams when the socket is full. Without a supervisor, nothing is sent.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator

from fl.errors import ConfigError

SOCKET_ENV_VAR = "FEDFLEET_SUPERVISOR_SOCKET"
LIMIT_ENV_VAR = "FEDFLEET_HUNG_AFTER_S"
DEFAULT_LIMIT_S = 60.0
MAX_LIMIT_S = 86_400.0
BEATS_PER_LIMIT = 12
MAIN = "main loop"

BLOCKING = 5
"""The patience, as a multiple of the limit, for a loop whose steps wait for the timeouts of other processes."""
BACKGROUND = 10
"""The patience for a background thread, and for the start of a process."""

_turns = itertools.count()
_loops: dict[str, tuple[int, int, float]] = {}
"""The latest turn of each loop of this process, with its patience and pause."""
_sent_at: dict[str, float] = {}
os.register_at_fork(after_in_child=_loops.clear)
_supervisor_is_silent = threading.Event()


def limit_s() -> float:
    """Return the silence after which an idle event loop counts as hung.

    Raises:
        ConfigError: If the environment variable is invalid.
    """
    text = os.environ.get(LIMIT_ENV_VAR) or str(DEFAULT_LIMIT_S)
    with contextlib.suppress(ValueError):
        if 1 <= float(text) <= MAX_LIMIT_S:
            return float(text)
    raise ConfigError(
        f"{LIMIT_ENV_VAR} is {text[:40]!r}, must be a number of seconds from 1 to {MAX_LIMIT_S:g}",
        hint=f"export {LIMIT_ENV_VAR}=300, or unset it",
    )


def interval_s() -> float:
    """Return the time between two heartbeats of a loop."""
    return limit_s() / BEATS_PER_LIMIT


def beat(loop: str, *, patience: int = 1, pause_s: float = 0.0) -> None:
    """Report that a loop runs. This is cheap enough for each of its turns.

    Args:
        loop: The loop's name, which is unique in the process.
        patience: How long the loop may be silent, as a multiple of the limit.
        pause_s: How long it is about to sleep, which does not count as silence.
    """
    if SOCKET_ENV_VAR not in os.environ:
        return
    _loops[loop] = next(_turns), patience, pause_s
    now = time.monotonic()
    if now >= _sent_at.get(loop, -math.inf) + interval_s():
        _sent_at[loop] = now
        _send()


def expect_main_loop() -> None:
    """Limit the rest of the start. Otherwise the heartbeats of other loops would hide a main loop that never begins."""
    beat(MAIN, patience=BACKGROUND)


async def beat_forever(on_silent_supervisor: Callable[[float], None] = lambda silent_s: None) -> None:
    """Send the heartbeats of an event loop, and notice when the supervisor stops acknowledging them."""
    import asyncio  # the runner and the supervisors do without it

    if SOCKET_ENV_VAR not in os.environ:
        return
    unanswered = 0  # a count, unlike a clock, does not advance while the host is suspended
    with _open_socket() as sender:
        sender.bind("")
        while True:
            _loops[MAIN] = next(_turns), 1, 0.0
            _send_from(sender)
            await asyncio.sleep(interval_s())
            unanswered += 1
            with contextlib.suppress(OSError):
                while sender.recv(1):
                    unanswered = 0
            if not unanswered:
                _supervisor_is_silent.clear()
            elif unanswered % (BLOCKING * BEATS_PER_LIMIT) == 0:
                _supervisor_is_silent.set()
                on_silent_supervisor(unanswered * interval_s())


def is_supervisor_hung() -> bool:
    """Return what ``beat_forever`` has found. A liveness probe then fails, so that Kubernetes restarts the pod."""
    return _supervisor_is_silent.is_set()


@contextlib.contextmanager
def long_step(name: str) -> Iterator[None]:
    """Send heartbeats during a step of the start that may take hours, and that a restart would only repeat."""
    ended = StopEvent()

    def wait_for_end() -> None:
        while not ended.wait(interval_s()):
            pass

    thread = ended.thread(name, wait_for_end)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()


class StopEvent(threading.Event):
    """An event that stops background threads. Whenever one of them checks it, that is the thread's heartbeat."""

    def __init__(self) -> None:
        super().__init__()
        self._current = threading.local()

    def thread(self, name: str, work: Callable[[], None], *, daemon: bool = False) -> threading.Thread:
        """Return a watched thread. If it hangs, or ends with an exception, the process is replaced."""

        def run() -> None:
            self._current.name = name
            self._beat()
            work()
            if _loops.pop(name, None):
                _send()

        return threading.Thread(target=run, name=name, daemon=daemon)

    def is_set(self) -> bool:
        """Return whether the threads should stop."""
        self._beat()
        return super().is_set()

    def wait(self, timeout: float | None = None) -> bool:
        """Sleep until the threads should stop, or until the timeout."""
        self._beat(math.inf if timeout is None else timeout)
        return super().wait(timeout)

    def _beat(self, pause_s: float = 0.0) -> None:
        if name := getattr(self._current, "name", ""):
            beat(name, patience=BACKGROUND, pause_s=pause_s)


def _open_socket() -> socket.socket:
    sender = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    sender.setblocking(False)
    return sender


def _send() -> None:
    with contextlib.suppress(OSError), _open_socket() as sender:
        _send_from(sender)


def _send_from(sender: socket.socket) -> None:
    message = json.dumps(_loops.copy())
    with contextlib.suppress(OSError):
        sender.sendto(message.encode(), "\0" + os.environ[SOCKET_ENV_VAR])
