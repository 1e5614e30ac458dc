"""Decides how long a run waits for the replies to a request, from what each site is doing.

Each site has a due time (``due_s``), and the window is open until that of the last site that has not replied. The
*common deadline* is the one in the journal, which comes from the earlier rounds of all sites.

================== ================================================================================================
state              due
================== ================================================================================================
queued             when the queue's limit has passed; the site's other times begin when it leaves the queue
starting, working  after ``deadline_factor`` times its own longest recent time. Without a valid history, or while the
                   quorum needs it, after ``deadline_max_s``
behind, silent     at the common deadline
================== ================================================================================================

No site is due before the common deadline, or after a limit that the run file has written.

A straggler keeps working, and its late reply invalidates its history. A site that has become slower therefore returns,
and one that hangs does not lengthen later rounds.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Collection, Iterator
from typing import Any

from fl.aggregation.exchange import Exchange, Window
from fl.aggregation.waiting.site_times import OVERDUE, History
from fl.aggregation.waiting.time_limits import MAX_QUEUE_S, written_limit_s
from fl.console import human_seconds
from fl.journal.state import RunState
from fl.protocol.activity import ReportsActivity, State
from fl.protocol.port import Failure, Reply, Request
from fl.runfile import SecAggSection

OBSERVE_S = 0.5
"""The least interval between two readings of the states before the common deadline."""
GRACE_S = 120.0
"""For how long a site's last report holds, which covers a reconnection or a restart of the gateway."""
SLOW_QUORUM_FACTOR = 1.5
"""If the quorum itself was unusually slow, the other sites get this multiple of its time."""
BUSY = "busy"
"""The failure code of a site that other runs kept busy beyond the limit."""

_ACTIVE = (State.STARTING, State.WORKING)
HistoryOf = Callable[[RunState, str], History]


@dataclasses.dataclass(slots=True)
class Progress:
    """One site's handling of the request. Times are seconds since it was sent."""

    state: State = State.SILENT
    queued_s: float = 0.0
    """Until when the site was busy with other runs."""
    started_s: float = 0.0
    """Until when it was busy with any other request."""
    reported_s: float = 0.0
    """When it was last known to be in that state."""


@dataclasses.dataclass(slots=True, kw_only=True)
class Rules:
    """The settings of a window."""

    common_s: float
    factor: float
    limit_s: float
    """The longest time that a site may work."""
    follows_work: bool = True
    """Whether a site may work beyond the common deadline."""
    slow_quorum_s: float = 0.0
    """The longest time of a reply that was only waited for because the quorum needed it."""


def due_s(rules: Rules, progress: Progress, history: History, *, is_needed: bool) -> float:
    """Return when to stop waiting for a site, in seconds since the request was sent."""
    common_s = progress.queued_s + rules.common_s
    if progress.state is State.QUEUED:
        own_s = MAX_QUEUE_S
    elif progress.state is State.SILENT or not rules.follows_work:
        return common_s
    elif progress.state is State.BEHIND:
        own_s = progress.queued_s + rules.limit_s if is_needed else 0.0
    else:
        allowed_s = _allowance_s(rules, history, is_needed=is_needed)
        own_s = progress.started_s + min(rules.limit_s, allowed_s)
    believed_s = progress.reported_s + min(GRACE_S, rules.common_s)
    earliest_s = min(common_s, MAX_QUEUE_S + rules.common_s)
    extended_s = min(own_s, believed_s)
    return max(earliest_s, extended_s)


def _allowance_s(rules: Rules, history: History, *, is_needed: bool) -> float:
    is_new = not history.times_s and not history.was_overdue
    if history.was_late or is_needed or is_new:
        return math.inf
    usual_s = rules.factor * max(history.times_s, default=0.0)
    return max(rules.common_s, usual_s, SLOW_QUORUM_FACTOR * rules.slow_quorum_s)


def _no_history(_state: RunState, _site: str) -> History:
    return History()


