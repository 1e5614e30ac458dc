"""Interrupts custom code after some seconds, whichever library takes its steps. Only for a disposable process."""

from __future__ import annotations

import contextlib
import signal
import traceback
import types
from collections.abc import Iterator

_REPEAT_S = 5.0
"""Code that has caught the interruption gets another one after this time, which lets other code clean up."""
_AFTER_IMPORT_S = 0.1


class _TimeIsUp(BaseException):
    """Not an ``Exception``, which a training loop may catch for each batch."""


class TimeLimit:
    """The limit of one block in the main thread.

    Attributes:
        is_reached: Whether the block was interrupted.
    """

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._is_running = False
        self.is_reached = False

    def start(self) -> None:
        """Start the clock, inside ``enforced``."""
        if not self._is_running:
            self._is_running = True
            signal.setitimer(signal.ITIMER_REAL, self._seconds, _REPEAT_S)

    @contextlib.contextmanager
    def enforced(self) -> Iterator[None]:
        """End the block without an error at the limit, also if a library has turned the interruption into one."""
        previous = signal.signal(signal.SIGALRM, self._interrupt)
        try:
            try:
                yield
            finally:
                self._is_running = False
        except BaseException:
            if not self.is_reached:
                raise
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
            signal.signal(signal.SIGALRM, previous)

    def _interrupt(self, _signal: int, frame: types.FrameType | None) -> None:
        if not self._is_running:
            return
        files = (caller.f_code.co_filename for caller, _ in traceback.walk_stack(frame))
        if any(file.startswith("<frozen importlib") for file in files):  # a half-imported library would fail later
            signal.setitimer(signal.ITIMER_REAL, _AFTER_IMPORT_S, _REPEAT_S)
            return
        self.is_reached = True
        raise _TimeIsUp
