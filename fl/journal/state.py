"""Replays journal events into a ``RunState``, from which runs resume and tables and reports are built."""

from __future__ import annotations

import dataclasses
import datetime
import sys
from collections.abc import Iterable
from typing import Any

from fl.causes import DECLINED, Cause
from fl.journal import events
from fl.journal.critical_path import CriticalPath
from fl.journal.events import Event
from fl.journal.participation import Participation
from fl.metrics import last_not_finite
from fl.metrics.estimates import Evidence, ExternalResult
from fl.protocol.approval import is_pending
from fl.protocol.tags import Tag, has_tag

PROGRESS_EVENTS = (
    events.ModelInitialised,
    events.ClassesCounted,
    events.SumRecorded,
    events.Measured,
    events.RoundCommitted,
    events.Evaluated,
    events.SitePersonalised,
    events.BaselineTrained,
    events.BaselineAnswered,
    events.RunEnded,
)
"""The events after which a wait for sites has a new timeout."""


@dataclasses.dataclass(frozen=True, slots=True)
class Record:
    """One line of the journal."""

    seq: int
    time: datetime.datetime
    clock_s: float
    event: Event


@dataclasses.dataclass(slots=True)
class EvaluationState:
    """One evaluation of a model at the sites."""

    opened: events.EvaluationOpened
    landed: dict[str, events.EvaluationLanded] = dataclasses.field(default_factory=dict)
    failed: dict[str, events.ReplyFailed] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(slots=True)
class RoundState:
    """The state of one round, over all its attempts.

    Attributes:
        number: The round number, from 1.
        opened: The attempts, in order; the last one is current.
        landed: The received updates, by site; they are retained across attempts.
        sum: The sum that replaces them under secure aggregation.
        stages: The secure aggregation stages that the current attempt has closed.
        failed: The failures in the current attempt, by site.
        refused: Sites that refused a secure aggregation stage, or made the attempt impossible, since the server last
            started the run. Later attempts exclude them.
        late: Sites whose reply arrived after the round had closed.
        closed: Set when the round stops accepting replies.
        abandoned: Whether the current attempt ended below its quorum.
        committed: Set when the round's model is on disk.
        evaluation: The federated evaluation, once it has been opened.
        evaluated: Finished evaluations by location, ``"sites"`` or ``"centre"``.
        strategy_values: The numbers and texts in a Flower strategy's state after the round.
        declines: The causes of the attempts that sites declined; see ``fl.aggregation.declines``.
        has_lost_contributors: Whether an attempt was abandoned because its sum might have had too few contributors.
        spent_attempt: The latest attempt that was abandoned after unmasking may have been requested; 0 if none.
        histories: For each site whose update landed after a restore, the run's ``round_offset`` then.
        evaluating_sites: Set once the round is released; see ``RunState.release_round``.
    """

    number: int
    opened: list[events.RoundOpened] = dataclasses.field(default_factory=list)
    landed: dict[str, events.UpdateLanded] = dataclasses.field(default_factory=dict)
    sum: events.SumLanded | None = None
    stages: list[events.StageClosed] = dataclasses.field(default_factory=list)
    failed: dict[str, events.ReplyFailed] = dataclasses.field(default_factory=dict)
    refused: dict[str, events.ReplyFailed] = dataclasses.field(default_factory=dict)
    late: list[str] = dataclasses.field(default_factory=list)
    closed: events.RoundClosed | None = None
    abandoned: bool = False
    committed: events.RoundCommitted | None = None
    evaluation: EvaluationState | None = None
    evaluated: dict[str, events.Evaluated] = dataclasses.field(default_factory=dict)
    strategy_values: dict[str, Any] = dataclasses.field(default_factory=dict)
    declines: list[Cause] = dataclasses.field(default_factory=list)
    has_lost_contributors: bool = False
    spent_attempt: int = 0
    histories: dict[str, int] = dataclasses.field(default_factory=dict)
    evaluating_sites: tuple[str, ...] | None = None

    def extend(self, event: events.CohortExtended) -> None:
        """Add sites to the cohort of the current attempt or of the evaluation."""
        if event.phase != "evaluate":
            cohort = self.opened[-1].cohort + event.sites
            self.opened[-1] = dataclasses.replace(self.opened[-1], cohort=cohort, wanted=len(cohort))
        elif self.evaluation:
            opened = self.evaluation.opened
            self.evaluation.opened = dataclasses.replace(opened, cohort=opened.cohort + event.sites)

    @property
    def phase(self) -> str:
        """The kind of a Flower app's round; see ``RoundOpened``. It is empty for a run file."""
        return self.opened[-1].phase if self.opened else ""

    @property
    def received_bytes(self) -> int:
        """Total size of the received updates, or of the masked vectors in the sum; for an app, also of evaluations."""
        masked = self.sum.size_bytes * len(self.sum.survivors) if self.sum else 0
        evaluations = sum(reply.received_bytes for reply in self.evaluation.landed.values()) if self.evaluation else 0
        return masked + evaluations + sum(update.size_bytes for update in self.landed.values())

    @property
    def current(self) -> events.RoundOpened | None:
        """The attempt that is under way: opened, neither closed nor abandoned."""
        return self.opened[-1] if self.opened and not self.abandoned and not self.closed else None


