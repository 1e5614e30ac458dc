"""Collects a training round with secure aggregation, for ``fl.workflows.training``; the server sees only the sum.

This module connects the protocol in ``fl.secagg``, which has no clock or disk, to the journal and the transport. There
are five stages, each with one request and one reply per site: keys, shares, masked updates (the sites train here),
agreement on the survivors, and unmasking.

If the server crashes before all masked updates have arrived, it starts a new attempt with fresh keys; nothing was
revealed, and sites mask the updates that they have stored. After that point every accepted message is written to disk
before the next is read, so that a restarted server resumes the same attempt, because sites reveal shares only once per
round.

An attempt that is abandoned after its unmask messages were sent is therefore *spent*: the next attempt uses a later
round number towards the sites, and a different seed. Receipts use the sites' round numbers. The same applies
to a run that was restored from a backup, whose later rounds the sites may already have unmasked. A training may give
the same update with any seed, so the round's later attempts also keep the spent attempt's ranges and weight cap.
"""

from __future__ import annotations

import dataclasses
import hashlib
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial

from fl.aggregation import clipping, declines, masked_metrics, private, tensor_ranges, thin_rounds
from fl.aggregation.aggregator import digest_of
from fl.aggregation.credentials import Credentials
from fl.aggregation.exchange import Exchange
from fl.aggregation.masking import NO_SHARES, NOT_IN_ROSTER, SecureAggregator
from fl.aggregation.negotiation import Negotiation
from fl.aggregation.overrides import site_options
from fl.aggregation.plain import Collected, train_operation
from fl.aggregation.secure_store import SessionStore
from fl.aggregation.transport import PortTransport
from fl.aggregation.variables import Broadcast, check_maskable
from fl.aggregation.waiting import site_times
from fl.aggregation.waiting.reply_window import ReplyWindow
from fl.arrays import F32, Layout
from fl.causes import Cause
from fl.errors import ConfigError, RunError
from fl.journal import events, live, spool
from fl.journal.checkpoint import BlockAggregator
from fl.protocol import contributors, metric_parts, private_sum, round_metrics, time_parts
from fl.protocol.operations import with_opening
from fl.protocol.port import Failure, Reply, Request
from fl.protocol.tags import Tag, has_tag
from fl.protocol.time_parts import IS_RESUMED
from fl.runfile import RunConfig
from fl.secagg import clipping_flags
from fl.secagg.aggregator import AggregatorSession
from fl.secagg.driver import SessionCallbacks
from fl.secagg.errors import DeclinedError, RestartError, SecAggError, TooFewSurvivorsError
from fl.secagg.masked_sum import Fault, RoundSum
from fl.secagg.parameters import MIN_SITES
from fl.secagg.profiles import THIN
from fl.secagg.storage import ROSTER
from fl.system.files.hashes import MIN_BLAKE3_BYTES
from fl.system.text import counted

__all__ = ["NOT_IN_ROSTER", "Credentials", "SecureCollector"]

log = logging.getLogger(__name__)

DURABLE_FROM = "agree"
"""The first stage in which a restarted server resumes the attempt instead of starting a new one."""
_PUBLISH_EVERY_S = 0.25
"""The least interval between two saves of a stage's replies for the status. A shorter stage is never saved."""
_NO_SHARE = "the round repeats a thin sum, in which this site has no share"
_RUN_RESTARTED = "the run has restarted at the centre since the round began"


def require_masking(
    exchange: Exchange, strategy: BlockAggregator, config: RunConfig, credentials: Credentials | None
) -> Credentials:
    """Check that a run can use secure aggregation, make it wait for enough sites, and return its credentials."""
    check_maskable(strategy, config.strategy["name"])
    if credentials is None:
        raise ConfigError(
            "the run file has [secagg], but this centre has no roster and no aggregator key",
            hint="create a roster with fl server roster init",
        )
    exchange.minimum = max(exchange.minimum, MIN_SITES)
    return credentials


