"""The tables of runs: what operators submitted, and the rounds that the journals record.

A run's journal is the source of truth for its rounds. ``rounds``, ``replies`` and ``metrics`` are derived from it by
``server.scheduler.ingest``, and can be rebuilt at any time.
"""

from __future__ import annotations

import json
from typing import Any

from sqlalchemy import BigInteger, ForeignKey, Index, Integer, String, Text, false, text
from sqlalchemy.engine.default import DefaultExecutionContext
from sqlalchemy.ext.hybrid import hybrid_property
from sqlalchemy.orm import Mapped, mapped_column, validates

from fl.config.run_kinds import APP, RunKind, kind_of
from fl.journal import upgrade
from fl.system.files import state_directory
from server.store.tables.base import Base
from server.store.tables.conditions import TAGGED, UNSUCCESSFUL, WITH_DIRECTIONS
from server.store.values import storable_text

OUTSTANDING = text("outcome = 'asked'")
"""Selects the outstanding requests, a small fraction of all rows; used for a partial index."""

NOT_IN_HISTORY = text("history_s IS NULL AND committed_s IS NOT NULL")
"""Selects the committed rounds that the fleet's history does not include yet; used for a partial index."""


def _category(context: DefaultExecutionContext) -> str:
    """Derive the category of a run that is being inserted from its run file."""
    row = context.get_current_parameters()  # type: ignore[no-untyped-call]
    return kind_of(json.loads(row.get("config") or "{}"), stored_kind=row.get("kind")).category


