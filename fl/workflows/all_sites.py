"""The cohort policy of the steps that no later round makes up for: final figures, baselines and personalisation.

Such a step waits as a round does (``retry``), but for every *awaited* site instead of a quorum:

====================== =========================== ====================================
run                    awaited sites               after the limit, or the last attempt
====================== =========================== ====================================
a training             trained and external ones   it fails, and can be resumed
a query or an analysis those of its earlier sums   it continues without the site
====================== =========================== ====================================

A simulation always continues, because it has no user who could decide. A site is not awaited if it refuses the step,
is revoked, or was named in ``fl run resume --without``. Any site that is available is still asked.

A masked sum is not unmasked while it lacks an awaited site. Once it has been, every repetition has the same sites,
because the difference would reveal the others.
"""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

from fl.aggregation import private
from fl.aggregation.aggregator import Aggregator, Sum, digest_of
from fl.aggregation.exchange import Exchange, Window
from fl.aggregation.missing_state import MissingStateError
from fl.aggregation.transport import list_reasons
from fl.aggregation.waiting import time_limits
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import ArrayFile
from fl.causes import Cause
from fl.errors import RunError, TooFewSitesError
from fl.protocol.operations import Operation, Ping
from fl.protocol.port import Reply
from fl.runfile import RunConfig
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted
from fl.workflows.retry import CohortPolicy
from fl.workflows.workflow import Runner, Step

T = TypeVar("T")
Attempt = Callable[[Sequence[str], dict[str, str]], T]
"""Asks these sites once, and adds those that fail to the dictionary, with the reasons."""

log = logging.getLogger(__name__)

NO_OVERLAP = "the sites' training windows do not overlap"


class StepFailedError(Exception):
    """Unwinds a step that lacks a site or its state, past the handlers that would only omit a figure."""

    def __init__(self, error: RunError) -> None:
        super().__init__(error.message)
        self.error = error


def has_final_steps(exchange: Exchange, config: RunConfig) -> bool:
    """Return whether a training run has intervals, a baseline or personalised models."""
    initialised = exchange.journal.state.initialised
    is_requested = config.evaluation.intervals or config.baseline or config.personalisation
    return bool(initialised and (is_requested or initialised.local_tensors))


def awaited_sites(exchange: Exchange, config: RunConfig) -> Collection[str]:
    """Return the sites that a training run's final figures should cover."""
    state = exchange.journal.state
    return state.trained if not exchange.is_simulated or has_final_steps(exchange, config) else ()


