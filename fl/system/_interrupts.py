"""Protects cleanup code from a repeated Ctrl-C."""

from __future__ import annotations

import contextlib
import signal
import threading
from collections.abc import Iterator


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
