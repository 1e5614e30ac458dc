"""Copy a run's journal events into the store's round, reply and metric tables, which the API and dashboard read.

The run controller ingests lines in order and exactly once: the number of ingested lines (``runs.lines``) is updated in
the same transaction as the rows, so ingestion resumes correctly after a crash. The primary keys of recent replies are
cached, so that a received reply is one update by key. No other code writes these tables.

``fl.report.facts.history`` decides the outcome of each request; this module maps its changes to rows.
"""

from __future__ import annotations

import dataclasses
import json
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from sqlalchemy import ColumnElement, Table, bindparam, delete, func, insert, select, update
from sqlalchemy.orm import Session

from fl.config.names import printable
from fl.journal import events
from fl.journal.event_log import Reader
from fl.journal.state import PROGRESS_EVENTS, Record, RunState
from fl.protocol.port import EVALUATION
from fl.report.facts.history import History
from fl.report.facts.outcomes import STORED_OUTCOME, Change
from fl.report.summary import summarise
from server.scheduler.breakdown import BreakdownWriter
from server.scheduler.timing import Timing
from server.store import Store, metric_summaries, usage_totals
from server.store.rows import invalidate_standing
from server.store.tables import Failure, Metric, Round, RoundReply, Run
from server.store.totals import Totals
from server.store.values import storable_count, storable_report, storable_text

BATCH_LINES = 2000
"""Maximum number of journal lines per transaction."""

Key = tuple[int, int, str, str]
"""Round, attempt, phase and site of a reply. Evaluations always have attempt 1."""

OFFLINE_CODES = frozenset({"site_lost", "site_revoked", "session_lost"})
"""Failure codes that mean that a site is offline. They do not count as task failures."""

APP_QUERY_PHASES = ("query", "other")
"""A Flower app's messages that are neither training nor evaluation, so that they say nothing about a site's health."""

APP_SUMMARY = ("resume_disabled", "round_offset", "epsilon", "is_secure", "waiting")
"""The fields of ``JournalSummary`` that are stored in the summary of a Flower app's run."""

MAX_INTEGER = 2**31 - 1
"""Limit of PostgreSQL's integer columns. A Flower app may plan any number of rounds."""

COLUMNS = ("outcome", "code", "reason", "cause", "at_s", "waited_s", "size_bytes", "num_examples", "report", "until_s")

_NO_REPLY = dict.fromkeys(COLUMNS) | {"code": "", "reason": "", "cause": "", "size_bytes": 0, "report": ""}


