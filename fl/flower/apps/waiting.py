"""Journals why a running Flower app makes no progress: it waits for more nodes, or replays its recording."""

from __future__ import annotations

import contextlib
import logging
import threading
from collections.abc import Callable, Iterator

from fl.journal import events
from fl.journal.event_log import Journal

MIN_POLLS, MIN_POLLING_S = 5, 5.0
"""An app's own loop waits for nodes if it has only listed them, this often and for this long."""
POLL_GAP_S = 0.05
"""Calls that are closer together are one poll."""

log = logging.getLogger("flwr")


@contextlib.contextmanager
def on_too_few_nodes(report: Callable[[int, int], None]) -> Iterator[None]:
    """Report the connected and required nodes while a Message API strategy waits. Flower only logs these numbers."""

    def notice(record: logging.LogRecord) -> bool:
        match record.msg, record.args:
            case str(text), (int(online), int(needed)) if text.startswith("Waiting for nodes to connect: %d connected"):
                report(online, needed)
        return True

    log.addFilter(notice)
    try:
        yield
    finally:
        log.removeFilter(notice)


class Waiting:
    """Appends a ``RunWaiting`` event whenever the cause changes. It is not thread-safe."""

    def __init__(self, journal: Journal) -> None:
        self._is_replaying: Callable[[], bool] = lambda: False
        self._journal, self._last = journal, events.RunWaiting()
        self._online = self._needed = self._polls = 0
        self._first_poll_s = self._last_poll_s = 0.0
        self._thread: int | None = None

    def follow(self, is_replaying: Callable[[], bool]) -> None:
        """Record that the app is replaying, from now until it has caught up."""
        self._is_replaying = is_replaying
        self._update()

    def listed(self, online: int) -> None:
        """Note that the app has listed its nodes."""
        now_s = self._journal.clock.monotonic()
        # A further node may be enough, and a thread that makes no other calls only monitors the nodes.
        if online > self._online or self._thread not in (None, threading.get_ident()):
            self._polls = 0
        if not self._polls:
            self._first_poll_s = now_s
        if not self._polls or now_s - self._last_poll_s >= POLL_GAP_S:
            self._polls, self._last_poll_s = self._polls + 1, now_s
        self._online = online
        self._update()

    def needs(self, needed: int) -> None:
        """Note the number of nodes for which a strategy waits."""
        self._needed = needed
        self._update()

    def continued(self) -> None:
        """Note any other call of the app."""
        self._needed = self._polls = 0
        self._thread = threading.get_ident()
        self._update()

    def _update(self) -> None:
        is_polling = self._polls >= MIN_POLLS and self._last_poll_s - self._first_poll_s >= MIN_POLLING_S
        if self._is_replaying():
            event = events.RunWaiting(cause="replay")
        elif self._online < self._needed if self._needed else is_polling:
            event = events.RunWaiting(cause="sites", needed=self._needed, online=self._online)
        else:
            event = events.RunWaiting()
        if event != self._last:
            self._journal.append(event)
            self._last = event
            if event.cause == "sites" and not event.needed:
                log.warning("the app keeps listing its nodes, so it seems to need more sites than %d", event.online)
