"""Lets the sites of a plain run begin the next round while other sites still evaluate the last model.

The round opens during the evaluation, and each site is asked when its own evaluation has arrived. The round's deadline
starts only after the evaluation, when the remaining sites are asked, so no site has less time than without a head
start. A run in which the order or the speed of replies selects the updates gets none.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Collection, Iterator, Sequence

from fl.aggregation import cohort
from fl.aggregation.overrides import ConfiguresRounds
from fl.aggregation.plain import PlainCollector
from fl.aggregation.waiting import time_limits
from fl.journal import events
from fl.protocol.activity import OverlapsRequests
from fl.protocol.port import Request
from fl.runfile import RunConfig
from fl.workflows import early_stopping

AFTER_S = 0.5
"""A shorter evaluation is awaited, because asking all sites at once costs the centre less."""

OnPoll = Callable[[Collection[str]], None]


@contextlib.contextmanager
def during_evaluation(
    collector: PlainCollector,
    config: RunConfig,
    request: Request,
    open_round: Callable[[Sequence[str]], events.RoundOpened],
) -> Iterator[OnPoll]:
    """Enclose the wait for an evaluation, and yield its ``on_poll``.

    Args:
        collector: Collects the next round.
        config: The run file.
        request: The evaluation.
        open_round: Opens the next round with the online sites, without waiting.
    """
    sites = collector.exchange.sites
    if not (isinstance(sites, OverlapsRequests) and _is_allowed(collector, config, request.round)):
        yield lambda waiting: None
        return
    sites.keep_open(request)
    try:
        yield _HeadStart(collector, request.round, open_round).on_poll
    finally:
        sites.keep_open(None)


def _is_allowed(collector: PlainCollector, config: RunConfig, number: int) -> bool:
    state = collector.journal.state
    table = config.round
    following = state.rounds.get(number + 1)
    if number >= config.run.rounds or state.stopped or (following and following.opened):
        return False
    if early_stopping.may_stop_next(config, state):
        return False
    if isinstance(collector.strategy, ConfiguresRounds):  # it may read the evaluation
        return False
    has_limit = (
        math.isfinite(time_limits.written_limit_s(table)) or table.linger_s is not None or bool(table.open_for_s)
    )
    is_race = table.over_selection > 0 or table.count_late or table.work == "equal_time"
    return not (has_limit or is_race)


class _HeadStart:
    def __init__(
        self, collector: PlainCollector, number: int, open_round: Callable[[Sequence[str]], events.RoundOpened]
    ) -> None:
        self._collector = collector
        self._exchange = collector.exchange
        self._evaluated = collector.journal.state.round(number)
        self._open_round = open_round
        self._began_at = collector.journal.clock.monotonic()
        self._opened: events.RoundOpened | None = None

    def on_poll(self, waiting: Collection[str]) -> None:
        """Ask the sites that have become free."""
        evaluation = self._evaluated.evaluation
        assert evaluation
        if self._opened is None:
            passed_s = self._exchange.journal.clock.monotonic() - self._began_at
            if not evaluation.landed or passed_s < AFTER_S or not (online := self._online_if_ready()):
                return
            self._opened = self._open_round(online)
        busy = set(evaluation.opened.cohort).difference(evaluation.landed)
        self._collector.ask_early(self._opened, [site for site in self._opened.cohort if site not in busy])

    def _online_if_ready(self) -> Sequence[str]:
        """Return the online sites; none if the round would wait for any site before it opens."""
        exchange = self._exchange
        online = exchange.online()
        assert self._evaluated.closed
        is_complete = set(online).issuperset(self._evaluated.closed.survivors) and not exchange.closed()
        needed = cohort.min_sites_online(exchange.config, len(online), minimum=exchange.minimum)
        return online if is_complete and len(online) >= needed else ()
