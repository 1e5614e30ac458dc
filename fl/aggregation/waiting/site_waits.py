"""The half of ``Exchange`` that waits for sites. Each wait observes the sites, calls ``decide``, and pauses.

A site outside its training window (the hours that its owner allows) is waited for and does not count as failed.

The same holds for a site whose owner has not yet approved the run. Before its first round or query, a run waits for
the decisions of all such sites, so that its result does not depend on which owner was quickest. Later it waits for
them only if it has too few sites.

A run that has started waits for days if it needs sites that are offline or lack room in their clusters; see
``outages``.

Under the scheduler, each of these waits suspends the run instead; see ``suspension``.

A site with a full disk is waited for like an offline site. The gateway takes its node offline as soon as the site
reports that; ``await_space`` covers the time until then, and the sites that report nothing.
"""

from __future__ import annotations

import abc
import contextlib
import dataclasses
import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from fl.aggregation import cohort
from fl.aggregation.waiting.approvals import Approvals, ReportsApprovals
from fl.aggregation.waiting.outages import Outages
from fl.aggregation.waiting.suspension import ApprovalWait, SitesWait, SuspendableWait, Suspender, WindowWait
from fl.aggregation.waiting.wait_rule import (
    Availability,
    Decision,
    Fail,
    Obstacle,
    Proceed,
    Requirement,
    Wait,
    decide,
    opening_at,
)
from fl.aggregation.waiting.wait_window import Window
from fl.causes import Cause, Reason
from fl.errors import TooFewSitesError
from fl.journal import events, reconnecting
from fl.journal.event_log import Journal
from fl.protocol import pod_room, revocation
from fl.protocol.approval import is_pending
from fl.protocol.hours import WINDOW_CHANGED, Spans, first_overlap_s, next_s
from fl.protocol.port import (
    ReportsTrainingWindows,
    ReportsWindowChanges,
    Sites,
)
from fl.protocol.revocation import ReportsRevocations
from fl.runfile import RoundConfig
from fl.runfile.timeouts import OFFLINE_WAIT_S, TRAINING_WINDOW_WAIT_S, Timeouts
from fl.system.text import counted, format_utc

log = logging.getLogger(__name__)

MIN_RETRY_S = 10.0
"""Minimum wait before retrying a site that postponed a request, regardless of the time that it reported."""
SUSPEND_OFFLINE_AFTER_S = 60.0
"""How long a run keeps its slot while too few sites are online, because after a restart they reconnect in that time."""
WINDOW_POLL_S = 30.0
"""How often a run that waits for training windows checks for online sites and changed windows."""
CONFIRMATIONS = 3
"""Consecutive checks that must show an open training window to override the site's own reply. A gateway that has just
started knows no windows, and sites report theirs within a minute."""
_MAX_SPACE_RETRY_S = 60.0

Exclusions = Callable[[Sequence[str]], Mapping[str, str]]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Survey:
    """The online sites at one time."""

    num_online: int
    """Includes the sites that do not count for this wait."""
    ready: Sequence[str]
    excluded: Mapping[str, str]
    opens_s: Mapping[str, float]
    """When each site that is outside its training window accepts work."""
    pending: Sequence[str]
    returning: Sequence[str]

    @property
    def availability(self) -> Availability:
        hours = opening_at(self.opens_s)
        return Availability(
            ready=len(self.ready), hours=hours, pending=len(self.pending), returning=len(self.returning)
        )

    def candidates(self) -> list[str]:
        return [*self.ready, *self.opens_s, *self.pending]


