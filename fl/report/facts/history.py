"""Reconstruct a run's rounds, with every request and its outcome, from journal events.

The report reads the rounds (``fl.report.facts.gather``), and the centre stores each change
(``server.scheduler.ingest``). ``fl.journal.state`` keeps only what is needed to resume a run. This module also keeps
what a report shows: failures in abandoned attempts, sites that did not reply, and requests that were sent again after a
server crash.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from fl.journal import events
from fl.journal.state import Record, RoundState
from fl.report.facts import Answer, Attempt, Outcome, Round
from fl.report.facts.measured import machine, measured, simulated
from fl.report.facts.outcomes import Change, unanswered_outcome

BYTES_PER_PARAMETER = 4
"""Models are sent as float32."""


def with_run_time(records: Iterable[Record]) -> Iterator[tuple[float, Record]]:
    """Yield each record with the seconds elapsed since the first one, excluding server downtime.

    ``clock_s`` restarts with each process and the wall clock may jump, so only differences within a process count.
    """
    at_s, last_s = 0.0, 0.0
    for record in records:
        if not isinstance(record.event, events.RunStarted | events.TailDropped | events.RunCreated):
            at_s = round(at_s + max(0.0, record.clock_s - last_s), 3)
        last_s = record.clock_s
        yield at_s, record


@dataclasses.dataclass(slots=True)
class _Request:
    """Mutable state of one request, from which an ``Answer`` is built."""

    site: str
    phase: str
    attempt: int
    asked_s: float
    times: int = 1
    size_bytes: int | None = None
    """The size of a Flower app's message; ``None`` for the size of the model."""
    outcome: Outcome = "waiting"
    facts: dict[str, Any] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(slots=True)
class _Round:
    number: int
    opened_s: float
    ended_s: float
    attempts: list[Attempt] = dataclasses.field(default_factory=list)
    attempt: int = 1
    """The journal's number of the latest attempt."""
    asked: list[_Request] = dataclasses.field(default_factory=list)
    waiting: dict[tuple[str, str], _Request] = dataclasses.field(default_factory=dict)
    missing: dict[tuple[str, str], _Request] = dataclasses.field(default_factory=dict)
    evaluation_opened: events.EvaluationOpened | None = None
    evaluation_opened_s: float = 0.0
    evaluation_s: float | None = None
    committed_s: float | None = None
    masked_bytes: int = 0
    phase: str = ""
    """The ``Change.phase`` of its training requests."""

    def ask(self, asked: _Request) -> None:
        self.asked.append(asked)
        self.waiting[asked.phase, asked.site] = asked

    def give_up(self, phase: str, outcome: Outcome, reason: str) -> None:
        """Stop waiting for the replies of a phase. Any that arrive later count as late."""
        for key in [key for key in self.waiting if key[0] == phase]:
            asked = self.missing[key] = self.waiting.pop(key)
            asked.outcome, asked.facts["reason"] = outcome, reason
            if outcome == "silent":
                asked.facts["code"] = "silent"


