"""Divides a Flower app's messages into rounds, and appends the journal's events for them.

A batch of train messages starts a round, and evaluate messages belong to the latest round. Further messages join a
batch while no site has replied; single messages with one ``group_id`` always do. A round closes when every site has
replied, at its timeout, or when the next round starts. A reply that arrives later is recorded in the round that is
current then, so the rounds of an asynchronous app are committed in order. A reply that the app has not asked for is
recorded in its own round. That depends on the clock, so it changes only the journal, never the ``Position``.

While a strategy runs (``fl.flower.apps.hooks``), its aggregation commits the round and supplies the metrics, and other
messages, such as queries, start no round, so that the journal's rounds are the strategy's. Outside a strategy, the
metrics are means weighted by ``num-examples``, and a batch of queries is a round too.

After a restart the same calls arrive again. The n-th event with a given key is appended only if the journal has fewer.
The exception is a failed run: ``fl.flower.apps.resume.replay`` sends its last, unsuccessful messages again, so their
rounds are discarded.
"""

from __future__ import annotations

import dataclasses
import hashlib
import itertools
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from flwr.app import Message

from fl.causes import Cause, Reason
from fl.flower.apps import contents
from fl.flower.apps.contents import Measurements
from fl.flower.apps.grid import Charge, SecureSum
from fl.flower.grid.gateway_client import GatewayClient
from fl.journal import events
from fl.journal.event_log import Journal, read
from fl.metrics.combining import SITE_MEAN, mean_of_sites, named
from fl.privacy.cost import epsilon_of
from fl.protocol import revocation
from fl.protocol.approval import is_pending
from fl.protocol.port import Failure
from fl.system.files import write_atomic

MAX_UNAVAILABLE_S = 8 * 86_400
"""Limit of the time for which a site may declare itself outside its training window."""
OMITTED_METRICS = (
    f"some metrics are not recorded: the limits are {contents.MAX_METRICS} names per site, "
    f"lists of {contents.MAX_LIST_LENGTH} numbers, and names of 64 letters, digits or simple punctuation"
)
_SPARE_NAMES = 4
"""Further names for a loss or an accuracy that first occurs when the limit has been reached."""

PROGRESS = (events.UpdateLanded, events.EvaluationLanded, events.ReplyLanded, events.SumLanded)

Key = tuple[int, str, str, str]
"""Round, kind, site and phase of an event."""
_ALL_SETTLED = Reason("every site replied", Cause.ALL_SETTLED)


@dataclasses.dataclass(slots=True, kw_only=True)
class UnansweredMessage:
    """A message without a reply so far. ``phase`` is ``other`` or ``initialise`` if it belongs to no batch."""

    site: str
    phase: str
    message_type: str
    group: str
    stage: str
    size_bytes: int
    deadline_s: float
    round: int = 0
    sent_s: float = 0.0


@dataclasses.dataclass(slots=True, kw_only=True)
class _Batch:
    """A round's training or evaluation, until it is committed."""

    round: int
    phase: str
    group: str = ""
    """The ``group_id``, if the messages are sent one at a time, so that more may follow at any time."""
    opened_s: float = 0.0
    closed_s: float | None = None
    asked: dict[str, None] = dataclasses.field(default_factory=dict)
    answered: dict[str, None] = dataclasses.field(default_factory=dict)
    """Both are sets of sites, in a form that JSON can store."""
    waiting: int = 0
    results: list[tuple[str, int, dict[str, float]]] = dataclasses.field(default_factory=list)
    """Site, number of examples and metrics of each result."""
    survivors: list[str] = dataclasses.field(default_factory=list)
    stage_survivors: list[str] = dataclasses.field(default_factory=list)
    masked_bytes: int = 0

    def accepts(self, phase: str, requests: Sequence[UnansweredMessage]) -> bool:
        """Return whether messages are part of this batch."""
        if phase != self.phase or self.closed_s is not None:
            return False
        if stage := requests[0].stage:
            return stage != "advertise"
        if any(request.site in self.asked or request.site in self.answered for request in requests):
            return False
        return _group(requests) == self.group if self.group else not self.answered