class AllSites:
    """One step at these sites. ``purpose`` names it in messages.

    Attributes:
        omitted: The sites that the step has continued without, with the reasons.
        minimum: The fewest sites that a sum can have.
    """

    def __init__(self, exchange: Exchange, config: RunConfig, purpose: str, sites: Collection[str]) -> None:
        self._exchange = exchange
        self._config = config
        self._purpose = purpose
        self._pending = set(sites)
        self._is_binding = (
            config.kind.has_rounds and bool(exchange.journal.state.initialised) and not exchange.is_simulated
        )
        self._needs_overlap = False
        self._repeats_others = False
        self._fixed_because = ""
        self._refusals: set[str] = set()
        self._reasons: dict[str, str] = {}
        self._failures = Counter[str]()
        self._num_counted = 0
        self._has_given_up = False
        self.omitted: dict[str, str] = {}
        self.minimum = MIN_SITES if config.secagg else 1

    @property
    def awaited(self) -> set[str]:
        """The awaited sites that have not answered yet."""
        exchange = self._exchange
        sites = self._pending - exchange.not_awaited
        if self._config.kind.has_rounds:
            sites.intersection_update(exchange.external.union(awaited_sites(exchange, self._config)))
        return sites.difference(exchange.revoked()) if sites else sites

    @property
    def may_lose_sites(self) -> bool:
        """Whether a sum may be unmasked without some of its sites."""
        has_failed_often = self._num_counted >= self._config.round.attempts
        return not self.awaited or (not self._is_binding and (self._has_given_up or has_failed_often))

    def each(self, attempt: Attempt[None], *, repeats_others: bool = True) -> dict[str, str]:
        """Ask each site when it is available, until it has answered. Return ``omitted``.

        Args:
            attempt: Makes one attempt.
            repeats_others: Whether a site that is not awaited has more than one attempt.

        Raises:
            StepFailedError: If the run cannot continue without a site.
        """

        def ask(sites: Sequence[str]) -> None:
            self._reasons = {}
            if sites:
                attempt(sites, self._reasons)
            self._pending -= set(sites) - self._reasons.keys()
            if self._reasons:
                raise TooFewSitesError(
                    f"not all sites have answered{list_reasons(self._reasons)}",
                    cause=self._exchange.cause_of_lack(self._reasons),
                )

        self._repeats_others = repeats_others
        while self._pending:
            self._retry(ask)
        return self.omitted

    def request(
        self, operation: Operation, seed: int, model: Path | None, on_replies: Callable[[list[Reply]], None]
    ) -> dict[str, str]:
        """Like ``each``, for an unmasked operation whose reply has no arrays. ``on_replies`` gets each attempt's."""
        exchange = self._exchange
        terms = private.run_option(private.terms_of(self._config), exchange.journal.state)
        num_attempts = 0

        def attempt(sites: Sequence[str], reasons: dict[str, str]) -> None:
            nonlocal num_attempts
            num_attempts += 1
            request = operation.request(round=0, attempt=num_attempts, seed=seed, privacy=terms)
            with ArrayFile(model) if model else contextlib.nullcontext() as file:
                exchange.sites.ask(sites, request, file)
            window = ReplyWindow(exchange, time_limits.untimed_deadline_s(self._config.round), needed=len(sites))
            reasons |= dict.fromkeys(sites, "did not answer in time")
            replies = []
            for reply, waited_s in window.replies(request, sites):
                if reply.failure is None:
                    del reasons[reply.site]
                    replies.append(reply)
                    continue
                reasons[reply.site] = reply.failure.reason
                if reply.failure.until_s is not None:
                    exchange.record_failure(reply, reply.failure, waited_s)
            if replies:
                on_replies(replies)

        return self.each(attempt)

    def together(self, attempt: Attempt[T], *, refusals: set[str], fixed_because: str = "") -> T:
        """Ask all sites at the same time, until ``attempt`` does not raise ``TooFewSitesError``.

        A site that is not awaited has only one attempt, because each is repeated at all sites.

        Args:
            attempt: Makes one attempt.
            refusals: Where it adds the sites that refuse a stage of secure aggregation.
            fixed_because: Why the step is impossible without any one site, if it is.

        Raises:
            StepFailedError: If the run cannot continue without a site.
            TooFewSitesError: If the step is impossible with the sites that are left.
        """
        self._needs_overlap = True
        self._fixed_because = fixed_because
        self._refusals = refusals

        def ask(sites: Sequence[str]) -> T:
            self._reasons = {}
            refusals.difference_update(sites)
            return attempt(sites, self._reasons)

        return self._retry(ask)

    def ping(self, aggregator: Aggregator, sites: Sequence[str], reasons: dict[str, str]) -> Sequence[str]:
        """Within an attempt of ``together``, return the sites that answer, so that no sum waits for another.

        Raises:
            TooFewSitesError: If an awaited site does not.
        """
        failures: dict[str, str] = {}
        with aggregator.requiring(quorum=max(1, len(self.awaited))):
            answered = sorted(reply.site for reply in aggregator.ask(Ping(), sites, failures))
        reasons |= failures
        needed = set() if self.may_lose_sites else failures.keys() & self.awaited
        self._omit({site: reason for site, reason in failures.items() if site not in needed})
        if needed:
            raise TooFewSitesError(f"not all sites have answered{list_reasons(failures)}")
        return answered

    def _retry(self, ask: Callable[[Sequence[str]], T]) -> T:
        self._num_counted = 0
        try:
            return CohortPolicy(self._choose, self._is_excused, self._on_failure).retry(self._exchange, ask)
        except MissingStateError as err:
            raise StepFailedError(err) from None

    def _choose(self) -> Sequence[str]:
        """Wait for the awaited sites, and omit the others that are unavailable."""
        exchange = self._exchange
        awaited = self.awaited
        if self._fixed_because:  # so that no site is waited for in vain
            self._omit(exchange.unavailable(self._pending - awaited))
        if self._needs_overlap and not exchange.have_common_window(awaited):
            if self._is_binding and has_final_steps(exchange, self._config):
                raise TooFewSitesError(NO_OVERLAP, cause=Cause.UNAVAILABLE)
            self._continue_without(exchange.unavailable(awaited))  # no wait would bring them all together
        elif awaited and (self._needs_overlap or exchange.unavailable(self._pending).keys() == self._pending):
            try:
                exchange.await_sites(self._purpose, among=awaited, needed=len(awaited) if self._needs_overlap else 1)
            except TooFewSitesError as err:
                self._give_up(exchange.unavailable(awaited), err.message)
        unavailable = exchange.unavailable(self._pending)
        self._omit({site: unavailable[site] for site in unavailable.keys() - self.awaited})
        return sorted(self._pending if self._needs_overlap else self._pending - unavailable.keys())

    def _failed(self, sites: Sequence[str]) -> dict[str, str]:
        """Return the sites that made an attempt fail. A slow one may only have been cut off after another's failure."""
        exchange = self._exchange
        failed = {site: self._reasons[site] for site in sites if site in self._reasons}
        if not self._needs_overlap:
            return failed
        unavailable = exchange.unavailable(sites)
        known = exchange.failures.keys() | self._refusals | unavailable.keys()
        return unavailable | {site: reason for site, reason in failed.items() if site in known} or failed

    def _has_refused(self, site: str) -> bool:
        return self._exchange.has_refused(site) if site in self._exchange.failures else site in self._refusals

    def _is_excused(self, sites: Sequence[str], max_wait: Window) -> bool:
        failed = self._failed(sites).keys()
        if failed & self._exchange.closed().keys() and max_wait.left_s:
            return True
        return bool(failed) and self._exchange.is_outage(failed)

    def _on_failure(self, sites: Sequence[str], err: TooFewSitesError, num_counted: int) -> None:
        table = self._config.round
        failed = self._failed([site for site in sites if site in self._pending])
        is_hopeless = self._needs_overlap and (len(self._pending) < self.minimum or self.may_lose_sites)
        if is_hopeless or (not failed and num_counted >= table.attempts):
            raise err
        self._failures.update(dict.fromkeys(failed, num_counted - self._num_counted))
        is_counted = num_counted > self._num_counted
        self._num_counted = num_counted
        dispensable = set() if self._repeats_others else failed.keys() - self.awaited
        self._omit({site: reason for site, reason in failed.items() if site in dispensable or self._has_refused(site)})
        lost = {site: failed[site] for site in self._pending & failed.keys() if self._failures[site] >= table.attempts}
        self._give_up(lost, f"{self._purpose}, in {counted(table.attempts, 'attempt')}{list_reasons(lost)}")
        if self.awaited & failed.keys():
            log.warning("%s is tried again%s", self._purpose, list_reasons(failed))
            if is_counted and self._is_binding:  # attempts in quick succession would all meet the same passing error
                self._exchange.journal.clock.sleep(table.rejoin_s)

    def _give_up(self, sites: Mapping[str, str], cause: str) -> None:
        awaited = sorted(self.awaited & sites.keys())
        if awaited and self._is_binding:
            without = " ".join(f"--without {site}" for site in awaited[:3])
            message = f"all rounds are complete, but a final step has failed: {cause}"
            hint = f"fix the cause, then fl run resume; or finish with fl run resume {without}"
            raise StepFailedError(TooFewSitesError(message, hint=hint, code="final_step", cause=Cause.FINAL_STEP))
        self._continue_without(sites)

    def _continue_without(self, sites: Mapping[str, str]) -> None:
        awaited = self.awaited & sites.keys()
        self._has_given_up |= bool(awaited)
        self._exchange.not_awaited.update(awaited)
        self._omit(sites)

    def _omit(self, sites: Mapping[str, str]) -> None:
        self.omitted |= sites
        self._pending -= sites.keys()
        if sites and self._fixed_because:
            raise TooFewSitesError(
                f"{self._fixed_because}{list_reasons(self.omitted)}", cause=self._exchange.cause_of_lack(self.omitted)
            )