class History:
    """Accumulates the events of a journal, in order, into rounds.

    Attributes:
        initialisation: Failed requests for the initial parameters.
        preliminary: A Flower app's other requests before its first round.
        model_bytes: Size of the model that is sent with each request.
    """

    def __init__(self) -> None:
        self.initialisation: list[Answer] = []
        self.preliminary: list[Answer] = []
        self.model_bytes = 0
        self._is_app = False
        self._rounds: dict[int, _Round] = {}
        self._at_s = 0.0
        self._changes: list[Change] = []

    def apply(self, at_s: float, record: Record) -> Sequence[Change]:
        """Process the next record, written ``at_s`` seconds after the first, and return how it changes the requests."""
        before_s, self._at_s = self._at_s, at_s
        self._changes = []
        match record.event:
            case events.UpdateLanded() as event:  # first, because it is the most frequent
                self._updated(event)
            case events.EvaluationLanded() as event:
                self._answered(event, "evaluate", 1, {"received_bytes": event.received_bytes})
                self._changes.append(Change("answered", event.round, 1, "evaluate", (event.site,)))
            case events.ReplyLanded() as event:
                facts = {**self._result(event), "received_bytes": event.size_bytes}
                self._outside_round(event, event.sent_bytes, "answered", facts)
                self._changes.append(Change("answered", event.round, 1, "other", (event.site,)))
            case events.SumLanded() as event:
                self._round(event.round).masked_bytes = event.size_bytes
                self._changes.append(Change("answered", event.round, event.attempt, "secagg", event.survivors))
            case events.ReplyFailed() as event:
                self._failed(event)
            case events.SiteWaits() as event:
                self._deferred(event)
            case events.ReplyLate() as event:
                self._late(event)
            case events.UpdateDropped() as event:
                self._drop(event)
            case events.RunCreated() as event:
                self._is_app = event.format > events.RUN_FILE_FORMAT
            case events.ModelInitialised() as event if not self._is_app:
                self.model_bytes = BYTES_PER_PARAMETER * event.parameters
            case events.RunStarted():
                self._resend_pending()
            case events.RoundOpened() as event:
                self._open(event)
            case events.CohortExtended() as event:
                self._extend(event)
            case events.RoundsDiscarded() as event:
                self._discard(event)
            case events.RoundClosed() as event:
                self._mark_survivors(event)
                self._close(event, landed=len(event.survivors))
            case events.RoundAbandoned() as event:
                self._close(event, landed=event.landed)
            case events.RoundCommitted() as event:
                entry = self._round(event.round)
                entry.committed_s = entry.ended_s = at_s
            case events.EvaluationOpened() as event:
                entry = self._round(event.round)
                entry.evaluation_opened, entry.evaluation_opened_s = event, at_s
                self._ask(entry, event.cohort, "evaluate", 1, event.sent_bytes)
            case events.Evaluated() as event:
                self._evaluated(event, before_s)
        return self._changes

    def round(self, state: RoundState) -> Round:
        """Build a round from the events so far; ``state`` is the same round in ``fl.journal.state``."""
        entry = self._round(state.number)
        answers = [self._answer(entry.number, asked) for asked in entry.asked]
        answers.sort(key=lambda answer: (answer.site, answer.asked_s, answer.phase != "train"))
        cohort = set(state.opened[-1].cohort) if state.opened else set()
        counts = Counter(final_outcomes(answer for answer in answers if answer.site in cohort).values())
        closed_s = entry.attempts[-1].closed_s if entry.attempts else None
        return Round(
            number=state.number,
            state=_state(state),
            attempts=tuple(entry.attempts),
            cohort=len(cohort),
            survivors=len(state.closed.survivors if state.closed else state.landed),
            failed=counts["failed"],
            late=counts["late"],
            silent=counts["silent"],
            spare=counts["spare"],
            waiting=counts["waiting"],
            num_examples=state.committed.num_examples if state.committed else None,
            measured=measured(state, answers),
            opened_s=entry.opened_s,
            ended_s=entry.ended_s,
            training_s=None if closed_s is None else round(closed_s - entry.opened_s, 3),
            folding_s=state.committed.fold_s if state.committed else None,
            evaluation_s=entry.evaluation_s,
            folded_s=entry.committed_s,
            sent_bytes=sum(answer.sent_bytes for answer in answers),
            received_bytes=sum(answer.received_bytes for answer in answers),
            answers=tuple(answers),
            phase=state.phase or "train",
        )

    def release(self, number: int, *, keep_unanswered: bool) -> int:
        """Drop the requests of a finished round to save memory, and return how many unanswered ones remain.

        Args:
            number: The round. ``round`` then returns only the remaining requests.
            keep_unanswered: Whether to keep the training requests of the sites from which a late reply may arrive.
        """
        entry = self._round(number)
        sites = {site for phase, site in (*entry.missing, *entry.waiting) if phase == "train" and keep_unanswered}
        entry.asked = [asked for asked in entry.asked if asked.phase == "train" and asked.site in sites]
        entry.missing = {key: asked for key, asked in entry.missing.items() if key[1] in sites}
        entry.evaluation_opened = None
        return len(sites)

    def _round(self, number: int) -> _Round:
        if number not in self._rounds:
            self._rounds[number] = _Round(number, self._at_s, self._at_s)
        return self._rounds[number]

    def _open(self, event: events.RoundOpened) -> None:
        entry = self._round(event.round)
        attempt = Attempt(
            number=len(entry.attempts) + 1,
            online=event.online,
            cohort=len(event.cohort),
            wanted=event.wanted,
            quorum=event.quorum,
            deadline_s=event.deadline_s,
            opened_s=self._at_s,
            closed_s=None,
            because=None,
            abandoned=False,
            landed=0,
        )
        entry.attempts.append(attempt)
        entry.attempt = event.attempt
        landed = {asked.site for asked in entry.asked if asked.phase == "train" and asked.outcome == "answered"}
        entry.phase = event.phase if event.phase in ("secagg", "query") else ""
        sites = [site for site in event.cohort if site not in landed]
        self._ask(entry, sites, entry.phase, event.attempt, event.sent_bytes)
        if event.phase in ("train", "secagg"):
            self.model_bytes = event.sent_bytes

    def _ask(self, entry: _Round, sites: Sequence[str], phase: str, attempt: int, size_bytes: int) -> None:
        self._changes.append(Change("waiting", entry.number, attempt, phase, sites))
        phase = _phase(phase)
        for site in sites:
            entry.ask(_Request(site, phase, attempt, self._at_s, size_bytes=size_bytes if self._is_app else None))
        entry.ended_s = self._at_s

    def _extend(self, event: events.CohortExtended) -> None:
        entry = self._round(event.round)
        self._ask(entry, event.sites, event.phase, 1, event.sent_bytes)
        if event.phase != "evaluate":
            cohort = entry.attempts[-1].cohort + len(event.sites)
            entry.attempts[-1] = dataclasses.replace(entry.attempts[-1], cohort=cohort, wanted=cohort)

    def _discard(self, event: events.RoundsDiscarded) -> None:
        self._rounds = {number: entry for number, entry in self._rounds.items() if number <= event.last_round}
        if event.with_evaluation:
            entry = self._round(event.last_round)
            entry.give_up("evaluate", "silent", "")
            entry.asked = [asked for asked in entry.asked if asked.phase != "evaluate"]

    def _outside_round(
        self, event: events.ReplyLanded | events.ReplyFailed, size_bytes: int, outcome: Outcome, facts: dict[str, Any]
    ) -> None:
        """Handle a reply to a Flower app's message that is neither a round's training nor its evaluation."""
        asked_s = max(0.0, round(self._at_s - event.waited_s, 3))
        asked = _Request(event.site, "other", 1, asked_s, size_bytes=size_bytes, outcome=outcome, facts=facts)
        if event.round:
            self._round(event.round).asked.append(asked)
        else:
            self.preliminary.append(self._answer(0, asked))

    def _updated(self, event: events.UpdateLanded) -> None:
        if self._is_app and event.late_from:
            self._answered_later(event)
        else:
            facts = {**machine(event.report), "simulated": simulated(event.report), "received_bytes": event.size_bytes}
            self._answered(event, "train", event.attempt, facts)
        phase = self._round(event.round).phase
        self._changes.append(Change("answered", event.round, event.attempt, phase, (event.site,)))

    def _answered_later(self, event: events.UpdateLanded) -> None:
        """Handle an update that a Flower app received after it had continued with another round."""
        asked = self._round(event.late_from).missing.pop(("train", event.site), None)
        if asked and event.late_from != event.round:
            asked.facts["reason"] = f"not waited for: it replied during round {event.round}"
        if asked is None or event.late_from != event.round:
            asked = _Request(event.site, "train", 1, round(self._at_s - event.waited_s, 3), size_bytes=0)
            self._round(event.round).asked.append(asked)
        asked.outcome, asked.facts = "answered", {**self._result(event), "received_bytes": event.size_bytes}

    def _result(self, event: events.UpdateLanded | events.EvaluationLanded | events.ReplyLanded) -> dict[str, Any]:
        return {
            "came_s": self._at_s,
            "waited_s": event.waited_s,
            # A Flower app's site need not report a count, and a masked run withholds it.
            "num_examples": event.num_examples or (None if self._is_app else 0),
            "metrics": dict(event.metrics),
        }

    def _failure(self, event: events.ReplyFailed) -> dict[str, Any]:
        return {"code": event.code, "reason": event.reason, "came_s": self._at_s, "waited_s": event.waited_s}

    def _resend_pending(self) -> None:
        """Record that a restarted server sends the unanswered requests again."""
        for entry in list(self._rounds.values())[-1:]:
            for asked in entry.waiting.values():
                asked.asked_s, asked.times = self._at_s, asked.times + 1

    def _answered(
        self, event: events.UpdateLanded | events.EvaluationLanded, phase: str, attempt: int, facts: dict[str, Any]
    ) -> None:
        entry = self._round(event.round)
        asked = entry.waiting.pop((phase, event.site), None)
        if asked is None:  # the journal records no request, but the reply is still shown
            size_bytes = 0 if self._is_app else None
            asked = _Request(event.site, phase, attempt, self._at_s - event.waited_s, size_bytes=size_bytes)
            entry.asked.append(asked)
        asked.outcome = "answered"
        asked.facts = {**facts, **self._result(event)}
        entry.ended_s = self._at_s

    def _drop(self, event: events.UpdateDropped) -> None:
        """Handle an update found corrupt after a restart: the attempt reopens and the update is requested again."""
        entry = self._round(event.round)
        for asked in entry.asked:
            if asked.site == event.site and asked.phase == "train" and asked.outcome == "answered":
                asked.outcome = "dropped"
                asked.facts |= {"code": "dropped", "reason": f"its update was corrupted on disk: {event.reason}"}
                self._changes.append(Change("dropped", event.round, asked.attempt, entry.phase, (event.site,)))
        if entry.attempts and not entry.attempts[-1].abandoned:
            entry.attempts[-1] = dataclasses.replace(entry.attempts[-1], closed_s=None, because=None)
            # times=0, because the RunStarted event that follows counts the request.
            entry.ask(_Request(event.site, "train", len(entry.attempts), self._at_s, times=0))
            self._changes.append(Change("waiting", event.round, entry.attempt, entry.phase, (event.site,)))

    def _failed(self, event: events.ReplyFailed) -> None:
        self._changes.append(Change("failed", event.round, event.attempt, event.phase, (event.site,)))
        if event.phase == "other":
            self._outside_round(event, 0, "failed", self._failure(event))
        elif event.phase == "initialise":
            asked = _Request(event.site, event.phase, 1, self._at_s - event.waited_s, size_bytes=0)
            asked.outcome, asked.facts = "failed", self._failure(event)
            self.initialisation.append(self._answer(0, asked))
        else:
            self._failed_in_round(event)

    def _failed_in_round(self, event: events.ReplyFailed) -> None:
        entry, key = self._round(event.round), (_phase(event.phase), event.site)
        if self._is_app and (asked := entry.missing.pop(key, None)):  # the app had already continued
            asked.outcome, asked.facts = "failed", self._failure(event)
            return
        if asked := entry.waiting.pop(key, None):
            asked.outcome, asked.facts = "failed", self._failure(event)
        entry.ended_s = self._at_s

    def _deferred(self, event: events.SiteWaits) -> None:
        """Handle a site outside its training window, which declines before the model is sent."""
        self._changes.append(Change("deferred", event.round, event.attempt, event.phase, (event.site,)))
        if asked := self._round(event.round).waiting.pop((_phase(event.phase), event.site), None):
            asked.outcome, asked.times = "spare", 0
            asked.facts = {"code": "hours", "reason": event.reason, "came_s": self._at_s}

    def _late(self, event: events.ReplyLate) -> None:
        """Assign a late reply to the latest closed attempt that lacks one from this site, never to the open attempt."""
        entry = self._rounds.get(event.round)
        self._changes.append(Change("late", event.round, None, event.phase, (event.site,)))
        if entry and (asked := entry.missing.pop((_phase(event.phase), event.site), None)):
            asked.outcome = "late"
            what = "evaluation" if event.phase == "evaluate" else "round"
            asked.facts = {
                "code": "late",
                "reason": f"its reply arrived after the {what} was closed",
                "came_s": self._at_s,
                "waited_s": round(self._at_s - asked.asked_s, 3),
            }

    def _mark_survivors(self, event: events.RoundClosed) -> None:
        """Mark survivors without an individual update as answered: secure aggregation reveals only their sum."""
        entry = self._round(event.round)
        for site in event.survivors:
            if asked := entry.waiting.pop(("train", site), None):
                asked.outcome = "answered"
                asked.facts = {"came_s": self._at_s, "received_bytes": entry.masked_bytes}

    def _close(self, event: events.RoundClosed | events.RoundAbandoned, *, landed: int) -> None:
        entry = self._round(event.round)
        is_abandoned = isinstance(event, events.RoundAbandoned)
        attempt = entry.attempts[-1] = dataclasses.replace(
            entry.attempts[-1],
            closed_s=self._at_s,
            because=event.because,
            cause=event.cause,
            abandoned=is_abandoned,
            landed=landed,
        )
        entry.ended_s = self._at_s
        is_masked = entry.phase == "secagg" or bool(entry.masked_bytes)
        outcome = unanswered_outcome(event.cause, is_abandoned=is_abandoned, is_masked=is_masked)
        reason = _timeout_reason(attempt) if outcome == "silent" else f"not waited for: {event.because}"
        if outcome == "silent" and is_masked and not attempt.abandoned:  # round.linger_s may precede the deadline
            reason = "no reply before a stage of secure aggregation closed"
        entry.give_up("train", outcome, reason)
        self._changes.append(Change(outcome, event.round, event.attempt, entry.phase, None))

    def _evaluated(self, event: events.Evaluated, started_s: float) -> None:
        entry = self._round(event.round)
        if event.at == "sites":
            entry.give_up("evaluate", "silent", _timeout_reason(entry.evaluation_opened))
            self._changes.append(Change("silent", event.round, 1, "evaluate", None))
            if entry.evaluation_opened is None:
                return  # with secure aggregation the evaluation is part of the next round
            started_s = entry.evaluation_opened_s
        entry.evaluation_s = round((entry.evaluation_s or 0.0) + self._at_s - started_s, 3)
        entry.ended_s = self._at_s

    def _answer(self, number: int, asked: _Request) -> Answer:
        return Answer(
            round=number,
            phase=asked.phase,
            attempt=asked.attempt,
            site=asked.site,
            outcome=asked.outcome,
            asked_s=asked.asked_s,
            sent_bytes=(self.model_bytes if asked.size_bytes is None else asked.size_bytes) * asked.times,
            **asked.facts,
        )


def final_outcomes(answers: Iterable[Answer]) -> dict[str, Outcome]:
    """Return each site's training outcome in a round: ``answered`` if any attempt was, otherwise the last one."""
    outcomes: dict[str, Outcome] = {}
    for answer in answers:
        if answer.phase == "train" and outcomes.get(answer.site) != "answered":
            outcomes[answer.site] = answer.outcome
    return outcomes


def _state(state: RoundState) -> str:
    if state.committed:
        if state.evaluation and "sites" not in state.evaluated:
            return "evaluating"
        return "done" if state.evaluated else "committed"
    if state.closed:
        return "folding"
    return "trying again" if state.abandoned else "training"


def _phase(phase: str) -> str:
    """Count every stage of secure aggregation, and a Flower app's round of queries, as training."""
    return "train" if phase in ("", "secagg", "query") else phase


def _timeout_reason(opened: Attempt | events.EvaluationOpened | None) -> str:
    return f"no reply by the deadline of {opened.deadline_s:g} s" if opened else "no reply"
