"""Passes a task's fraction done from its process to the executor's caller.

The task overwrites one byte of a file, so that reporting never blocks it and never wakes the runner.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from pathlib import Path

EVERY_S = 1.0


def write(path: Path, percent: int) -> None:
    """Store a task's progress. A full disk must not fail the task."""
    with contextlib.suppress(OSError):
        fd = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.write(fd, bytes([percent]))
        finally:
            os.close(fd)


def read(path: Path) -> float | None:
    """Return the stored fraction, or ``None`` if there is no valid one."""
    try:
        # The task could have put a link or a pipe there.
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb", buffering=0) as file:
            content = file.read(1)
    except OSError:
        return None
    return content[0] / 100 if content and content[0] <= 100 else None


def throttled(action: Callable[[], None]) -> Callable[[], None]:
    """Return a function that calls ``action`` the first time, and then at most once in ``EVERY_S``."""
    due_at = 0.0

    def call_if_due() -> None:
        nonlocal due_at
        now = time.monotonic()
        if now >= due_at:
            due_at = now + EVERY_S
            action()

    return call_if_due
