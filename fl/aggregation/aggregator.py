"""Sums the sites' answers to a query for ``fl.workflows``: masked or unmasked, with or without noise, per the run file.

Each masked sum has its own secure aggregation session. Its clipping range is the ring's largest quantised value and all
sites have the same weight, so quantisation leaves integers unchanged and the sum is exact.
"""

from __future__ import annotations

import contextlib
import dataclasses
import hashlib
import json
import math
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np

from fl import seeding
from fl.aggregation import private
from fl.aggregation.exchange import Exchange
from fl.aggregation.transport import PortTransport, list_reasons
from fl.aggregation.waiting import time_limits
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import I64, ArrayFile, Layout, write_arrays
from fl.causes import Cause
from fl.errors import RunError, TooFewSitesError
from fl.metrics import pooled
from fl.protocol import contributors, metric_parts
from fl.protocol.approval import is_pending
from fl.protocol.contributors import UNCOUNTED, Count
from fl.protocol.operations import Operation, RunQuery, with_opening
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.private_sum import BUDGET_SPENT
from fl.queries import Query
from fl.queries.noised import Noised
from fl.runfile import RunConfig
from fl.secagg.errors import SecAggError
from fl.secagg.parameters import MIN_SITES

if TYPE_CHECKING:
    from fl.aggregation.credentials import Credentials
    from fl.secagg.aggregator import AggregatorSession
    from fl.secagg.masked_sum import RoundSum

T = TypeVar("T")