@dataclasses.dataclass(slots=True)
class JournalSummary:
    """Run-level state from the journal lines read so far. Line numbers start at 0; -1 means none."""

    started_line: int = -1
    """Line of the latest ``run_started`` event."""
    ended_line: int = -1
    ended: events.RunEnded | None = None
    """The latest end event, unless the run has been resumed since."""
    suspended_line: int = -1
    """Line of the latest ``run_suspended`` event."""
    initialised: events.ModelInitialised | None = None
    committed: events.RoundCommitted | None = None
    """The latest committed round."""
    completed_models: dict[int, str] = dataclasses.field(default_factory=dict)
    """By round, the digest of a model file after the frozen parameters were added to it."""
    created_s: float | None = None
    """Creation as Unix time in seconds."""
    opened_s: dict[int, float] = dataclasses.field(default_factory=dict)
    """When each round was first opened."""
    final_model: events.ModelCompleted | None = None
    """Set when a Flower app's final model is on disk."""
    resume_disabled: str = ""
    """Why a Flower app's run can no longer be resumed."""
    round_offset: int = 0
    """Changes with each restore from a backup."""
    epsilon: float | None = None
    """The latest total privacy loss."""
    is_secure: bool = False
    """Whether a round of a Flower app has used secure aggregation."""
    phases: set[str] = dataclasses.field(default_factory=set)
    """The phases with which a Flower app has opened rounds."""
    waiting: dict[str, Any] | None = dataclasses.field(default=None, kw_only=True)
    """The fields of a Flower app's current ``run_waiting`` event, with its time as ``since_s``."""
    progress_line: int = dataclasses.field(default=-1, kw_only=True)
    """Line of the latest event after which a wait has a new timeout."""

    def apply(self, record: Record) -> None:
        """Process the next journal record."""
        if isinstance(record.event, PROGRESS_EVENTS):
            self.progress_line = record.seq
        match record.event:
            case events.RunCreated():
                self.created_s = record.time.timestamp()
            case events.RoundOpened() as event:
                self.opened_s.setdefault(event.round, record.time.timestamp())
                self.is_secure |= event.phase == "secagg"
                self.phases.add(event.phase)
            case events.RunStarted():
                self.started_line, self.ended, self.waiting = record.seq, None, None
            case events.RunWaiting() as event:
                self.waiting = dataclasses.asdict(event) | {"since_s": record.time.timestamp()} if event.cause else None
            case events.RunSuspended():
                self.suspended_line, self.ended = record.seq, None
            case events.RunEnded() as event:
                self.ended_line, self.ended = record.seq, event
            case events.ModelInitialised() as event:
                self.initialised = event
            case events.RoundCommitted() as event:
                self.committed = event
            case events.ModelCompleted() as event:
                self.completed_models[event.round] = event.model_digest
                self.final_model = event if event.origin else None
            case events.RoundsDiscarded() as event:
                self.opened_s = {number: at_s for number, at_s in self.opened_s.items() if number <= event.last_round}
                if self.committed and self.committed.round > event.last_round:
                    self.committed = dataclasses.replace(self.committed, round=event.last_round)
            case events.ResumeDisabled() as event:
                self.resume_disabled = printable(event.reason)
            case events.RunRestored() as event:
                self.round_offset = event.round_offset
            case events.PrivacyPaid() as event:
                self.epsilon = event.epsilon


@dataclasses.dataclass(slots=True)
class _Streak:
    """A site's consecutive failures within one batch of journal lines."""

    is_new: bool = False
    """Whether the batch contains a success, which resets the stored count."""
    count: int = 0
    since_s: float = 0.0
    last: events.ReplyFailed | None = None

    def add(self, event: events.ReplyFailed, at_s: float) -> None:
        """Count a failure."""
        self.since_s = self.since_s if self.count else at_s
        self.count, self.last = self.count + 1, event

    def end(self) -> None:
        """Reset the count after a success."""
        self.is_new, self.count, self.last = True, 0, None


def ingest_all(store: Store, run: Run, journal: Path) -> JournalSummary:
    """Ingest the rest of a journal that the run controller is not watching."""
    ingest = Ingest(run.number, journal, run.lines, is_secure=bool(run.run_file.get("secagg")))
    while records := ingest.more():
        with store.write() as session:
            ingest.write(session, records)
        ingest.done(records)
    return ingest.seen