@dataclasses.dataclass(slots=True, kw_only=True)
class Position:
    """Everything that the recording derives from earlier calls. A snapshot stores it, because it replaces them."""

    round: int = 0
    """The latest round in the journal's numbering, which continues across strategies."""
    planned: int = 0
    strategy_round: int | None = None
    """The running strategy's own number of its latest aggregated round; ``None`` outside a strategy."""
    aggregated_round: int = 0
    """That round in the journal's numbering."""
    evaluated_round: int = 0
    """The latest round whose evaluation at the sites has started, or that is a query and so needs none."""
    online: int = 0
    updates: int = 0
    """The number of training results so far."""
    is_masked: bool = False
    training: _Batch | None = None
    evaluations: list[_Batch] = dataclasses.field(default_factory=list)
    requests: dict[str, UnansweredMessage] = dataclasses.field(default_factory=dict)
    metric_names: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    errors: dict[str, str | None] = dataclasses.field(default_factory=dict)
    """Each site's first error; ``None`` once it has sent a result."""


class Rounds:
    """The recording of one run. It is not thread-safe.

    Args:
        journal: The run's journal, which may already have some of the events.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal, self.position = journal, Position()
        self._now_s = journal.clock.monotonic
        self._written = _written_events(journal)
        self._seen = Counter[Key]()
        self.unread: set[str] = set()
        """The messages of rounds whose replies the app has not asked for, and that the journal may lack."""
        self.peek: Callable[[Collection[str], float], Iterable[tuple[str, Message]]] = lambda *_: ()

    # ---- messages ----

    def send(self, requests: Mapping[str, UnansweredMessage], model_digest: str) -> None:
        """Record messages that were pushed together, by their ids."""
        position = self.position
        for phase in ("initialise", "train", "secagg", "evaluate", "query"):
            if not (group := [request for request in requests.values() if request.phase == phase]):
                continue
            batch = self._batch_for(phase, group, model_digest)
            for request in group:
                request.round, request.sent_s = batch.round if batch else position.round, self._now_s()
                if batch:
                    batch.waiting += 1
                elif phase != "initialise":
                    request.phase = "other"
        position.requests.update(requests)
        self.unread.update(key for key, request in requests.items() if request.phase in ("train", "query", "evaluate"))

    def receive(self, reply: Message) -> None:
        """Record a reply, unless it was recorded before or its message is unknown."""
        position = self.position
        if (request := position.requests.pop(reply.metadata.reply_to_message_id, None)) is None:
            return
        batch = self._batch_of(request)
        waited_s = self._since(request.sent_s)
        if failure := contents.failure_of(reply):
            if reply.has_error():
                position.errors.setdefault(request.site, failure.reason)
            if batch or not self._is_recorded(request):
                self._fail(request, failure, waited_s)
        else:
            position.errors[request.site] = None
            self._land(request, batch, reply, waited_s)
        if batch:
            batch.answered[request.site] = None
            self._settle(batch, request, _ALL_SETTLED)

    def expire(self, message_ids: Collection[str]) -> None:
        """Record that the app's timeout for these messages has expired."""
        for message_id in sorted(message_ids):
            if (request := self.position.requests.pop(message_id, None)) is None:
                continue
            if batch := self._batch_of(request):
                self._settle(batch, request, Reason("the deadline passed", Cause.DEADLINE))
            else:
                self._fail(request, Failure(code="timeout", reason="no reply in time"), self._since(request.sent_s))

    def open_secure_round(self, requests: Sequence[UnansweredMessage], model_digest: str) -> None:
        """Record the start of a round of ``SecureGrid``."""
        self._open("secagg", requests, model_digest)

    def charge(self, charge: Charge) -> None:
        """Journal an attempt's cost, and the ε of all attempts of the run. A replay makes no attempt."""
        state = self.journal.state
        epsilon = max(charge.epsilon, epsilon_of(state.charged_rho + charge.rho, charge.delta))
        number = self.position.round
        self.journal.append(events.PrivacyPaid(round=number, attempt=charge.attempt, rho=charge.rho, epsilon=epsilon))

    def close_secure_round(self, result: SecureSum) -> None:
        """Record the result of a round of ``SecureGrid``."""
        if (batch := self.position.training) is None:
            return
        if result.epsilon is not None and result.epsilon > (self.journal.state.epsilon or 0.0):
            # The round is replayed, and the journal lacks its attempts.
            self.journal.append(events.PrivacyPaid(round=batch.round, attempt=1, rho=0.0, epsilon=result.epsilon))
        if result.content is not None:
            found = self._limit("training", contents.measure(result.content.metric_records.get("metrics", {})))
            batch.survivors, batch.masked_bytes = list(result.survivors), result.size_bytes
            batch.results = [("", found.num_examples, found.metrics)]
            for warning in result.warnings:
                self.warn(warning)
            self._land_sum(batch, result.receipt.encode(), result.clipped)
        self._close(
            batch,
            Reason("the sum was unmasked")
            if result.content is not None
            else Reason("the privacy budget is spent", Cause.BUDGET_SPENT),
        )
        if self.position.strategy_round is None:
            self._commit()

    # ---- what a strategy computes ----

    def start_strategy(self, rounds: int) -> None:
        """Record that a strategy starts, with this number of rounds."""
        self._commit()
        self.position.strategy_round, self.position.aggregated_round = 0, self.position.round
        self._plan(self.position.round + rounds)

    def aggregate(self, kind: str, strategy_round: int, values: Mapping[str, object] | None) -> None:
        """Record an observation of a strategy's round; see ``Observation``."""
        position = self.position
        is_next = position.strategy_round is not None and strategy_round > position.strategy_round
        if is_next:
            if position.aggregated_round == position.round:  # the strategy sent no train messages
                self._open("evaluate", [], "")
            position.strategy_round = strategy_round
        if is_next or (kind == "trained" and position.training and not position.training.waiting):
            self._commit((values or {}) if kind == "trained" else None)
            position.aggregated_round = position.round
        if kind == "evaluated" and position.evaluations and position.evaluations[-1].round == position.round:
            self._close_evaluation(position.evaluations[-1], values)
        # A later strategy's initial model need not be the model of the latest round.
        if kind == "evaluated_centrally" and values and (strategy_round > 0 or position.round == 0):
            found = self._limit("centre", contents.measure(values))
            self.emit(
                events.Evaluated(
                    round=position.round, at="centre", num_examples=found.num_examples, sites=0, metrics=found.metrics
                )
            )

    def end_strategy(self) -> None:
        """Close the open round and evaluations."""
        self._commit()
        for batch in list(self.position.evaluations):
            self._close_evaluation(batch)
        self.position.strategy_round = None

    def finish(self) -> None:
        """Close everything, and record the actual number of rounds."""
        self.end_strategy()
        if self.journal.state.planned_rounds != self.position.round:
            self.journal.append(events.RoundsPlanned(rounds=self.position.round))

    # ---- the journal ----

    def emit(self, event: events.Event) -> None:
        """Append an event, unless the journal has it from before a restart."""
        key = _key(event)
        if self._seen[key] >= self._written[key]:
            self.journal.append(event)
        self._seen[key] += 1

    def warn(self, text: str) -> None:
        """Record a warning about the run, once."""
        if text not in self.journal.state.warnings:
            self.journal.append(events.DataChecked(warnings=(text,)))

    def save(self) -> bytes:
        """Serialise the position, with the counts of the events that may occur again."""
        position = self.position
        oldest = min((batch.round for batch in position.evaluations), default=position.round)
        rounds = {0, *range(oldest, position.round + 1), *(request.round for request in position.requests.values())}
        seen = [(key, count) for key, count in self._seen.items() if key[0] in rounds]
        return json.dumps({"position": dataclasses.asdict(position), "seen": seen}).encode()

    def load(self, data: bytes) -> None:
        """Continue from the result of ``save``."""
        saved, now_s = json.loads(data), self._now_s()
        fields = saved["position"]
        fields["training"] = fields["training"] and _Batch(**fields["training"] | {"opened_s": now_s})
        fields["evaluations"] = [_Batch(**batch) for batch in fields["evaluations"]]
        fields["requests"] = {
            key: UnansweredMessage(**value | {"sent_s": now_s}) for key, value in fields["requests"].items()
        }
        self.position = Position(**fields)
        self._seen = Counter({tuple(key): count for key, count in saved["seen"]})

    # ---- batches ----

    def _batch_for(self, phase: str, requests: Sequence[UnansweredMessage], model_digest: str) -> _Batch | None:
        """Return the batch that messages join or start; ``None`` if they are not part of a round."""
        position = self.position
        training, in_strategy = position.training, position.strategy_round is not None
        latest = (position.evaluations[-1] if position.evaluations else None) if phase == "evaluate" else training
        if latest and latest.round == position.round and latest.accepts(phase, requests):
            self._extend(latest, requests)
            return latest
        if phase in ("train", "secagg"):
            return self._open(phase, requests, model_digest)
        is_training = training is not None and training.waiting > 0
        if phase == "initialise" or (phase == "query" and (in_strategy or is_training)):
            return None
        if phase == "query":
            return self._open(phase, requests, "")
        if position.evaluated_round == position.round:
            if in_strategy:
                return None
            self._open("evaluate", [], "")
            self._commit()
        elif not is_training:
            self._commit()
        return self._open_evaluation(requests)

    def _batch_of(self, request: UnansweredMessage) -> _Batch | None:
        """Return the batch of a message, if it is still open."""
        for batch in (self.position.training, *reversed(self.position.evaluations)):
            if batch and (batch.round, batch.phase, batch.closed_s) == (request.round, request.phase, None):
                return batch
        return None

    def _open(self, phase: str, requests: Sequence[UnansweredMessage], model_digest: str) -> _Batch:
        position = self.position
        self._commit()
        for evaluation in [batch for batch in position.evaluations if not batch.waiting]:
            self._close_evaluation(evaluation)
        position.round += 1
        position.is_masked |= phase == "secagg"
        if phase == "query":
            position.evaluated_round = position.round
        if position.round > position.planned:
            self._plan(0)
        cohort = _sites(requests)
        for event in self.journal.state.training.new_revocations(position.round, cohort, _revoked_sites):
            self.emit(event)
        self.emit(
            events.RoundOpened(
                round=position.round,
                attempt=1,
                seed=0,
                online=max(position.online, len(cohort)),
                cohort=cohort,
                wanted=len(cohort),
                quorum=0,
                deadline_s=_deadline_s(requests),
                model_digest=model_digest,
                phase=phase,
                sent_bytes=_mean_bytes(requests),
            )
        )
        batch = _Batch(round=position.round, phase=phase, group=_group(requests), opened_s=self._now_s())
        position.training = batch
        self._extend(batch, requests)
        return batch

    def _open_evaluation(self, requests: Sequence[UnansweredMessage]) -> _Batch:
        number = self.position.evaluated_round = self.position.round
        self.emit(
            events.EvaluationOpened(
                round=number,
                cohort=_sites(requests),
                deadline_s=_deadline_s(requests),
                sent_bytes=_mean_bytes(requests),
            )
        )
        batch = _Batch(round=number, phase="evaluate", group=_group(requests))
        self.position.evaluations.append(batch)
        self._extend(batch, requests)
        return batch

    def _extend(self, batch: _Batch, requests: Sequence[UnansweredMessage]) -> None:
        """Add sites to a batch. The journal decides which are new, because threads may call in another order."""
        if not requests:
            return
        batch.asked |= dict.fromkeys(_sites(requests))
        entry = self.journal.state.round(batch.round)
        opened = entry.evaluation.opened if batch.phase == "evaluate" and entry.evaluation else entry.opened[-1]
        if sites := tuple(sorted(set(_sites(requests)).difference(opened.cohort))):
            sent_bytes = _mean_bytes(requests)
            self.journal.append(
                events.CohortExtended(round=batch.round, phase=batch.phase, sites=sites, sent_bytes=sent_bytes)
            )

    def _settle(self, batch: _Batch, request: UnansweredMessage, because: Reason) -> None:
        """Count a message as answered or expired, and close its stage or batch if it was the last."""
        batch.waiting -= 1
        if batch.waiting or (batch.group and not request.stage):
            return
        if request.stage:
            sites, batch.stage_survivors = sorted(batch.stage_survivors), []
            waited_s = self._since(request.sent_s)
            self.emit(
                events.StageClosed(
                    round=batch.round, attempt=1, stage=request.stage, sites=tuple(sites), waited_s=waited_s
                )
            )
            return
        if batch.phase != "evaluate":
            self._close(batch, because)
        if self.position.strategy_round is None:
            self._close_evaluation(batch) if batch.phase == "evaluate" else self._commit()

    def _close(self, batch: _Batch, because: Reason) -> None:
        if batch.waiting:
            self.record_unread()
        entry = self.journal.state.round(batch.round)
        landed, failed = (entry.landed, entry.failed) if batch.waiting and batch.phase != "secagg" else ({}, {})
        survivors = tuple(sorted({*batch.survivors, *landed}))
        missing = tuple(sorted(set(batch.asked).difference(batch.answered, survivors, failed)))
        self.emit(
            events.RoundClosed(
                round=batch.round,
                attempt=1,
                because=because.text,
                cause=because.cause,
                survivors=survivors,
                missing=missing,
            )
        )
        batch.closed_s = self._now_s()

    def _commit(self, values: Mapping[str, object] | None = None) -> None:
        """Commit the open round, if any, with the app's own aggregated metrics if it has them."""
        if (batch := self.position.training) is None:
            return
        if batch.closed_s is None and batch.phase == "secagg":
            self._close_secagg_plus(batch, is_aggregated=values is not None)
        elif batch.closed_s is None:
            is_complete = set(batch.asked) <= set(batch.answered)
            because = _ALL_SETTLED if is_complete else Reason("the app continued")
            self._close(batch, because if batch.asked else Reason("the app sent no train messages"))
        found = self._aggregated("training", batch, values)
        self.emit(
            events.RoundCommitted(
                round=batch.round,
                model_digest="",
                state_digests={},
                num_examples=found.num_examples,
                metrics=found.metrics,
                fold_s=self._since(batch.closed_s or 0.0),
            )
        )
        self.position.training = None

    def _close_secagg_plus(self, batch: _Batch, *, is_aggregated: bool) -> None:
        """Close a round of Flower's SecAgg+, which has unmasked the sum only if it calls the strategy."""
        if is_aggregated and batch.survivors:
            batch.results = [("", sum(count for _, count, _ in batch.results), {})]
            self._land_sum(batch, b"")
        else:
            batch.survivors, batch.results = [], []
        self._close(batch, Reason("the sum was unmasked" if batch.survivors else "secure aggregation did not finish"))

    def _close_evaluation(self, batch: _Batch, values: Mapping[str, object] | None = None) -> None:
        found = self._aggregated("sites", batch, values)
        self.emit(
            events.Evaluated(
                round=batch.round,
                at="sites",
                num_examples=found.num_examples,
                sites=len(set(batch.survivors)),
                metrics=found.metrics,
            )
        )
        self.position.evaluations.remove(batch)

    def _plan(self, rounds: int) -> None:
        if rounds != self.position.planned:
            self.emit(events.RoundsPlanned(rounds=rounds))
            self.position.planned = rounds

    # ---- replies ----

    def record_unread(self, timeout_s: float = 0.0, phases: Collection[str] = ("train", "query")) -> None:
        """Record the replies that have arrived although the app has not asked for them."""
        requests = self.position.requests
        self.unread = {key for key in self.unread if key in requests and not self._is_recorded(requests[key])}
        keys = [key for key in self.unread if requests[key].phase in phases]
        keys.sort(key=lambda key: (requests[key].round, requests[key].site))
        for key, reply in self.peek(keys, timeout_s) if keys else ():
            self.unread.remove(key)
            request = requests[key]
            waited_s = self._since(request.sent_s)
            if failure := contents.failure_of(reply):
                self._fail(request, failure, waited_s)
                continue
            found = self._limit(f"site {request.site}", contents.measure_reply(reply))
            batch = self._batch_of(request)
            is_late = batch is None and request.phase != "evaluate"
            self._emit_result(request, batch, found, contents.size_bytes(reply), waited_s, is_late=is_late)

    def _is_recorded(self, request: UnansweredMessage) -> bool:
        """Return whether the journal has the reply to a round's train or query message in that round."""
        if request.phase not in ("train", "query"):
            return False
        entry = self.journal.state.round(request.round)
        landed = entry.landed.get(request.site)
        return request.site in entry.failed or (landed is not None and landed.late_from in (0, request.round))

    def _land(self, request: UnansweredMessage, batch: _Batch | None, reply: Message, waited_s: float) -> None:
        position, site = self.position, request.site
        found, size_bytes = self._limit(f"site {site}", contents.measure_reply(reply)), contents.size_bytes(reply)
        if request.stage:
            if batch:
                batch.stage_survivors.append(site)
            if batch and request.stage == "mask":
                batch.survivors.append(site)
                batch.results.append((site, found.num_examples, {}))
                batch.masked_bytes = max(batch.masked_bytes, size_bytes)
            return
        position.updates += request.phase == "train"
        current = position.training
        is_late = batch is None and request.phase in ("train", "query")
        if is_late and current and current.phase == request.phase and current.closed_s is None:
            batch = current
            batch.answered[site] = None
        if batch:
            batch.survivors.append(site)
            batch.results.append((site, found.num_examples, found.metrics))
        if not (is_late and self._is_recorded(request)):
            self._emit_result(request, batch, found, size_bytes, waited_s, is_late=is_late)

    def _emit_result(
        self,
        request: UnansweredMessage,
        batch: _Batch | None,
        found: Measurements,
        size_bytes: int,
        waited_s: float,
        *,
        is_late: bool,
    ) -> None:
        site = request.site
        if self.position.is_masked:
            found, size_bytes = Measurements(0, {}), 0
        count, metrics = found.num_examples, found.metrics
        event: events.Event
        if batch and request.phase == "evaluate":
            event = events.EvaluationLanded(
                round=batch.round,
                site=site,
                num_examples=count,
                metrics=metrics,
                waited_s=waited_s,
                received_bytes=size_bytes,
            )
        elif batch or is_late:
            event = events.UpdateLanded(
                round=batch.round if batch else request.round,
                attempt=1,
                site=site,
                digest="",
                num_examples=count,
                metrics=metrics,
                report={},
                size_bytes=size_bytes,
                waited_s=waited_s,
                late_from=request.round if is_late else 0,
            )
        else:
            event = events.ReplyLanded(
                round=request.round,
                site=site,
                message_type=contents.one_line(request.message_type)[:64],
                num_examples=count,
                metrics=metrics,
                size_bytes=size_bytes,
                waited_s=waited_s,
                sent_bytes=request.size_bytes,
            )
        self.emit(event)

    def _land_sum(self, batch: _Batch, receipt: bytes, clipped: int = 0) -> None:
        ((_, num_examples, metrics),) = batch.results
        self.position.updates += len(batch.survivors)
        self.position.errors |= dict.fromkeys(batch.survivors)
        dropped = tuple(sorted(set(batch.asked).difference(batch.survivors)))
        for site in dropped:
            if site not in self.journal.state.round(batch.round).failed:
                self.emit(
                    events.ReplyFailed(
                        round=batch.round,
                        attempt=1,
                        phase="secagg",
                        site=site,
                        code="dropped_out",
                        reason="it dropped out of secure aggregation",
                        waited_s=0.0,
                    )
                )
        if receipt and self.journal.state.round(batch.round).sum is None:
            path = self.journal.round_directory(batch.round) / "receipt.json"
            write_atomic(path, receipt, sync=self.journal.durable)
        self.emit(
            events.SumLanded(
                round=batch.round,
                attempt=1,
                survivors=tuple(sorted(batch.survivors)),
                dropped=dropped,
                digest="",
                receipt_digest=hashlib.sha256(receipt).hexdigest() if receipt else "",
                num_examples=num_examples,
                metrics=named(metrics),
                clipped=clipped,
                size_bytes=batch.masked_bytes,
                waited_s=self._since(batch.opened_s),
            )
        )

    def _fail(self, request: UnansweredMessage, failure: Failure, waited_s: float) -> None:
        if revocation.explains(failure.code, request.site, _revoked_sites):
            failure = Failure(code=revocation.CODE, reason=revocation.REASON, cause=Cause.REVOKED)
        number, phase, site, reason = request.round, request.phase, request.site, failure.reason
        if failure.until_s is not None and not is_pending(failure.cause):
            now_s = self.journal.clock.unix_time()
            until_s = round(min(max(now_s, failure.until_s), now_s + MAX_UNAVAILABLE_S), 3)
            self.emit(
                events.SiteWaits(
                    round=number, attempt=1, phase=phase, site=site, reason=reason, until_s=until_s, cause=failure.cause
                )
            )
        else:
            self.emit(
                events.ReplyFailed(
                    round=number,
                    attempt=1,
                    phase=phase,
                    site=site,
                    code=failure.code,
                    reason=reason,
                    waited_s=waited_s,
                    cause=failure.cause,
                )
            )

    def _aggregated(self, place: str, batch: _Batch, values: Mapping[str, object] | None) -> Measurements:
        """Return the app's aggregated metrics, or else the weighted means of the sites' metrics."""
        if self.position.is_masked and len(set(batch.survivors)) < 2:
            return Measurements(0, {})  # the aggregate of one site is that site's own result
        results = sorted(batch.results, key=lambda result: result[0])
        total = sum(count for _, count, _ in results)
        weighted = [(count if total else 1, metrics) for _, count, metrics in results]
        found = contents.measure(values or {})
        if split := {name.partition(".")[0] for name in found.metrics if "." in name}.difference(found.metrics):
            # A metric that the app splits by group, such as accuracy.MNIST, also needs one value.
            means = mean_of_sites(weighted)
            overall = {name: value for name, value in means.items() if name.removesuffix(SITE_MEAN) in split}
            found = dataclasses.replace(found, metrics=overall | found.metrics)
        if not found.metrics:
            means = mean_of_sites(weighted)
            # The most frequent names first, so that one site's names cannot displace those of the others.
            frequency = Counter(name for _, _, metrics in results for name in named(metrics))
            found = Measurements(0, dict(sorted(means.items(), key=lambda item: -frequency[item[0]])))
        return Measurements(total, self._limit(place, found).metrics)

    def _limit(self, source: str, found: Measurements) -> Measurements:
        """Keep the first names of each source, so that changing names cannot grow the centre's store without bound."""
        known = self.position.metric_names.setdefault(source, [])
        new = [name for name in found.metrics if name not in known]
        known += contents.main_names(new)[: contents.MAX_METRICS + _SPARE_NAMES - len(known)]
        known += [name for name in new if name not in known][: max(0, contents.MAX_METRICS - len(known))]
        metrics = {name: value for name, value in found.metrics.items() if name in known}
        if not found.is_complete or len(metrics) < len(found.metrics):
            self.warn(OMITTED_METRICS)
        return Measurements(found.num_examples, metrics)

    def _since(self, start_s: float) -> float:
        return round(max(0.0, self._now_s() - start_s), 3)


