"""The server's request and reply loop: waits for enough sites, reads replies until a deadline, journals failures.

The round engine and the workflows reach the sites through one ``Exchange``. It also tracks the sites' training windows
(the hours that their owners allow), so that a site outside its window is waited for and does not count as failed.

The same holds for a site whose owner has not yet approved the run. Before its first round or query, a run waits for
the decisions of all such sites, so that its result does not depend on which owner was quickest. Later it waits for
them only if it has too few sites.

Under the scheduler, each of these waits suspends the run instead; see ``suspension``.

A site with a full disk is waited for like an offline site. The gateway takes its node offline as soon as the site
reports that; ``await_space`` covers the time until then, and the sites that report nothing.
"""

from __future__ import annotations

import dataclasses
import logging
import math
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

from fl.aggregation import cohort, data_checks
from fl.aggregation._reconnection import Reconnects, await_reconnection
from fl.aggregation.approvals import PROBE, Approvals, ReportsApprovals
from fl.aggregation.suspension import Suspender
from fl.data.holdout import parse_split
from fl.errors import ConfigError, RunError, StorageError, TooFewSitesError
from fl.journal import _live, events
from fl.journal.event_log import Clock, Journal
from fl.journal.spool import UnusableError
from fl.protocol.approval import is_pending
from fl.protocol.hours import WINDOW_CHANGED, first_overlap_s, next_s
from fl.protocol.operations import CountClasses, FetchBase, Initialise, Ping, RunQuery, computes, operation_of
from fl.protocol.port import (
    _SPLIT_CATEGORIES,
    _VERBATIM_TEXTS,
    HASH_SPLIT,
    HOLDOUT,
    Amendable,
    Failure,
    Reply,
    ReportsTrainingWindows,
    ReportsWindowChanges,
    Request,
    Sites,
    SplitAware,
)
from fl.runfile import RoundConfig
from fl.system import disk
from fl.system._formatting import format_utc
from fl.system.text import counted
from fl.tasks import _adapters
from fl.tasks.fingerprints import CONTENT, OLDER_RELEASE, STABLE, UNCHECKED

T = TypeVar("T")

log = logging.getLogger(__name__)

OFFLINE_WAIT_S, TRAINING_WINDOW_WAIT_S = 300.0, 8 * 86_400.0
"""How long to wait for offline sites, and for training windows or approvals, unless ``round.wait_s`` overrides both."""
MIN_RETRY_S = 10.0
"""Minimum wait before retrying a site that postponed a request, regardless of the time that it reported."""
SUSPEND_OFFLINE_AFTER_S = 60.0
"""How long a run keeps its slot while too few sites are online, because after a restart they reconnect in that time."""
WINDOW_POLL_S = 30.0
"""How often a run that waits for training windows checks for online sites and changed windows."""
CONFIRMATIONS = 3
"""Consecutive checks that must show an open training window to override the site's own reply. A gateway that has just
started knows no windows, and sites report theirs within a minute."""

MAX_WARNINGS = 100
"""How many warnings, and how many fingerprints, the journal keeps for one site."""

_DISK_FULL = "disk_full"
"""The failure code of a site that could not write."""
_NO_SPACE = re.compile(
    r"be written to the site's disk|files to the site's disk|the site cannot write the reply"
    r"|a disk is full or is not writable|the round needs .* of disk, and"
)
"""How the sites of all releases report that. Flower's error codes cannot express it."""
_MAX_SPACE_RETRY_S = 60.0