class Run(Base):
    """A run, across all restarts. Its number and name stay the same however often it is resumed."""

    __tablename__ = "runs"
    number: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(String(128), unique=True)
    """The name of its journal's directory."""
    title: Mapped[str] = mapped_column(String(128))
    """``run.name`` of the run file, or the Flower app's."""
    project: Mapped[str] = mapped_column(String(63), index=True)
    priority: Mapped[int]
    kind: Mapped[str] = mapped_column(String(16))
    """``run`` (a run file) or ``app`` (any Flower app)."""
    state: Mapped[str] = mapped_column(String(16), index=True)
    """See ``server.scheduler.states``."""
    reason: Mapped[str] = mapped_column(Text, default="")
    """Human-readable reason for the state."""
    cause: Mapped[str] = mapped_column(String(32), default="", server_default="")
    """The ``fl.causes.Cause`` of a failed run's reason; empty if it has none."""
    config: Mapped[str] = mapped_column(Text)
    """The resolved run file, or the app's run config overrides, as JSON."""
    sites: Mapped[str] = mapped_column(Text, default="{}")
    """Labels that a site must have to take part, JSON; ``{}`` for all sites."""
    app_digest: Mapped[str] = mapped_column(String(64), default="")
    """SHA-256 of the Flower app that sites run."""
    submitted_by: Mapped[str] = mapped_column(String(64))
    submitted_s: Mapped[float]
    start_s: Mapped[float]
    """Earliest start time; 0 means immediately. All times are Unix times in seconds."""
    changed_s: Mapped[float]
    """When the state last changed."""
    finished_s: Mapped[float | None]
    flower_run: Mapped[str | None] = mapped_column(String(20))
    """Flower run ID of the latest submission; text, because the ID goes up to 2**64."""
    lives: Mapped[int] = mapped_column(default=0)
    """How often the run has been submitted to SuperLink, not counting the submissions after a suspension."""
    suspensions: Mapped[int] = mapped_column(default=0, server_default="0")
    """How often the run has released its slot to wait for its sites."""
    wait: Mapped[str] = mapped_column(Text, default="", server_default="")
    """While the run is suspended, ``server.scheduler.stored_wait.StoredWait`` as JSON."""
    lines: Mapped[int] = mapped_column(default=0)
    """Number of journal lines ingested into these tables."""
    from_line: Mapped[int] = mapped_column(default=0, server_default="0")
    """Length of the journal, in lines, at the latest submission."""
    rounds_wanted: Mapped[int] = mapped_column(default=0)
    rounds_done: Mapped[int] = mapped_column(default=0)
    summary: Mapped[str] = mapped_column(Text, default="", server_default="")
    """``fl.report.summary.RunSummary`` as JSON; a Flower app's also has ``server.scheduler.ingest.APP_SUMMARY``, and
    finally its model's ``lineage``. Empty before the run starts, without a journal, and before revision 0006."""
    dataset: Mapped[str] = mapped_column(Text, default="", server_default="")
    """The dataset that the run uses at each site; empty for the site's default dataset."""
    purpose: Mapped[str] = mapped_column(Text, default="", server_default="")
    """The submitter's statement of what the run is for, which the sites' owners see."""
    tags: Mapped[str] = mapped_column(Text, default="[]", server_default="[]")
    """Users' tags, as a JSON list. Like the note, they stay at the centre."""
    note: Mapped[str] = mapped_column(Text, default="", server_default="")
    category: Mapped[str] = mapped_column(String(16), default=_category, server_default="training")
    """``training``; ``analysis``; ``evaluation`` of, or vote on, a model; or ``query``, which includes a Flower app
    that has sent only queries."""
    deleted_by: Mapped[str] = mapped_column(String(64), default="", server_default="")
    """Who deleted the run, if its state is ``deleted``; ``changed_s`` is then the time of the deletion."""
    is_purged: Mapped[bool] = mapped_column(default=False, server_default=false())
    """Whether the files and derived rows of a deleted run are gone (``server.retention.purge``)."""
    idempotency_key: Mapped[str | None] = mapped_column(String(255))
    """The ``Idempotency-Key`` of the request that submitted the run; unique for each ``submitted_by``."""
    request_digest: Mapped[str | None] = mapped_column(String(64))
    """SHA-256 of that request, which detects a key that is reused for a different request."""
    forecast: Mapped[str | None] = mapped_column(Text)
    """The forecast that was made for the run, as JSON."""

    __table_args__ = (
        Index("ix_runs_idempotency_key", "submitted_by", "idempotency_key", unique=True),
        Index("ix_runs_counted", "project", "state", "category"),  # a row holds a whole run file, so scans are slow
        Index("ix_runs_tagged", "category", sqlite_where=TAGGED, postgresql_where=TAGGED),
        Index("ix_runs_directions", "category", sqlite_where=WITH_DIRECTIONS, postgresql_where=WITH_DIRECTIONS),
        Index("ix_runs_state_changed_s", "state", "changed_s"),
    )

    @property
    def run_kind(self) -> RunKind:
        """The run's kind, which refines the column ``kind``."""
        return kind_of(self.run_file, stored_kind=self.kind)

    @hybrid_property
    def is_app(self) -> bool:
        """Whether it is a Flower app. Unlike ``run_kind``, this parses nothing and also works in queries."""
        return self.kind == APP.name

    @property
    def tag_list(self) -> list[str]:
        """The tags, sorted and in lower case."""
        return list(json.loads(self.tags or "[]"))

    @property
    def has_journal(self) -> bool:
        """Whether the run has a journal. An app's first journal line counts as ingested from its submission."""
        return not self.is_app or bool(self.lines)

    @validates("reason")
    def _abbreviate(self, _key: str, reason: str) -> str:
        """Keep the state directory's path out of the error messages that are stored here."""
        return reason and state_directory.abbreviate(storable_text(reason))

    @property
    def run_file(self) -> dict[str, Any]:
        """The tables of the run file. Empty for a Flower app, whose run config may use the same names as keys."""
        return {} if self.is_app else upgrade.with_best_direction(json.loads(self.config or "{}"))

    @property
    def app_summary(self) -> dict[str, Any]:
        """The ``summary`` of a Flower app; empty for a run file."""
        return json.loads(self.summary or "{}") if self.is_app else {}

    def update_app_summary(self, **values: object) -> None:
        """Set keys of ``app_summary``."""
        self.summary = json.dumps(self.app_summary | values)

    @property
    def resume_disabled(self) -> str:
        """Why the run cannot continue from where it ended; empty if it can."""
        if not self.has_journal:
            return "it has no journal, so fl run resume restarts it from the beginning"
        return str(self.app_summary.get("resume_disabled", ""))


class Use(Base):
    """A period in which a run occupied a run slot. The fair-share queue computes usage from these rows."""

    __tablename__ = "uses"
    number: Mapped[int] = mapped_column(primary_key=True)
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), index=True)
    from_s: Mapped[float]
    to_s: Mapped[float | None]
    sites: Mapped[int]