class SecureCollector:
    """Collects the masked sum of a round, for a strategy that only needs the mean update."""

    def __init__(
        self, exchange: Exchange, strategy: BlockAggregator, config: RunConfig, credentials: Credentials | None
    ) -> None:
        assert config.secagg
        credentials = require_masking(exchange, strategy, config, credentials)
        self.exchange = exchange
        self.strategy = strategy
        self.config = config
        self.section = config.secagg
        self.masking = SecureAggregator(credentials)
        self.journal = exchange.journal
        self.terms = private.terms_of(config)
        self._broadcast = Broadcast(self.journal, strategy, config.secagg)
        self._negotiation = Negotiation(exchange, config.secagg)
        self._ranges = tensor_ranges.Ranges()
        self._uses_blake3 = False

    def left_out(self, number: int, sites: Sequence[str]) -> Mapping[str, str]:
        """Return the sites that refused an attempt at this round, or are missing from the newest roster."""
        known = self.masking.roster()
        refused = self.journal.state.round(number).refused
        reasons = {site: refused[site].reason for site in sites if site in refused}
        if (spent := self._spent_ranges(number)) and spent.thin and spent.thin.ranges:
            reasons |= dict.fromkeys(thin_rounds.newcomers(self.journal.state, number, sites), _NO_SHARE)
        return reasons | {site: NOT_IN_ROSTER for site in sites if site not in known}

    def __call__(self, opened: events.RoundOpened, *, resumed: bool) -> Collected:
        """See ``Collector``."""
        entry = self.journal.state.round(opened.round)
        if entry.sum:  # the run was interrupted after the sum was stored
            self._record_evaluation(entry.sum)
            return Collected("every site had answered", entry.sum.survivors)
        if not resumed:
            for site in self.exchange.online():
                if site not in self.masking.known:
                    self._exclude(opened, site, "not_on_roster", NOT_IN_ROSTER)
        store = SessionStore(self.journal.round_directory(opened.round), opened.attempt)
        if resumed and not store.exists:
            return Collected("the run was interrupted before the sum was masked", ())
        started = self.journal.clock.monotonic()
        if resumed:
            self._ranges = store.ranges()
            self._uses_blake3 = store.uses_blake3
        else:
            self._negotiate(opened)
        session = self._session(opened)
        attempt = _AttemptCallbacks(self, opened, session, store, is_resumed=resumed)
        open_model = self._broadcast.open
        transport = PortTransport(self.exchange.sites, partial(self.request, opened), attempt.replies, open_model)
        try:
            with self.masking.forget_on_error(transport, opened.cohort):
                if resumed:
                    store.restore(session)
            result = self.masking.attempt(session, transport, opened.cohort, attempt)
        except DeclinedError as err:
            self._check_repeatable(opened, err)
            return Collected(
                declines.reason_of(err),
                (),
                cause=declines.cause_of(err),
                answered=len(attempt._latency_s),
                stage=attempt.stage,
            )
        except SecAggError as err:
            if isinstance(err, RestartError):
                for site in err.missing:
                    self._exclude(opened, site, "no_shares", NO_SHARES)
            log.warning("round %d: %s", opened.round, err.message)
            return Collected(err.message, (), cause=err.cause, answered=len(attempt._latency_s), stage=attempt.stage)
        self._store_sum(opened, session, result, attempt.tokens, self.journal.clock.monotonic() - started)
        return Collected("every site had answered", result.survivors)

    def _negotiate(self, opened: events.RoundOpened) -> None:
        """Choose the hash and the ranges of a new attempt."""
        with self._broadcast.open() as model:
            layout = model.layout
        self._uses_blake3 = layout.size_bytes >= MIN_BLAKE3_BYTES
        if self.terms:
            return
        entry = self.journal.state.round(opened.round)
        self._ranges = self._spent_ranges(opened.round) or self._ranges_after(opened, layout, entry.declines)

    def _spent_ranges(self, number: int) -> tensor_ranges.Ranges | None:
        """Return the ranges of the round's attempt that may have been unmasked, if it has one."""
        if not (attempt := self.journal.state.round(number).spent_attempt):
            return None
        spent = SessionStore(self.journal.round_directory(number), attempt)
        return spent.ranges() if spent.exists else None

    def _ranges_after(
        self, opened: events.RoundOpened, layout: Layout, declined: Sequence[str]
    ) -> tensor_ranges.Ranges:
        """Return the ranges of an attempt that follows these declines."""
        if not self.section.is_thin:
            return self._tensor_ranges(opened, layout, declined)
        state = self.journal.state
        if thin_rounds.profile_of(state, opened) == "standard":
            ranges = self._tensor_ranges(opened, layout, declined)
        else:
            ranges = self._negotiation.widest(opened, layout)
        # A counted cap is about the total. Any other bounds the weight of each site.
        total = self._broadcast.counted_cap or len(opened.cohort) * max(1, self._broadcast.secagg_section().weight_cap)
        return thin_rounds.with_terms(ranges, state, opened, seed=self.config.run.seed, first_total=total)

    def _tensor_ranges(
        self, opened: events.RoundOpened, layout: Layout, declined: Sequence[str]
    ) -> tensor_ranges.Ranges:
        wanted = self._wanted_ranges(opened.round)
        if opened.round == 1:
            with self._broadcast.open() as model:
                wanted = tensor_ranges.initial(self.section, layout.split(model.vector_P))
        level = declines.level_of(declined)
        return self._negotiation.ranges(opened, layout, wanted, level=level, fixed=self._broadcast.fixed_ranges)

    def _wanted_ranges(self, number: int) -> Mapping[str, float]:
        """Return the ranges that the previous round's sum calls for."""
        previous = self.journal.state.rounds.get(number - 1)
        return previous.sum.next_clips if previous and previous.sum else {}

    def _next_ranges(self, number: int, mean_P: F32) -> dict[str, float]:
        """Return the ranges that a round's sum calls for."""
        with self._broadcast.open() as model:
            return tensor_ranges.grow(
                self.section.clip,
                self._wanted_ranges(number),
                self._ranges,
                model.layout.split(model.vector_P),
                model.layout.split(mean_P),
                was_declined=bool(declines.level_of(self.journal.state.round(number).declines)),
                fixed=self._broadcast.fixed_ranges,
            )

    def _check_repeatable(self, opened: events.RoundOpened, declined: DeclinedError) -> None:
        """Raise a ``RunError`` unless another attempt can accommodate the sites that have declined."""
        entry = self.journal.state.round(opened.round)
        with self._broadcast.open() as model:
            layout = model.layout
        wider = self._ranges_after(opened, layout, [*entry.declines, declines.cause_of(declined)])
        is_pinned = bool(entry.spent_attempt)
        declines.check_repeatable(opened.round, declined, entry.declines, self._ranges, wider, is_pinned=is_pinned)

    def _record_failure(self, reply: Reply, failure: Failure, waited_s: float) -> None:
        """Journal a site's failure. One that refuses only what was negotiated takes part in the next attempt."""
        if reply.request.stage == "advertise" and (self._ranges.wide or self._ranges.grown):
            self._negotiation.forget(reply.site)
            is_first = reply.request.attempt == 1 + len(self.journal.state.round(reply.request.round).declines)
            is_about_ranges = failure.cause is Cause.RANGES and is_first
            if is_about_ranges and failure.code == "refused":
                failure = dataclasses.replace(failure, code="ranges_refused")
        self.exchange.record_failure(reply, failure, waited_s)

    def _session(self, opened: events.RoundOpened) -> AggregatorSession:
        """Create the attempt's session, identically after a restart.

        Raises:
            RunError: If no such session is possible, for example because there are too many sites for the ring.
        """
        state = self.journal.state
        names = self._side_names(opened.round)
        with self._broadcast.open() as model:
            strict = self._ranges.strict(self.section, model.layout, self._broadcast.fixed_ranges)
            try:
                return self.masking.credentials.session(
                    self._broadcast.secagg_section(),
                    model.layout,
                    model.vector_P,
                    run_id=state.run_id,
                    round=opened.round + state.spent + state.round_offset,
                    attempt=opened.attempt,
                    sites=opened.cohort,
                    n_min=max(MIN_SITES, opened.quorum),
                    metrics=private_sum.side_names(model.layout) if self.terms else names,
                    task=digest_of(self.config.task),
                    terms=self.terms,
                    clips=self._ranges.clips(model.layout) | self._broadcast.clips(),
                    wide=self._ranges.wide,
                    strict=() if self.terms else strict,
                    is_cap_strict=not self.terms and bool(self._broadcast.counted_cap),
                    uses_blake3=self._uses_blake3,
                    profile=self._ranges.profile,
                    thin=self._ranges.thin,
                )
            except (SecAggError, ConfigError) as err:
                message = f"round {opened.round} cannot be aggregated securely: {err.message}"
                raise RunError(message, hint=err.hint) from err

    def _exclude(self, opened: events.RoundOpened, site: str, code: str, reason: str) -> None:
        """Journal the exclusion of a site from an attempt."""
        self.journal.append(
            events.ReplyFailed(
                round=opened.round,
                attempt=opened.attempt,
                phase="secagg",
                site=site,
                code=code,
                reason=reason,
                waited_s=0.0,
            )
        )

    def request(self, opened: events.RoundOpened, stage: str) -> Request:
        """Build the request for a stage of an attempt."""
        state = self.journal.state
        operation = train_operation(opened, site_options(self.config, state, opened.round), self.strategy)
        if self._evaluates(opened.round):
            operation = dataclasses.replace(operation, evaluate=True, classes=self._classes)
        privacy = private.run_option(self.terms, state)
        request = self._broadcast.describe(operation).request(
            round=opened.round, attempt=opened.attempt, seed=opened.seed, stage=stage, privacy=privacy
        )
        count = self._count(opened)
        return with_opening(request, count.opening(opened.cohort)) if count else request

    def _count(self, opened: events.RoundOpened) -> contributors.Count | None:
        """Return the count by which an attempt opens parts. After a failed attempt none is, so no dropout ends it."""
        state = self.journal.state
        if opened.attempt > 1 + len(state.round(opened.round).declines):
            return None
        return masked_metrics.last_count(state, opened.round, evaluates=self._evaluates(opened.round))

    def _check_contributors(self, opened: events.RoundOpened, sites: Sequence[str]) -> None:
        """Raise a ``TooFewSurvivorsError`` if an opened part or a thin sum may lack three contributors."""
        count = self._count(opened)
        if count and not set(count.allowed(sites)).issuperset(count.allowed(opened.cohort)):
            message = "after dropouts, a metric might have fewer than three contributors"
            raise TooFewSurvivorsError(message, cause=Cause.LOST_CONTRIBUTORS)
        state = self.journal.state
        if self._ranges.profile == THIN and not thin_rounds.has_enough_steps(state, opened.round, sites):
            can_widen = not state.round(opened.round).spent_attempt
            message = "after dropouts, fewer than three sites might have enough steps in the one-byte ring"
            raise TooFewSurvivorsError(message, cause=Cause.LOST_CONTRIBUTORS if can_widen else None)

    def _store_sum(
        self,
        opened: events.RoundOpened,
        session: AggregatorSession,
        result: RoundSum,
        tokens: Mapping[str, str],
        waited_s: float,
    ) -> None:
        """Write the mean and the receipt to disk, then journal them."""
        directory = self.journal.round_directory(opened.round)
        with self._broadcast.open() as model:
            layout = model.layout
        undefined: dict[str, str] = {}
        tables = None
        next_clips = {}
        count = None
        if self.terms:
            side = result.side
            rate = self.config.training.learning_rate_in(opened.round, self.config.run.rounds)
            mean_P, metrics = private_sum.read(self.terms, layout, result.mean_P, side.num_examples, side.metrics, rate)
        else:
            mean_P = result.mean_P
            side, verdict = metric_parts.read_side(session.config.metrics, result.side, result.survivors, tokens)
            metrics, undefined, tables = round_metrics.read_without(side, self._listed, self._classes, verdict.absent)
            count = verdict.count
            for warning in masked_metrics.absence_warnings(verdict.absent):
                self.exchange.warn(warning)
            self._warn(opened.round, session, result, layout)
            if session.config.is_rotated:
                next_clips = dict(self._wanted_ranges(opened.round))
            elif self.section.clip_grows:
                next_clips = self._next_ranges(opened.round, mean_P)
        sum_path = spool.update_path(self.journal.directory, opened.round, spool.SUM)
        try:
            _, digest = spool.spool(sum_path, layout.split(mean_P), layout, algorithm=session.config.algorithm)
        except spool.UnusableError as err:
            raise RunError(f"round {opened.round}: the sum cannot be used: {err.message}") from err
        self.masking.save_receipt(result, directory / "receipt.json", directory / ROSTER)
        sum_event = events.SumLanded(
            round=opened.round,
            attempt=opened.attempt,
            survivors=result.survivors,
            dropped=result.dropped,
            digest=digest,
            receipt_digest=hashlib.sha256(result.receipt).hexdigest(),
            num_examples=result.side.num_examples,
            metrics=metrics,
            undefined=undefined,
            tables=tables,
            evaluation_rows=int(side.totals.get(round_metrics.ROWS, 0)),
            failed_evaluations=int(result.side.totals.get(round_metrics.FAILED, 0)),
            is_idle=result.side.totals.get(round_metrics.IDLE) == len(result.survivors),
            count=count,
            thin=self._thin_summary(session, result, layout) if session.config.thin else None,
            next_clips=next_clips,
            clipped=result.side.clipped,
            size_bytes=session.config.length * session.config.ring.dtype.itemsize,
            waited_s=round(waited_s, 3),
        )
        self.journal.append(sum_event)
        self._record_evaluation(sum_event)

    def _thin_summary(self, session: AggregatorSession, result: RoundSum, layout: Layout) -> events.ThinSum:
        buffers = set(self._ranges.wide).difference(self._ranges.widened or ())
        positions = tuple(index for index, (name, _) in enumerate(layout.entries) if name in buffers)
        return thin_rounds.summary_of(session.config, result, positions)

    def _warn(self, number: int, session: AggregatorSession, result: RoundSum, layout: Layout) -> None:
        """Journal how the sum differs from an unmasked one. This precedes the sum, so that a crash loses no warning."""
        section = self.section
        state = self.journal.state
        keys = self._broadcast.range_keys
        is_uniform = self._broadcast.is_uniform
        warnings = clipping.of_sum(
            number, result, section, session.config, layout, self._ranges, keys, is_uniform=is_uniform
        )
        warnings += thin_rounds.clipping_warnings(number, session.config, result)
        if self.config.round.work == "equal_time" and number > 1:
            warnings.append(
                'secure aggregation divides the work differently: round.work = "equal_time" sees only when each update '
                'arrives, so the model differs from that of an unmasked run; unless that is acceptable, use "epochs"'
            )
        if number == self.config.run.rounds:
            counts = [*(entry.sum.clipped for entry in state.rounds.values() if entry.sum), result.side.clipped]
            # The total is news unless it covers only the round that already has a warning.
            is_reported = any(has_tag(warning, Tag.CLIPPED) for warning in (*state.warnings, *warnings))
            reported_rounds = 1 if is_reported else 0
            clipped_rounds = sum(1 for count in counts if count)
            if clipped_rounds > reported_rounds:
                warnings.append(
                    f"secure aggregation clipped updates in {clipped_rounds} of {counted(number, 'round')}: "
                    f"{counted(sum(counts), 'value')} in all; raise {keys}"
                )
        for warning in clipping.unreported(warnings, state.warnings):
            self.exchange.warn(warning)

    def _side_names(self, number: int) -> tuple[str, ...]:
        """Return the names of a round's side values."""
        metrics = masked_metrics.of_run(self.config, self.exchange.metric_names)
        names = round_metrics.training_names(metrics)
        if self._evaluates(number):
            names += round_metrics.evaluation_names(metrics, self._listed, self._classes)
        return metric_parts.with_tally(
            (*dict.fromkeys(names), round_metrics.IDLE, round_metrics.WITHHELD, *clipping_flags.NAMES)
        )

    @property
    def _listed(self) -> tuple[str, ...]:
        return self.config.evaluation.metrics or ()

    @property
    def _classes(self) -> int:
        """The model's number of classes; 0 if they were not counted."""
        counted = self.journal.state.classes
        return len(counted.counts) if counted else 0

    def _evaluates(self, number: int) -> bool:
        """Return whether sites also evaluate the global model that they receive in this round."""
        interval = 0 if self.terms else self.config.evaluation.sites_every  # a private sum always includes this
        is_due = number > 1 and bool(interval) and (number - 1) % interval == 0
        return is_due and "sites" not in self.journal.state.round(number - 1).evaluated

    def _record_evaluation(self, sum_event: events.SumLanded) -> None:
        """Journal the evaluation in a round's sum, unless the engine must first repeat it."""
        if self._evaluates(sum_event.round) and not masked_metrics.needs_repeating(sum_event):
            self.journal.append(masked_metrics.evaluation_in(sum_event))