class ReplyWindow(Window):
    """The wait for the replies to one request. It opens when it is created.

    Args:
        exchange: The connection to the sites.
        common_s: The common deadline.
        history_of: Returns a site's history of such requests.
        needed: The number of successful replies without which the request fails.
    """

    def __init__(
        self, exchange: Exchange, common_s: float, *, history_of: HistoryOf = _no_history, needed: int = 1
    ) -> None:
        config = exchange.config
        super().__init__(exchange.journal.clock, max(common_s, written_limit_s(config)))
        self._exchange = exchange
        self._transport = exchange.sites if isinstance(exchange.sites, ReportsActivity) else None
        self._is_automatic = config.deadline_s == "auto"
        limit_s = config.deadline_max_s if self._is_automatic else math.inf
        self._rules = Rules(common_s=common_s, factor=config.deadline_factor, limit_s=limit_s)
        self._history_of = history_of
        self._histories: dict[str, History] = {}
        self._progress: dict[str, Progress] = {}
        self._waiting: Collection[str] = ()
        self._shortfall = needed
        self._is_stage = False
        self._due_s = common_s
        self._observed_s = 0.0
        self._longest_s = 0.0
        self._linger_ends_s = math.inf
        self._num_interrupted = 0
        self.outlasts_outages = False
        """Whether sites finish their work although an outage has ended the attempt, because they keep the result."""
        self.has_cut_off = False
        """Whether a site was still working or queued at a limit."""

    @classmethod
    def for_stage(cls, exchange: Exchange, section: SecAggSection, longest_s: float, **options: Any) -> ReplyWindow:
        """Return the window of a stage of secure aggregation that does not compute."""
        window = cls(exchange, min(longest_s, section.stage_deadline_s), **options)
        window._rules.follows_work = section.stage_deadline_s >= SecAggSection().stage_deadline_s
        return window

    @property
    def left_s(self) -> float:
        """See ``Window``."""
        ends_at = self._opened + min(self._due_s, self._linger_ends_s)
        return min(super().left_s, max(0.0, ends_at - self._clock.monotonic()))

    @property
    def _elapsed_s(self) -> float:
        return self._clock.monotonic() - self._opened

    @property
    def length_s(self) -> float:
        """The deadline that has closed the window."""
        is_extended = self._due_s > self._rules.common_s
        return max(self._rules.common_s, round(self._elapsed_s)) if is_extended else self._rules.common_s

    @property
    def has_lingered(self) -> bool:
        """Whether ``end_after`` has closed the window."""
        return self._linger_ends_s < min(self._due_s, self._closes - self._opened)

    @property
    def _is_in_vain(self) -> bool:
        """Whether too few sites are left for a stage of secure aggregation, which then discards all replies."""
        num_returning = self._num_interrupted if self.outlasts_outages else 0
        return self._is_stage and self._shortfall > len(self._waiting) + num_returning

    def end_after(self, seconds: float) -> None:
        """Close the window at the latest ``seconds`` after the first call, whatever the sites are doing."""
        self._linger_ends_s = min(self._linger_ends_s, self._elapsed_s + seconds)

    def hurry(self, seconds: float, *, follows_work: bool) -> None:
        """Lower the common deadline to ``seconds`` more than the slowest reply so far has taken."""
        self._rules.common_s = min(self._rules.common_s, self._longest_s + seconds)
        self._rules.follows_work &= follows_work

    def queued_s(self, site: str) -> float:
        """Return for how long a site was busy with other requests."""
        return round(self._progress[site].started_s, 3) if site in self._progress else 0.0

    def replies(self, request: Request, asked: Collection[str], **options: Any) -> Iterator[tuple[Reply, float]]:
        """Like ``Exchange.replies``, followed by a failure for each site that a limit has cut off."""
        self._is_stage = bool(request.stage)
        yield from self._exchange.replies(request, asked, self, **options)
        if self._transport is None or not self._is_automatic:
            return
        is_short_stage = self._is_stage and not self._rules.follows_work  # it cannot wait for an earlier training
        if self._is_in_vain or (is_short_stage and self._shortfall > 0):
            self._transport.withdraw(self._waiting)
        failures = {site: failure for site in sorted(self._waiting) if (failure := self._cut_off(site))}
        self.has_cut_off = bool(failures)
        if failures and not self._exchange.config.count_late:
            self._transport.withdraw(failures)
        for site, failure in failures.items():
            yield Reply(site=site, request=request, failure=failure), self.passed_s

    def _cut_off(self, site: str) -> Failure | None:
        if not self._is_reporting(site):
            return None
        progress = self._progress[site]
        is_at_written_limit = self._clock.monotonic() >= self._closes
        limit = f"{human_seconds(self._rules.limit_s)}, the limit of round.deadline_max_s"
        if progress.state is State.QUEUED and (is_at_written_limit or self._elapsed_s >= MAX_QUEUE_S):
            waited = limit if is_at_written_limit else human_seconds(MAX_QUEUE_S)
            return Failure(code=BUSY, reason=f"was still busy with another run after {waited}")
        if progress.state not in _ACTIVE:
            return None
        if is_at_written_limit and progress.queued_s:
            return Failure(code=BUSY, reason=f"was busy with another run, and had not finished after {limit}")
        if is_at_written_limit or self._clock.monotonic() >= self._opened + (progress.started_s + self._rules.limit_s):
            return Failure(code=OVERDUE, reason=f"was still {progress.state} after {limit}")
        return None

    def observe(self, waiting: Collection[str]) -> None:
        self._waiting = waiting
        self._due_s = self._rules.common_s
        if self._transport is None or not waiting:
            return
        elapsed_s = self._elapsed_s
        is_near_deadline = elapsed_s >= self._rules.common_s - OBSERVE_S
        if is_near_deadline or elapsed_s >= self._observed_s + OBSERVE_S:
            self._read_states(self._transport, elapsed_s)
        if is_near_deadline and not self._is_in_vain:
            self._due_s = max(self._site_due_s(site, is_needed=self._shortfall > 0) for site in waiting)
            self._free_sites_that_are_behind(self._transport)

    def _read_states(self, transport: ReportsActivity, elapsed_s: float) -> None:
        self._observed_s = elapsed_s
        for site, state in transport.states(self._waiting).items():
            if state is State.SILENT:
                continue
            progress = self._progress.setdefault(site, Progress())
            progress.state = state
            progress.reported_s = elapsed_s
            if state is State.QUEUED:
                progress.queued_s = elapsed_s
            if state in (State.QUEUED, State.BEHIND):
                progress.started_s = elapsed_s

    def _free_sites_that_are_behind(self, transport: ReportsActivity) -> None:
        """Cancel an earlier request that has reached the limit, or whose useless result delays the quorum."""
        behind = [site for site in self._waiting if self._progress.get(site, Progress()).state is State.BEHIND]
        if behind and self._is_automatic:
            num_promising = sum(map(self._is_reporting, self._waiting)) - sum(map(self._is_reporting, behind))
            is_in_the_way = self._shortfall > num_promising and not self._exchange.config.count_late
            transport.withdraw(behind, superseded_for_s=0.0 if is_in_the_way else self._rules.limit_s)

    def _is_reporting(self, site: str) -> bool:
        return site in self._progress and self._elapsed_s - self._progress[site].reported_s < GRACE_S

    def _site_due_s(self, site: str, *, is_needed: bool) -> float:
        if site not in self._progress:
            return self._rules.common_s
        return due_s(self._rules, self._progress[site], self._history(site), is_needed=is_needed)

    def _history(self, site: str) -> History:
        """Return a site's history. It is fixed once the site has the request, because no late reply can follow."""
        if self._progress[site].state in (State.QUEUED, State.BEHIND):
            return History()
        if site not in self._histories:
            history = self._history_of(self._exchange.journal.state, site)
            if self._exchange.late_failures.get(site):
                history = dataclasses.replace(history, was_late=False)
            self._histories[site] = history
        return self._histories[site]

    def on_reply(self, reply: Reply) -> None:
        elapsed_s = self._elapsed_s
        own_s = elapsed_s - self.queued_s(reply.site)
        self._longest_s = max(self._longest_s, own_s)
        if reply.failure:
            if reply.site in self._exchange.outages.interrupted:
                self._num_interrupted += 1
            return
        is_slow = self._shortfall > 0 and own_s > self._rules.common_s
        if is_slow and elapsed_s > self._site_due_s(reply.site, is_needed=False):
            self._rules.slow_quorum_s = max(self._rules.slow_quorum_s, own_s)
        self._shortfall -= 1
        linger_s = self._exchange.config.linger_s
        if linger_s is not None and self._shortfall <= 0:  # requests that do not train keep their common deadline
            self.end_after(max(linger_s, self._rules.common_s - elapsed_s))