class Window:
    """A timeout on the monotonic clock, during which replies are accepted."""

    def __init__(self, clock: Clock, length_s: float) -> None:
        self._clock, self._opened = clock, clock.monotonic()
        self._closes = self._opened + length_s
        self.shortened = self._has_started = False

    @property
    def passed_s(self) -> float:
        """Seconds since it was opened."""
        return round(self._clock.monotonic() - self._opened, 3)

    @property
    def left_s(self) -> float:
        """Seconds until it closes, never below 0."""
        return max(0.0, self._closes - self._clock.monotonic())

    def start_once(self) -> None:
        """Open the window again from now, with its full length, unless this method has been called before."""
        if not self._has_started:
            late_s, self._has_started = self._clock.monotonic() - self._opened, True
            self._opened, self._closes = self._opened + late_s, self._closes + late_s

    def end_after(self, seconds: float) -> None:
        """Close the window ``seconds`` from now if that is sooner. It is shortened at most once."""
        if not self.shortened and seconds < self.left_s:
            self._closes = self._clock.monotonic() + seconds
            self.shortened = True

    def _observe(self, waiting: Collection[str]) -> None:
        """Called with the sites that have not replied, before the time left is read."""

    def _on_reply(self, reply: Reply) -> None:
        """Called with each awaited reply."""


