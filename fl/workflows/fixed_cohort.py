"""Runs a workflow whose sums must all cover the same sites, as those of an analysis must.

The cohort is chosen before the first sum, from the sites whose data is ready, and may shrink to the quorum until that
sum succeeds. Afterwards a missing site is waited for as before a round, which may suspend the run. A sum is repeated if
a site was lost or failed, but not if a site refused it. A masked sum that lacks a site is never unmasked.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from fl.aggregation.aggregator import Aggregator, Sum
from fl.aggregation.data_checks import failure_of_problems, format_warnings
from fl.aggregation.exchange import Window
from fl.aggregation.transport import list_reasons
from fl.causes import Cause
from fl.config import share_or_count
from fl.errors import TooFewSitesError
from fl.journal import expected_sites
from fl.protocol.operations import CheckData
from fl.protocol.pod_room import OFFLINE
from fl.protocol.port import Reply
from fl.secagg.parameters import MIN_SITES
from fl.system.text import counted
from fl.workflows.retry import CohortPolicy
from fl.workflows.workflow import Result, Runner, State, Step, Workflow

log = logging.getLogger(__name__)


class FixedCohortRunner(Runner):
    """A ``Runner`` that chooses its own cohort, and keeps it.

    Args:
        aggregator: Sums the sites' answers.
        name: The workflow's name in the journal.
        quorum: The sites that must take part: a fraction of ``round.sites`` or of those online, or a count.
    """

    def __init__(self, aggregator: Aggregator, name: str, quorum: int | float) -> None:
        super().__init__(aggregator, name)
        self._quorum, self._needed = quorum, 0
        self._checks: dict[str, Reply] = {}

    def fit(self, workflow: Workflow[State], *, prepare: Callable[[Sequence[Reply]], None] | None = None) -> Result:
        """Run a workflow to its result, at the sites of its first sum if that is journaled.

        Otherwise ``prepare`` first receives the data checks of the cohort.

        Raises:
            TooFewSitesError: If too few sites can take part, or a site of the cohort refuses a sum or stays away.
        """
        step = workflow.next(workflow.start())
        first = self._replay(1, step) if isinstance(step, Step) else None
        sites, excluded = (first.survivors, first.excluded) if first else self._find_cohort()
        if prepare and not first:
            prepare([self._checks[site] for site in sites])
        self._aggregator.needs_all = True
        try:
            return self.run(workflow, sites, excluded)
        finally:
            self._aggregator.needs_all = False

    def _find_cohort(self) -> tuple[Sequence[str], dict[str, str]]:
        """Return the sites whose data is ready, and the reasons of the others."""
        exchange, masking = self._exchange, self._aggregator.masking
        minimum = max(MIN_SITES if masking else 1, self._quorum if isinstance(self._quorum, int) else 1)
        listed = exchange.config.sites
        exchange.await_sites("the analysis", returning=listed, needed=max(minimum, exchange.config.min_online))
        candidates = sorted(set(listed) or exchange.online())
        enrolled = set() if listed else set(expected_sites.load(self._journal.directory))
        excluded = dict.fromkeys(sorted(enrolled.difference(candidates)), OFFLINE.text)
        self._needed = max(minimum, share_or_count(self._quorum, len(candidates)))

        def check(sites: Sequence[str]) -> Sequence[str]:
            for reply in self._aggregator.ask(CheckData(with_counts=False), sites, excluded):
                self._checks[reply.site] = reply
                if reply.report.get("refused"):
                    failure = failure_of_problems(reply.report, "refused")
                    self._aggregator.exclude(reply, failure, excluded)
            if not excluded.keys().isdisjoint(sites):
                sites = [site for site in sites if site not in excluded]
                if len(sites) < self._needed:
                    raise TooFewSitesError("too few sites are ready", cause=Cause.UNAVAILABLE)
            return sites

        return self._policy(0, candidates, excluded).retry(exchange, check), excluded

    def _ask(self, number: int, step: Step, sites: Sequence[str], excluded: dict[str, str]) -> Sum:
        self._needed = self._needed if number == 1 else len(sites)
        attempt = partial(self._record, number, step, excluded=excluded)
        return self._policy(number, sites, excluded).retry(self._exchange, attempt)

    def _policy(self, number: int, sites: Sequence[str], excluded: dict[str, str]) -> CohortPolicy:
        """Ask the available sites, and drop those that refuse or keep failing. ``number`` is 0 for the data check."""
        exchange, refusals = self._exchange, self._aggregator.refusals
        purpose = f"sum {number} of the analysis" if number else "the analysis"
        cohort = list(sites)

        def choose() -> Sequence[str]:
            if len(cohort) < self._needed:
                raise self._error(number, {site: excluded[site] for site in sites if site not in cohort}, sites)
            try:
                available = exchange.await_sites(purpose, among=cohort, needed=self._needed)
            except TooFewSitesError as err:
                raise self._error(number, exchange.unavailable(cohort), sites, err.message) from err
            for site in cohort:
                excluded.pop(site, None)
            absent = set(cohort).difference(available)
            excluded.update(dict.fromkeys(sorted(absent), OFFLINE.text) | exchange.unavailable(absent))
            refusals.clear()
            return available

        def refusing() -> set[str]:
            """A task's error may pass, so it gets a round's attempts."""
            return refusals - {site for site, failure in exchange.failures.items() if failure.code == "task_failed"}

        def is_excused(asked: Sequence[str], max_wait: Window) -> bool:
            if exchange.is_outage(asked):
                return True
            # A site outside its training window, or without approval, is waited for and has not failed.
            return bool(refusing() or (excluded.keys() & asked & exchange.closed().keys() and max_wait.left_s))

        def on_failure(asked: Sequence[str], err: TooFewSitesError, failures: int) -> None:
            failed = {site: excluded[site] for site in asked if site in excluded}
            lost = refusing() or (failed.keys() if failures >= exchange.config.attempts else set())
            if failures >= exchange.config.attempts and not lost:
                raise self._error(number, {}, sites, err.message) from err
            cohort[:] = [site for site in cohort if site not in lost]
            if len(cohort) >= self._needed:
                log.warning("%s is tried again%s", purpose, list_reasons(failed) or f": {err.message}")

        return CohortPolicy(choose, is_excused, on_failure)

    def _error(
        self, number: int, reasons: Mapping[str, str], sites: Sequence[str], cause: str = ""
    ) -> TooFewSitesError:
        lines = format_warnings([], {site: [reason] for site, reason in reasons.items()}) or [cause]
        detail = "".join(f"; {line}" for line in lines[:3] if line)
        detail += f"; and {counted(len(lines) - 3, 'more reason')}" if len(lines) > 3 else ""
        if number > 1:
            return TooFewSitesError(
                f"sum {number} of the analysis needs all {counted(len(sites), 'site')} of its first sum{detail}",
                hint="when they are all available, fl run resume starts the fit again",
                cause=Cause.UNAVAILABLE,
            )
        able = len(sites) - len(reasons)
        shortfall = f", but {f'only {able}' if able else 'none'} can take part" if able < self._needed else ""
        return TooFewSitesError(
            f"the analysis needs {counted(self._needed, 'site')}{shortfall}{detail}",
            hint="fix the cause"
            + (", or choose the sites with round.sites or analysis.quorum" if able else " and start again"),
            cause=self._exchange.cause_of_lack(reasons),
        )
