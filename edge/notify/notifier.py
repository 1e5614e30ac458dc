"""Decides when to send. Each destination and kind has its own rate limit and retries, so none displaces another."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence

from edge.home import Home
from edge.notify import wording
from edge.notify.destinations import Destination, destinations_of
from edge.notify.events import SOURCES, Event
from edge.notify.history import History
from edge.site_file import SiteFile
from edge.status import deliveries
from fl.console import human_seconds
from fl.errors import FLError
from fl.notify.site_settings import Kind
from fl.system.backoff import backoff_s
from fl.system.processes import liveness

log = logging.getLogger(__name__)

FIRST_RETRY_S = 30.0
LONGEST_RETRY_S = 3600.0


class Notifier:
    """Sends a site's new events.

    Args:
        home: The state directory. Its settings are read once.
        monotonic: The clock of the rate limits and retries.
    """

    def __init__(self, home: Home, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._home = home
        self._subscriptions: dict[Kind, list[_Subscription]] = {}
        site = home.site()
        for destination in destinations_of(home, site):
            for kind in dict.fromkeys(destination.settings.about):
                self._subscriptions.setdefault(kind, []).append(_Subscription(site, destination, kind, monotonic))

    def poll(self) -> None:
        """Read the current events, and send those that are due."""
        for kind, subscriptions in self._subscriptions.items():
            try:
                events = list(SOURCES[kind](self._home, time.time()))
            except (FLError, OSError) as err:
                log.warning("cannot check for %s: %s", kind, err)
                continue
            for subscription in subscriptions:
                liveness.beat(liveness.MAIN, patience=liveness.BACKGROUND)
                subscription.deliver(events)


class _Subscription:
    """One kind at one destination."""

    def __init__(self, site: SiteFile, destination: Destination, kind: Kind, monotonic: Callable[[], float]) -> None:
        self._site = site
        self._destination = destination
        self._kind = kind
        self._monotonic = monotonic
        path = deliveries.directory(destination.home) / f"{destination.name}.{kind}.json"
        self._history = History(path, destination.audience)
        self._polled_at = monotonic()
        self._retry_at = -math.inf
        self._failures = 0

    def deliver(self, events: Sequence[Event]) -> None:
        now = self._monotonic()
        self._history.advance(now - self._polled_at)
        self._polled_at = now
        unsent = self._history.unsent(events)
        if not unsent or not self._history.may_send or now < self._retry_at:
            return
        message = wording.compose(self._site, self._kind, unsent, time.time())
        try:
            receipt = self._destination.send(message)
        except FLError as err:
            delay_s = backoff_s(self._failures, FIRST_RETRY_S, LONGEST_RETRY_S)
            self._failures += 1
            self._retry_at = self._monotonic() + delay_s
            log.warning("cannot send %s: %s; retrying in %s", self._kind, err.message, human_seconds(delay_s))
            return
        self._failures = 0
        self._history.record(events)
        log.info("sent %s: %s", self._kind, receipt.description)