class Exchange:
    """Waits for sites and their replies, and journals failed and late replies.

    Args:
        journal: The run's journal.
        sites: The transport to the sites.
        config: The ``[round]`` table.
        minimum: The minimum number of updates that the strategy needs.
    """

    def __init__(self, journal: Journal, sites: Sites, config: RoundConfig, *, minimum: int) -> None:
        self.journal, self.sites, self.config, self.minimum = journal, sites, config, minimum
        self._only = frozenset(config.sites)
        self._strategy_name = ""
        self._strategy_minimum = minimum  # secure aggregation may raise ``minimum``
        self.on_late_reply: Callable[[Reply], bool] = lambda reply: False
        """Called for each late reply; returns whether it counts as the site's update for the open round."""
        self.screen: Callable[[Reply], Reply] = lambda reply: reply
        """Called for each reply before it is used; it may add warnings, or turn the reply into a failure."""
        self._is_retry_futile: Callable[[], bool] = lambda: False
        """Whether another attempt would fail like the last one, which only a simulation can determine."""
        self._checked_s, self._open_checks = -math.inf, Counter[str]()
        self.agreed: Mapping[str, Any] = {}
        """Overrides of the run file's ``[task]`` that all sites apply; see ``fl.workflows.standardisation``."""
        self.split = data_checks.HASH
        """The train/evaluation split method."""
        self.needs_holdout = False
        """Whether the split has a ``[holdout]``, which older sites would ignore."""
        self._reads_texts = False
        """Whether the task is ``text``, whose data older sites read differently."""
        self.task_methods: tuple[str, ...] = ()
        """The methods that the task opts in to, which older sites cannot load; see ``fl.tasks._opt_in``."""
        self.is_fitting = False
        """Whether the run fits an analysis, whose sums are its training."""
        self._lineage: data_checks.Lineage | None = None
        self.approvals = Approvals(journal, sites)
        self._start_timeout: Window | None = None
        """Limits the total wait for approvals before the first round."""
        self._lacking_space: set[str] = set()
        """The sites whose latest reply was a failure to write."""
        self._late_failures: dict[str, bool] = {}
        """Whether each site's latest late reply was a failure, which the journal does not record."""
        self._not_reconnected: set[str] = set()
        """The sites that the resumed run has waited for in vain, so that its next round does not wait again."""
        self._suspender, last = Suspender(journal), journal.state.last_suspension
        self._offline_until_s = last.resume_by_s if last and last.cause == "sites" else 0.0

    def use_split(self, method: str, lineage: data_checks.Lineage | None) -> None:
        """Set the sites' split method, and the lineage of the model that their data is compared with."""
        self.split, self._lineage = method, lineage
        name, holdout = parse_split(method)
        self.needs_holdout = not holdout.is_default
        if name == data_checks.PRIVATE_HASH and (holdout.column or holdout.entry):
            raise RunError(
                f"the model's test set is marked in the data ({method}), which [privacy] does not support",
                hint="set holdout.fraction; the evaluation set may then contain training examples",
            )
        if isinstance(self.sites, SplitAware):
            self.sites.use_split("position" if method == data_checks.POSITION else holdout.as_split())
        elif self.needs_holdout:
            raise RunError(f"{type(self.sites).__name__} cannot send [holdout] to sites", hint="give it a use_split")
        elif method == data_checks.POSITION:
            self.warn(f"{type(self.sites).__name__} cannot send the split method to sites; give it a method use_split")

    def warn(self, warning: str) -> None:
        """Record a warning about the run, once."""
        if warning not in self.journal.state.warnings:
            log.warning("%s", warning, extra={"is_run_warning": True})
            self.journal.append(events.DataChecked(warnings=(warning,)))

    def _check_data(self, reply: Reply) -> None:
        """Record a reply's warnings and fingerprint, if they are new."""
        state, site, warnings = self.journal.state, reply.site, list(reply.warnings)
        fingerprint = reply.fingerprint if HASH_SPLIT in reply.capabilities else OLDER_RELEASE
        if reply.failure or not (computes(reply.request) and operation_of(reply.request).uses_split):
            fingerprint = ""
        earlier_fingerprints, known_warnings = state.fingerprints.get(site, []), state.data_warnings.get(site, [])
        if fingerprint:
            warnings.append(
                data_checks.split_warning(site, fingerprint, self.split, self._lineage, earlier_fingerprints)
            )
            if self._reads_texts and _VERBATIM_TEXTS not in reply.capabilities:
                warnings.append(_adapters.OLDER_SITE)
            has_own_split = self.agreed.get("split_categories") not in (None, [self.agreed.get("categories")])
            if has_own_split and fingerprint.startswith(CONTENT) and _SPLIT_CATEGORIES not in reply.capabilities:
                warnings.append(
                    "the site runs a release before 0.3.0, which ignores task.split_categories, "
                    f"{data_checks.OVERLAP}; upgrade it, and train a new model"
                )
        is_training = state.initialised is not None or self.is_fitting
        if (
            not is_training
            or fingerprint in (STABLE, UNCHECKED, *earlier_fingerprints)
            or len(earlier_fingerprints) >= MAX_WARNINGS
        ):
            fingerprint = ""
        new = tuple(dict.fromkeys(warning for warning in warnings if warning and warning not in known_warnings))[
            : MAX_WARNINGS - len(known_warnings)
        ]
        if new or fingerprint:
            self.journal.append(events.DataChecked(site=site, warnings=new, fingerprint=fingerprint))

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """Override keys of ``[task]`` at the sites; see ``Amendable``.

        Raises:
            ConfigError: If the transport does not support that.
        """
        if agreed == self.agreed:
            return
        if not isinstance(self.sites, Amendable):
            raise ConfigError(
                f"{type(self.sites).__name__} cannot send the model's feature standardisation to sites",
                hint="implement the method amend of fl.protocol.port.Amendable",
            )
        self.sites.amend(agreed)
        self.agreed = agreed

    def window(self, length_s: float) -> Window:
        """Return a window that opens now."""
        return Window(self.journal.clock, length_s)

    def online(self) -> Sequence[str]:
        """Return the online sites, sorted, and restricted to ``round.sites`` if that is set."""
        online = self.sites.online()
        return [site for site in online if site in self._only] if self._only else online

    def _await_reconnection(self, *, has_crashed: bool) -> None:
        """In a resumed run, wait up to ``round.rejoin_s`` for the sites that were online before the interruption."""
        if isinstance(sites := self.sites, Reconnects):

            def connected() -> Collection[str]:
                return self._only.intersection(sites._connected()) if self._only else sites._connected()

            timeout_s = self.config.rejoin_s
            self._not_reconnected = await_reconnection(self.journal, connected, timeout_s, has_crashed=has_crashed)

    def _explain_minimum(self, available: int) -> str:
        """Return a clause for an error that names the strategy, if it needs more sites than are available."""
        if not self._strategy_name or self._strategy_minimum <= max(1, available):
            return ""
        return f"; strategy {self._strategy_name} with these options needs {self._strategy_minimum} valid updates"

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
            TooFewSitesError: If there are too few for longer than ``round.wait_s``.
        """
        clock, logged = self.journal.clock, ""
        window, approval_timeout = self.offline_timeout(), self.training_window_timeout()
        while True:
            self.refresh_windows()
            if self.await_approvals(among, discover=among is None):
                window = self.window(self.config.wait_s)
            connected = self.online()
            num_connected = len(connected)
            if among is not None:
                connected = sorted(set(among).intersection(connected))
            self.approvals.probe(connected)
            excluded, unavailable = without(connected), self.closed(ahead_s)
            online = connected
            if excluded or unavailable:
                online = [site for site in connected if site not in excluded and site not in unavailable]
            required = needed or cohort.min_sites_online(self.config, len(online), minimum=self.minimum)
            shortfall = required - len(online)
            self._not_reconnected.difference_update(connected)
            expected = [site for site in returning if site not in connected and site not in self._not_reconnected]
            pending = [site for site in self.approvals.pending(connected) if site not in excluded]
            hold_s = approval_timeout.left_s if shortfall > 0 and not self._is_starting else 0.0
            self.approvals.hold(pending if hold_s else (), hold_s)
            if shortfall <= 0 and (not expected or window.passed_s >= self.config.rejoin_s):
                return online
            candidates = (site for site in connected if site not in excluded)
            cohort_of = {"needed": required, "online": num_connected}
            if pending and hold_s:
                if self.config.wait_s == OFFLINE_WAIT_S:
                    window = self.window(OFFLINE_WAIT_S)  # a wait for approvals does not count
                self.suspend("approval", candidates, left_s=hold_s, **cohort_of)
                self._sleep(min(WINDOW_POLL_S, hold_s, self.approvals.next_probe_s()))
                continue
            opens_at = sorted(
                unavailable[site]
                for site in connected
                if unavailable.get(site, math.inf) < math.inf and site not in excluded
            )
            # From this time on there are enough sites, unless one goes offline.
            enough_sites_at_s = opens_at[shortfall - 1] if 0 < shortfall <= len(opens_at) else None
            if enough_sites_at_s and self.config.wait_s == OFFLINE_WAIT_S:
                window = self.window(OFFLINE_WAIT_S)  # a wait for training windows does not count
            if shortfall > 0 and not window.left_s:
                reasons = "".join(f"; without {site}: {reason}" for site, reason in sorted(excluded.items())[:1])
                reasons += self._explain_minimum(len(online))
                if pending:
                    raise TooFewSitesError(
                        f"{purpose}: {len(online)} of {required} needed sites are available{reasons}; "
                        f"no approval by {', '.join(pending)}",
                        hint="ask the owners to decide (fl site study list), then fl run resume",
                    )
                absent = self.journal.state.training.absent
                if full := sorted(site for site in absent.keys() - set(online) if absent[site].code == _DISK_FULL):
                    reasons += f"; no disk space at {', '.join(full[:3])}"
                if opens_at:
                    until, sites_are = format_utc(opens_at[0]), counted(len(opens_at), "site is", "sites are")
                    reasons += f"; {sites_are} outside the training window until {until}"
                raise TooFewSitesError(
                    f"{purpose}: {counted(len(online), 'site')} online, {required} needed, "
                    f"after {max(window.passed_s, self.config.wait_s):.0f} s{reasons}",
                    hint=f"{'wait for the training windows' if opens_at else 'bring sites online'}, "
                    "then fl run resume; or raise round.wait_s for the next run",
                )
            awaited = (
                f"the sites' training windows, until {format_utc(enough_sites_at_s)}"
                if enough_sites_at_s
                else counted(shortfall, "more site")
            )
            message = f"{purpose}: waiting for {', '.join(expected) or awaited}"
            if message != logged:
                log.info(message)
                logged = message
            if enough_sites_at_s:
                left_s = approval_timeout.left_s if self.config.wait_s == OFFLINE_WAIT_S else window.left_s
                if ahead_s:  # the sites need not be available at the same time
                    candidates, cohort_of["needed"] = (site for site in candidates if site in unavailable), shortfall
                self.suspend("training_window", candidates, until_s=enough_sites_at_s, left_s=left_s, **cohort_of)
            elif shortfall > 0:
                self.suspend_for_offline_sites(window, num_connected)
            pause_s = (
                min(WINDOW_POLL_S, enough_sites_at_s - clock.unix_time(), window.left_s) if enough_sites_at_s else 0.0
            )
            self._sleep(max(clock.poll_s, pause_s))

    def suspend(self, cause: str, sites: Iterable[str], *, until_s: float = 0.0, **options: Any) -> None:
        """Call ``Suspender.suspend``, unless the reply to a probe may still end the wait."""
        if not (self._suspender.is_enabled and self.approvals.is_settled):
            return
        sites, start_left_s = list(sites), self._start_timeout.left_s if self._start_timeout else None
        if until_s and isinstance(self.sites, ReportsTrainingWindows):  # sites that were not asked may open later
            needed, now_s = options.get("needed", 1), self.journal.clock.unix_time()
            until_s = max(until_s, first_overlap_s(self.sites.hours(), sites, needed, least_s=0.0, now_s=now_s) or 0.0)
        self._suspender.suspend(cause, sites, until_s=until_s, start_left_s=start_left_s, **options)

    def offline_timeout(self) -> Window:
        """Return the maximum wait for offline sites, starting now, less the time for which the run was suspended."""
        if self.config.wait_s != OFFLINE_WAIT_S:
            return self.training_window_timeout()
        until_s, self._offline_until_s = self._offline_until_s, 0.0
        return self.window(self._suspender.remaining_s(until_s, OFFLINE_WAIT_S))

    def suspend_for_offline_sites(self, timeout: Window, online: int) -> None:
        """Suspend the run until a further site is online, if sites have had the time to reconnect."""
        if timeout.passed_s >= SUSPEND_OFFLINE_AFTER_S and (left_s := timeout.left_s):
            self.suspend("sites", (), left_s=left_s, is_counted=self.config.wait_s != OFFLINE_WAIT_S, online=online)

    @property
    def _is_starting(self) -> bool:
        """Whether no round has been opened yet, which is always so for a query."""
        first = self.journal.state.rounds.get(1)
        return not (first and first.opened)

    def await_approvals(
        self, among: Collection[str] | None = None, *, discover: bool = False, may_suspend: bool = True
    ) -> bool:
        """Before the first round, wait until the owners of all pending sites have decided, up to ``round.wait_s``.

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
        clock, has_waited, seen_s = self.journal.clock, False, dict[str, float]()
        if not self.approvals.pending(among) and not (discover and isinstance(self.sites, ReportsApprovals)):
            return False
        while self._start_timeout is None or self._start_timeout.left_s:
            online, closed, now_s = self.online(), self.closed(), clock.monotonic()
            is_discovering = discover and self.approvals.discover([site for site in online if site not in closed])
            seen_s |= dict.fromkeys(self.approvals.pending(online), now_s)
            awaited = [
                site for site in self.approvals.pending(among) if now_s - seen_s.get(site, -math.inf) < OFFLINE_WAIT_S
            ]
            if not (awaited or is_discovering):
                break
            pause_s = clock.poll_s if is_discovering else WINDOW_POLL_S
            if awaited:
                has_waited = True
                self._start_timeout = self._start_timeout or self._timeout(self.journal.state.start_timeout_s)
                self.approvals.hold(awaited, self._start_timeout.left_s)
                self.approvals.probe(online)
                if may_suspend and (left_s := self._start_timeout.left_s):
                    self.suspend("approval", awaited, needed=len(awaited), left_s=left_s)
                pause_s = min(pause_s, self._start_timeout.left_s, self.approvals.next_probe_s())
            self._sleep(pause_s)
        self.approvals.hold(())
        return has_waited and bool(self._start_timeout and self._start_timeout.left_s)

    def _sleep(self, seconds: float) -> None:
        """Sleep between requests, or until the reply to a probe arrives."""
        if not self.approvals.is_probing:
            self.journal.clock.sleep(seconds)
            return
        for reply in self.sites.replies(seconds):
            self._handle_other(self._unless_outdated(self.screen(reply)))

    def _unless_outdated(self, reply: Reply) -> Reply:
        """Turn the result of a site that ignores ``[holdout]``, and so splits by position, into a failure."""
        if not self.needs_holdout or HOLDOUT in reply.capabilities or reply.failure:
            return reply
        if not reply.request.stage and isinstance(operation_of(reply.request), Ping | Initialise | FetchBase):
            return reply
        failure = Failure(code="refused", reason="[holdout] needs a newer release of fedfleet at this site")
        return Reply(site=reply.site, request=reply.request, failure=failure, capabilities=reply.capabilities)

    def _handle_other(self, reply: Reply) -> bool:
        """Process the reply to a probe or to an earlier request; return whether it counts for the open round."""
        replied_to = reply.request
        if replied_to == PROBE:
            self.approvals.on_probe_reply(reply)
            if reply.failure and reply.failure.until_s is not None:
                self.record_failure(reply, reply.failure, 0.0)
        elif replied_to.stage != "forget" and not _is_query(replied_to):  # otherwise it is no longer needed
            self.journal.append(events.ReplyLate(round=replied_to.round, phase=replied_to.phase, site=reply.site))
            self._late_failures[reply.site] = reply.failure is not None
            return self.on_late_reply(reply)
        return False

    def await_window_overlap(
        self, number: int, least_s: float, without: Callable[[Sequence[str]], Mapping[str, str]]
    ) -> None:
        """Wait until enough online sites have training windows that overlap for ``least_s``, if windows are known.

        Sites whose window ends too soon are journaled as waiting, which excludes them from the round.

        Raises:
            TooFewSitesError: If there is no such overlap in the next days, or within ``round.wait_s``.
        """
        clock, max_wait, logged_s = self.journal.clock, self.training_window_timeout(), 0.0
        while isinstance(self.sites, ReportsTrainingWindows) and (windows := self.sites.hours()):
            connected, now_s = self.online(), clock.unix_time()
            excluded = without(connected)
            sites = [site for site in connected if site not in excluded]
            needed = cohort.min_sites_online(self.config, 0, minimum=self.minimum)
            if len(sites) < needed:
                return  # await_sites waits for offline sites
            opens_s = first_overlap_s(windows, sites, needed, least_s=least_s, now_s=now_s)
            if opens_s is None or opens_s - now_s > max_wait.left_s:
                when = "in the next days" if opens_s is None else f"before {format_utc(opens_s)}"
                raise TooFewSitesError(
                    f"round {number}: no {needed} sites share a training window of {least_s / 60:.0f} min {when}",
                    hint="ask the owners for overlapping windows, or set a shorter round.deadline_s for the next run",
                )
            unavailable = self.closed()
            for site in sites:
                until_s = next_s(windows.get(site), least_s=least_s, now_s=now_s)
                if until_s > now_s and site not in unavailable:
                    self.journal.append(
                        events.SiteWaits(
                            round=number,
                            attempt=len(self.journal.state.round(number).opened) + 1,
                            phase="secagg",
                            site=site,
                            reason=f"its training window does not cover the {least_s / 60:.0f} min of a round",
                            until_s=round(min(until_s, now_s + TRAINING_WINDOW_WAIT_S), 3),
                        )
                    )
            if opens_s <= now_s:
                return
            if opens_s != logged_s:
                log.info(
                    "round %d: waiting for the sites' training windows to overlap, until %s",
                    number,
                    format_utc(opens_s),
                )
                logged_s = opens_s
            overlap = {"needed": needed, "overlap_s": least_s, "online": len(connected)}
            self.suspend("training_window", sites, until_s=opens_s, left_s=max_wait.left_s, **overlap)
            clock.sleep(min(WINDOW_POLL_S, opens_s - now_s))

    def closed(self, ahead_s: float = 0.0) -> dict[str, float]:
        """Return the sites that reported being outside their training window, with the time at which it opens.

        For a site that awaits its owner's approval, the time is infinite.

        Args:
            ahead_s: Omit sites whose window opens within this many seconds.
        """
        waits, now_s = self.journal.state.waits, self.journal.clock.unix_time() + ahead_s
        opens_s = {site: math.inf if is_pending(wait.reason) else wait.until_s for site, wait in waits.items()}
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
        full_s = TRAINING_WINDOW_WAIT_S if self.config.wait_s == OFFLINE_WAIT_S else self.config.wait_s
        return self.window(self._suspender.remaining_s(deadline_s, full_s))

    def await_hours(self, purpose: str, sites: Collection[str], patience: Window, *, needed: int = 1) -> bool:
        """Wait until the training windows of ``needed`` of these sites open, or the owner of a pending one decides.

        Returns:
            False if none of them is in either state, or if none becomes available before ``patience`` ends.
        """
        clock = self.journal.clock
        if self.approvals.pending(sites):
            return self._await_any_decision(sites, patience)
        opens_at = sorted(until_s for site, until_s in self.closed().items() if site in sites)
        if len(opens_at) < needed or (opens_s := opens_at[needed - 1]) - clock.unix_time() > patience.left_s:
            return False
        log.info("%s: waiting for the sites' training windows, until %s", purpose, format_utc(opens_s))
        waiting = self.closed().keys() & sites
        while len(waiting - self.closed().keys()) < needed:
            self.suspend("training_window", waiting, needed=needed, until_s=opens_s, left_s=patience.left_s)
            clock.sleep(min(WINDOW_POLL_S, max(0.0, opens_s - clock.unix_time())))
            self.refresh_windows()
        return True

    def await_space(self, sites: Iterable[str], patience: Window, *, needed: int = 1) -> bool:
        """Pause before a failed request is repeated, if at least ``needed`` of these sites could not write.

        Returns:
            False if fewer are in that state, or if ``patience``, which the first pause restarts, has ended.
        """
        full = sorted(self._lacking_space.intersection(sites))
        if len(full) < max(1, needed):
            return False
        patience.start_once()
        if not patience.left_s:
            return False
        log.info("waiting for disk space at %s", ", ".join(full))
        self.journal.clock.sleep(min(patience.left_s, _MAX_SPACE_RETRY_S, max(MIN_RETRY_S, patience.passed_s)))
        self._lacking_space.difference_update(full)
        return True

    def _check_own_disk(self) -> None:
        """Exit instead of blaming a site for a reply that the centre cannot store. The scheduler waits for space."""
        if self._suspender.is_enabled and disk._is_full(directory := self.journal.directory):
            _live.mark_full(directory)
            raise StorageError(f"cannot write the sites' replies: the disk of {directory} is full")

    def _classify(self, reply: Reply) -> Reply:
        """Give a failure to write its own code, so that it counts neither as a refusal nor as a crash."""
        if reply.failure is None or not _NO_SPACE.search(reply.failure.reason):
            self._lacking_space.discard(reply.site)
            return reply
        self._lacking_space.add(reply.site)
        return dataclasses.replace(reply, failure=dataclasses.replace(reply.failure, code=_DISK_FULL))

    def _await_any_decision(self, sites: Collection[str], patience: Window) -> bool:
        if self._is_starting and self._start_timeout and not self._start_timeout.left_s:
            return False
        waiting = self.closed().keys() & sites
        while patience.left_s and waiting <= self.closed().keys() and (pending := self.approvals.pending(waiting)):
            self.approvals.hold(pending, patience.left_s)
            self.approvals.probe(self.online())
            self.suspend("approval", waiting, left_s=patience.left_s)
            self._sleep(min(WINDOW_POLL_S, patience.left_s, self.approvals.next_probe_s()))
        self.approvals.hold(())
        return bool(patience.left_s)

    def replies(
        self,
        request: Request,
        asked: Collection[str],
        window: Window,
        until_s: Callable[[], float | None] = lambda: None,
        *,
        needs_all: bool = False,
        on_poll: Callable[[Collection[str]], None] = lambda waiting: None,
    ) -> Iterator[tuple[Reply, float]]:
        """Yield each reply to a request with its latency, until all sites have replied or the window closes.

        Replies to earlier requests are recorded as late; a site's second reply is ignored.

        Args:
            request: The request.
            asked: The sites that it was sent to.
            window: The timeout.
            until_s: If it returns a Unix time, replies are read until exactly then, regardless of the window.
            needs_all: Stop waiting once a site that has not replied has been offline for ``round.rejoin_s``.
            on_poll: Called with the sites that have not replied, before each wait for replies.
        """
        waiting, clock = set(asked), self.journal.clock
        checked_s = online_s = clock.monotonic()
        while True:
            if needs_all and (now_s := clock.monotonic()) >= checked_s + MIN_RETRY_S:
                checked_s, online_s = now_s, now_s if waiting <= set(self.online()) else online_s
                if now_s - online_s > self.config.rejoin_s:
                    return
            window._observe(waiting)
            read_until_s = until_s()
            left_s = (window.left_s if waiting else 0.0) if read_until_s is None else read_until_s - clock.unix_time()
            if left_s <= 0:
                if waiting:
                    self._check_own_disk()
                return
            on_poll(waiting)
            for reply in map(self._unless_outdated, map(self.screen, self.sites.replies(min(clock.poll_s, left_s)))):
                if reply.request is not request and reply.request != request:
                    if self._handle_other(reply) and request.phase == "train":
                        waiting.discard(reply.site)
                elif reply.site in waiting:
                    waiting.discard(reply.site)
                    window._on_reply(reply)
                    if not reply.failure:
                        self.approvals.decided(reply.site)
                    else:
                        self._check_own_disk()
                    if reply.warnings or reply.fingerprint or HASH_SPLIT not in reply.capabilities:
                        self._check_data(reply)
                    yield self._classify(reply), window.passed_s
            self.journal.flush()  # one sync for the replies that arrived together

    def process_reply(self, reply: Reply, waited_s: float, use: Callable[[Reply], T]) -> T | None:
        """Return ``use(reply)``. If the reply is a failure or unusable, journal the reason and return ``None``."""
        failure = reply.failure
        if failure is None:
            try:
                return use(reply)
            except UnusableError as err:
                failure = err.failure
        self.record_failure(reply, failure, waited_s)
        return None

    def record_failure(self, reply: Reply, failure: Failure, waited_s: float) -> None:
        """Journal a site's failure, or its wait if it is only outside its training window or not yet approved."""
        request = reply.request
        if failure.until_s is not None and is_pending(failure.reason):
            self.approvals.refused(reply, failure.reason)
            return
        if failure.until_s is not None:
            now_s = self.journal.clock.unix_time()
            until_s = min(max(failure.until_s, now_s + MIN_RETRY_S), now_s + TRAINING_WINDOW_WAIT_S)
            log.info(
                "round %d: %s is unavailable until %s: %s",
                request.round,
                reply.site,
                format_utc(until_s),
                failure.reason,
            )
            self.journal.append(
                events.SiteWaits(
                    round=request.round,
                    attempt=request.attempt,
                    phase=request.phase,
                    site=reply.site,
                    reason=failure.reason,
                    until_s=round(until_s, 3),
                )
            )
            return
        if not self.is_fitting:  # an analysis reports its sites' reasons together
            extra = {"site": reply.site}
            log.warning("round %d: %s excluded: %s", request.round, reply.site, failure.reason, extra=extra)
        self.journal.append(
            events.ReplyFailed(
                round=request.round,
                attempt=request.attempt,
                phase=request.phase,
                site=reply.site,
                code=failure.code,
                reason=failure.reason,
                waited_s=waited_s,
            )
        )


def _is_query(request: Request) -> bool:
    """Return whether a request queries a site's data, in which case a late reply is useless."""
    return request.phase == "measure" or isinstance(operation_of(request), CountClasses | RunQuery)
