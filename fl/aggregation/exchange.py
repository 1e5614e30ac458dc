"""The server's request and reply loop: waits for enough sites, reads replies until a deadline, journals failures.

The round engine and the workflows reach the sites through one ``Exchange``. Its waits for sites are in ``site_waits``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, TypeVar

from fl.aggregation import data_checks, missing_state
from fl.aggregation.waiting.approvals import PROBE
from fl.aggregation.waiting.site_waits import MIN_RETRY_S, Waiter
from fl.aggregation.waiting.site_waits import SUSPEND_OFFLINE_AFTER_S as SUSPEND_OFFLINE_AFTER_S
from fl.aggregation.waiting.wait_window import Window as Window
from fl.causes import Cause
from fl.data.holdout import BY_KEYS, holdout_of, parse_split
from fl.errors import ConfigError, RunError, StorageError
from fl.journal import events, live
from fl.journal.event_log import Journal, load_config
from fl.journal.spool import UnusableError
from fl.protocol.approval import is_pending
from fl.protocol.operations import CountClasses, Preparation, RunQuery, computes, operation_of
from fl.protocol.port import Amendable, Failure, Reply, Request, Sites, SplitAware
from fl.protocol.private_sum import BUDGET_SPENT
from fl.runfile import RoundConfig
from fl.runfile.timeouts import OFFLINE_WAIT_S as OFFLINE_WAIT_S
from fl.runfile.timeouts import TRAINING_WINDOW_WAIT_S as TRAINING_WINDOW_WAIT_S
from fl.system.files import disk
from fl.system.text import format_utc
from fl.tasks.data.fingerprints import STABLE, UNCHECKED, UNCHECKED_CONTENT

T = TypeVar("T")

log = logging.getLogger(__name__)

MAX_WARNINGS = 100
"""How many warnings, and how many fingerprints, the journal keeps for one site."""


class Exchange(Waiter):
    """Waits for sites and their replies, and journals failed and late replies.

    Args:
        journal: The run's journal.
        sites: The transport to the sites.
        config: The ``[round]`` table.
        minimum: The minimum number of updates that the strategy needs.
    """

    def __init__(self, journal: Journal, sites: Sites, config: RoundConfig, *, minimum: int) -> None:
        super().__init__(journal, sites, config, minimum=minimum)
        self.on_late_reply: Callable[[Reply], bool] = lambda reply: False
        """Called for each late reply; returns whether it counts as the site's update for the open round."""
        self.on_early_reply: Callable[[Reply], bool] | None = None
        """During a head start: called first for each reply that is not awaited; returns whether it has used it."""
        self.screen: Callable[[Reply], Reply] = lambda reply: reply
        """Called for each reply before it is used; it may add warnings, or turn the reply into a failure."""
        self.is_retry_futile: Callable[[], bool] = lambda: False
        """Whether another attempt would fail like the last one, which only a simulation can determine."""
        self.agreed: Mapping[str, Any] = {}
        """Overrides of the run file's ``[task]`` that all sites apply; see ``fl.workflows.standardisation``."""
        self.split = data_checks.HASH
        """The train/evaluation split method."""
        self.metric_names: tuple[str, ...] = ()
        """The names under which a custom task's code may report metrics; see ``fl.metrics.candidates``."""
        self.splits_by_content = True
        """See ``fl.aggregation.content_split``."""
        self.is_fitting = False
        """Whether the run fits an analysis, whose sums are its training."""
        self.failures: dict[str, Failure] = {}
        """The failure of each site whose latest awaited reply had one."""
        self.not_awaited = set(journal.state.continued_without)
        """The sites that no final step waits for any longer; see ``fl.workflows.all_sites``."""
        self._lineage: data_checks.Lineage | None = None
        self.late_failures: dict[str, bool] = {}
        """Whether each site's latest late reply was a failure, which the journal does not record."""

    def use_split(self, method: str, lineage: data_checks.Lineage | None, *, is_by_content: bool = True) -> None:
        """Set the sites' split method, and the lineage of the model that their data is compared with."""
        self.split, self._lineage = method, lineage
        self.splits_by_content = is_by_content
        name, holdout = parse_split(method)
        if name == data_checks.PRIVATE_HASH and (holdout.column or holdout.entry):
            raise RunError(
                f"the model's test set is marked in the data ({method}), which [privacy] does not support",
                hint="set holdout.fraction; the evaluation set may then contain training examples",
            )
        if isinstance(self.sites, SplitAware):
            site_method = BY_KEYS if name == data_checks.HASH and not is_by_content else data_checks.HASH
            self.sites.use_split("position" if method == data_checks.POSITION else holdout.as_split(site_method))
        elif not holdout.is_default:
            raise RunError(f"{type(self.sites).__name__} cannot send [holdout] to sites", hint="give it a use_split")
        elif method == data_checks.POSITION:
            self.warn(f"{type(self.sites).__name__} cannot send the split method to sites; give it a method use_split")

    @contextlib.contextmanager
    def at_external(self, sites: Collection[str]) -> Iterator[None]:
        """Reach only these of the ``external`` sites in a block, with all their examples as the evaluation set."""
        only, split, lineage = self._only, self.split, self._lineage
        self._only = self.outages.also_needed = frozenset(sites)
        self.use_split(holdout_of(split).all_examples().as_split(), None, is_by_content=self.splits_by_content)
        try:
            yield
        finally:
            self._only, self.outages.also_needed = only, ()
            self.use_split(split, lineage, is_by_content=self.splits_by_content)

    def warn(self, warning: str) -> None:
        """Record a warning about the run, once."""
        if warning not in self.journal.state.warnings:
            log.warning("%s", warning, extra={"is_run_warning": True})
            self.journal.append(events.DataChecked(warnings=(warning,)))

    @functools.cached_property
    def is_simulated(self) -> bool:
        """Whether the run is a simulation, which only its journal always marks."""
        return load_config(self.journal.directory).get("simulation") is not None

    @functools.cached_property
    def _source(self) -> tuple[str, str]:
        return data_checks.source_of(load_config(self.journal.directory))

    def _check_data(self, reply: Reply) -> None:
        """Record a reply's warnings and fingerprint, if they are new."""
        state = self.journal.state
        site = reply.site
        warnings = list(reply.warnings)
        fingerprint = reply.fingerprint
        if reply.failure or not (computes(reply.request) and operation_of(reply.request).uses_split):
            fingerprint = ""
        earlier_fingerprints = state.fingerprints.get(site, [])
        known_warnings = state.data_warnings.get(site, [])
        if fingerprint:
            warnings.append(
                data_checks.split_warning(
                    site, fingerprint, self.split, self._lineage, earlier_fingerprints, self._source[0]
                )
            )
        if fingerprint and self._lineage:
            warnings.append(self._lineage.check_overlap(site, fingerprint, self.split, self._source))
        is_training = state.initialised is not None or self.is_fitting
        if (
            not is_training
            or fingerprint in (STABLE, UNCHECKED, UNCHECKED_CONTENT, *earlier_fingerprints)
            or len(earlier_fingerprints) >= MAX_WARNINGS
        ):
            fingerprint = ""
        unrecorded = dict.fromkeys(warning for warning in warnings if warning and warning not in known_warnings)
        new_warnings = tuple(unrecorded)[: MAX_WARNINGS - len(known_warnings)]
        if new_warnings or fingerprint:
            self.journal.append(events.DataChecked(site=site, warnings=new_warnings, fingerprint=fingerprint))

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

    def _sleep(self, seconds: float) -> None:
        """Sleep between requests, or until the reply to a probe or to an early request arrives."""
        if not (self.approvals.is_probing or self.on_early_reply):
            self.journal.clock.sleep(seconds)
            return
        for reply in self.sites.replies(seconds):
            self._handle_other(self.screen(reply))

    def _handle_other(self, reply: Reply) -> bool:
        """Process the reply to a probe or to an earlier request; return whether it counts for the open round."""
        if self.on_early_reply and self.on_early_reply(reply):
            return False
        replied_to = reply.request
        self.stop_at_fault(reply, reply.failure)
        if missing_state.is_reported(reply) and missing_state.is_still_needed(self.journal.state, reply):
            raise missing_state.error(self.journal, [reply.site])
        self.outages.note_room(reply)
        if replied_to == PROBE:
            self.approvals.on_probe_reply(reply)
            if reply.failure and reply.failure.until_s is not None:
                self.record_failure(reply, reply.failure, 0.0)
        elif replied_to.stage != "forget" and not _is_query(replied_to):  # otherwise it is no longer needed
            self.journal.append(events.ReplyLate(round=replied_to.round, phase=replied_to.phase, site=reply.site))
            self.late_failures[reply.site] = reply.failure is not None
            return self.on_late_reply(reply)
        return False

    def _check_own_disk(self) -> None:
        """Exit instead of blaming a site for a reply that the centre cannot store. The scheduler waits for space."""
        if self.suspender.is_enabled and disk.is_full(directory := self.journal.directory):
            live.mark_full(directory)
            raise StorageError(
                f"cannot write the sites' replies: the disk of {directory} is full", cause=Cause.UNWRITABLE
            )

    def _classify(self, reply: Reply) -> Reply:
        """Give a lack of room or disk space its own code, so that it counts neither as a refusal nor as a crash."""
        if reply.failure and reply.failure.cause is Cause.NO_ROOM:
            return dataclasses.replace(reply, failure=dataclasses.replace(reply.failure, code=Cause.NO_ROOM.value))
        if reply.failure is None or reply.failure.cause is not Cause.DISK_FULL:
            self._lacking_space.discard(reply.site)
            return reply
        self._lacking_space.add(reply.site)
        return dataclasses.replace(reply, failure=dataclasses.replace(reply.failure, code=Cause.DISK_FULL.value))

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
        waiting = set(asked)
        clock = self.journal.clock
        checked_at = all_online_at = clock.monotonic()
        while True:
            if needs_all and (now := clock.monotonic()) >= checked_at + MIN_RETRY_S:
                checked_at = now
                if waiting <= set(self.online()):
                    all_online_at = now
                if now - all_online_at > self.config.rejoin_s:
                    return
            window.observe(waiting)
            read_until_s = until_s()
            if read_until_s is not None:
                left_s = read_until_s - clock.unix_time()
            elif waiting:
                left_s = window.left_s
            else:
                return
            if left_s <= 0:
                if waiting:
                    self._check_own_disk()
                return
            on_poll(waiting)
            arrived = iter(self.sites.replies(min(clock.poll_s, left_s)))
            for reply in arrived:
                reply = self.screen(reply)
                if reply.request is not request and reply.request != request:
                    counts_for_round = self._handle_other(reply)
                    if counts_for_round and request.phase == "train":
                        waiting.discard(reply.site)
                elif reply.site in waiting:
                    waiting.discard(reply.site)
                    if missing_state.is_reported(reply):
                        lacking = missing_state.with_others(self.journal, self.sites, reply, arrived, waiting)
                        raise missing_state.error(self.journal, lacking)
                    classified = self.receive(reply)
                    window.on_reply(reply)
                    yield classified, window.passed_s
            self.journal.flush()  # one sync for the replies that arrived together

    def receive(self, reply: Reply) -> Reply:
        """Record an awaited reply's outage, approval and data checks, and return it with its failure's code."""
        if missing_state.is_reported(reply):  # in a head start
            raise missing_state.error(self.journal, [reply.site])
        self.outages.note_reply(reply)
        if reply.failure:
            self._check_own_disk()
            self.failures[reply.site] = reply.failure
        else:
            self.failures.pop(reply.site, None)
            self.approvals.decided(reply.site)
        if reply.warnings or reply.fingerprint:
            self._check_data(reply)
        self.stop_at_fault(reply, reply.failure)
        return self._classify(reply)

    def has_refused(self, site: str) -> bool:
        """Return whether a site's latest reply was a refusal of its owner or its policy, which no retry changes."""
        failure = self.failures.get(site)
        if failure is None:
            return False
        if failure.until_s is None:
            return failure.code in ("refused", BUDGET_SPENT)
        return self._is_starting and is_pending(failure.cause)  # the request has waited for the owner already

    def stop_at_fault(self, reply: Reply, failure: Failure | None) -> None:
        """End the run at a site's proven fault. Continuing without the site would replace one bias with another.

        Raises:
            RunError: With the site's reason.
        """
        if failure and failure.cause is Cause.FAULT:
            hint = "or leave the site out with round.sites"
            raise RunError(f"{reply.site}: {failure.reason}", hint=hint, code="site_fault")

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
        self.stop_at_fault(reply, failure)
        request = reply.request
        if failure.until_s is not None and is_pending(failure.cause):
            self.approvals.refused(reply, failure)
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
                    cause=failure.cause,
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
                cause=failure.cause,
                waited_s=waited_s,
            )
        )


def _is_query(request: Request) -> bool:
    """Return whether a request queries a site's data, in which case a late reply is useless."""
    return request.phase == "measure" or isinstance(operation_of(request), CountClasses | Preparation | RunQuery)