class Ingest:
    """Keeps one run's rows up to date with its journal.

    Args:
        run: The run's number.
        journal: The journal's directory.
        lines: Number of lines already ingested.
        is_secure: Whether the run uses secure aggregation.

    Attributes:
        seen: Summary of all lines read so far.
    """

    def __init__(self, run: int, journal: Path, lines: int, *, is_secure: bool) -> None:
        self.run, self.lines = run, lines
        self._phase = "secagg" if is_secure else "train"
        self.seen = JournalSummary()
        self._journal, self._reader, self._state = journal, Reader(journal), RunState()
        self._history = History()
        self._timing = Timing()
        self._breakdown = BreakdownWriter(journal, self._state, history=self._history)
        self._waiting: list[Record] = []
        self._changes: list[Sequence[Change]] = []  # of the first waiting records, at most one batch
        self._replies: dict[Key, dict[str, Any]] = {}
        self._changed: set[Key] = set()
        self._loaded: set[int] = set()
        self._rounds: dict[int, Round] = {}
        self._metrics: dict[tuple[str, str, int], float] = {}
        self._streaks: dict[tuple[str, str], _Streak] = defaultdict(_Streak)
        self._totals = Totals()

    def more(self) -> Sequence[Record]:
        """Return up to ``BATCH_LINES`` new records. The same records are returned until ``done`` is called.

        Raises:
            JournalError: If the journal is corrupt.
        """
        if not self._waiting:
            for record in self._reader.more():
                self.seen.apply(record)
                if record.seq < self.lines:
                    self._apply(record)
                else:
                    self._waiting.append(record)
        self._changes += map(self._apply, self._waiting[len(self._changes) : BATCH_LINES])
        return self._waiting[:BATCH_LINES]

    def batches(self) -> Iterator[Sequence[Record]]:
        """Yield the batches of ``more`` up to the journal's present end. Call ``done`` after each.

        Later lines are left for the next call, because a run may append them as fast as they are stored.
        """
        while self._waiting:  # left by a failed transaction
            yield self.more()
        self.more()
        while self._waiting:
            yield self.more()
        self._breakdown.save()  # also without new lines: the last reader may have been killed after its commit

    def write(self, session: Session, records: Sequence[Record]) -> None:
        """Write records from ``more`` in this transaction. Then call ``done`` on commit, or ``forget`` on rollback."""
        run = session.get_one(Run, self.run)
        if not self._replies:
            newest = session.scalar(select(func.max(RoundReply.round)).where(RoundReply.run == self.run)) or 0
            self._load_replies(session, RoundReply.round >= newest - 1)
        self._changed.clear()
        self._loaded.clear()
        self._metrics.clear()
        self._streaks.clear()
        self._totals = Totals()
        for record in records:
            at_s = record.time.timestamp()
            self._record_progress(session, run, record.event, at_s)
            for change in self._changes[record.seq - self.lines]:
                self._record_change(session, change, record.event, at_s)
            if record.seq < run.lines:  # another reader of the journal has counted the lines so far
                self._totals = Totals()
        self._totals.add_to_store(session)
        self._write_replies(session)
        usage_totals.discard(session, self.run)
        self._write_streaks(session)
        invalidate_standing(session, {site for _, _, _, site in self._changed})
        # SQLite has no NaN; it and infinity are both shown as "not finite".
        points = [(*key, math.inf if math.isnan(value) else value) for key, value in self._metrics.items()]
        for place, name, number, value in points:
            session.merge(Metric(run=self.run, place=place, name=name, round=number, value=value))
        metric_summaries.update(session, self.run, points)
        summary = summarise(self._state, run.run_file, self._journal).as_dict()
        if run.is_app:
            summary |= {key: getattr(self.seen, key) for key in APP_SUMMARY}
            run.category = "query" if self.seen.phases == {"query"} else "training"
        elif run.run_kind.step == "sum":  # every further sum needs the sites of the first
            summary["cohort"] = next((sums[0].survivors for sums in self._state.sums.values() if sums), ())
            summary["summed_s"] = self._timing.summed_s
        run.summary = json.dumps(summary | self._timing.for_summary())
        run.lines = max(run.lines, records[-1].seq + 1)
        session.flush()

    def done(self, records: Sequence[Record]) -> None:
        """Advance past records whose transaction was committed."""
        self.lines = records[-1].seq + 1
        del self._waiting[: len(records)], self._changes[: len(records)]
        if not self._waiting:
            self._breakdown.save()
        self._rounds.clear()
        if replies := self._replies:
            # Only a late reply refers to an older round, and its row is then loaded again.
            newest = max(key[0] for key in replies)
            self._replies = {key: row for key, row in replies.items() if key[0] >= newest - 1}

    def forget(self) -> None:
        """Discard the cached rows after a rollback."""
        self._replies.clear()
        self._rounds.clear()

    # ---- events ----

    def _apply(self, record: Record) -> Sequence[Change]:
        """Update the state behind the run summary, dropping old rounds' replies because they grow with the sites."""
        self._state.apply(record)
        self._timing.apply(record)
        changes = self._history.apply(float(record.seq), record)  # rows take their times from the records
        self._breakdown.apply(record)
        if isinstance(record.event, events.RoundCommitted) and record.event.round - 2 in self._state.rounds:
            self._state.release_round(record.event.round - 2)
        return changes

    def _record_progress(self, session: Session, run: Run, event: events.Event, at_s: float) -> None:
        """Update the rows of the run, its rounds and its metrics."""
        match event:
            case events.RunCreated() | events.RoundsPlanned():
                run.rounds_wanted = min(event.rounds, MAX_INTEGER)
            case events.RoundOpened():
                self._open(session, event, at_s)
            case events.RoundsDiscarded():
                self._discard(session, event)
                run.rounds_done = min(run.rounds_done, event.last_round)
            case events.CohortExtended() if event.phase != "evaluate":
                entry = self._round(session, event.round)
                entry.cohort = entry.wanted = entry.cohort + len(event.sites)
                entry.online = max(entry.online, entry.cohort)
            case events.StageClosed():
                self._round(session, event.round).stage = event.stage
            case events.UpdateDropped() if reopened := self._find_round(session, event.round):
                reopened.state, reopened.closed_s = "open", None
            case events.RoundClosed():
                entry = self._round(session, event.round)
                entry.state, entry.closed_s, entry.survivors = "closed", at_s, len(event.survivors)
                entry.because = storable_text(event.because[:64])
                entry.cause = event.cause or ""
            case events.RoundAbandoned():
                entry = self._round(session, event.round)
                entry.state, entry.because = "abandoned", storable_text(event.because[:64])
                entry.cause = event.cause or ""
            case events.RoundCommitted():
                entry = self._round(session, event.round)
                entry.state, entry.committed_s, entry.fold_s = "committed", at_s, event.fold_s
                entry.model_digest = event.model_digest[:64]
                run.rounds_done = event.round
                self._count_round(entry, event, at_s)
                self._record_metrics("training", event.round, event.metrics)
            case events.ReplyFailed():
                self._totals.add("reply_errors", event.code)
            case events.Evaluated():
                self._record_metrics(event.at, event.round, event.metrics)
            case events.AurocCorrected():
                self._record_metrics("sites", event.round, {"auroc": event.auroc})

    def _count_round(self, entry: Round, event: events.RoundCommitted, at_s: float) -> None:
        self._totals.add("rounds")
        self._totals.add_duration("fold", event.fold_s)
        self._totals.add_duration("round", at_s - entry.opened_s)
        if entry.closed_s is not None:
            self._totals.add_duration("wait", entry.closed_s - entry.opened_s)

    def _record_change(self, session: Session, change: Change, event: events.Event, at_s: float) -> None:
        """Update the rows of the requests that an event has changed, and the totals that follow from them."""
        status, number, phase = change.status, change.round, change.phase or self._phase
        values = {**_reply_columns(event), "outcome": STORED_OUTCOME[status], "at_s": at_s}
        if self._state.is_app:
            self._load_old_round(session, number)
        if change.sites is None:
            for key, row in self._replies.items():
                if row["outcome"] == "asked" and key[:3] == (number, change.attempt, phase):
                    row.update(values, waited_s=at_s - row["at_s"])
                    self._changed.add(key)
                    self._totals.add_replies(phase, STORED_OUTCOME[status], 1)
            return
        if status not in ("waiting", "dropped"):
            self._totals.add_replies(phase, STORED_OUTCOME[status], len(change.sites))
        received_bytes = 0
        for site in change.sites:
            attempt = self._newest_attempt(session, number, phase, site) if change.attempt is None else change.attempt
            key = (number, attempt, phase, site)
            row = self._replies.get(key) or self._replies.setdefault(key, {"number": None, **_NO_REPLY})
            if status == "late" and row["outcome"] == "landed":
                continue  # a duplicate reply
            earlier_bytes = row["size_bytes"]
            row.update(values)
            self._changed.add(key)
            if status == "dropped":
                received_bytes -= earlier_bytes
            elif status == "answered":
                received_bytes += row["size_bytes"]
                if self._state.is_app:  # it may receive several replies from a site in one round
                    row["size_bytes"] += earlier_bytes
            if phase not in APP_QUERY_PHASES:
                if status == "answered":
                    self._streak(site, phase).end()
                elif isinstance(event, events.ReplyFailed) and event.code not in OFFLINE_CODES:
                    self._streak(site, phase).add(event, at_s)
        if received_bytes and phase not in ("evaluate", "other"):
            self._totals.add("received_bytes", amount=received_bytes)
            if entry := self._find_round(session, number):
                entry.received_bytes += received_bytes

    def _open(self, session: Session, event: events.RoundOpened, at_s: float) -> None:
        entry = self._find_round(session, event.round)
        if entry is None:
            entry = Round(run=self.run, number=event.round, opened_s=at_s, survivors=0)
            # With round.count_late, a round may have updates before it opens.
            entry.received_bytes = sum(row["size_bytes"] for key, row in self._replies.items() if key[0] == event.round)
            session.add(entry)
        entry.state, entry.attempts, entry.because, entry.stage = "open", event.attempt, "", ""
        entry.cause = ""
        entry.online, entry.cohort = event.online, len(event.cohort)
        entry.wanted = min(event.wanted, MAX_INTEGER)
        entry.quorum = min(event.quorum, MAX_INTEGER)
        entry.until_s = at_s + event.deadline_s if 0 < event.deadline_s < math.inf else None
        self._rounds[event.round] = entry

    def _discard(self, session: Session, event: events.RoundsDiscarded) -> None:
        """Delete the rounds that a resumed Flower app repeats, from the store and from the pending changes."""
        last, evaluation = event.last_round, event.last_round if event.with_evaluation else -1
        for key in [key for key in self._replies if key[0] > last or (key[0], key[2]) == (evaluation, "evaluate")]:
            del self._replies[key]
            self._changed.discard(key)
        self._metrics = {
            (place, name, number): value
            for (place, name, number), value in self._metrics.items()
            if number <= last and (number, place) != (evaluation, "sites")
        }
        self._rounds.clear()
        session.flush()
        repeated = (RoundReply.round > last) | (RoundReply.round == evaluation) & (RoundReply.phase == "evaluate")
        session.execute(delete(RoundReply).where(RoundReply.run == self.run, repeated))
        repeated = (Metric.round > last) | (Metric.round == evaluation) & (Metric.place == "sites")
        session.execute(delete(Metric).where(Metric.run == self.run, repeated))
        session.execute(delete(Round).where(Round.run == self.run, Round.number > last))
        metric_summaries.rebuild(session, self.run)

    def _record_metrics(self, place: str, number: int, metrics: Mapping[str, float]) -> None:
        for name, value in metrics.items():
            if self._state.is_app or not name.startswith(EVALUATION):
                self._metrics[place[:16], storable_text(name[:64]), number] = float(value)

    # ---- rows ----

    def _find_round(self, session: Session, number: int) -> Round | None:
        if number not in self._rounds and (entry := session.get(Round, (self.run, number))):
            self._rounds[number] = entry
        return self._rounds.get(number)

    def _round(self, session: Session, number: int) -> Round:
        return self._find_round(session, number) or session.get_one(Round, (self.run, number))

    def _newest_attempt(self, session: Session, number: int, phase: str, site: str) -> int:
        """Return the last attempt in which a site was selected, loading the site's rows if they are not cached."""
        known = [key for key in self._replies if key[3] == site and key[0] == number and key[2] == phase]
        if not known:
            known = self._load_replies(
                session, RoundReply.round == number, RoundReply.site == site, RoundReply.phase == phase
            )
        return max((key[1] for key in known), default=1)

    def _write_replies(self, session: Session) -> None:
        changed = {key: row for key, row in self._replies.items() if key in self._changed}
        if known := [row for row in changed.values() if row["number"] is not None]:
            table = cast(Table, RoundReply.__table__)
            session.connection().execute(
                update(table).where(table.c.number == bindparam("key")),
                [{"key": row["number"], **{name: row[name] for name in COLUMNS}} for row in known],
            )
        if fresh := [key for key, row in changed.items() if row["number"] is None]:
            next_number = (session.scalar(select(func.max(RoundReply.number))) or 0) + 1
            for number, key in enumerate(fresh, next_number):
                changed[key]["number"] = number
            session.connection().execute(insert(RoundReply), [_row(self.run, key, changed[key]) for key in fresh])

    def _streak(self, site: str, phase: str) -> _Streak:
        return self._streaks[site, "evaluate" if phase == "evaluate" else "train"]

    def _write_streaks(self, session: Session) -> None:
        """Store the failures since the last success: one row per site and phase, deleted on success."""
        if not self._streaks:
            return
        sites = {site for site, _ in self._streaks}
        known = {(row.site, row.phase): row for row in session.scalars(select(Failure).where(Failure.site.in_(sites)))}
        for (site, phase), streak in self._streaks.items():
            row = known.get((site, phase))
            if row is not None and streak.is_new:
                session.delete(row)
                session.flush()
                row = None
            if streak.last is None:
                continue
            if row is None:
                row = Failure(site=site, phase=phase, count=0, since_s=streak.since_s)
                session.add(row)
            row.count += streak.count
            row.run, row.round = self.run, streak.last.round
            row.code, row.reason = storable_text(streak.last.code[:32]), storable_text(streak.last.reason)

    def _load_old_round(self, session: Session, number: int) -> None:
        """Cache the replies of an earlier round, because a Flower app may receive a reply at any time."""
        if number not in self._loaded:
            self._loaded.add(number)
            if all(key[0] != number for key in self._replies):
                self._load_replies(session, RoundReply.round == number)

    def _load_replies(self, session: Session, *conditions: ColumnElement[bool]) -> list[Key]:
        """Cache some of the run's stored replies, and return their keys."""
        rows = session.scalars(select(RoundReply).where(RoundReply.run == self.run, *conditions))
        found = {
            (row.round, row.attempt, row.phase, row.site): {name: getattr(row, name) for name in ("number", *COLUMNS)}
            for row in sorted(rows, key=lambda row: row.number)
        }
        self._replies.update(found)
        return list(found)