class AllSitesRunner(Runner):
    """A ``Runner`` whose sums wait for their sites. Only the first may omit some, and only with ``may_omit``.

    With ``pings``, the sites are checked before such a sum.
    """

    def __init__(
        self, aggregator: Aggregator, name: str, purpose: str, *, may_omit: bool = False, pings: bool = False
    ) -> None:
        super().__init__(aggregator, name)
        self._purpose = purpose
        self._may_omit = may_omit
        self._pings = pings

    def _replay(self, number: int, step: Step) -> Sum | None:
        """Discard an unmasked first sum if the run has since been told to continue without one of its sites."""
        total = super()._replay(number, step)
        if total and number == 1 and self._may_omit and not self._aggregator.masking:
            dispensable = self._exchange.not_awaited.intersection(total.survivors)
            return None if self._exchange.unavailable(dispensable) else total
        return total

    def _ask(self, number: int, step: Step, sites: Sequence[str], excluded: dict[str, str]) -> Sum:
        aggregator = self._aggregator
        fixed_because = "" if self._may_omit and number == 1 else "not all sites of the evaluation can answer"
        if unmasked := self._unmasked_sites(number, step):
            sites = unmasked
            fixed_because = "a sum with all these sites was unmasked, so another without one would reveal its part"
        all_sites = AllSites(self._exchange, aggregator.config, self._purpose, sites)

        def attempt(cohort: Sequence[str], reasons: dict[str, str]) -> Sum:
            if self._pings and not fixed_because and cohort:
                cohort = all_sites.ping(aggregator, cohort, reasons)
            is_possible = len(cohort) >= all_sites.minimum  # otherwise the sum gives that cause
            needs_all = is_possible and bool(fixed_because or not all_sites.may_lose_sites)
            reasons |= excluded | all_sites.omitted
            with aggregator.requiring(needs_all=needs_all):
                return self._record(number, step, cohort, reasons)

        return all_sites.together(attempt, refusals=aggregator.refusals, fixed_because=fixed_because)

    def _unmasked_sites(self, number: int, step: Step) -> tuple[str, ...]:
        """Return the sites of a masked sum that the journal records, but whose file a pause or failure has deleted."""
        recorded = self._journal.state.sums.get(self.name, [])[number - 1 : number]
        is_same = recorded and recorded[0].query_digest == digest_of(step.query.to_options())
        return recorded[0].survivors if is_same and self._aggregator.masking else ()
