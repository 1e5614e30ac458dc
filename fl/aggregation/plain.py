"""Collects the updates of a round without secure aggregation, for ``fl.workflows.training``, and journals each."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from fl.aggregation.exchange import Exchange
from fl.aggregation.variables import Broadcast
from fl.aggregation.waiting import site_times
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.aggregation.waiting.suspension import WindowWait
from fl.arrays import Layout
from fl.causes import Cause, Reason
from fl.journal import checkpoint, events, spool
from fl.journal.checkpoint import BlockAggregator
from fl.protocol.approval import is_pending
from fl.protocol.operations import Train
from fl.protocol.port import OutlivesEngine, Reply, Request
from fl.protocol.time_parts import IS_RESUMED, QUEUED_S

log = logging.getLogger(__name__)

REASON_TARGET_REACHED = Reason("the wanted number of sites had answered")
MU = 0.01
"""The FedProx coefficient that keeps sites close to the global model when they take different numbers of steps."""
REASON_AVAILABLE_REPLIED = Reason("the sites whose owners allow work had answered")

REASON_LINGERED = Reason("the quorum had answered", Cause.LINGERED)
"""The reason of a round that ``round.linger_s`` closed."""
MAX_DEFERRED_BYTES = 1 << 20
"""A larger update is journaled at once, because losing it in a crash would cost more than a sync of its own."""


@dataclasses.dataclass(frozen=True, slots=True)
class Collected:
    """The outcome of an attempt: the reason why it ended, and the sites whose updates were received."""

    because: str
    survivors: tuple[str, ...]
    cause: Cause | None = dataclasses.field(default=None, kw_only=True)
    answered: int = dataclasses.field(default=0, kw_only=True)
    """For a failed attempt at secure aggregation, which has no survivors: the replies to its last stage."""
    stage: str = dataclasses.field(default="", kw_only=True)
    """That stage."""


class Collector(Protocol):
    """Collects the updates of an attempt, with or without secure aggregation."""

    def left_out(self, number: int, sites: Sequence[str]) -> Mapping[str, str]:
        """Return the sites to exclude from a round, with the reasons."""
        ...

    def __call__(self, opened: events.RoundOpened, *, resumed: bool) -> Collected:
        """Collect until the attempt is over.

        Args:
            opened: The attempt.
            resumed: Whether the attempt was opened before the server restarted.
        """
        ...


def train_operation(opened: events.RoundOpened, overrides: Mapping[str, Any], strategy: BlockAggregator) -> Train:
    """Build the operation of an attempt, with the run file's overrides for its round and those of the strategy."""
    proximal = {"proximal_mu": MU} if opened.work or opened.effort else {}
    return Train(overrides={**overrides, **proximal, **strategy.site_options()}, work=opened.work, effort=opened.effort)


@dataclasses.dataclass(slots=True)
class _EarlyRequests:
    """The requests of an attempt that were sent before its collection; see ``fl.workflows.head_start``."""

    opened: events.RoundOpened
    request: Request
    asked: set[str] = dataclasses.field(default_factory=set)
    sent_at: dict[str, float] = dataclasses.field(default_factory=dict)
    """For each unanswered request, on the monotonic clock."""