class Waiter(abc.ABC):
    """Waits until a run's sites are available. See ``Exchange`` for the arguments."""

    def __init__(self, journal: Journal, sites: Sites, config: RoundConfig, *, minimum: int) -> None:
        self.journal, self.sites, self.config, self.minimum = journal, sites, config, minimum
        self._only = frozenset(config.sites)
        self.external: frozenset[str] = frozenset()
        """The sites that only test. They count as offline unless ``_only`` has nothing else."""
        self.strategy_name = ""
        self._strategy_minimum = minimum  # secure aggregation may raise ``minimum``
        self._timeouts = Timeouts.of(config)
        self._checked_s = -math.inf
        self._open_checks = Counter[str]()
        self.approvals = Approvals(journal, sites)
        self._start_timeout: Window | None = None
        """Limits the total wait for approvals before the first round."""
        self._lacking_space: set[str] = set()
        """The sites whose latest reply was a failure to write."""
        self._not_reconnected = reconnecting.take_absent(journal.directory, log.info)
        """The sites that the scheduler has waited for in vain, so that the run does not wait again."""
        self._keeps_replies = False
        self.suspender = Suspender(journal)
        self.outages = Outages(journal, self.suspender, self._timeouts.outage_s, self.revoked)
        last = journal.state.last_suspension
        self._offline_until_s = last.resume_by_s if last and last.cause == Obstacle.SITES else 0.0

    @abc.abstractmethod
    def _sleep(self, seconds: float) -> None:
        """Sleep between requests, or until the reply to a probe arrives."""

    def window(self, length_s: float) -> Window:
        """Return a window that opens now."""
        return Window(self.journal.clock, length_s)

    def online(self) -> Sequence[str]:
        """Return the online sites, sorted, within ``round.sites`` if that is set, and without those lacking room."""
        online = self.sites.online()
        if lacking_room := self.outages.lacking_room:
            online = [site for site in online if site not in lacking_room]
        if self.external and not (self._only and self._only <= self.external):
            online = [site for site in online if site not in self.external]
        return [site for site in online if site in self._only] if self._only else online

    def unavailable(self, sites: Collection[str]) -> dict[str, str]:
        """Return those of these sites that cannot be asked now, with the reasons."""
        if not sites:
            return {}
        closed = self.closed().keys()
        absent = set(sites).difference(self.online()) | (closed & sites)
        reasons = {site: reason.text for site, reason in self.outages.lacking_room.items()}
        reasons |= {site: self.journal.state.waits[site].reason for site in closed}
        if absent:
            reasons |= dict.fromkeys(self.revoked(), revocation.REASON)
        return {site: reasons.get(site, pod_room.OFFLINE.text) for site in sorted(absent)}

    def cause_of_lack(self, sites: Collection[str]) -> Cause | None:
        """Return the cause of a run that fails for lack of these sites: ``UNAVAILABLE`` if one cannot be asked now."""
        return Cause.UNAVAILABLE if self.unavailable(sites) else None

    def have_common_window(self, sites: Collection[str]) -> bool:
        """Return whether the training windows of these sites overlap in the next days, as far as they are known."""
        if not (sites and isinstance(self.sites, ReportsTrainingWindows)):
            return True
        now_s = self.journal.clock.unix_time()
        return first_overlap_s(self.sites.hours(), sites, len(sites), least_s=0.0, now_s=now_s) is not None

    @contextlib.contextmanager
    def keeping_replies(self) -> Iterator[None]:
        """Wait for training windows in place. A suspension would lose the replies of the windows that have closed."""
        self._keeps_replies = True
        try:
            yield
        finally:
            self._keeps_replies = False

    def revoked(self) -> Collection[str]:
        return self.sites.revoked() if isinstance(self.sites, ReportsRevocations) else ()

    def _record_revocations(self, online: Collection[str]) -> None:
        state = self.journal.state
        for event in state.training.new_revocations(state.committed_rounds + 1, online, self.revoked):
            self.journal.append(event)

    def _online_without_room(self) -> set[str]:
        lacking_room = self.outages.lacking_room
        return lacking_room.keys() & self.sites.online() if lacking_room else set()

    def _online_but_uncounted(self) -> set[str]:
        """Return the run's connected sites that ``online`` omits."""
        if not self.external:
            return self._online_without_room()
        omitted = set(self.sites.online()).difference(self.online())
        return omitted & {*self.config.sites, *self.external} if self.config.sites else omitted

    def explain_minimum(self, available: int) -> str:
        """Return a clause for an error that names the strategy or the masking, if it has too few sites."""
        if self.minimum > max(self._strategy_minimum, available):
            return f"; secure aggregation needs {counted(self.minimum, 'site')}"
        if not self.strategy_name or self._strategy_minimum <= max(1, available):
            return ""
        return f"; strategy {self.strategy_name} with these options needs {self._strategy_minimum} valid updates"

    def await_sites(
        self,
        purpose: str,
        *,
        ahead_s: float = 0.0,
        returning: Collection[str] = (),
        without: Callable[[Sequence[str]], Mapping[str, str]] = lambda sites: {},
        among: Collection[str] | None = None,
        needed: int | None = None,
    ) -> Sequence[str]:
        """Wait until enough sites are online and not known to be outside their training window, and return them.

        Args:
            purpose: What the sites are needed for; used in messages.
            ahead_s: Also count sites whose window opens within this many seconds.
            returning: Sites that were online recently; they are waited for up to ``round.rejoin_s``.
            without: Returns the online sites to exclude, with the reasons.
            among: The only sites that count, and whose owners' decisions are waited for; by default all.
            needed: The number of sites to wait for; by default that of a round.

        Raises:
            TooFewSitesError: If there are too few for longer than the limit of the obstacle.
        """
        offline_timeout = self.offline_timeout()
        owner_timeout = self.training_window_timeout()
        last_logged = ""
        rejoin_timeout = self.window(0.0)
        while True:
            self.refresh_windows()
            waited_for_approvals = self.await_approvals(among, discover=among is None)
            if waited_for_approvals:
                offline_timeout = self.window(self._timeouts.offline_s)
            now_s = self.journal.clock.unix_time()
            survey = self._survey(ahead_s, returning, without, among)
            self._record_revocations(survey.ready)
            window_timeout = offline_timeout if self._timeouts.is_shared else owner_timeout
            window_left_s = window_timeout.left_s
            requirement = self._requirement(survey, needed, offline_timeout, owner_timeout, window_left_s)
            if not survey.num_online:  # the centre may be unreachable, so the time to rejoin starts with the first site
                rejoin_timeout = self.window(self.config.rejoin_s)
                self._not_reconnected.clear()
            rejoin_left_s = max(requirement.rejoin_left_s, rejoin_timeout.left_s)
            requirement = dataclasses.replace(requirement, rejoin_left_s=rejoin_left_s)
            absent = self._absent(survey, requirement.needed, without, among)
            if absent:
                requirement = dataclasses.replace(requirement, offline_left_s=self.outages.left_s())
            decision = decide(survey.availability, requirement, now_s)

            needs_approval = isinstance(decision, Wait) and decision.obstacle is Obstacle.APPROVAL
            held_for = survey.pending if needs_approval else ()  # without sites, an earlier hold ends
            self.approvals.hold(held_for, requirement.approval_left_s)
            if isinstance(decision, Proceed):
                return survey.ready
            if isinstance(decision, Fail) and absent and decision.obstacle is Obstacle.SITES:
                raise self.outages.error(purpose, len(survey.ready), requirement.needed, absent)
            if isinstance(decision, Fail):
                raise self._too_few(purpose, decision, survey, requirement.needed, offline_timeout.passed_s)

            awaited = _describe(decision, survey, requirement.needed)
            if absent:
                awaited += f": {pod_room.describe(absent)}"
            if awaited != last_logged and not needs_approval:  # a hold logs itself
                log.info("%s: waiting for %s", purpose, awaited)
                last_logged = awaited
            if decision.obstacle in (Obstacle.APPROVAL, Obstacle.TRAINING_WINDOW):
                if not self._timeouts.is_shared:  # a wait for the owners does not count
                    offline_timeout = self.window(self._timeouts.offline_s)
                left_s = requirement.approval_left_s if needs_approval else window_left_s
                self._pause_for_owners(decision, survey, requirement.needed, left_s, needs_overlap=not ahead_s)
                continue
            if decision.obstacle is Obstacle.SITES and absent:
                self._pause_for_outage(survey, requirement.needed, absent, offline_timeout.passed_s)
                continue
            if decision.obstacle is Obstacle.SITES:
                self.suspend_for_offline_sites(offline_timeout, survey.num_online)
            self._sleep(self.journal.clock.poll_s)

    def _absent(
        self, survey: _Survey, needed: int, without: Exclusions, among: Collection[str] | None
    ) -> dict[str, Reason]:
        """Return the sites in an outage with the reasons, if the run lacks sites and their return would be enough."""
        shortfall = needed - len(survey.ready) - len(survey.opens_s)
        if shortfall <= 0:
            return {}
        absent = self.outages.absent(self.sites.online(), among)
        for site in without(sorted(absent)):
            absent.pop(site, None)
        return absent if len(absent) >= shortfall else {}

    def _pause_for_outage(self, survey: _Survey, needed: int, absent: Mapping[str, Reason], waited_s: float) -> None:
        """Suspend the run until enough of the absent sites are back, or sleep until they are worth checking again."""
        left_s = self.outages.left_s()
        may_reconnect = waited_s < SUSPEND_OFFLINE_AFTER_S and not absent.keys() <= self._online_without_room()
        if left_s and not may_reconnect:
            self.suspend(
                SitesWait(
                    sites=absent,
                    absences=absent,
                    needed=needed - len(survey.ready) - len(survey.opens_s),
                    left_s=left_s,
                    is_counted=False,
                    num_online=survey.num_online,
                )
            )
        # A simulation waits in place for days of simulated time, so its checks become rarer.
        pause_s = min(waited_s / OFFLINE_WAIT_S, left_s)
        self._sleep(max(self.journal.clock.poll_s, pause_s))

    def is_outage(self, sites: Collection[str], *, needed: int = 1) -> bool:
        """Return whether a request has failed because of an outage at ``needed`` of these sites, within its limit."""
        return self.outages.explains(sites, self.sites.online(), max(1, needed))

    def await_outage(self, purpose: str, sites: Collection[str], *, needed: int = 1) -> bool:
        """Wait until ``needed`` of these sites are back. Return false if fewer had an outage, or after the limit."""
        if not (sites and self.is_outage(sites, needed=needed)):
            return False
        absent = self.outages.absent(self.sites.online(), sites)
        awaited = self.outages.interrupted.intersection(sites).union(absent)
        try:
            self.await_sites(purpose, among=awaited, needed=max(1, needed))
        except TooFewSitesError:
            return False
        return True

    def _requirement(
        self, survey: _Survey, needed: int | None, offline_timeout: Window, owner_timeout: Window, window_left_s: float
    ) -> Requirement:
        """Return how many sites ``await_sites`` needs, and how much longer it may wait for each obstacle."""
        # By default, a window with a known start is awaited even after approvals have used up the 8 days.
        has_window_limit = self._timeouts.is_shared or self.config.owner_wait_s is not None
        return Requirement(
            needed=needed or cohort.min_sites_online(self.config, len(survey.ready), minimum=self.minimum),
            approval_left_s=0.0 if self._is_starting else owner_timeout.left_s,  # see await_approvals
            window_left_s=window_left_s if has_window_limit else math.inf,
            offline_left_s=offline_timeout.left_s,
            rejoin_left_s=self.config.rejoin_s - offline_timeout.passed_s,
        )

    def _survey(
        self, ahead_s: float, returning: Collection[str], without: Exclusions, among: Collection[str] | None
    ) -> _Survey:
        """Send the probes that are due, and sort the online sites by their state."""
        online = self.online()
        num_online = len(online)
        if among is not None:
            online = sorted(set(among).intersection(online))
        self.approvals.probe(online, also=self._online_without_room())
        excluded = without(online)
        closed = self.closed(ahead_s)
        ready = online
        opens_s = {}
        if excluded or closed:  # otherwise the sites, which may be millions, are not listed
            candidates = [site for site in online if site not in excluded]
            ready = [site for site in candidates if site not in closed]
            opens_s = {site: closed[site] for site in candidates if closed.get(site, math.inf) < math.inf}
        return _Survey(
            num_online=num_online,
            ready=ready,
            excluded=excluded,
            opens_s=opens_s,
            pending=[site for site in self.approvals.pending(online) if site not in excluded],
            returning=self._returning(returning, online),
        )

    def _returning(self, sites: Collection[str], online: Collection[str]) -> list[str]:
        """Return those of ``sites`` that are offline, unless the scheduler has already waited for them."""
        self._not_reconnected = {site for site in self._not_reconnected if site not in online}
        not_expected = self._not_reconnected | self.outages.lacking_room.keys()
        return [site for site in sites if site not in online and site not in not_expected]

    def _pause_for_owners(
        self, wait: Wait, survey: _Survey, needed: int, left_s: float, *, needs_overlap: bool
    ) -> None:
        """Suspend the run, or sleep until an approval or a training window is worth checking again."""
        clock = self.journal.clock
        sites = survey.candidates() if self.suspender.is_enabled else []  # a simulation may have millions
        if wait.obstacle is Obstacle.APPROVAL:
            self.suspend(ApprovalWait(sites=sites, needed=needed, left_s=left_s, num_online=survey.num_online))
            self._sleep(min(WINDOW_POLL_S, left_s, self.approvals.next_probe_s()))
            return
        if not needs_overlap:
            sites = [*survey.opens_s, *survey.pending]
            needed -= len(survey.ready)
        limit_s = left_s or None  # a window with a known start is awaited even after the limit; see _requirement
        self.suspend(
            WindowWait(sites=sites, needed=needed, until_s=wait.until_s, left_s=limit_s, num_online=survey.num_online)
        )
        pause_s = min(WINDOW_POLL_S, wait.until_s - clock.unix_time(), left_s or math.inf)
        self._sleep(max(clock.poll_s, pause_s))

    def _too_few(self, purpose: str, failure: Fail, survey: _Survey, needed: int, waited_s: float) -> TooFewSitesError:
        """Return the error of a wait that has timed out."""
        ready = len(survey.ready)
        reasons = "".join(f"; without {site}: {reason}" for site, reason in sorted(survey.excluded.items())[:1])
        reasons += self.explain_minimum(ready)
        for site, absence in sorted(self.journal.state.training.absent.items()):
            if absence.code == "refused" and site not in survey.excluded:
                reasons += f"; {site}: {absence.reason}"
                break
        if failure.obstacle is Obstacle.APPROVAL:
            reasons += f"; no approval by {', '.join(survey.pending)}"
            message = f"{purpose}: {ready} of {needed} needed sites are available{reasons}"
            hint = "ask the owners to decide (fl site study list), then fl run resume"
            return TooFewSitesError(message, cause=Cause.UNAVAILABLE, hint=hint)
        absent = self.journal.state.training.absent
        if full := sorted(site for site in absent.keys() - set(survey.ready) if absent[site].code == Cause.DISK_FULL):
            reasons += f"; no disk space at {', '.join(full[:3])}"
        if survey.opens_s:
            sites_are = counted(len(survey.opens_s), "site is", "sites are")
            reasons += f"; {sites_are} outside the training window until {format_utc(min(survey.opens_s.values()))}"
        if failure.obstacle is Obstacle.TRAINING_WINDOW:
            timeout_s = self._timeouts.owner_s
            hint = "wait for the training windows, then fl run resume; or raise round.owner_wait_s for the next run"
        elif ready + len(survey.excluded) >= needed:
            timeout_s = self._timeouts.offline_s
            hint = "the sites are online but excluded; fix that cause with their owners, then fl run resume"
        else:
            timeout_s = self._timeouts.offline_s
            hint = "bring sites online, then fl run resume; or raise round.wait_s for the next run"
        message = f"{purpose}: {counted(ready, 'site')} online, {needed} needed, after {max(waited_s, timeout_s):.0f} s"
        return TooFewSitesError(message + reasons, cause=Cause.UNAVAILABLE, hint=hint)

    def await_return(self, sites: Collection[str], *, reads_replies: bool = False) -> None:
        """Wait up to ``round.rejoin_s`` for those of these sites that are offline."""
        clock = self.journal.clock
        pause = self._sleep if reads_replies else clock.sleep
        timeout = self.window(self.config.rejoin_s)
        while timeout.left_s:
            availability = Availability(returning=len(self._returning(sites, set(self.online()))))
            if isinstance(decide(availability, Requirement(rejoin_left_s=timeout.left_s), clock.unix_time()), Proceed):
                return
            pause(clock.poll_s)

    def await_reconnection(self, purpose: str, sites: Collection[str]) -> None:
        """Before a resumed run continues a step, wait until a site can reach the centre, and then for these sites."""
        if self.online():
            self.await_return(sites)
        else:
            self.await_sites(purpose, returning=sites, needed=1)
        self._not_reconnected.update(set(sites).difference(self.online()))

    def suspend(self, wait: SuspendableWait) -> None:
        """Call ``Suspender.suspend``, unless the reply to a probe may still end the wait."""
        if not (self.suspender.is_enabled and self.approvals.is_settled):
            return
        if isinstance(wait, WindowWait) and self._keeps_replies:
            return
        if isinstance(wait, WindowWait) and isinstance(self.sites, ReportsTrainingWindows):
            # Sites that were not asked may open later.
            now_s = self.journal.clock.unix_time()
            opens_s = first_overlap_s(self.sites.hours(), wait.sites, wait.needed, least_s=0.0, now_s=now_s)
            wait = dataclasses.replace(wait, until_s=max(wait.until_s, opens_s or 0.0))
        if wait.num_online is not None:  # the scheduler counts all connected sites
            wait = dataclasses.replace(wait, num_online=wait.num_online + len(self._online_but_uncounted()))
        start_left_s = self._start_timeout.left_s if self._start_timeout else None
        self.suspender.suspend(wait, start_left_s=start_left_s)

    def offline_timeout(self) -> Window:
        """Return the maximum wait for offline sites, starting now, less the time for which the run was suspended."""
        if self._timeouts.is_shared:
            return self.training_window_timeout()
        until_s, self._offline_until_s = self._offline_until_s, 0.0
        return self.window(self.suspender.remaining_s(until_s, self._timeouts.offline_s))

    def suspend_for_offline_sites(self, timeout: Window, online: int) -> None:
        """Suspend the run until a further site is online, if sites have had the time to reconnect."""
        if timeout.passed_s >= SUSPEND_OFFLINE_AFTER_S and (left_s := timeout.left_s):
            self.suspend(SitesWait(sites=(), left_s=left_s, is_counted=self._timeouts.is_shared, num_online=online))

    @property
    def _is_starting(self) -> bool:
        """Whether the first round has neither a result nor an open attempt, which is always so for a query.

        That includes the time after an abandoned attempt, because sites hold a cohort only once they know it.
        A run also starts again for an owner who sees it for the first time.
        """
        first = self.journal.state.rounds.get(1)
        return not (first and first.opened) or first.abandoned or bool(self.approvals.asked_midway())

    def await_approvals(
        self, among: Collection[str] | None = None, *, discover: bool = False, may_suspend: bool = True
    ) -> bool:
        """Before the first round, wait for the decisions of all pending sites, up to ``round.owner_wait_s``.

        A pending site that stays offline for ``OFFLINE_WAIT_S`` is not waited for.

        Args:
            among: The sites to wait for; by default all.
            discover: Whether to first probe the sites that have approvals enabled, so that all owners see the study.
            may_suspend: False if the caller has replies that the journal lacks, and that may cost a site's budget.

        Returns:
            Whether the run waited for a decision, and did not time out.
        """
        if not self._is_starting:
            return False
        if not self.approvals.pending(among) and not (discover and isinstance(self.sites, ReportsApprovals)):
            return False
        clock = self.journal.clock
        has_waited = False
        seen_s: dict[str, float] = {}
        while self._start_timeout is None or self._start_timeout.left_s:
            online = self.online()
            closed = self.closed()
            now_s = clock.monotonic()
            is_discovering = discover and self.approvals.discover([site for site in online if site not in closed])
            seen_s |= dict.fromkeys(self.approvals.pending(online), now_s)
            awaited = [
                site for site in self.approvals.pending(among) if now_s - seen_s.get(site, -math.inf) < OFFLINE_WAIT_S
            ]
            timeout = self._start_timeout or self._timeout(self.journal.state.start_timeout_s)
            left_s = timeout.left_s
            requirement = Requirement(needed=len(awaited), approval_left_s=left_s)
            decision = decide(Availability(pending=len(awaited)), requirement, clock.unix_time())
            if isinstance(decision, Proceed):
                if not is_discovering:
                    break
                self._sleep(clock.poll_s)
                continue
            self._start_timeout = timeout
            if isinstance(decision, Fail):
                break
            has_waited = True
            self.approvals.hold(awaited, left_s)
            self.approvals.probe(online)
            if may_suspend:
                # The owner of a site that connects later must see the study before the others have decided.
                can_discover = discover and isinstance(self.sites, ReportsApprovals)
                num_online = len(online) if can_discover else None
                self.suspend(ApprovalWait(sites=awaited, needed=len(awaited), left_s=left_s, num_online=num_online))
            self._sleep(min(clock.poll_s if is_discovering else WINDOW_POLL_S, left_s, self.approvals.next_probe_s()))
        self.approvals.hold(())
        return has_waited and bool(self._start_timeout and self._start_timeout.left_s)

    def await_window_overlap(
        self, number: int, least_s: float, without: Callable[[Sequence[str]], Mapping[str, str]]
    ) -> None:
        """Wait until enough online sites have training windows that overlap for ``least_s``, if windows are known.

        Sites whose window ends too soon are journaled as waiting, which excludes them from the round.

        Raises:
            TooFewSitesError: If there is no such overlap in the next days, or within ``round.owner_wait_s``.
        """
        clock = self.journal.clock
        timeout = self.training_window_timeout()
        logged_s = 0.0
        while isinstance(self.sites, ReportsTrainingWindows) and (windows := self.sites.hours()):
            online = self.online()
            now_s = clock.unix_time()
            excluded = without(online)
            hours = {site: windows.get(site) for site in online if site not in excluded}
            needed = cohort.min_sites_online(self.config, 0, minimum=self.minimum)
            if len(hours) < needed:
                return  # await_sites waits for offline sites
            requirement = Requirement(needed=needed, overlap_s=least_s, window_left_s=timeout.left_s, fails_early=True)
            decision = decide(Availability(hours=hours), requirement, now_s)
            if isinstance(decision, Fail):
                when = "in the next days" if decision.opens_s is None else f"before {format_utc(decision.opens_s)}"
                message = f"round {number}: no {needed} sites share a training window of {least_s / 60:.0f} min {when}"
                setting = "a shorter round.deadline_s" if decision.opens_s is None else "a longer round.owner_wait_s"
                hint = f"ask the owners for overlapping windows, or set {setting} for the next run"
                raise TooFewSitesError(message, cause=Cause.UNAVAILABLE, hint=hint)
            self._defer_short_windows(number, hours, least_s, now_s)
            if isinstance(decision, Proceed):
                return
            opens_s = decision.until_s
            if opens_s != logged_s:
                log.info(
                    "round %d: waiting for the sites' training windows to overlap, until %s",
                    number,
                    format_utc(opens_s),
                )
                logged_s = opens_s
            self.suspend(
                WindowWait(
                    sites=hours,
                    needed=needed,
                    until_s=opens_s,
                    overlap_s=least_s,
                    left_s=timeout.left_s or None,
                    num_online=len(online),
                )
            )
            clock.sleep(min(WINDOW_POLL_S, opens_s - now_s))

    def _defer_short_windows(
        self, number: int, hours: Mapping[str, Spans | None], least_s: float, now_s: float
    ) -> None:
        """Journal the sites whose training window does not cover the next ``least_s`` seconds as waiting."""
        closed = self.closed()
        reason = f"its training window does not cover the {least_s / 60:.0f} min of a round"
        for site, spans in hours.items():
            until_s = next_s(spans, least_s=least_s, now_s=now_s)
            if until_s > now_s and site not in closed:
                self.journal.append(
                    events.SiteWaits(
                        round=number,
                        attempt=len(self.journal.state.round(number).opened) + 1,
                        phase="secagg",
                        site=site,
                        reason=reason,
                        cause=Cause.TRAINING_WINDOW,
                        until_s=round(min(until_s, now_s + TRAINING_WINDOW_WAIT_S), 3),
                    )
                )

    def closed(self, ahead_s: float = 0.0) -> dict[str, float]:
        """Return the sites that reported being outside their training window, with the time at which it opens.

        For a site that awaits its owner's approval, the time is infinite.

        Args:
            ahead_s: Omit sites whose window opens within this many seconds.
        """
        waits = self.journal.state.waits
        now_s = self.journal.clock.unix_time() + ahead_s
        opens_s = {site: math.inf if is_pending(wait.cause) else wait.until_s for site, wait in waits.items()}
        return {site: until_s for site, until_s in opens_s.items() if until_s > now_s}

    def refresh_windows(self) -> None:
        """Stop waiting for sites whose training window was changed since their refusal, and is open now."""
        clock = self.journal.clock
        unavailable = {site: until_s for site, until_s in self.closed().items() if until_s < math.inf}
        if (
            not unavailable
            or clock.monotonic() - self._checked_s < WINDOW_POLL_S
            or not isinstance(self.sites, ReportsWindowChanges)
        ):
            return
        self._checked_s, now_s = clock.monotonic(), clock.unix_time()
        open_sites = self.sites.allowing(unavailable, now_s)
        # A site that refuses despite an open window, as with a wrong clock, is retried only once.
        unchanged_counts = {site: checks for site, checks in self._open_checks.items() if site not in unavailable}
        self._open_checks = Counter(unchanged_counts | {site: self._open_checks[site] + 1 for site in open_sites})
        for site in sorted(site for site in open_sites if self._open_checks[site] == CONFIRMATIONS):
            log.info("%s is available again: its training window has changed", site)
            wait = self.journal.state.waits[site]
            self.journal.append(dataclasses.replace(wait, reason=WINDOW_CHANGED, until_s=round(now_s, 3)))

    def training_window_timeout(self) -> Window:
        """Return the maximum wait for training windows, starting now, or continuing that of a suspension."""
        last = self.journal.state.last_suspension
        return self._timeout(last.timeout_s if last else 0.0)

    def _timeout(self, deadline_s: float) -> Window:
        return self.window(self.suspender.remaining_s(deadline_s, self._timeouts.owner_s))

    def await_hours(self, purpose: str, sites: Collection[str], patience: Window, *, needed: int = 1) -> bool:
        """Wait until the training windows of ``needed`` of these sites open, or the owner of a pending one decides.

        Sites that lack room in their clusters are waited for too, within the limit of an outage.

        Returns:
            False if none of them is in such a state, or if none becomes available before ``patience`` ends.
        """
        clock = self.journal.clock
        if self.await_outage(purpose, self.outages.lacking_room.keys() & sites, needed=needed):
            return True
        if self.approvals.pending(sites):
            return self._await_any_decision(sites, patience)
        waiting = self.closed().keys() & sites
        decision = self._decide_on_closed(
            waiting, Requirement(needed=needed, window_left_s=patience.left_s, fails_early=True)
        )
        if isinstance(decision, Wait):
            log.info("%s: waiting for the sites' training windows, until %s", purpose, format_utc(decision.until_s))
        while isinstance(decision, Wait):
            self.suspend(
                WindowWait(sites=waiting, needed=needed, until_s=decision.until_s, left_s=patience.left_s or None)
            )
            clock.sleep(min(WINDOW_POLL_S, max(0.0, decision.until_s - clock.unix_time())))
            self.refresh_windows()
            decision = self._decide_on_closed(waiting, Requirement(needed=needed, window_left_s=math.inf))
        return isinstance(decision, Proceed)

    def _await_any_decision(self, sites: Collection[str], patience: Window) -> bool:
        if self._is_starting and self._start_timeout and not self._start_timeout.left_s:
            return False
        waiting = self.closed().keys() & sites
        while pending := self.approvals.pending(waiting):
            left_s = patience.left_s
            if not isinstance(self._decide_on_closed(waiting, Requirement(needed=1, approval_left_s=left_s)), Wait):
                break
            self.approvals.hold(pending, left_s)
            self.approvals.probe(self.online())
            self.suspend(ApprovalWait(sites=waiting, left_s=left_s))
            self._sleep(min(WINDOW_POLL_S, left_s, self.approvals.next_probe_s()))
        self.approvals.hold(())
        return bool(patience.left_s)

    def _decide_on_closed(self, sites: Collection[str], requirement: Requirement) -> Decision:
        """Decide on sites that have postponed a request, whether they are online or not."""
        now_s = self.journal.clock.unix_time()
        closed = {site: opens_s for site, opens_s in self.closed().items() if site in sites}
        hours = opening_at(closed)
        availability = Availability(ready=len(sites) - len(closed), hours=hours, pending=len(closed) - len(hours))
        return decide(availability, requirement, now_s)

    def await_space(self, sites: Iterable[str], patience: Window, *, needed: int = 1) -> bool:
        """Pause before a failed request is repeated, if at least ``needed`` of these sites could not write.

        Returns:
            False if fewer are in that state, or if ``patience``, which the first pause restarts, has ended.
        """
        full = sorted(self._lacking_space.intersection(sites))
        if len(full) < max(1, needed):
            return False
        patience.start_once()
        requirement = Requirement(needed=len(full), offline_left_s=patience.left_s)
        if isinstance(decide(Availability(), requirement, self.journal.clock.unix_time()), Fail):
            return False
        log.info("waiting for disk space at %s", ", ".join(full))
        self.journal.clock.sleep(min(patience.left_s, _MAX_SPACE_RETRY_S, max(MIN_RETRY_S, patience.passed_s)))
        self._lacking_space.difference_update(full)
        return True


def _describe(wait: Wait, survey: _Survey, needed: int) -> str:
    if survey.returning:
        return ", ".join(survey.returning)
    if wait.obstacle is Obstacle.TRAINING_WINDOW:
        return f"the sites' training windows, until {format_utc(wait.until_s)}"
    return counted(needed - len(survey.ready), "more site")
