"""Sends a request to each of some sites, for the steps after the last round, which no later round makes up for."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Iterator
from pathlib import Path

from fl.aggregation import _limits, private
from fl.aggregation._reply_window import ReplyWindow
from fl.aggregation.exchange import OFFLINE_WAIT_S, Exchange
from fl.arrays import ArrayFile
from fl.protocol.operations import Operation
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.runfile._timeouts import Timeouts

OFFLINE_POLL_S = 1.0


class EverySite:
    """Asks sites without secure aggregation. ``purpose`` names the step while it waits, and ``seed`` is its own."""

    def __init__(self, exchange: Exchange, config: RunConfig, *, purpose: str, seed: int) -> None:
        self._exchange = exchange
        self._config = config
        self._journal = exchange.journal
        self._state = exchange.journal.state
        self._purpose = purpose
        self._seed = seed

    def ask(
        self, operation: Operation, sites: Collection[str], failures: dict[str, str], model: Path | None
    ) -> Iterator[Reply]:
        """Yield each site's successful reply, and add the other sites to ``failures``.

        A site has ``round.attempts`` attempts. Because no later round makes up for a missed step, it is waited for if
        it is offline or outside its training window.
        """
        exchange, table = self._exchange, self._config.round
        pending, failed, attempt = set(sites), Counter[str](), 0
        timeouts = Timeouts.of(table)
        max_wait = exchange.training_window_timeout()
        # A wait_s that also covers training windows may be days, which is too long for a site that is gone.
        offline_wait = exchange.window(
            min(timeouts.offline_s, OFFLINE_WAIT_S) if timeouts.is_shared else timeouts.offline_s
        )
        lacking_room = exchange._outages.lacking_room
        while pending:
            online = pending.intersection(exchange.online())
            if asked := online - exchange.closed().keys():
                attempt += 1
                for reply in self._attempt(operation, attempt, asked, failures, model):
                    pending.discard(reply.site)
                    failures.pop(reply.site, None)
                    yield reply
                failed.update((asked & pending) - exchange.closed().keys() - lacking_room.keys())
                pending -= {site for site in asked if failed[site] >= table.attempts}
            elif not exchange.await_hours(self._purpose, online | (pending & lacking_room.keys()), max_wait):
                if online == pending or not offline_wait.left_s:
                    break
                self._journal.clock.sleep(min(OFFLINE_POLL_S, offline_wait.left_s))
        for site in pending:
            wait = self._state.waits.get(site) if site in exchange.closed() else None
            failures[site] = wait.reason if wait else lacking_room.get(site, "is not online")

    def _attempt(
        self, operation: Operation, attempt: int, sites: set[str], failures: dict[str, str], model: Path | None
    ) -> Iterator[Reply]:
        exchange, table = self._exchange, self._config.round
        terms = private.run_option(private.terms_of(self._config), self._state)
        request = operation.request(round=0, attempt=attempt, seed=self._seed, privacy=terms)
        with ArrayFile(model) if model else contextlib.nullcontext() as file:
            exchange.sites.ask(sorted(sites), request, file)
        window = ReplyWindow(exchange, _limits.untimed_deadline_s(table), needed=len(sites))
        failures |= dict.fromkeys(sites, "did not answer in time")
        for reply, waited_s in window.replies(request, sites):
            if reply.failure is None:
                yield reply
                continue
            failures[reply.site] = reply.failure.reason
            if reply.failure.until_s is not None:
                exchange.record_failure(reply, reply.failure, waited_s)
