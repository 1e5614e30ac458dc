"""Protects cleanup code from a repeated Ctrl-C, and a main loop from a lost one."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator

REPEAT_S = 2.0


@contextlib.contextmanager
def until_terminated() -> Iterator[None]:
    """Raise ``KeyboardInterrupt`` on SIGTERM, and again until the block has ended.

    Python discards an exception that a signal raises inside a finaliser, such as the one that runs after each import.
    """

    def interrupt(*_: object) -> None:
        signal.signal(signal.SIGALRM, signal.default_int_handler)
        signal.setitimer(signal.ITIMER_REAL, REPEAT_S, REPEAT_S)
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGTERM, before)


@contextlib.contextmanager
def deferred_interrupts() -> Iterator[None]:
    """Let the block finish, and raise ``KeyboardInterrupt`` afterwards if a signal would have raised it meanwhile.

    The handlers are replaced, because a signal that this thread blocked would be delivered through another thread.
    """
    if threading.current_thread() is not threading.main_thread():  # Python interrupts only the main thread
        yield
        return
    received: list[int] = []
    with contextlib.ExitStack() as stack:
        for number in signal.Signals:
            if signal.getsignal(number) is signal.default_int_handler:
                stack.callback(signal.signal, number, signal.default_int_handler)
                signal.signal(number, lambda caught, _: received.append(caught))
        yield
    if received:
        raise KeyboardInterrupt
