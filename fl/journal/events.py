"""The events of a run's journal, one frozen dataclass each. Workflows append them, and ``state`` replays them.

``KINDS`` has each event's name in the journal, and its fields are the JSON keys. Times are in seconds.
The journal adds ``seq``, ``time`` (wall clock, UTC) and ``clock_s`` to each line. ``clock_s`` is monotonic, starts when
the process opens the journal, and is the only source of durations.
"""

from __future__ import annotations

import dataclasses
from typing import Any

from fl.causes import Cause, Reason
from fl.config import load
from fl.errors import JournalError
from fl.journal import upgrade
from fl.metrics.diagnostic import Tables
from fl.metrics.estimates import Evidence, ExternalResult
from fl.metrics.operating_point import OperatingPoint
from fl.protocol.contributors import Count

FORMAT = 2
"""The newest version of the journal's format; a reader refuses a newer one. Version 2 adds Flower apps."""
RUN_FILE_FORMAT = 1
"""The format of a run file's journal, which needs nothing of version 2."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """Base class of all journal events."""

    @property
    def kind(self) -> str:
        """The event's name in the journal."""
        return kind_of(type(self))


def kind_of(cls: type[Event]) -> str:
    """Return an event's name in the journal."""
    return _NAMES[cls]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunCreated(Event):
    """The first event: identifies the run, its configuration and the journal format."""

    format: int
    run: str
    rounds: int
    seed: int
    config_digest: str
    fedfleet: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunStarted(Event):
    """A process at the centre started or resumed the run."""

    pid: int
    host: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunSuspended(Event):
    """The run's process exited, so that the run waits for its sites without a slot. The scheduler resumes it."""

    cause: str
    """``training_window``, ``approval``, or ``sites`` if too few are online."""
    reasons: dict[str, str]
    """The sites that can end the wait, each with its refusal; empty for a site that has not refused."""
    opens_s: dict[str, float]
    """When those that refused for another reason than a missing approval accept work. All times are Unix times."""
    needed: int
    """How many of the sites must be available."""
    overlap_s: float = 0.0
    """For how long their training windows must overlap."""
    online: int = -1
    """The number of online sites, if a further site may end the wait too; otherwise -1."""
    since_s: float = 0.0
    """When the run began to wait for this cause."""
    until_s: float = 0.0
    """The expected end of a wait for training windows."""
    resume_by_s: float = 0.0
    """When the run must be resumed at the latest; 0 for no limit."""
    timeout_s: float = 0.0
    """When ``round.owner_wait_s`` is used up; 0 if the wait does not count towards it."""
    start_timeout_s: float = 0.0
    """When the wait for all owners' decisions before the first round ends; 0 if there was none."""
    repeats: int = 0
    """The number of earlier suspensions since the run last made progress."""
    causes: dict[str, Cause] = dataclasses.field(default_factory=dict)
    """The causes of those ``reasons`` that have one."""
    studies: dict[str, str] = dataclasses.field(default_factory=dict)
    """The ID of the study that waits at each pending site."""

    def reason_of(self, site: str) -> Reason:
        """Return the reason of one of the sites that can end the wait."""
        return Reason(self.reasons[site], self.causes.get(site), study=self.studies.get(site, ""))


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunWaiting(Event):
    """A running Flower app waits for more ``sites``, or is in a ``replay``; without a ``cause``, it has continued."""

    cause: str = ""
    needed: int = 0
    """The number of sites that it needs; 0 if that is unknown."""
    online: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunRestored(Event):
    """The journal was restored from a backup, so the sites may have taken part in rounds that it does not record."""

    round_offset: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StateResetAllowed(Event):
    """A user chose that a site which lacks its state of a round up to ``last_round`` continues with an empty one."""

    last_round: int
    user: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TailDropped(Event):
    """A crash left an incomplete last line, which was truncated; its step is repeated."""

    line: int
    size_bytes: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelInitialised(Event):
    """The initial model (round 0) is on disk; ``base`` is the SHA-256 of its frozen part, if that stays at sites.

    For a Flower app, only its digest is kept.
    """

    source: str
    digest: str
    parameters: int
    base: str = ""
    base_bytes: int = 0
    split: str = ""
    """The train/evaluation split method; empty for ``position``."""
    local_tensors: int = 0
    """The number of tensors that stay local. With any, every evaluation is that of the personalised models."""
    weight_cap: int = 0
    """The cap that ``secagg.count_rows`` has chosen for all rounds; 0 if ``secagg.weight_cap`` applies."""
    guarantee: dict[str, Any] | None = None
    """In a private run: this model's ``fl.privacy.guarantee.Guarantee``, which is that of its ancestors."""
    sites: tuple[str, ...] = ()
    """The sites whose models were compared, and averaged where they differ; empty if one site or a file gave it."""

    @property
    def built_by(self) -> tuple[str, ...]:
        """The sites that the model comes from; empty for a file."""
        return self.sites or ((self.source.removeprefix("site "),) if self.source.startswith("site ") else ())


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class DataChecked(Event):
    """New warnings about a site's data, or a new fingerprint of it; without a ``site``, warnings about the run."""

    site: str = ""
    warnings: tuple[str, ...] = ()
    fingerprint: str = ""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ClassesCounted(Event):
    """The number of examples per class over all sites was counted, for balanced class weights."""

    sites: int
    num_examples: int
    counts: tuple[int, ...]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TrialEnded(Event):
    """The sites have tried custom code before round 1. A resumed run repeats that unless it has passed."""

    findings: dict[str, str]
    """The ``fl.protocol.trial.Finding`` of each site that has answered."""
    is_passed: bool


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SumRecorded(Event):
    """A sum of a workflow is in ``sums/``; it replaces any earlier sum of this step or a later one."""

    workflow: str
    step: int
    query_digest: str
    survivors: tuple[str, ...]
    digest: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Measured(Event):
    """A federated analytics query finished. ``measured.json`` has the result; ``agreed`` has keys for ``[task]``."""

    question: str
    survivors: tuple[str, ...]
    num_examples: int
    digest: str
    agreed: dict[str, Any] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundOpened(Event):
    """An attempt of a round started: the cohort was selected and is asked to train."""

    round: int
    attempt: int
    seed: int
    online: int
    cohort: tuple[str, ...]
    wanted: int
    quorum: int
    deadline_s: float
    model_digest: str
    open_until_s: float = 0.0
    work: dict[str, tuple[int, int]] = dataclasses.field(default_factory=dict)
    effort: dict[str, float] = dataclasses.field(default_factory=dict)
    phase: str = ""
    """For a Flower app: ``train``, ``secagg``, ``query``, or ``evaluate`` if the round has no training."""
    sent_bytes: int = 0
    """For a Flower app: the mean size of a message."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CohortExtended(Event):
    """A Flower app sent messages to more sites in a round or evaluation that was already open."""

    round: int
    phase: str
    sites: tuple[str, ...]
    sent_bytes: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class UpdateLanded(Event):
    """One site's update was received and stored on disk, or held in memory, in which case it has no digest."""

    round: int
    attempt: int
    site: str
    digest: str
    num_examples: int
    metrics: dict[str, float]
    report: dict[str, Any]
    size_bytes: int
    waited_s: float
    late_from: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StageClosed(Event):
    """A stage of secure aggregation ended; ``sites`` continue to the next stage."""

    round: int
    attempt: int
    stage: str
    sites: tuple[str, ...]
    waited_s: float = 0.0
    each_s: dict[str, float] = dataclasses.field(default_factory=dict)
    transfer_s: float | None = None
    """In the stage ``mask``: an estimate of the last site's download and upload, if it has waited for the model."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ThinSum:
    """What a thin run keeps of a sum; see ``fl.aggregation.thin_rounds``."""

    profile: str
    """The round's ring."""
    weight: int
    """The survivors' total weight, in examples."""
    sites_with_steps: int
    """How many of them have enough steps in the one-byte ring."""
    next_ranges: tuple[float, ...]
    buffers: tuple[int, ...] = ()
    """The positions of the tensors that the download does not round."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SumLanded(Event):
    """Secure aggregation revealed the sum of the survivors' updates; only their mean is on disk."""

    round: int
    attempt: int
    survivors: tuple[str, ...]
    dropped: tuple[str, ...]
    digest: str
    receipt_digest: str
    num_examples: int
    metrics: dict[str, float]
    clipped: int
    size_bytes: int
    waited_s: float
    tables: Tables | None = None
    next_clips: dict[str, float] = dataclasses.field(default_factory=dict)
    evaluation_rows: int = 0
    """The examples on which the survivors have evaluated the previous round's model."""
    failed_evaluations: int = 0
    """The number of survivors whose task failed in that evaluation."""
    undefined: dict[str, str] = dataclasses.field(default_factory=dict)
    """As in ``Evaluated``."""
    is_idle: bool = False
    """Whether the training has changed nothing at any survivor."""
    count: Count | None = None
    """The parts that only some survivors contribute to, and that a later sum may open."""
    thin: ThinSum | None = None
    """In a thin run: the round's ring, and what the next round's terms follow from."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PrivacyPaid(Event):
    """A private attempt is about to start: its zCDP cost, and the centre's total ε. The sites' ledgers are binding."""

    round: int
    attempt: int
    rho: float
    epsilon: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class UpdateDropped(Event):
    """A received update no longer matches its digest; the site is asked again."""

    round: int
    site: str
    reason: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReplyFailed(Event):
    """A site replied with an error or with an unusable result; the round continues without it."""

    round: int
    attempt: int
    phase: str
    site: str
    code: str
    reason: str
    waited_s: float
    cause: Cause | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteRevoked(Event):
    """An operator revoked a site that had taken part, while it had no request of the run."""

    round: int
    site: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteWaits(Event):
    """A site is outside its training window until ``until_s``, or awaits its owner's approval. It has not failed."""

    round: int
    attempt: int
    phase: str
    site: str
    reason: str
    until_s: float
    cause: Cause | None = None
    study: str = ""
    """The ID of the study that awaits the approval."""

    @property
    def refusal(self) -> Reason:
        """The site's reason, without its time."""
        return Reason(self.reason, self.cause, study=self.study)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReplyLate(Event):
    """A reply arrived after its round had closed."""

    round: int
    phase: str
    site: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundClosed(Event):
    """The round stopped accepting replies: the sites to aggregate, the missing sites, and the reason for closing."""

    round: int
    attempt: int
    because: str
    survivors: tuple[str, ...]
    missing: tuple[str, ...]
    cause: Cause | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundAbandoned(Event):
    """An attempt ended below the quorum; the received updates are kept for the next attempt."""

    round: int
    attempt: int
    because: str
    landed: int
    quorum: int
    cause: Cause | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundCommitted(Event):
    """The new model and the strategy's state are on disk. This event commits the round atomically.

    A Flower app's round has neither file, so its digests are empty.
    """

    round: int
    model_digest: str
    state_digests: dict[str, str]
    num_examples: int
    metrics: dict[str, float]
    fold_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationOpened(Event):
    """Sites are asked to evaluate the round's model."""

    round: int
    cohort: tuple[str, ...]
    deadline_s: float
    sent_bytes: int = 0
    """For a Flower app: the mean size of a message."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationLanded(Event):
    """One site's evaluation was received; ``sums`` is present only for pooled metrics, which are not means."""

    round: int
    site: str
    num_examples: int
    metrics: dict[str, float]
    waited_s: float
    sums: dict[str, float] = dataclasses.field(default_factory=dict)
    received_bytes: int = 0
    """For a Flower app: the size of the reply."""
    transfer_s: float = 0.0
    """The part of ``waited_s`` in which the site downloaded the model, if it has reported that."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReplyLanded(Event):
    """A site answered a Flower app's message that is not part of a round's training or evaluation."""

    round: int
    site: str
    message_type: str
    num_examples: int
    metrics: dict[str, float]
    size_bytes: int
    waited_s: float
    sent_bytes: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Evaluated(Event):
    """The model of a round was evaluated, ``at`` the sites or the centre."""

    round: int
    at: str
    num_examples: int
    sites: int
    metrics: dict[str, float]
    undefined: dict[str, str] = dataclasses.field(default_factory=dict)
    """The cause of each metric that the evaluation set cannot define, such as the AUROC without a positive case."""
    tables: Tables | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class AurocCorrected(Event):
    """The evaluation of a kept model at the sites gains this AUROC, which is corrected for merged score bins."""

    round: int
    auroc: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SitePersonalised(Event):
    """After the last round, a site has stored its personalised model."""

    site: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Personalised(Event):
    """The ``survivors`` have personalised models. The metrics are of these models, each on its own site's examples."""

    round: int
    method: str
    survivors: tuple[str, ...]
    without: dict[str, str] = dataclasses.field(default_factory=dict)
    """The sites that were asked but have no model, with the reasons."""
    num_examples: int = 0
    metrics: dict[str, float] = dataclasses.field(default_factory=dict)
    site_metrics: dict[str, dict[str, float]] = dataclasses.field(default_factory=dict)
    """Each site's own metrics; empty with secure aggregation."""
    not_evaluated: tuple[str, ...] = ()
    """The sites that were asked to evaluate their model, but are not in the metrics."""
    undefined: dict[str, str] = dataclasses.field(default_factory=dict)
    tables: Tables | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StoppedEarly(Event):
    """This round is the last, because a metric ``at`` the sites or the centre has not improved for some evaluations."""

    round: int
    metric: str
    at: str
    patience: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BaselineTrained(Event):
    """The sites have trained their local baselines up to this one of their ``rounds``."""

    round: int
    rounds: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class BaselineAnswered(Event):
    """These sites have finished a ``step`` of their local baselines: a round, or the comparison."""

    step: str
    sites: tuple[str, ...]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ContinuedWithout(Event):
    """A user has chosen that the steps after the last round do not wait for these sites."""

    sites: tuple[str, ...]
    user: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class EvidenceComputed(Event):
    """The chosen model's confidence intervals and curves, and its comparison with the sites' local baselines."""

    evidence: Evidence


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ThresholdChosen(Event):
    """The model of this round has this operating point, or none for this ``cause``."""

    round: int
    operating_point: OperatingPoint | None = None
    cause: str = ""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ExternallyTested(Event):
    """A site that only tests has answered, or the run has continued without it."""

    site: str
    result: ExternalResult


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ModelCompleted(Event):
    """A round's model file now has this digest: something was added to it, or it is a run's only model."""

    round: int
    model_digest: str
    origin: str = ""
    """For a Flower app: where it left its final model. In round 0: the kind of an analysis, or ``imported``."""
    num_parameters: int = 0


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundsPlanned(Event):
    """A Flower app's strategy started, so the run will have ``rounds`` rounds in total; 0 if that is unknown."""

    rounds: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RoundsDiscarded(Event):
    """A Flower app's failed run was resumed, so the rounds after ``last_round``, which had no result, are repeated."""

    last_round: int
    with_evaluation: bool
    """Whether the evaluation of ``last_round`` at the sites is repeated too."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StrategyStateSaved(Event):
    """The numbers, texts and containers of a Flower strategy after a round; valid once the round is committed."""

    round: int
    values: dict[str, Any]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ResumeDisabled(Event):
    """A Flower app's run can no longer be resumed."""

    reason: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class RunEnded(Event):
    """The run ended as ``completed``, ``failed`` or ``stopped``. A failed or stopped run can be resumed."""

    status: str
    reason: str
    cause: Cause | None = None