class PlainCollector:
    """Collects unmasked updates. The server sees each one, so any strategy can aggregate them."""

    def __init__(
        self,
        exchange: Exchange,
        strategy: BlockAggregator,
        options: Callable[[int], Mapping[str, Any]] = lambda number: {},
        privacy: Mapping[str, Any] | None = None,
    ) -> None:
        self.exchange, self.strategy, self.journal = exchange, strategy, exchange.journal
        self._options, self._privacy = options, privacy
        self._broadcast = Broadcast(self.journal, strategy)
        self._early: _EarlyRequests | None = None
        if exchange.config.count_late:
            exchange.on_late_reply = self._store_late

    def left_out(self, number: int, sites: Sequence[str]) -> Mapping[str, str]:
        """Exclude no site."""
        return {}

    def __call__(self, opened: events.RoundOpened, *, resumed: bool) -> Collected:
        """See ``Collector``."""
        early = self._early
        if early:  # as before a round that opens after the evaluation
            self.exchange.await_return(set(opened.cohort) - early.asked, reads_replies=True)
            self._early = None
            self.exchange.on_early_reply = None
        is_resumed = resumed and early is None and isinstance(self.exchange.sites, OutlivesEngine)
        reason = self._collect(early or _EarlyRequests(opened, self._request(opened)), is_resumed=is_resumed)
        return Collected(reason.text, tuple(sorted(self.journal.state.round(opened.round).landed)), cause=reason.cause)

    def ask_early(self, opened: events.RoundOpened, sites: Sequence[str]) -> None:
        """Ask those of some sites that have not been asked yet, before the attempt is collected."""
        early = self._early = self._early or _EarlyRequests(opened, self._request(opened))
        self.exchange.on_early_reply = self._store_early
        if to_ask := [site for site in sites if site not in early.asked]:
            with self._broadcast.open() as model:
                self.exchange.sites.ask(to_ask, early.request, model)
            early.asked.update(to_ask)
            early.sent_at |= dict.fromkeys(to_ask, self.journal.clock.monotonic())

    def _store_early(self, reply: Reply) -> bool:
        """Process the reply to such a request, and return whether it is one."""
        early = self._early
        if early is None or reply.site not in early.sent_at or reply.request != early.request:
            return False
        waited_s = round(self.journal.clock.monotonic() - early.sent_at.pop(reply.site), 3)
        with self._broadcast.open() as model:
            layout = model.layout
        timed = _with_timing(self.exchange.receive(reply), 0.0, is_resumed=False)
        self.exchange.process_reply(timed, waited_s, partial(self._store, layout, waited_s))
        return True

    def _request(self, opened: events.RoundOpened) -> Request:
        operation = train_operation(opened, self._options(opened.round), self.strategy)
        return self._broadcast.describe(operation).request(
            round=opened.round,
            attempt=opened.attempt,
            seed=opened.seed,
            cohort=len(opened.cohort),
            privacy=self._privacy,
        )

    def _collect(self, early: _EarlyRequests, *, is_resumed: bool) -> Reason:
        """Request the updates that the journal does not have yet, and return why the attempt ended."""
        opened = early.opened
        request = early.request
        sent_at = early.sent_at
        entry = self.journal.state.round(opened.round)
        if len(entry.landed) >= opened.wanted:
            return REASON_TARGET_REACHED
        clock, linger_s = self.journal.clock, self.exchange.config.linger_s
        unavailable = self.exchange.closed()
        skipped = {*entry.landed, *entry.failed, *unavailable, *early.asked}
        to_ask = [site for site in opened.cohort if site not in skipped]
        # The sites whose training window opens while the round is open.
        opening_later = {site for site in opened.cohort if unavailable.get(site, math.inf) < opened.open_until_s}

        def next_s() -> float | None:
            """Return the time at which the first of those sites becomes available."""
            if not opening_later:
                return None
            self.exchange.refresh_windows()
            opens_s = min(self.journal.state.waits[site].until_s for site in opening_later)
            if not (sent_at and window.left_s):  # no reply is due
                left_s = opened.open_until_s - clock.unix_time()
                self.exchange.suspend(WindowWait(sites=opening_later, until_s=opens_s, left_s=left_s, is_counted=False))
            return opens_s

        while True:
            with self._broadcast.open() as model:
                layout = model.layout
                if to_ask:
                    log.info("round %d: asking %d of %d sites", opened.round, len(to_ask), len(opened.cohort))
                    self.exchange.sites.ask(to_ask, request, model)
            sent_at |= dict.fromkeys(to_ask, clock.monotonic())
            needed = opened.quorum - len(entry.landed)
            window = ReplyWindow(self.exchange, opened.deadline_s, history_of=site_times.of_training, needed=needed)
            for reply, _ in window.replies(request, sent_at, until_s=next_s):
                waited_s = round(clock.monotonic() - sent_at.pop(reply.site), 3)
                timed = _with_timing(reply, window.queued_s(reply.site), is_resumed=is_resumed)
                self.exchange.process_reply(timed, waited_s, partial(self._store, layout, waited_s))
                if len(entry.landed) >= opened.wanted:
                    return REASON_TARGET_REACHED
                wait = self.journal.state.waits.get(reply.site)
                if reply.failure and wait and wait.until_s < opened.open_until_s and not is_pending(wait.cause):
                    opening_later.add(reply.site)
                if len(entry.landed) >= opened.quorum and linger_s is not None:
                    window.end_after(linger_s)
                    opening_later.clear()
            if len(entry.landed) >= opened.wanted:  # reached with a late update
                return REASON_TARGET_REACHED
            if not opening_later:
                break
            to_ask = sorted(opening_later - self.exchange.closed().keys())
            opening_later.difference_update(to_ask)
        if sent_at.keys() <= entry.landed.keys() and not window.has_cut_off:
            has_closed_sites = self.exchange.closed().keys() & opened.cohort
            return REASON_AVAILABLE_REPLIED if has_closed_sites else Reason("every site had answered")
        return (
            REASON_LINGERED
            if window.has_lingered
            else Reason(f"the deadline of {window.length_s:g} s had passed", Cause.DEADLINE)
        )

    def _store_late(self, reply: Reply) -> bool:
        """Count a straggler's update from an earlier round in the current or next round, discounted by staleness."""
        state, request = self.journal.state, reply.request
        number = state.committed_rounds + 1
        if request.phase != "train" or reply.failure or reply.num_examples <= 0:
            return False
        if (state.created and number > state.created.rounds) or (entry := state.round(number)).closed:
            return False
        if reply.site in entry.landed:
            return False
        staleness = number - request.round
        with checkpoint.open_model(self.journal) as model:
            layout = model.layout
        try:
            digest = spool.store_update(self.journal, number, reply.site, reply.arrays or {}, layout)
        except spool.UnusableError as err:
            log.warning("round %d: the late update of %s is ignored: %s", number, reply.site, err.message)
            return False
        landed = _landed(reply, digest, layout, 0.0)
        attempt, weight = max(1, len(entry.opened)), max(1, round(reply.num_examples / math.sqrt(1 + staleness)))
        self.journal.append(
            dataclasses.replace(landed, round=number, attempt=attempt, num_examples=weight, late_from=request.round)
        )
        return True

    def _store(self, layout: Layout, waited_s: float, reply: Reply) -> None:
        """Write one update to disk, then journal it."""
        request = reply.request
        if reply.num_examples <= 0:
            raise spool.UnusableError("no_examples", f"trained on {reply.num_examples} examples")
        digest = spool.store_update(self.journal, request.round, reply.site, reply.arrays or {}, layout)
        record = self.journal.defer if layout.size_bytes <= MAX_DEFERRED_BYTES else self.journal.append
        record(_landed(reply, digest, layout, waited_s))


def _with_timing(reply: Reply, queued_s: float, *, is_resumed: bool) -> Reply:
    """Add to a reply's report what the centre knows about its latency. A site cannot set these keys."""
    timing = {QUEUED_S: queued_s, IS_RESUMED: is_resumed}
    if not any(timing.values()) and timing.keys().isdisjoint(reply.report):
        return reply
    return dataclasses.replace(reply, report={**reply.report, **timing})


def _landed(reply: Reply, digest: str, layout: Layout, waited_s: float) -> events.UpdateLanded:
    return events.UpdateLanded(
        round=reply.request.round,
        attempt=reply.request.attempt,
        site=reply.site,
        digest=digest,
        num_examples=reply.num_examples,
        metrics=dict(reply.metrics),
        report=dict(reply.report),
        size_bytes=spool.sent_bytes(reply.arrays, layout),
        waited_s=waited_s,
    )
