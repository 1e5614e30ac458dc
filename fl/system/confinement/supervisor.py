"""The parent of a site's custom code: relays its output within a limit, and answers its referred calls.

It is the parent because only an ancestor may read a process's memory under Yama, and it ends as its child does.
"""

from __future__ import annotations

import contextlib
import os
import resource
import select
import signal
import time
from collections.abc import Callable, Mapping
from typing import NoReturn

from fl.system.confinement.kernel import check, libc

BURST_BYTES = 8 << 20
BYTES_PER_S = 128 << 10
"""The output beyond these is dropped, so that a log's rotation can keep up."""

_PIECE_BYTES = 1 << 16
_MAX_LAST_PIECES = 32
_OMITTED = b"\n[the code prints too fast, so a part of its output is omitted]\n"
_SYS_PIDFD_OPEN = 434


class _Output:
    """Copies a pipe to the standard error stream."""

    def __init__(self, pipe: int) -> None:
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self._left_bytes = float(BURST_BYTES)
        self._counted_at = time.monotonic()
        self._noted_at = -float("inf")

    def relay(self) -> bool:
        """Copy one piece, and return whether there was one."""
        try:
            piece = os.read(self._pipe, _PIECE_BYTES)
        except BlockingIOError:
            return False
        now = time.monotonic()
        self._left_bytes = min(BURST_BYTES, self._left_bytes + (now - self._counted_at) * BYTES_PER_S)
        self._counted_at = now
        with contextlib.suppress(OSError):  # a full disk must not stop the code
            if len(piece) <= self._left_bytes:
                self._left_bytes -= os.write(2, piece)
            elif now > self._noted_at + 1:
                self._noted_at = now
                os.write(2, _OMITTED)
        return bool(piece)


def supervise(child: int, pipe: int, handlers: Mapping[int, Callable[[], object]]) -> NoReturn:
    """Serve a child until it ends, and then end in the same way. ``handlers`` are called for readable descriptors."""
    output = _Output(pipe)
    ended = check(libc.syscall(_SYS_PIDFD_OPEN, child, 0))
    handlers = {pipe: output.relay, **handlers}
    poll = select.poll()
    for descriptor in (ended, *handlers):
        poll.register(descriptor, select.POLLIN)
    while ended not in (events := dict(poll.poll())):
        for descriptor, event in events.items():
            if event & select.POLLIN:
                handlers[descriptor]()
            else:
                poll.unregister(descriptor)
    for _ in range(_MAX_LAST_PIECES):  # an orphan may keep writing
        if not output.relay():
            break
    _end_as(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def _end_as(code: int) -> NoReturn:
    if code < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        with contextlib.suppress(OSError):  # for SIGKILL
            signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)