def _written_events(journal: Journal) -> Counter[Key]:
    """Count the journal's events by key. If the run has failed, first discard what followed the last result."""
    history = [record.event for record in read(journal.directory)]
    tail = list(itertools.takewhile(lambda event: not isinstance(event, PROGRESS), reversed(history)))[::-1]
    ends = [event for event in tail if isinstance(event, events.RunEnded | events.RoundsDiscarded)]
    if ends and isinstance(ends[-1], events.RunEnded) and ends[-1].status == "failed":
        opened = (event.round - 1 for event in tail if isinstance(event, events.RoundOpened))
        newest = max(journal.state.rounds, default=0)
        last = min(opened, default=newest)
        with_evaluation = any(isinstance(event, events.EvaluationOpened) and event.round == last for event in tail)
        if last < newest or with_evaluation:
            history.append(events.RoundsDiscarded(last_round=last, with_evaluation=with_evaluation))
            journal.append(history[-1])
    written = Counter[Key]()
    for event in history:
        if isinstance(event, events.RoundsDiscarded):
            for key in list(written):
                is_evaluation = key[1] == "evaluation_opened" or key[3] in ("evaluate", "sites")
                if key[0] > event.last_round or (
                    key[0] == event.last_round and event.with_evaluation and is_evaluation
                ):
                    del written[key]
        written[_key(event)] += 1
    return written


def _key(event: events.Event) -> Key:
    detail = next(
        (str(getattr(event, name)) for name in ("phase", "at", "stage", "rounds") if hasattr(event, name)), ""
    )
    return getattr(event, "round", 0), event.kind, getattr(event, "site", ""), detail


def _revoked_sites() -> list[str]:
    return GatewayClient.from_environment().revoked()


def _sites(requests: Sequence[UnansweredMessage]) -> tuple[str, ...]:
    return tuple(sorted({request.site for request in requests}))


def _group(requests: Sequence[UnansweredMessage]) -> str:
    return requests[0].group if len(requests) == 1 else ""


def _deadline_s(requests: Sequence[UnansweredMessage]) -> float:
    return round(max((request.deadline_s for request in requests), default=0.0), 3)


def _mean_bytes(requests: Sequence[UnansweredMessage]) -> int:
    return sum(request.size_bytes for request in requests) // max(1, len(requests))