class _AttemptCallbacks(SessionCallbacks):
    """One attempt of a round: reads the sites' replies, journals their failures, and stores the accepted messages."""

    def __init__(
        self,
        collecting: SecureCollector,
        opened: events.RoundOpened,
        session: AggregatorSession,
        store: SessionStore,
        *,
        is_resumed: bool,
    ) -> None:
        self._is_resumed = is_resumed
        self._collector = collecting
        self._opened = opened
        self._session = session
        self._store = store
        self._reply: tuple[Reply, float] | None = None
        """The reply that the session is processing, with its latency in seconds."""
        self._latency_s: dict[str, float] = {}
        """The latency of each accepted reply of this stage, in order of arrival."""
        self._own_s: dict[str, float] = {}
        """The latency of each site's latest reply, without the time in its queue. A stored update has none."""
        self._transfer_s: float | None = None
        """See ``StageClosed``."""
        self.tokens: dict[str, str] = {}
        """Each site's token for ``fl.protocol.contributors``. A restart loses them, which only causes a new count."""
        self.stage = ""
        """The stage whose requests were sent last."""
        self._published_at = 0.0
        """When the stage began or was last saved."""
        self._published_waiting = 0
        """For how many sites the stage waited when it was last saved; 0 if it was not saved."""

    def replies(self, request: Request, asked: Collection[str]) -> Iterator[Reply]:
        """Yield a stage's successful replies, until all sites have replied or the deadline has passed."""
        opened = self._opened
        exchange = self._collector.exchange
        is_mask_stage = request.stage == "mask"
        log.info("round %d, %s: sending to %d sites", opened.round, request.stage, len(asked))
        window = self._window(request.stage)
        # After a restart of the centre, the first stage waits for the training of the interrupted attempt.
        window.outlasts_outages = request.stage in ("advertise", "mask") and not self._collector.terms
        linger_s = exchange.config.linger_s
        self.stage = request.stage
        self._published_at = exchange.journal.clock.monotonic()
        self._published_waiting = 0
        for reply, waited_s in window.replies(request, asked, on_poll=self._publish):
            if reply.failure:
                self._collector._record_failure(reply, self._with_cause(reply.failure), waited_s)
            else:
                self._reply = reply, waited_s
                if is_mask_stage:
                    self._transfer_s = self._estimate_transfer_s(reply, waited_s)
                contributors.note_token(reply, self.tokens)
                self._own_s[reply.site] = round(waited_s - window.queued_s(reply.site), 3)
                if reply.report.get(IS_RESUMED):
                    del self._own_s[reply.site]
                yield reply  # the session checks it, and ``on_reply`` runs before this loop continues
            if is_mask_stage and linger_s is not None and self._has_quorum():
                window.end_after(linger_s)
        self._reply = None  # its vector is as large as the model
        if self._published_waiting:
            live.save_stage(exchange.journal.directory, None)

    def _estimate_transfer_s(self, reply: Reply, waited_s: float) -> float | None:
        """Add the upload to a site's wait for the model, assuming the same speed. Its other times stay secret."""
        download_s = time_parts.checked(reply.report, [time_parts.TRANSFER_S], waited_s).get(time_parts.TRANSFER_S)
        config = self._session.config
        upload_ratio = config.ring.dtype.itemsize / (1 if config.is_rotated else 4)
        return round(min(waited_s, download_s * (1 + upload_ratio)), 3) if download_s else None

    def _has_quorum(self) -> bool:
        """Return whether this stage has accepted enough replies for both the protocol and the round."""
        return len(self._latency_s) >= max(self._session.needed, self._opened.quorum)

    def _with_cause(self, failure: Failure) -> Failure:
        """A site keeps a session for one Flower run, and cannot distinguish a resumed run from its own restart."""
        if self._is_resumed and failure.code == "session_lost":
            return dataclasses.replace(failure, reason=_RUN_RESTARTED)
        return failure

    def _window(self, stage: str) -> ReplyWindow:
        exchange = self._collector.exchange
        common_s = self._opened.deadline_s
        needed = self._session.needed
        if stage not in ("agree", "unmask"):
            needed = max(needed, self._opened.quorum)
        if stage == "mask":
            return ReplyWindow(exchange, common_s, history_of=site_times.of_training, needed=needed)
        section = self._collector.section
        return ReplyWindow.for_stage(exchange, section, common_s, history_of=site_times.of_training, needed=needed)

    def _publish(self, waiting: Collection[str]) -> None:
        """Save the replies to the open stage for the status of a centre's run."""
        journal = self._collector.journal
        now = journal.clock.monotonic()
        if not self._collector.exchange.suspender.is_enabled or now - self._published_at < _PUBLISH_EVERY_S:
            return
        if len(waiting) != self._published_waiting:
            stage = live.OpenStage(
                round=self._opened.round,
                attempt=self._opened.attempt,
                stage=self.stage,
                answered=len(self._latency_s),
                waiting=sorted(waiting),
            )
            live.save_stage(journal.directory, stage)
            self._published_at = now
            self._published_waiting = len(waiting)

    def on_reply(self, site: str, fault: Fault | None) -> None:
        """Journal a rejected reply, and store an accepted one before the next is read."""
        assert self._reply
        reply, waited_s = self._reply
        if fault is None:
            self._latency_s[reply.site] = waited_s
        elif not self._session.is_decline(fault):  # which ends the attempt, and excludes no site
            code = "refused" if fault.refused else fault.error
            failure = Failure(code=code, reason=fault.reason, cause=reply.refusal_cause if fault.refused else None)
            self._collector._record_failure(reply, failure, waited_s)
        self._store.append_events(self._session, sync=False)

    def closed(self, stage: str) -> None:
        """Journal the end of a stage.

        Raises:
            TooFewSurvivorsError: If fewer sites are left than the round's quorum, or than an opened part needs.
        """
        session = self._session
        opened = self._opened
        # Checked before any share is revealed, because afterwards the same updates cannot be summed again.
        if session.stage in ("share", "mask", "agree") and len(session.asked) < opened.quorum:
            sites_are = counted(len(session.asked), "site is", "sites are")
            raise TooFewSurvivorsError(f"{sites_are} left after {stage}, quorum is {opened.quorum}")
        if session.stage in ("share", "mask", "agree"):
            self._collector._check_contributors(opened, session.asked)
        table = self._collector.config.round
        needs_latencies = stage == "mask" and (table.work == "equal_time" or table.deadline_s == "auto")
        timed = sorted(self._latency_s.keys() & self._own_s.keys())
        self._collector.journal.append(
            events.StageClosed(
                round=opened.round,
                attempt=opened.attempt,
                stage=stage,
                sites=session.asked,
                waited_s=max(self._latency_s.values(), default=0.0),
                each_s={site: self._own_s[site] for site in timed} if needs_latencies else {},
                transfer_s=self._transfer_s if stage == "mask" else None,
            )
        )
        self._latency_s = {}
        if session.stage == DURABLE_FROM:
            self._store.begin(session, ranges=self._collector._ranges)
        self._store.append_events(session)