def _reply_columns(event: events.Event) -> dict[str, Any]:
    """Return the details that an event adds to the rows of its requests."""
    match event:
        case events.UpdateLanded():
            sizes = {"size_bytes": event.size_bytes, "num_examples": storable_count(event.num_examples)}
            report = storable_report(event.report)
            return {"code": "", "reason": "", "cause": "", "waited_s": event.waited_s, "report": report, **sizes}
        case events.EvaluationLanded():
            return {
                "waited_s": event.waited_s,
                "size_bytes": event.received_bytes,
                "num_examples": storable_count(event.num_examples),
            }
        case events.SumLanded() | events.ReplyLanded():
            return {"waited_s": event.waited_s, "size_bytes": event.size_bytes}
        case events.ReplyFailed():
            return {
                "code": storable_text(event.code[:32]),
                "reason": storable_text(event.reason),
                "cause": event.cause or "",
                "waited_s": event.waited_s,
            }
        case events.SiteWaits():
            return {
                "code": "",
                "reason": storable_text(event.reason),
                "cause": event.cause or "",
                "waited_s": 0.0,
                "until_s": event.until_s,
            }
        case events.UpdateDropped():
            return {"waited_s": None, "size_bytes": 0, "num_examples": None, "report": ""}
        case _:
            return {}


def _row(run: int, key: Key, row: Mapping[str, Any]) -> dict[str, Any]:
    number, attempt, phase, site = key
    return {"run": run, "round": number, "attempt": attempt, "phase": phase, "site": site, **row}