@dataclasses.dataclass(slots=True)
class RunState:
    """The state of a run.

    Attributes:
        created: The first event; ``None`` for an empty journal.
        created_at: The time of the first event.
        sessions: How many times a server process started or resumed the run.
        initialised: Set when the initial model is on disk.
        rounds: The state of each round, by number.
        spent: The number of secure aggregation attempts that were abandoned after unmasking may have been requested.
        declined_caps: The number of attempts that sites declined because of the counted weight cap.
        committed_rounds: The number of the latest committed round; all earlier rounds are committed too.
        ended: Set when the run has ended, unless it has been resumed since.
        suspended: Set while the run is suspended.
        last_suspension: The latest suspension, unless the run has made progress or an owner has decided since.
        start_timeout_s: See ``RunSuspended``. It is 0 again when the run has ended.
        updated: The time of the last event.
        classes: The number of examples per class, if the run counts them.
        measured: The result of a query run, or the ``[data]`` statistics computed before the first round.
        sums: The journaled sums of each workflow, in order.
        waits: The latest refusal of each site that was outside its training window. It applies until its ``until_s``,
            or until the site replies. For a missing approval, see ``fl.aggregation.waiting.approvals``.
        warnings: Warnings about the run as a whole.
        data_warnings: Warnings about each site's data.
        fingerprints: The fingerprints of each site's data, oldest first; see ``fl.tasks.data.fingerprints``.
        trained: The sites whose update was aggregated in at least one round.
        never_trained: The sites that were asked but are in no round's aggregate, each with the latest reason.
        completed_models: The digests of the model files that the frozen parameters were added to, by round.
        round_offset: 0, or after a restore from a backup the number that is added to the round and session numbers of
            secure aggregation; see ``fl.journal.snapshot.mark_restored``.
        state_resets: The users' choices to continue without missing site state, in order.
        planned_rounds: The total number of rounds; 0 for a query run, or while a Flower app's is unknown.
        resume_disabled: Why a Flower app's run cannot be resumed; empty if it can.
        final_model: Set when a Flower app's final model is on disk.
        epsilon: The server's latest account of the privacy loss, if the run is private.
        charged_rho: The sum of the zCDP costs of all attempts.
        charged_rounds: The rounds with a private attempt.
        personalised_sites: The sites that have stored their personalised model.
        personalised: Set when the final step of a personalised run has finished.
        training: Which sites have contributed to the training rounds, and which are absent.
        queries: The same for a Flower app's rounds of queries.
        failures: How many times the run has failed.
        stopped: Set if the run has stopped early.
        baseline_rounds: The rounds of the local baselines that the sites have trained.
        baseline_answers: The sites that have finished each step of their baselines.
        continued_without: The sites that a user has told the final steps not to wait for.
        progress: The number of ``PROGRESS_EVENTS``.
        evidence: Set when the intervals and the comparison with those baselines are known.
        threshold: Set when the threshold of ``evaluation.threshold_for`` was chosen.
        external: The results of the sites that only test.
    """

    created: events.RunCreated | None = None
    created_at: datetime.datetime | None = None
    sessions: int = 0
    initialised: events.ModelInitialised | None = None
    rounds: dict[int, RoundState] = dataclasses.field(default_factory=dict)
    spent: int = 0
    committed_rounds: int = 0
    ended: events.RunEnded | None = None
    updated: datetime.datetime | None = None
    classes: events.ClassesCounted | None = None
    measured: events.Measured | None = None
    sums: dict[str, list[events.SumRecorded]] = dataclasses.field(default_factory=dict)
    waits: dict[str, events.SiteWaits] = dataclasses.field(default_factory=dict)
    warnings: list[str] = dataclasses.field(default_factory=list)
    data_warnings: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    fingerprints: dict[str, list[str]] = dataclasses.field(default_factory=dict)
    trained: set[str] = dataclasses.field(default_factory=set)
    never_trained: dict[str, str] = dataclasses.field(default_factory=dict)
    completed_models: dict[int, str] = dataclasses.field(default_factory=dict)
    round_offset: int = 0
    state_resets: list[events.StateResetAllowed] = dataclasses.field(default_factory=list, kw_only=True)
    planned_rounds: int = 0
    resume_disabled: str = ""
    final_model: events.ModelCompleted | None = None
    epsilon: float | None = None
    personalised_sites: set[str] = dataclasses.field(default_factory=set)
    personalised: events.Personalised | None = None
    suspended: events.RunSuspended | None = None
    last_suspension: events.RunSuspended | None = None
    start_timeout_s: float = 0.0
    training: Participation = dataclasses.field(default_factory=Participation)
    queries: Participation = dataclasses.field(default_factory=Participation)
    failures: int = 0
    stopped: events.StoppedEarly | None = dataclasses.field(default=None, kw_only=True)
    has_passed_trial: bool = dataclasses.field(default=False, kw_only=True)
    declined_caps: int = dataclasses.field(default=0, kw_only=True)
    baseline_rounds: int = dataclasses.field(default=0, kw_only=True)
    baseline_answers: dict[str, set[str]] = dataclasses.field(default_factory=dict, kw_only=True)
    continued_without: set[str] = dataclasses.field(default_factory=set, kw_only=True)
    progress: int = dataclasses.field(default=0, kw_only=True, compare=False, repr=False)
    evidence: Evidence | None = dataclasses.field(default=None, kw_only=True)
    threshold: events.ThresholdChosen | None = dataclasses.field(default=None, kw_only=True)
    external: dict[str, ExternalResult] = dataclasses.field(default_factory=dict, kw_only=True)
    charged_rho: float = dataclasses.field(default=0.0, kw_only=True)
    charged_rounds: set[int] = dataclasses.field(default_factory=set, kw_only=True)
    _opened_at: datetime.datetime | None = dataclasses.field(default=None, compare=False, repr=False)
    _critical_path: CriticalPath = dataclasses.field(default_factory=CriticalPath, compare=False, repr=False)
    _is_attempt_charged: bool = dataclasses.field(default=False, compare=False, repr=False, kw_only=True)

    @classmethod
    def of(cls, records: Iterable[Record]) -> RunState:
        """Replay records into a new state."""
        state = cls()
        for record in records:
            state.apply(record)
        return state

    def apply(self, record: Record) -> None:
        """Update the state with one record."""
        self.updated = record.time
        self._critical_path.apply(record.clock_s, record.event)
        if isinstance(record.event, PROGRESS_EVENTS):
            self.last_suspension = None
            self.progress += 1
        match record.event:
            case events.UpdateLanded() as event:  # first, because it is the most frequent
                self.round(event.round).landed[event.site] = event
                if self.round_offset:
                    self.round(event.round).histories[event.site] = self.round_offset
                self._participation(event.round).absent.pop(event.site, None)
                if (wait := self.waits.get(event.site)) and not is_pending(wait.cause):
                    del self.waits[event.site]
            case events.RunCreated() as event:
                self.created, self.created_at, self.planned_rounds = event, record.time, event.rounds
            case events.RoundsPlanned() as event:
                self.planned_rounds = event.rounds
            case events.PrivacyPaid() as event:
                self.epsilon = event.epsilon
                self.charged_rho += event.rho
                self.charged_rounds.add(event.round)
                self._is_attempt_charged = True
            case events.RoundsDiscarded() as event:
                self._discard(event)
            case events.StrategyStateSaved() as event:
                self.round(event.round).strategy_values = event.values
            case events.ResumeDisabled() as event:
                self.resume_disabled = event.reason
            case events.RunStarted():
                self.sessions += 1
                if self.status == "failed" and not (self.planned_rounds or self.is_app or self.measured):
                    self.sums, self.fingerprints, self.data_warnings = {}, {}, {}  # an analysis or a query starts again
                self.ended = self.suspended = None
                for entry in self.rounds.values():
                    entry.refused = {}  # the sites' policies may have changed
            case events.RunSuspended() as event:
                self.ended, self.suspended, self.last_suspension = None, event, event
                self.start_timeout_s = event.start_timeout_s or self.start_timeout_s
            case events.RunRestored() as event:
                self.round_offset = event.round_offset
                self._is_attempt_charged = False  # the attempts after the backup are unknown
            case events.StateResetAllowed() as event:
                self.state_resets.append(event)
            case events.ModelInitialised() as event:
                self.initialised = event
            case events.DataChecked() as event:
                if event.warnings:
                    known = self.data_warnings.setdefault(event.site, []) if event.site else self.warnings
                    known += event.warnings
                if event.fingerprint:
                    self.fingerprints.setdefault(event.site, []).append(event.fingerprint)
            case events.ModelCompleted() as event:
                self.completed_models[event.round] = event.model_digest
                self.final_model = event if event.origin else None
            case events.SitePersonalised() as event:
                self.personalised_sites.add(event.site)
            case events.Personalised() as event:
                self.personalised = event
            case events.StoppedEarly() as event:
                self.stopped = event
            case events.BaselineTrained() as event:
                self.baseline_rounds = event.round
            case events.BaselineAnswered() as event:
                self.baseline_answers.setdefault(event.step, set()).update(event.sites)
            case events.ContinuedWithout() as event:
                self.continued_without.update(event.sites)
            case events.EvidenceComputed() as event:
                self.evidence = event.evidence
            case events.ThresholdChosen() as event:
                self.threshold = event
            case events.ExternallyTested() as event:
                self.external[event.site] = event.result
            case events.ClassesCounted() as event:
                self.classes = event
            case events.TrialEnded() as event:
                self.has_passed_trial = event.is_passed
            case events.SumRecorded() as event:
                self.sums.setdefault(event.workflow, [])[event.step - 1 :] = [event]
            case events.Measured() as event:
                self.measured = event
            case events.RunEnded() as event:
                self.ended, self.suspended, self.start_timeout_s = event, None, 0.0
                self.failures += event.status == "failed"
            case events.RoundOpened() as event:
                entry = self.round(event.round)
                entry.opened.append(event)
                entry.abandoned, entry.failed, entry.stages = False, {}, []
                self._opened_at = record.time
                self._is_attempt_charged = False
            case events.CohortExtended() as event:
                self.round(event.round).extend(event)
            case events.SiteWaits() as event:
                self.waits[event.site] = event
                if event.cause is Cause.DECIDED:
                    self.never_trained.pop(event.site, None)
                    self.last_suspension = None
                else:
                    self._left_out(event)
            case events.StageClosed() as event:
                entry = self.round(event.round)
                entry.stages = [closed for closed in entry.stages if closed.stage != event.stage] + [event]
            case events.SumLanded() as event:
                self.round(event.round).sum = event
                if self.round_offset:
                    self.round(event.round).histories = dict.fromkeys(event.survivors, self.round_offset)
            case events.UpdateDropped() as event:
                entry = self.round(event.round)
                entry.landed.pop(event.site, None)
                entry.sum = None
                entry.closed = None  # closing relied on that update, so the attempt continues
            case events.ReplyFailed(phase="train" | "secagg") as event:
                entry = self.round(event.round)
                entry.failed[event.site] = event
                self._left_out(event)
                if event.phase == "secagg" and event.code in ("refused", "no_shares"):
                    entry.refused[event.site] = event
            case events.ReplyFailed(phase="evaluate") as event if evaluation := self.round(event.round).evaluation:
                evaluation.failed[event.site] = event
            case events.ReplyFailed(phase="query") as event:
                self.round(event.round).failed[event.site] = event
                self.queries.record_failure(event)
            case events.ReplyFailed(phase="initialise" | "other") as event:
                self._left_out(event)
            case events.SiteRevoked() as event:
                self.training.record_revocation(event)
            case events.ReplyLate() as event:
                self.round(event.round).late.append(event.site)
            case events.RoundClosed() as event if self.round(event.round).phase == "query":
                self._close(event)
            case events.RoundClosed() as event:
                self._close(event)
                self.trained.update(event.survivors)
                for site in self.never_trained.keys() & event.survivors:
                    del self.never_trained[site]
                for site in event.missing:
                    if site not in self.trained:
                        self.never_trained.setdefault(site, "did not reply before the round closed")
            case events.RoundAbandoned() as event:
                self._abandon(event)
            case events.RoundCommitted() as event:
                self.round(event.round).committed = event
                self.committed_rounds = max(self.committed_rounds, event.round)
            case events.EvaluationOpened() as event:
                self.round(event.round).evaluation = EvaluationState(event)
            case events.EvaluationLanded() as event if evaluation := self.round(event.round).evaluation:
                evaluation.landed[event.site] = event
                if not self.is_app:  # a site is asked again after an outage
                    evaluation.failed.pop(event.site, None)
            case events.Evaluated() as event:
                self.round(event.round).evaluated[event.at] = event
            case events.AurocCorrected() as event:
                evaluated = self.round(event.round).evaluated
                if at_sites := evaluated.get("sites"):
                    evaluated["sites"] = dataclasses.replace(
                        at_sites, metrics=at_sites.metrics | {"auroc": event.auroc}
                    )

    def _participation(self, number: int) -> Participation:
        return self.queries if self.round(number).phase == "query" else self.training

    def _abandon(self, event: events.RoundAbandoned) -> None:
        entry = self.round(event.round)
        entry.abandoned = True
        if any(closed.stage == "agree" for closed in entry.stages):
            self.spent += 1
            entry.spent_attempt = event.attempt
        entry.has_lost_contributors |= event.cause == Cause.LOST_CONTRIBUTORS
        if event.cause in DECLINED:
            entry.declines.append(event.cause)
            self.declined_caps += event.cause in (Cause.OVER_CAP, Cause.RANGE_AND_CAP)

    def _close(self, event: events.RoundClosed) -> None:
        entry = self.round(event.round)
        entry.closed = event
        if entry.opened:
            opened_s = self._opened_at.timestamp() if self._opened_at else 0.0
            closed = {site for site, wait in self.waits.items() if wait.until_s > opened_s or is_pending(wait.cause)}
            participation = self._participation(event.round)
            participation.record_round(entry.opened[-1], event, failed=entry.failed, unavailable=closed)

    def _discard(self, event: events.RoundsDiscarded) -> None:
        self.rounds = {number: entry for number, entry in self.rounds.items() if number <= event.last_round}
        self.committed_rounds = min(self.committed_rounds, event.last_round)
        if event.with_evaluation and (entry := self.rounds.get(event.last_round)):
            entry.evaluation = None
            entry.evaluated.pop("sites", None)

    def _left_out(self, event: events.ReplyFailed | events.SiteWaits) -> None:
        is_training = event.phase in ("train", "secagg") if self.is_app else self.planned_rounds > 0
        if event.site not in self.trained and is_training:
            self.never_trained[event.site] = event.reason
        if is_training and isinstance(event, events.ReplyFailed):
            self.training.record_failure(event)

    @property
    def is_app(self) -> bool:
        """Whether this is the journal of a Flower app, which has no run file."""
        return self.created is not None and self.created.format > events.RUN_FILE_FORMAT

    @property
    def split(self) -> str:
        """The train/evaluation split method; empty for a Flower app, and until there is an initial model."""
        return (self.initialised.split or "position") if self.initialised and not self.is_app else ""

    @property
    def undefined(self) -> dict[str, str]:
        """The cause of each metric that is undefined in the last evaluation."""
        newest_first = (self.rounds[number] for number in sorted(self.rounds, reverse=True))
        last = next((entry.evaluated for entry in newest_first if entry.evaluated), {})
        return {name: cause for event in last.values() for name, cause in event.undefined.items()}

    @property
    def has_no_evaluation(self) -> bool:
        """Whether a site has reported that the run's script does not evaluate, and no other site has evaluated."""
        warnings = (warning for known in self.data_warnings.values() for warning in known)
        if not any(has_tag(warning, Tag.NO_EVALUATION) for warning in warnings):
            return False
        evaluations = (entry.evaluated.get("sites") for entry in self.rounds.values())
        return not any(event and event.num_examples for event in evaluations)

    def evaluating_sites(self, number: int) -> set[str]:
        """Return the sites behind a round's evaluation. Masked and private metrics arrive with the next updates."""
        if (released := self.rounds[number].evaluating_sites) is not None:
            return set(released)
        if evaluation := self.rounds[number].evaluation:
            return set(evaluation.landed)
        if (following := self.rounds.get(number + 1)) and following.closed:
            return set(following.closed.survivors)
        return {site for recorded in self.sums.get("evaluation", [])[-1:] for site in recorded.survivors}

    def release_round(self, number: int) -> None:
        """Drop an old round's replies, which grow with the sites, but keep all that a run's summary needs."""
        entry = self.rounds[number]
        sites = tuple(sorted(map(sys.intern, self.evaluating_sites(number)))) if "sites" in entry.evaluated else ()
        previous = self.rounds.get(number - 1)
        if previous and previous.evaluating_sites == sites:
            sites = previous.evaluating_sites  # most rounds then share one tuple
        self.rounds[number] = RoundState(
            number, committed=entry.committed, evaluated=entry.evaluated, evaluating_sites=sites
        )

    @property
    def run_id(self) -> str:
        """The id under which sites identify the run: its name and creation time."""
        assert self.created is not None
        assert self.created_at is not None
        return f"{self.created.run} {self.created_at.isoformat()}"

    def session_id(self, name: str) -> str:
        """Return the run id for a masked sum outside the rounds; it changes on restart, as sites unmask once per id."""
        assert self.created is not None
        assert self.created_at is not None
        return f"{name} {self.sessions + self.round_offset} {self.created_at.isoformat()} {self.created.run}"[:128]

    def round(self, number: int) -> RoundState:
        """Return the state of a round, creating an empty one if necessary."""
        entry = self.rounds.get(number)
        if entry is None:
            entry = self.rounds[number] = RoundState(number)
        return entry

    @property
    def not_finite(self) -> list[str]:
        """See ``fl.metrics.last_not_finite``; undefined metrics are not among them."""
        committed = (self.rounds[number] for number in range(self.committed_rounds, 0, -1) if number in self.rounds)
        return last_not_finite(
            {"training": entry.committed.metrics if entry.committed else {}}
            | {
                place: {name: value for name, value in event.metrics.items() if name not in event.undefined}
                for place, event in entry.evaluated.items()
            }
            for entry in committed
        )

    @property
    def model_digest(self) -> str | None:
        """SHA-256 of the newest committed model file. A Flower app has none until its final model is stored."""
        if self.is_app:
            return self.final_model.model_digest if self.final_model else None
        return self.digest_of(self.committed_rounds)

    def digest_of(self, number: int) -> str | None:
        """Return the SHA-256 of a committed round's model file, in a run of a run file."""
        if number in self.completed_models:
            return self.completed_models[number]
        last = self.rounds[number].committed if number else None
        return last.model_digest if last else self.initialised.digest if self.initialised else None

    @property
    def _run_warnings(self) -> list[str]:
        """The warnings about the run as a whole. A simulation's result adds those about sites to ``warnings``."""
        return self.warnings

    @property
    def status(self) -> str:
        """``created``, ``running`` (also for a run whose process was killed), or the final status."""
        return self.ended.status if self.ended else "running" if self.sessions else "created"
