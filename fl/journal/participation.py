"""Tracks which sites a run has lost, as part of replaying its journal. ``fl.report.facts.missing_sites`` reports them.

A site is absent from the moment that it fails a request, misses a deadline, or is offline in a round that selects all
online sites, until it contributes again. It is not absent if it was not sampled, or if the round closed early by design
(over-selection, ``round.linger_s``, or a Flower app that continues without it).
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Collection

from fl.causes import Cause
from fl.journal import events
from fl.protocol import revocation

NO_REPLY = "did not reply before the round closed"
OFFLINE = "was offline"


@dataclasses.dataclass(frozen=True, slots=True)
class Absence:
    """Why a site is absent."""

    since_round: int
    """The first round of its absence; 0 for the initialisation."""
    code: str
    """The failure code of the latest request."""
    reason: str
    cause: Cause | None = None


@dataclasses.dataclass(slots=True)
class Participation:
    """The sites that have contributed to a run's rounds, and those that are absent.

    Attributes:
        selected: The sites that were in the cohort of a closed round.
        contributed: The sites whose reply was used in any round.
        absent: The sites that are currently absent.
        has_full_round: Whether a round has selected all online sites. The journal of a sampled round does not record
            which sites were offline.
        num_asked: How many closed rounds have asked each site.
        num_missed: In how many of those it was absent.
        last_reasons: Why it was absent from the latest of those.
    """

    selected: set[str] = dataclasses.field(default_factory=set)
    contributed: set[str] = dataclasses.field(default_factory=set)
    absent: dict[str, Absence] = dataclasses.field(default_factory=dict)
    has_full_round: bool = False
    num_asked: Counter[str] = dataclasses.field(default_factory=Counter)
    num_missed: Counter[str] = dataclasses.field(default_factory=Counter)
    last_reasons: dict[str, str] = dataclasses.field(default_factory=dict)

    def record_failure(self, event: events.ReplyFailed) -> None:
        """Mark a site as absent because its request failed."""
        self._mark_absent(event.site, event.round, event.code, event.reason, event.cause)

    def record_revocation(self, event: events.SiteRevoked) -> None:
        """Mark a site as absent because it is revoked."""
        self._mark_absent(event.site, event.round, revocation.CODE, revocation.REASON, Cause.REVOKED)

    def new_revocations(
        self, number: int, online: Collection[str], revoked: Callable[[], Collection[str]]
    ) -> list[events.SiteRevoked]:
        """Return the events that round ``number`` lacks. ``revoked`` is called only if a site has gone offline."""
        known = {site for site, absence in self.absent.items() if absence.code == revocation.CODE}
        offline = self.selected.difference(online, known)
        sites = offline.intersection(revoked()) if offline else ()
        return [events.SiteRevoked(round=number, site=site) for site in sorted(sites)]

    def record_round(
        self,
        opened: events.RoundOpened,
        closed: events.RoundClosed,
        *,
        failed: Collection[str],
        unavailable: Collection[str],
    ) -> None:
        """Account for a closed round.

        Args:
            opened: Its last attempt.
            closed: How it closed.
            failed: The sites whose failure in this round is already recorded.
            unavailable: The sites that are outside their training window, or await their owner's approval.
        """
        cohort = frozenset(opened.cohort)
        self.selected.update(cohort)
        self.contributed.update(closed.survivors)
        for site in self.absent.keys() & closed.survivors:
            del self.absent[site]
        # A Flower app's rounds have a phase. Its timeouts are journaled as failures.
        is_closed_early = opened.phase or len(closed.survivors) >= opened.wanted or closed.cause is Cause.LINGERED
        for site in () if is_closed_early else closed.missing:
            if site not in failed and site not in unavailable:
                self._mark_absent(site, closed.round, "silent", NO_REPLY)
        for site in [
            site
            for site, absence in self.absent.items()
            if site in cohort and absence.cause in (Cause.OFFLINE, Cause.REVOKED)
        ]:
            del self.absent[site]  # it is online again, and the round did not need it
        self._count(cohort, unavailable)
        is_full = bool(cohort) and len(cohort) >= opened.online
        self.has_full_round |= is_full
        for site in self.selected - cohort if is_full else ():
            if site not in failed and site not in unavailable and site not in self.absent:
                self._mark_absent(site, closed.round, "site_lost", OFFLINE, Cause.OFFLINE)
            elif site in self.absent and self.absent[site].code == "silent":  # it was not slow, but has gone offline
                self.absent[site] = dataclasses.replace(self.absent[site], code="site_lost")

    def _count(self, cohort: frozenset[str], unavailable: Collection[str]) -> None:
        self.num_asked.update(cohort)
        for site in (self.absent.keys() & cohort).difference(unavailable):
            self.num_missed[site] += 1
            self.last_reasons[site] = self.absent[site].reason

    def _mark_absent(self, site: str, number: int, code: str, reason: str, cause: Cause | None = None) -> None:
        earlier = self.absent.get(site)
        self.absent[site] = Absence(earlier.since_round if earlier else number, code, reason, cause)
