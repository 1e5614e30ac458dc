"""Decides from the sites' status reports whether the wait of a suspended run is over, without I/O.

A report can be wrong or out of date, and a run that is resumed in vain is only suspended again. So that this does not
repeat quickly, a report ends a wait immediately only if it has changed while the run was suspended. A report that
contradicted the run from the start counts after a delay, which grows with each suspension without progress.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping

from fl.aggregation.waiting.wait_rule import Availability, Decision, Requirement, Wait, decide
from fl.causes import Cause
from fl.journal.events import RunSuspended
from fl.link import waits as link_waits
from fl.link.report import SiteReport
from fl.protocol import pod_room
from fl.protocol.approval import is_pending
from fl.protocol.hours import Spans, next_s
from fl.system.backoff import backoff_s
from server.scheduler.stored_wait import MAX_STORED_SITES, StoredWait

FIRST_DELAY_S, LONGEST_DELAY_S = 5.0, 3600.0
FOREVER_S = float("inf")
_FURTHER_SITE = ""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class FleetSnapshot:
    """The state of the sites at one time."""

    now_s: float
    reports: Mapping[str, SiteReport]
    """The reports of the sites that suspended runs wait for."""
    online: frozenset[str]
    gone: frozenset[str]
    """The sites that were revoked, or have been offline for so long that no run waits for their approval."""
    revoked: frozenset[str] = frozenset()
    unsigned: frozenset[str] = frozenset()
    """The approved sites that are not in the signed roster yet."""


class WaitCondition:
    """The condition on which one suspended run continues.

    Args:
        event: The suspension.
        suspended_s: Its Unix time.
        eligible: The sites that the run may use; ``None`` for all.

    Attributes:
        reopened: The sites that were available earlier than their refusals said, at the last ``check``.
    """

    def __init__(self, event: RunSuspended, suspended_s: float, eligible: Collection[str] | None) -> None:
        self.event, self._suspended_s = event, suspended_s
        self._eligible = None if eligible is None else frozenset(eligible)
        self._trusted_from_s = suspended_s + backoff_s(event.repeats, FIRST_DELAY_S, LONGEST_DELAY_S, factor=4)
        self._confirmed: set[str] = set()
        """The sites whose report has agreed with their refusal."""
        self._unsigned: set[str] = set()
        """The sites that were not in the signed roster at some check."""
        self.reopened: list[str] = []

    def check(self, fleet: FleetSnapshot, *, may_time_out: bool = True) -> StoredWait:
        """Return the current state of the wait."""
        event, now_s = self.event, fleet.now_s
        spans = {site: self._availability(site, fleet) for site in event.reasons}
        closed = [site for site in spans if next_s(spans[site], least_s=event.overlap_s, now_s=now_s) > now_s]
        undecided = [site for site in closed if is_pending(event.causes.get(site))]
        self.reopened = sorted(event.opens_s.keys() - set(closed))
        decision = self._decide(spans, len(undecided), now_s)
        is_over = self._has_further_site(fleet) or not isinstance(decision, Wait)
        cause = "approval" if undecided else "training_window"
        absent = {}
        if event.cause == "sites" or not spans:
            cause = "sites"
            absent = {site: event.reason_of(site) if site in fleet.online else pod_room.OFFLINE for site in closed}
            absent |= dict.fromkeys(fleet.revoked.intersection(closed), pod_room.REVOKED)
        until_s = event.resume_by_s or None
        if isinstance(decision, Wait) and cause == "training_window":
            until_s = decision.until_s
        sites = undecided or closed or list(spans)
        return StoredWait(
            cause=cause,
            sites=tuple(sites[:MAX_STORED_SITES]),
            num_sites=len(sites),
            since_s=event.since_s,
            until_s=None if is_over else until_s,
            is_over=is_over or (may_time_out and 0 < event.resume_by_s <= now_s),
            outage=pod_room.describe(absent),
        )

    def _decide(self, spans: Mapping[str, Spans | None], pending: int, now_s: float) -> Decision:
        """Decide as the run would, but without its timeouts, which only the resumed run acts on."""
        event = self.event
        if not spans:
            return decide(Availability(), Requirement(needed=1, offline_left_s=FOREVER_S), now_s)
        if event.cause == "sites":
            return decide(Availability(hours=spans), Requirement(needed=event.needed, offline_left_s=FOREVER_S), now_s)
        requirement = Requirement(
            needed=event.needed,
            overlap_s=event.overlap_s,
            approval_left_s=FOREVER_S,
            window_left_s=FOREVER_S,
            offline_left_s=event.until_s - now_s,  # if the known windows do not overlap, the run then decides
        )
        return decide(Availability(hours=spans, pending=pending), requirement, now_s)

    def _availability(self, site: str, fleet: FleetSnapshot) -> Spans | None:
        """Return when a site is expected to accept the run's requests; ``None`` for always."""
        report, reason, now_s = fleet.reports.get(site, SiteReport()), self.event.reason_of(site), fleet.now_s
        if self.event.cause == "sites":
            lacks_room = report.lacks_room and reason.cause is Cause.NO_ROOM
            return None if self._accept(site, site in fleet.online and not lacks_room, now_s) else ()
        has_new_policy = report.policy_changed_s > self._suspended_s
        if is_pending(reason.cause):
            is_listed = report.has_approvals and reason.study in (report.pending_studies or ())
            return None if self._accept(site, not is_listed or has_new_policy or site in fleet.gone, now_s) else ()
        if site not in self.event.opens_s:
            return report.hours
        is_about_window = reason.cause is Cause.TRAINING_WINDOW
        if is_about_window and next_s(report.hours, least_s=self.event.overlap_s, now_s=now_s) > now_s:
            self._confirmed.add(site)
            return report.hours  # the owner may have moved the window
        is_limited = report.hours is None and report.wait is link_waits.Wait.LIMITS
        if self._accept(site, not is_limited and (is_about_window or has_new_policy), now_s):
            return report.hours
        opens_s = self.event.opens_s[site]
        spans = ((0.0, FOREVER_S),) if report.hours is None else report.hours
        return tuple((max(begins_s, opens_s), ends_s) for begins_s, ends_s in spans if ends_s > opens_s)

    def _has_further_site(self, fleet: FleetSnapshot) -> bool:
        if self.event.online < 0:
            return False
        online = fleet.online if self._eligible is None else fleet.online & self._eligible
        self._unsigned |= fleet.unsigned
        if online.intersection(self._unsigned - fleet.unsigned):
            return True
        return self._accept(_FURTHER_SITE, len(online) > self.event.online, fleet.now_s)

    def _accept(self, site: str, is_available: bool, now_s: float) -> bool:
        """Return whether to believe that a site has become available."""
        if not is_available:
            self._confirmed.add(site)
        return is_available and (site in self._confirmed or now_s >= self._trusted_from_s)