class Round(Base):
    """One round of a run, over all its attempts."""

    __tablename__ = "rounds"
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), primary_key=True)
    number: Mapped[int] = mapped_column(primary_key=True)
    state: Mapped[str] = mapped_column(String(16))
    """``open``, ``closed``, ``abandoned`` or ``committed``."""
    attempts: Mapped[int]
    stage: Mapped[str] = mapped_column(String(16), default="")
    """The stage of secure aggregation that closed last."""
    opened_s: Mapped[float]
    closed_s: Mapped[float | None]
    committed_s: Mapped[float | None]
    online: Mapped[int]
    cohort: Mapped[int]
    wanted: Mapped[int]
    quorum: Mapped[int]
    survivors: Mapped[int] = mapped_column(default=0)
    because: Mapped[str] = mapped_column(String(64), default="")
    cause: Mapped[str] = mapped_column(String(32), default="", server_default="")
    """The ``fl.causes.Cause`` of ``because``; empty if it has none."""
    """Why it was closed or abandoned."""
    until_s: Mapped[float | None]
    """Deadline of the current attempt."""
    received_bytes: Mapped[int] = mapped_column(BigInteger, default=0)
    fold_s: Mapped[float | None]
    model_digest: Mapped[str] = mapped_column(String(64), default="")
    history_s: Mapped[float | None]
    """When the round was added to the fleet's history (``server.store.round_history``)."""

    __table_args__ = (
        Index(
            "ix_rounds_not_in_history", "run", "number", sqlite_where=NOT_IN_HISTORY, postgresql_where=NOT_IN_HISTORY
        ),
    )


class RoundReply(Base):
    """A request to one site in one phase of a round, with its outcome."""

    __tablename__ = "replies"
    number: Mapped[int] = mapped_column(primary_key=True)
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"))
    round: Mapped[int]
    attempt: Mapped[int]
    phase: Mapped[str] = mapped_column(String(16))
    """``train``, ``evaluate`` or ``secagg``; for a Flower app also ``query``, ``initialise`` or ``other``."""
    site: Mapped[str] = mapped_column(String(63))
    outcome: Mapped[str] = mapped_column(String(16))
    """``asked``, ``landed`` (received), ``failed``, ``late``, ``missing``, or ``waits`` (for its training window)."""
    code: Mapped[str] = mapped_column(String(32), default="")
    reason: Mapped[str] = mapped_column(Text, default="")
    cause: Mapped[str] = mapped_column(String(32), default="", server_default="")
    """The ``fl.causes.Cause`` of ``reason``; empty if it has none."""
    at_s: Mapped[float]
    waited_s: Mapped[float | None]
    size_bytes: Mapped[int] = mapped_column(BigInteger, default=0)
    num_examples: Mapped[int | None] = mapped_column(Integer().with_variant(BigInteger, "postgresql"))
    report: Mapped[str] = mapped_column(Text, default="")
    """The site's resource usage as JSON: device, memory, samples per second and energy."""
    until_s: Mapped[float | None]
    """For outcome ``waits``, when the site's training window opens."""

    __table_args__ = (
        Index("ix_replies_run_round", "run", "round"),
        Index("ix_replies_site", "site", "number"),
        Index("ix_replies_asked", "site", sqlite_where=OUTSTANDING, postgresql_where=OUTSTANDING),
        Index("ix_replies_unsuccessful", "site", "number", sqlite_where=UNSUCCESSFUL, postgresql_where=UNSUCCESSFUL),
    )


class Failure(Base):
    """A site's consecutive failures since its last success."""

    __tablename__ = "failures"
    site: Mapped[str] = mapped_column(String(63), primary_key=True)
    phase: Mapped[str] = mapped_column(String(16), primary_key=True)
    """``train`` or ``evaluate``. They are counted separately, because a site may fail at only one of them."""
    count: Mapped[int]
    since_s: Mapped[float]
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"))
    """This and the following columns describe the latest failure."""
    round: Mapped[int]
    code: Mapped[str] = mapped_column(String(32))
    reason: Mapped[str] = mapped_column(Text)


class Metric(Base):
    """A metric of a round's model."""

    __tablename__ = "metrics"
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), primary_key=True)
    place: Mapped[str] = mapped_column(String(16), primary_key=True)
    """``training`` (mean over the updates), ``sites`` or ``centre`` (an evaluation there)."""
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    round: Mapped[int] = mapped_column(primary_key=True)
    value: Mapped[float]


class MetricSummary(Base):
    """A metric over all rounds of a run; derived from ``metrics`` by ``server.store.metric_summaries``."""

    __tablename__ = "metric_summaries"
    run: Mapped[int] = mapped_column(ForeignKey("runs.number"), primary_key=True)
    place: Mapped[str] = mapped_column(String(16), primary_key=True)
    name: Mapped[str] = mapped_column(String(64), primary_key=True)
    round: Mapped[int]
    """The last round that has a value."""
    last: Mapped[float]
    lowest: Mapped[float | None]
    """This and ``highest`` consider only finite values."""
    highest: Mapped[float | None]