LINGER_S = 20.0
"""How long to wait for stragglers once half of the sites have replied, if a user is waiting for the result."""
REFUSALS = ("refused", "task_failed", "app_not_loaded", "app_invalid", "malformed", BUDGET_SPENT)
"""The failure codes that a site would repeat, unlike those of a lost site, message or process."""
FIRST_DROPOUT_FRACTION = 0.05
"""The dropout fraction of a large cohort's first attempt: 500 sites then have 122 mask neighbours each, not 372."""
PLACEHOLDER_LAYOUT = Layout((("nothing", (1,)),))
"""The vector of a masked sum that only carries metrics: a single zero."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Sum:
    """The sum of the sites' answers to one query.

    Attributes:
        vector_P: The sum, which is exact unless there is noise.
        survivors: The sites whose answers are in it.
        excluded: The other sites with the reasons, in the order in which they were excluded.
        per_site: Each site's answer, if it was sent unmasked and the query ``is_short``.
        receipt: The signed transcript of a masked sum.
        noise: The standard deviation of the noise, in records.
        absent: The cause of each of ``Query.parts`` that lacks three contributors. Its numbers are zeros.
    """

    vector_P: I64
    survivors: tuple[str, ...]
    excluded: dict[str, str]
    per_site: dict[str, I64] = dataclasses.field(default_factory=dict)
    receipt: bytes = b""
    noise: float = 0.0
    absent: dict[str, str] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True)
class MetricSum:
    """Metrics summed over all examples of ``num_sites`` sites."""

    sums: Mapping[str, float]
    num_examples: int
    num_sites: int
    absent: Mapping[str, str] = dataclasses.field(default_factory=dict)
    """As for a ``Sum``."""


class Aggregator:
    """Sends queries to sites and sums the answers.

    Args:
        exchange: The connection to the sites.
        config: The run's configuration.
        credentials: The server's secure aggregation credentials; without them answers are unmasked.
        linger_s: How long to wait for stragglers once half of the sites have replied; ``None``: until the deadline.

    Attributes:
        quorum: The minimum number of sites in a sum.
        needs_all: Whether a sum fails, without being unmasked or repeated, unless all of its sites answer.
        refusals: The sites that have failed in a way that a repeated request would not change. The caller clears it.
        label: Distinguishes the requests and masked sums from those of another aggregator after the same round.
        masking: The driver of masked sums; ``None`` without secure aggregation.
    """

    def __init__(
        self, exchange: Exchange, config: RunConfig, credentials: Credentials | None, linger_s: float | None = LINGER_S
    ) -> None:
        self.exchange, self.config, self._linger_s = exchange, config, linger_s
        self.terms, self.quorum, self._queries = private.terms_of(config), 1, 0
        self.needs_all, self.refusals = False, set[str]()
        self.label = "measure"
        self.is_optional = False
        """Whether a site that fails still takes part in the run, so that the journal must not call it excluded."""
        self._open_session: AggregatorSession | None = None
        self._held: set[str] = set()
        """The sites that have postponed the open sum when they learnt its survivors."""
        self._count: Count | None = None
        """That of the last masked query. Only sums that need all their sites can rely on it without a dropout."""
        self._tokens: dict[str, str] = {}
        self.masking = None
        if credentials:
            from fl.aggregation.masking import SecureAggregator  # imports cryptography

            self.masking = SecureAggregator(credentials)

    def sum(self, query: Query, sites: Sequence[str], model: Path | None, excluded: dict[str, str]) -> Sum:
        """Ask sites for their answers to a query, and return the sum.

        If sites hold a masked sum because of its cohort, it is repeated once their owners have decided.

        Args:
            query: The query.
            sites: The cohort, sorted.
            model: The file of the model that the query is about, if any.
            excluded: Sites that do not answer are added to it with the reason, even if the sum fails.

        Raises:
            TooFewSitesError: If fewer than the quorum answer, or too few for secure aggregation.
            RunError: If honest sites cannot have produced the sum.
        """
        return self.repeat_if_held(partial(self._sum, query, sites, model, excluded), excluded)

    @contextlib.contextmanager
    def requiring(self, *, needs_all: bool = False, quorum: int | None = None) -> Iterator[None]:
        """Set ``needs_all``, and ``quorum`` if it is given, for a block. Afterwards both are as before."""
        before = self.needs_all, self.quorum
        self.needs_all = needs_all
        self.quorum = quorum or self.quorum
        try:
            yield
        finally:
            self.needs_all, self.quorum = before

    def repeat_if_held(self, attempt: Callable[[], T], excluded: dict[str, str]) -> T:
        """Compute a sum. If sites hold it because of its cohort, repeat it once their owners have decided."""
        excluded_before = dict(excluded)
        while True:
            self._held.clear()
            try:
                return attempt()
            except TooFewSitesError:
                if not (self._held and self._await_decisions(sorted(self._held))):
                    raise
            excluded.clear()
            excluded |= excluded_before

    def _await_decisions(self, sites: Sequence[str]) -> bool:
        """Wait until the owners of all these sites have decided, and return whether they did in time."""
        exchange = self.exchange
        exchange.await_approvals(sites)
        patience = exchange.training_window_timeout()
        while pending := exchange.approvals.pending(sites):
            if not exchange.await_hours("the query", pending, patience):
                return False
        return True

    def _sum(self, query: Query, sites: Sequence[str], model: Path | None, excluded: dict[str, str]) -> Sum:
        self._queries += 1
        self.quorum = len(sites) if self.needs_all else self.quorum
        self.check_quorum(sites, excluded)  # before any site discloses an answer in vain
        total = (self._counted if self.masking else self._plain)(query, sites, model, excluded)
        self.check_quorum(total.survivors, excluded)
        if not query.is_plausible(total.vector_P, len(total.survivors)):
            raise RunError(f"the sum of the {query.kind} is impossible: a site sent an invalid answer")
        return total

    def sum_metrics(
        self,
        operation: Operation,
        sites: Sequence[str],
        *,
        label: str,
        names: Sequence[str],
        attempt: int,
        count: Count | None = None,
    ) -> MetricSum:
        """Make one attempt to sum the metrics that sites report for an operation. Failed replies are journaled.

        Args:
            operation: An operation whose reply has metrics and no vector.
            sites: The sites that are online.
            label: Distinguishes the seed and the secure aggregation session from others of the run.
            names: The metrics that a masked sum contains, and the tally if their contributors are counted.
            attempt: The number of the attempt, from 1.
            count: That of an earlier sum of these sites. This one then opens its parts, and needs all the sites.

        Raises:
            TooFewSitesError: If too few sites reply, or secure aggregation fails.
        """
        seed, failures = seeding.derive(self.config.run.seed, label), dict[str, str]()

        def request(stage: str) -> Request:
            sent = operation.request(round=0, attempt=attempt, seed=seed, stage=stage)
            return with_opening(sent, count.opening(sites)) if count else sent

        def on_failure(reply: Reply, failure: Failure, waited_s: float) -> None:
            if failure.until_s is None:
                failures[reply.site] = failure.reason
                if self.is_optional:
                    return
                reply = dataclasses.replace(reply, request=dataclasses.replace(reply.request, phase="initialise"))
            self.exchange.record_failure(reply, failure, waited_s)

        def replies(sent: Request, asked: Collection[str]) -> Iterator[Reply]:
            return self._collect(sent, asked, self._window(sent), on_failure, count_failures=False)

        if not self.masking:
            self.exchange.sites.ask(sorted(sites), sent := request(""), None)
            received = sorted(replies(sent, sites), key=lambda reply: reply.site)
            if len(received) < self.exchange.minimum:
                raise TooFewSitesError(f"too few sites replied{list_reasons(failures)}", cause=Cause.UNAVAILABLE)
            sums = pooled.add_sums(reply.sums for reply in received)
            return MetricSum(sums, sum(reply.num_examples for reply in received), len(received))

        assert self.config.secagg
        sites, zero_P = sorted(self.masking.roster().intersection(sites)), np.zeros(1, np.float32)
        path = self.exchange.journal.round_directory(0) / f"secagg-{label}.safetensors"
        write_arrays(path, PLACEHOLDER_LAYOUT, [zero_P], durable=False)
        transport = PortTransport(self.exchange.sites, request, replies, partial(_open_model, path))
        session = None
        try:
            session = self.masking.credentials.session(
                dataclasses.replace(self.config.secagg, max_dropout_fraction=0.0) if count else self.config.secagg,
                PLACEHOLDER_LAYOUT,
                zero_P,
                run_id=self.exchange.journal.state.session_id(label),
                round=1 + bool(count),
                attempt=attempt,
                sites=sites,
                n_min=len(sites) if count else MIN_SITES,
                metrics=names,
                task=digest_of(self.config.task),
            )
            self._open_session = session
            result = self.masking.attempt(session, transport, sites)
        except SecAggError as err:
            faults = session.faults if session else {}  # a site's refusal is a message of the protocol
            reasons = {site: fault.reason for site, fault in faults.items()} | failures
            message = f"too few sites replied: {err.message}{list_reasons(reasons)}"
            raise TooFewSitesError(message, cause=Cause.UNAVAILABLE) from err
        finally:
            path.unlink()
        side, verdict = metric_parts.read_side(tuple(names), result.side, result.survivors, self._tokens)
        if verdict.needs_opening and verdict.count and not count:
            for number in range(attempt, attempt + self.config.round.attempts):  # sites do not repeat the first sum
                with contextlib.suppress(TooFewSitesError):  # after the last attempt, the parts are absent
                    return self.sum_metrics(
                        operation, result.survivors, label=label, names=names, attempt=number, count=verdict.count
                    )
        sums = {name: mean * side.num_examples for name, mean in side.metrics.items()}
        return MetricSum(sums, side.num_examples, len(result.survivors), verdict.absent)

    def attempt_masked(
        self,
        operation: Operation,
        session: AggregatorSession,
        sites: Sequence[str],
        model: Path,
        excluded: dict[str, str],
        *,
        attempt: int,
    ) -> RoundSum:
        """Make one attempt at the caller's own session. The sites that fail are added to ``excluded``.

        Raises:
            TooFewSitesError: If it fails.
        """
        assert self.masking
        self._open_session = session
        request = partial(self._request, operation, attempt)
        replies = partial(self._replies, excluded)
        transport = PortTransport(self.exchange.sites, request, replies, partial(_open_model, model))
        try:
            return self.masking.attempt(session, transport, sites)
        except SecAggError as err:
            excluded |= {site: fault.reason for site, fault in session.faults.items()}
            message = f"secure aggregation failed: {err.message}{list_reasons(excluded)}"
            raise TooFewSitesError(message, cause=Cause.UNAVAILABLE) from err

    def check_quorum(self, sites: Collection[str], excluded: Mapping[str, str]) -> None:
        """Raise ``TooFewSitesError`` if these sites are fewer than the quorum."""
        if not sites:
            hint = "fl data check RUN.toml lists each site's problems"
            raise TooFewSitesError(
                f"no site could answer{list_reasons(excluded)}", hint=hint, cause=self.exchange.cause_of_lack(excluded)
            )
        if len(sites) < self.quorum:
            raise TooFewSitesError(
                f"{len(sites)} of {self.quorum} needed sites can answer{list_reasons(excluded)}",
                cause=Cause.UNAVAILABLE,
            )

    def ask(
        self, operation: Operation, sites: Sequence[str], excluded: dict[str, str], model: Path | None = None
    ) -> Iterator[Reply]:
        """Send an operation without secure aggregation, and yield the successful replies as they arrive.

        Before a run's first round, a site whose owner has not approved the run is asked again after the decision.
        """
        request, approvals = self._request(operation, 1), self.exchange.approvals
        while sites:
            with _open_model(model) as file:
                self.exchange.sites.ask(sites, request, file)
            yield from self._replies(excluded, request, sites)
            pending = approvals.pending(sites)
            self.exchange.await_approvals(pending, may_suspend=self.needs_all or not isinstance(operation, RunQuery))
            sites = sorted(set(pending).difference(approvals.pending()))
            for site in sites:
                excluded.pop(site, None)

    def exclude(self, reply: Reply, failure: Failure, excluded: dict[str, str]) -> None:
        """Exclude a site. Before a training run's first round this is journaled, as a failure to initialise is."""
        self.exchange.stop_at_fault(reply, failure)
        excluded[reply.site] = failure.reason
        if failure.until_s is None and failure.code in REFUSALS:
            self.refusals.add(reply.site)
        if is_pending(failure.cause) and reply.request.stage in ("agree", "unmask"):
            self._held.add(reply.site)
        is_query = self.config.kind.is_query
        is_waiting = failure.until_s is not None and (is_query or is_pending(failure.cause))
        if is_waiting or (is_query and failure.code == BUDGET_SPENT):  # the latter suspends a pipeline
            self.exchange.record_failure(reply, failure, 0.0)
        elif self.is_optional and failure.until_s is None:
            return
        elif not is_query and not self.exchange.journal.state.initialised:
            request = dataclasses.replace(reply.request, phase="initialise")
            self.exchange.record_failure(dataclasses.replace(reply, request=request), failure, 0.0)

    def _plain(self, query: Query, sites: Sequence[str], model: Path | None, excluded: dict[str, str]) -> Sum:
        sum_P, survivors, per_site = np.zeros(query.size, np.int64), [], {}
        for reply in self.ask(RunQuery(query=query.to_options()), sites, excluded, model):
            numbers_P = (reply.arrays or {}).get(query.kind)
            if numbers_P is None or numbers_P.shape != sum_P.shape or not np.isfinite(numbers_P).all():
                excluded[reply.site] = "sent an answer that is not a finite vector of the expected length"
                continue
            integers_P = np.rint(numbers_P).astype(np.int64)
            if not query.is_plausible(integers_P, 1):
                excluded[reply.site] = "sent an impossible answer"
                continue
            sum_P += integers_P
            if query.is_short:
                per_site[reply.site] = integers_P
            survivors.append(reply.site)
        return Sum(
            vector_P=sum_P,
            survivors=tuple(sorted(survivors)),
            excluded=dict(excluded),
            per_site=dict(sorted(per_site.items())),
            noise=self._noise(len(survivors), 1),
        )

    def _counted(self, query: Query, sites: Sequence[str], model: Path | None, excluded: dict[str, str]) -> Sum:
        """Return a masked sum, and repeat it if its tally allows parts to be opened.

        The second sum needs all sites of the first, because their difference would reveal the missing ones.
        """
        opening = self._count.opening(sites) if self._count and self.needs_all else {}
        total = self._masked(query, sites, model, excluded, opening, needs_all=self.needs_all)
        if UNCOUNTED not in total.absent.values():
            return total
        self._queries += 1
        sites = total.survivors
        opening = self._count.opening(sites) if self._count else {}
        try:
            return self._masked(query, sites, model, excluded, opening, needs_all=True)
        except TooFewSitesError:
            if self.needs_all:
                raise
            return total

    def _masked(
        self,
        query: Query,
        sites: Sequence[str],
        model: Path | None,
        excluded: dict[str, str],
        opening: Mapping[str, Any],
        *,
        needs_all: bool,
    ) -> Sum:
        def begin(attempt: int, remaining_sites: Sequence[str]) -> tuple[AggregatorSession, PortTransport]:
            def request(stage: str) -> Request:
                encoded: Mapping[str, Any] = {} if stage == "forget" else {"number": self._queries}
                operation = RunQuery(query=query.to_options() if stage == "mask" else encoded)
                return with_opening(self._request(operation, attempt, stage), opening)

            if self._held:  # a sum without them would depend on which sites remember the earlier cohort
                raise TooFewSitesError(f"the sum is held{list_reasons(excluded)}", cause=Cause.UNAVAILABLE)
            replies, open_model = partial(self._replies, excluded), partial(_open_model, model)
            self._open_session = self._session(query, remaining_sites, attempt, needs_all=needs_all)
            return self._open_session, PortTransport(self.exchange.sites, request, replies, open_model)

        assert self.masking
        if needs_all:
            result = self.masking.sum_all(sites, begin, excluded=excluded, refusals=self.refusals)
        else:
            attempts = self.config.round.attempts
            result = self.masking.sum(sites, begin, attempts=attempts, excluded=excluded, refusals=self.refusals)
        sum_P, survivors, noise = result.integers_P, result.survivors, 0.0
        if self.terms:
            sum_P = Noised.to_integers(result.mean_P, result.side.num_examples)
            noise = self._noise(
                len(survivors), private.guaranteed_noisy_sites(self.config, len(survivors) + len(result.dropped))
            )
        assert sum_P is not None
        total = Sum(vector_P=sum_P, survivors=survivors, excluded=dict(excluded), receipt=result.receipt, noise=noise)
        if self.terms:
            return total
        sum_P, tally = np.split(sum_P, [query.size])
        verdict = contributors.judge(query.parts, tally.tolist(), survivors, self._tokens)
        sum_P[verdict.concealed] = 0
        self._count = verdict.count
        return dataclasses.replace(total, vector_P=sum_P, absent=verdict.absent)

    def _noise(self, survivors: int, noisy_sites: int) -> float:
        """Return the standard deviation of a sum's noise, if ``noisy_sites`` sites together add that of central DP."""
        return self.terms.cost.noise_multiplier * math.sqrt(survivors / noisy_sites) if self.terms else 0.0

    def _session(self, query: Query, sites: Sequence[str], attempt: int, *, needs_all: bool) -> AggregatorSession:
        from fl.secagg.profiles import profile_named

        assert self.masking
        assert self.config.secagg
        state = self.exchange.journal.state
        section, ring = self.config.secagg, profile_named("standard")
        is_free_to_repeat = attempt == 1 < self.config.round.attempts and not self.terms
        if is_free_to_repeat and len(sites) > ring.sparse_above:
            section = dataclasses.replace(
                section, max_dropout_fraction=min(section.max_dropout_fraction, FIRST_DROPOUT_FRACTION)
            )
        # A run sends queries before its first round and after its last, each time counting from 1.
        name, number, n_min = f"{self.label} {state.committed_rounds}.{self._queries}", 1, MIN_SITES
        if self.needs_all:  # the sums are the rounds of one session, so that a site's ledger has one entry for them
            name, number = self.label, self._queries
        if needs_all:
            n_min = len(sites)
            section = dataclasses.replace(section, max_dropout_fraction=0.0)
        layout = query.layout if self.terms else query.counted_layout
        max_quantised = ring.q_max(len(sites))
        return self.masking.credentials.session(
            dataclasses.replace(section, profile="standard", clip=float(max_quantised), l2_clip=0.0, weight_cap=0),
            layout,
            np.zeros(layout.size, np.float32),
            run_id=state.session_id(name),
            round=number,
            attempt=attempt,
            sites=sites,
            n_min=n_min,
            metrics=(),
            terms=self.terms,
            task=digest_of(query.to_options()),
        )

    def _request(self, operation: Operation, attempt: int, stage: str = "") -> Request:
        seed = seeding.derive(self.config.run.seed, self.label)
        privacy = private.run_option(self.terms, self.exchange.journal.state)
        return operation.request(round=0, attempt=attempt, seed=seed, stage=stage, privacy=privacy)

    def _replies(self, excluded: dict[str, str], request: Request, asked: Collection[str]) -> Iterator[Reply]:
        """Yield the successful replies as they arrive, and add the other sites to ``excluded``."""

        def on_failure(reply: Reply, failure: Failure, _waited_s: float) -> None:
            self.exclude(reply, failure, excluded)

        window = self._window(request)
        for site in (yield from self._collect(request, asked, window, on_failure, count_failures=True)):
            excluded[site] = f"did not answer within {window.passed_s:.0f} s"

    def _needed(self, request: Request) -> int:
        """Return the number of successful replies without which a request was in vain."""
        if not self.masking:
            return self.quorum
        return max(self.quorum, self._open_session.needed if request.stage and self._open_session else MIN_SITES)

    def _window(self, request: Request) -> ReplyWindow:
        needed = self._needed(request)
        if request.stage not in ("", "mask") and self.config.secagg:
            return ReplyWindow.for_stage(self.exchange, self.config.secagg, math.inf, needed=needed)
        return ReplyWindow(self.exchange, time_limits.untimed_deadline_s(self.config.round), needed=needed)

    def _linger(self, window: ReplyWindow, seconds: float) -> None:
        """Limit the wait for stragglers. Only the run file's own limit also applies to sites that are queued."""
        if seconds == self.config.round.linger_s:
            window.end_after(seconds)
        else:
            window.hurry(seconds, follows_work=self.config.kind.has_rounds)

    def _collect(
        self,
        request: Request,
        asked: Collection[str],
        window: ReplyWindow,
        on_failure: Callable[[Reply, Failure, float], None],
        *,
        count_failures: bool,
    ) -> Generator[Reply, None, list[str]]:
        """Yield the successful replies as they arrive, and return the sites that did not reply.

        Once half of the sites have replied (successfully, unless ``count_failures``), stragglers get ``linger_s``,
        unless secure aggregation needs them.
        """
        pending = set(asked)
        counted = 0
        shortfall = self._needed(request) if self.masking else 0
        for reply, waited_s in window.replies(request, asked, needs_all=self.needs_all):
            pending.discard(reply.site)
            if reply.failure:
                on_failure(reply, reply.failure, waited_s)
                if self.needs_all and request.stage not in ("agree", "unmask"):
                    window.end_after(LINGER_S)  # the sum has failed, but other sites may report their reasons
            else:
                shortfall -= 1
                contributors.note_token(reply, self._tokens)
                yield reply
            counted += not reply.failure or (count_failures and not is_pending(reply.failure.cause))
            are_needed = 0 < shortfall <= len(pending)
            if self._linger_s is not None and counted >= max(self.quorum, len(asked) / 2) and not are_needed:
                self._linger(window, self._linger_s)
        return sorted(pending)


def digest_of(table: Mapping[str, Any]) -> str:
    """Return the SHA-256 of an encoded query, or of a run file's ``[task]``."""
    return hashlib.sha256(json.dumps(table, sort_keys=True).encode()).hexdigest()


def _open_model(model: Path | None) -> contextlib.AbstractContextManager[ArrayFile | None]:
    return ArrayFile(model) if model else contextlib.nullcontext()