KINDS: dict[str, type[Event]] = {
    "run_created": RunCreated,
    "run_started": RunStarted,
    "run_suspended": RunSuspended,
    "run_waiting": RunWaiting,
    "run_restored": RunRestored,
    "state_reset_allowed": StateResetAllowed,
    "tail_dropped": TailDropped,
    "model_initialised": ModelInitialised,
    "data_checked": DataChecked,
    "classes_counted": ClassesCounted,
    "trial_ended": TrialEnded,
    "sum_recorded": SumRecorded,
    "measured": Measured,
    "round_opened": RoundOpened,
    "cohort_extended": CohortExtended,
    "update_landed": UpdateLanded,
    "stage_closed": StageClosed,
    "sum_landed": SumLanded,
    "privacy_paid": PrivacyPaid,
    "update_dropped": UpdateDropped,
    "reply_failed": ReplyFailed,
    "site_revoked": SiteRevoked,
    "site_waits": SiteWaits,
    "reply_late": ReplyLate,
    "round_closed": RoundClosed,
    "round_abandoned": RoundAbandoned,
    "round_committed": RoundCommitted,
    "evaluation_opened": EvaluationOpened,
    "evaluation_landed": EvaluationLanded,
    "reply_landed": ReplyLanded,
    "evaluated": Evaluated,
    "auroc_corrected": AurocCorrected,
    "site_personalised": SitePersonalised,
    "personalised": Personalised,
    "stopped_early": StoppedEarly,
    "baseline_trained": BaselineTrained,
    "baseline_answered": BaselineAnswered,
    "continued_without": ContinuedWithout,
    "evidence_computed": EvidenceComputed,
    "threshold_chosen": ThresholdChosen,
    "externally_tested": ExternallyTested,
    "model_completed": ModelCompleted,
    "rounds_planned": RoundsPlanned,
    "rounds_discarded": RoundsDiscarded,
    "strategy_state_saved": StrategyStateSaved,
    "resume_disabled": ResumeDisabled,
    "run_ended": RunEnded,
}
"""Each event by its name in the journal. A class may be renamed, but stored journals keep these names."""
_NAMES = {cls: name for name, cls in KINDS.items()}
_WITH_CAUSES = frozenset({RunSuspended, ReplyFailed, SiteWaits, RoundClosed, RoundAbandoned, RunEnded})
"""Their lines have the cause even if it is null, because ``upgrade`` derives a missing one from the wording."""


def from_dict(kind: str, fields: dict[str, Any]) -> Event:
    """Build the event of a journal line.

    Raises:
        JournalError: If the event name is unknown, or the fields do not match the event.
    """
    cls = KINDS.get(kind)
    if cls is None:
        raise JournalError(f"unknown event {kind}", hint="it may be from a newer version of fedfleet")
    if cls not in _WITH_CAUSES:
        return load(cls, fields, table=kind)
    try:
        fields = dict(upgrade.with_causes(kind, fields))
        if cls is RunSuspended:
            fields["causes"] = {site: Cause(name) for site, name in fields["causes"].items()}
        elif (name := fields.pop("cause", None)) is not None:
            fields["cause"] = Cause(name)
    except (AttributeError, KeyError, TypeError, ValueError) as err:
        raise JournalError(f"invalid event {kind}: {err}", hint="it may be from a newer version of fedfleet") from err
    return load(cls, fields, table=kind)
