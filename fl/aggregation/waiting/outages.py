"""Tracks the outages of a run's sites, for ``Exchange``.

A site has an *outage* if it has taken part and is now offline, or if it has postponed a task for lack of room
(``fl.protocol.pod_room``). A site without room counts as offline for this run, and only receives probes, so that no
secure attempt is opened in vain. An attempt that fails because of an outage is not counted.

All outages between two steps of progress share ``round.outage_wait_s``, also across suspensions. A site that fails in
the same way after each return therefore cannot keep a run waiting for ever.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from fl.aggregation.waiting.approvals import PROBE
from fl.aggregation.waiting.suspension import Suspender
from fl.aggregation.waiting.wait_rule import Obstacle
from fl.aggregation.waiting.wait_window import Window
from fl.causes import Cause, Reason
from fl.console import human_seconds
from fl.errors import TooFewSitesError
from fl.journal.event_log import Journal
from fl.journal.events import ReplyFailed
from fl.protocol import pod_room, revocation
from fl.protocol.port import Failure, Reply
from fl.system.text import counted

MAX_BRIEF_OUTAGES = 3
"""How many attempts in a row are excused although their sites are already back. A task that kills its site looks the
same, and nothing would delay its repetition."""
_LOST = ("site_lost", "session_lost", revocation.CODE)


def is_interruption(failure: Failure | ReplyFailed) -> bool:
    """Return whether a request has failed because its site was offline, restarted or lacked room."""
    return failure.code in _LOST or failure.cause in (Cause.RESTARTED, Cause.NO_ROOM)


class Outages:
    """The outages of one run.

    Args:
        journal: The run's journal.
        suspender: Continues a limit after a suspension.
        limit_s: ``Timeouts.outage_s``. If it is ``None``, no site ever has an outage.
        revoked: Returns the revoked sites.
    """

    def __init__(
        self, journal: Journal, suspender: Suspender, limit_s: float | None, revoked: Callable[[], Collection[str]]
    ) -> None:
        self._revoked = revoked
        self._journal = journal
        self._suspender = suspender
        self._limit_s = limit_s
        self._timeout: Window | None = None
        self._progress = 0
        self._num_brief = 0
        self.interrupted: set[str] = set()
        """The sites whose latest request has ended in an interruption."""
        self.also_needed: Collection[str] = ()
        """The sites that count as participants although they are in no round."""
        last = journal.state.last_suspension
        reasons = {site: last.reason_of(site) for site in last.causes} if last else {}
        self.lacking_room = {site: reason for site, reason in reasons.items() if reason.cause is Cause.NO_ROOM}
        """The sites that have postponed a task, with their reasons."""

    def note_reply(self, reply: Reply) -> None:
        """Record an awaited reply."""
        self.note_room(reply)
        if reply.failure and is_interruption(reply.failure) and self._limit_s is not None:
            self.interrupted.add(reply.site)
        else:
            self.interrupted.discard(reply.site)

    def note_room(self, reply: Reply) -> None:
        """Record what any reply, even a late one, says about the room in its site's cluster."""
        failure = reply.failure
        if failure and failure.cause is Cause.NO_ROOM:
            if self._limit_s is not None:
                self.lacking_room[reply.site] = Reason(failure.reason, failure.cause)
        elif reply.site in self.lacking_room and reply.request == PROBE and not (failure and failure.code in _LOST):
            del self.lacking_room[reply.site]

    def absent(self, connected: Collection[str], among: Collection[str] | None) -> dict[str, Reason]:
        """Return the sites that have an outage, with the reasons; only those in ``among``, if that is given."""
        if self._limit_s is None:
            return {}
        sites = self._participants() | self.lacking_room.keys()
        if among is not None:
            sites.intersection_update(among)
        offline = dict.fromkeys(sites.difference(connected), pod_room.OFFLINE) if sites else {}
        if offline:
            offline |= dict.fromkeys(offline.keys() & self._revoked(), pod_room.REVOKED)
        return offline | {site: reason for site, reason in self.lacking_room.items() if site in sites}

    def explains(self, sites: Collection[str], connected: Collection[str], needed: int) -> bool:
        """Return whether ``needed`` of a failed attempt's sites have had an outage, and the limit has not passed."""
        absent = self.absent(connected, sites)
        interrupted = self.interrupted.intersection(sites, self._participants())
        if len(interrupted.union(absent)) < needed or not self.left_s():
            return False
        self._num_brief = 0 if absent else self._num_brief + 1
        return self._num_brief <= MAX_BRIEF_OUTAGES

    def left_s(self) -> float:
        """Return the rest of the limit, which starts at the first call after the run has made progress."""
        assert self._limit_s is not None
        state = self._journal.state
        if self._timeout is None or state.progress != self._progress:
            last = state.last_suspension
            ends_s = last.resume_by_s if last and last.cause == Obstacle.SITES and last.reasons else 0.0
            self._timeout = Window(self._journal.clock, self._suspender.remaining_s(ends_s, self._limit_s))
            self._progress = state.progress
            self._num_brief = 0
        return self._timeout.left_s

    def error(self, purpose: str, ready: int, needed: int, absent: Mapping[str, Reason]) -> TooFewSitesError:
        """Return the error of a wait that has reached the limit."""
        assert self._limit_s is not None
        shortage = f"{counted(ready, 'site')} online, {needed} needed, after {human_seconds(self._limit_s)}"
        message = f"{purpose}: {shortage}; {pod_room.describe(absent)}"
        hint = "when the sites are available, fl run resume; or raise round.outage_wait_s for the next run"
        return TooFewSitesError(message, hint=hint, cause=Cause.UNAVAILABLE)

    def _participants(self) -> set[str]:
        """Return the sites that were selected for a round or are in a sum; none until the run has started."""
        state = self._journal.state
        sites = {*state.training.selected, *self.also_needed}
        if entry := state.rounds.get(state.committed_rounds + 1):
            sites.update(*(opened.cohort for opened in entry.opened))
        if not state.planned_rounds:
            sites.update(*(sums[0].survivors for sums in state.sums.values() if sums))
        return sites
