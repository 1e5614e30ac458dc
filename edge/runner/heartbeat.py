"""Sends the state of the runner's current task to the link; see ``edge.link.activity``.

Only the runner's own loop sends it, so a heartbeat proves that the runner still supervises the task.
"""

from __future__ import annotations

import contextlib
import math
import time

from edge.home import Home
from edge.spool import datagrams
from edge.spool.inbox import Inbox
from fl.errors import StorageError
from fl.system.processes import liveness

INTERVAL_S = 0.5
"""A task that ends within the first interval causes no heartbeat."""


def show_liveness() -> None:
    """Tell ``fl site run`` that the runner's loop has not hung."""
    liveness.beat(liveness.MAIN, patience=liveness.BLOCKING)


class Heartbeat:
    """The heartbeat of one task at a time.

    Args:
        home: The state directory.
    """

    def __init__(self, home: Home) -> None:
        self._home = home
        self.begin("")

    def begin(self, message_id: str) -> None:
        """Start the heartbeat of a task."""
        self._message_id = message_id
        self._due_at = time.monotonic() + INTERVAL_S
        self._is_working = False
        self._tenths: int | None = None
        self.shares_progress = False
        """Whether admission allows the fraction done to leave the site."""
        self.is_resumable = False
        """Whether a resumed run could use the task's reply."""
        self.is_worth_keeping = False
        """Whether such a task has lasted until a heartbeat. A faster one is simply repeated."""

    def note_progress(self, fraction: float | None) -> None:
        """Record that the app's code is running. The fraction comes from that code, so it may be anything."""
        self._is_working = True
        if self.shares_progress and isinstance(fraction, int | float) and 0 <= fraction < math.inf:
            self._tenths = max(self._tenths or 0, int(10 * min(fraction, 1)))

    def send_if_due(self) -> None:
        """Send the task's state, at most once in an interval."""
        show_liveness()
        if not self._message_id or time.monotonic() < self._due_at:
            return
        self._due_at = time.monotonic() + INTERVAL_S
        if self.is_resumable and not self.is_worth_keeping:
            self.is_worth_keeping = True
            with contextlib.suppress(StorageError):
                Inbox(self._home).mark_resumable(self._message_id)
        notification = {"heartbeat": self._message_id, "is_working": self._is_working, "tenths": self._tenths}
        datagrams.send(self._home.link_socket, notification)
