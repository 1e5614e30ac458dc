"""The data model of a run report: a tree of frozen dataclasses that ``fl.report.facts.gather`` fills from a journal.

The field names are the keys of the JSON export (``fl.report.export``). Fields ending in ``_s`` are in seconds and
fields ending in ``_bytes`` in bytes. Points in time such as ``at_s`` are in *run time*: seconds since the run started,
counted **only while a server process was running**. Run time therefore excludes downtime and wall-clock jumps.
``None`` means that the journal does not record the value.
"""

from __future__ import annotations

import dataclasses
import datetime
from typing import Any, Literal

from fl.causes import Cause
from fl.config.run_kinds import RunKind, kind_of
from fl.report.condition import Condition, condition_of
from fl.report.formatting import Place as Place
from fl.report.pooled_values import PooledValue
from fl.report.prices import NO_PRICES, Prices
from fl.report.summary import RunSummary

Format = Literal["html", "json", "csv", "png", "svg", "pdf", "txt"]
"""The output formats of a report."""

Outcome = Literal["answered", "failed", "late", "silent", "spare", "waiting", "dropped"]
"""The outcome of one request to one site.

``answered``: the reply was used. ``failed``: the site replied with an error or an unusable result. ``late``: the reply
arrived after the round closed. ``silent``: no reply by the deadline. ``spare``: the round closed early because enough
other sites had replied, or the site was outside its training window. ``waiting``: the round is in progress.
``dropped``: the update was corrupted on the server's disk and was requested again.
"""

SEVERITY: dict[Outcome, int] = {
    "answered": 0,
    "spare": 1,
    "waiting": 2,
    "dropped": 3,
    "late": 4,
    "silent": 5,
    "failed": 6,
}
"""Severity of each outcome. Where several outcomes share a cell, the most severe is shown."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """One server process that worked on the run.

    Attributes:
        started: Start time, UTC.
        at_s: Start, in run time.
        host: Host name.
        pid: Process ID.
        updated: Time of the last event, UTC.
        active_s: Time from the first event to the last; simulated time in a simulation.
        ended: ``completed``, ``failed`` or ``stopped`` with the reason; ``None`` if still running or killed.
    """

    started: datetime.datetime
    at_s: float
    host: str
    pid: int
    updated: datetime.datetime
    active_s: float
    ended: str | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """Overview of the run.

    Attributes:
        name: The name in the run file.
        status: ``created``, ``running``, ``interrupted`` (the journal records no end, but no process is writing to
            it), ``completed``, ``failed`` or ``stopped``.
        reason: Why the run ended, as recorded in the journal.
        cause: The cause of that reason, if it has one.
        directory: The journal's directory.
        task: Name of the task.
        strategy: Name of the strategy.
        seed: The seed from which all random choices are derived; ``None`` for a deployed app, whose seed is secret.
        rounds_planned: Number of rounds configured; 0 while a Flower app's is unknown.
        rounds_committed: Number of rounds completed.
        sessions: The server processes, in order.
        started: Time of the first event, UTC.
        updated: Time of the last event, UTC.
        active_s: Total running time of the server processes.
        parameters: Number of model parameters.
        model_bytes: Size of the float32 parameters that are sent with each request; for a Flower app, of its latest
            train message.
        model_source: Where the initial parameters came from.
        base: SHA-256 of the frozen base model, if the sites hold one.
        model_path: File of the latest committed model, if it still exists.
        model_digest: SHA-256 of that model, as recorded in the journal.
        torn_bytes: Total size of the incomplete journal lines that were truncated after crashes.
        fedfleet: The version that started the run.
        app: The publisher and name of a Flower app, which has no ``task`` or ``strategy``.
        is_masked: Whether the run uses secure aggregation.
        epsilon: The server's account of the privacy loss so far.
        resume_disabled: Why a Flower app's run cannot be resumed.
        waiting_for: What a suspended run, whose status is ``queued``, waits for: ``hours``, ``approval`` or ``sites``.
    """

    name: str
    status: str
    reason: str | None
    cause: Cause | None = None
    directory: str
    task: str
    strategy: str
    seed: int | None
    rounds_planned: int
    rounds_committed: int
    sessions: tuple[Session, ...]
    started: datetime.datetime
    updated: datetime.datetime
    active_s: float
    parameters: int | None
    model_bytes: int
    model_source: str | None
    model_path: str | None
    model_digest: str | None
    torn_bytes: int
    fedfleet: str
    base: str | None = None
    app: str | None = None
    is_masked: bool = False
    epsilon: float | None = None
    resume_disabled: str | None = None
    waiting_for: str | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """One request to one site in one round, and its outcome.

    Attributes:
        round: From 1; 0 is model initialisation.
        phase: ``initialise``, ``train`` or ``evaluate``; ``other`` for a Flower app's message outside a round's
            training and evaluation. The messages of a round of queries count as ``train``.
        attempt: From 1; a round that misses its quorum is retried.
        site: Site ID.
        outcome: See ``Outcome``.
        code: Machine-readable failure code.
        reason: Why the reply is missing or was not used.
        asked_s: When the request was sent; the last time, if it was sent again after a crash.
        came_s: When the reply was stored on disk.
        waited_s: How long the server waited for the reply. An evaluation's includes sending the requests.
        num_examples: Number of examples used for the metrics and the update.
        metrics: The metrics that the site reported.
        device: ``cuda``, ``xpu``, ``mps`` or ``cpu``.
        precision: Numeric precision of the forward pass.
        samples_per_s: Training throughput.
        peak_memory_bytes: Peak memory during training.
        energy_j: GPU energy in joules, if NVML reports it.
        cpu_s: CPU time of training.
        wall_s: Wall-clock time of training.
        out_of_memory: How often training ran out of memory and continued with smaller micro-batches.
        sent_bytes: Model size × number of times sent, excluding transport overhead.
        received_bytes: Size of the update.
        simulated: Properties of a simulated site; see ``fl.report.facts.measured``.
    """

    round: int
    phase: str
    attempt: int
    site: str
    outcome: Outcome
    code: str | None = None
    reason: str | None = None
    asked_s: float
    came_s: float | None = None
    waited_s: float | None = None
    num_examples: int | None = None
    metrics: dict[str, float] = dataclasses.field(default_factory=dict)
    device: str | None = None
    precision: str | None = None
    samples_per_s: float | None = None
    peak_memory_bytes: int | None = None
    energy_j: float | None = None
    cpu_s: float | None = None
    wall_s: float | None = None
    out_of_memory: int | None = None
    sent_bytes: int = 0
    received_bytes: int = 0
    simulated: dict[str, Any] = dataclasses.field(default_factory=dict)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Attempt:
    """One attempt at a round.

    Attributes:
        number: From 1.
        online: Number of sites online.
        cohort: Number of participating sites, including those whose update was retained from an earlier attempt.
        wanted: Number of replies after which the attempt closes early.
        quorum: The attempt is abandoned if it has fewer replies at the deadline.
        deadline_s: Maximum duration.
        opened_s: When the attempt started.
        closed_s: When the server stopped accepting replies.
        because: Why the attempt closed.
        cause: The cause of that reason, if it has one.
        abandoned: Whether it ended without a quorum.
        landed: Number of updates received when it ended.
    """

    number: int
    online: int
    cohort: int
    wanted: int
    quorum: int
    deadline_s: float
    opened_s: float
    closed_s: float | None
    because: str | None
    cause: Cause | None = None
    abandoned: bool
    landed: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Measured:
    """A round's metrics from one source: training, evaluation at the sites, or evaluation at the centre.

    Attributes:
        num_examples: Number of examples that the metrics cover.
        sites: Number of contributing sites.
        metrics: Means over all examples.
        lowest: Minimum over the sites; empty for the centre.
        highest: Maximum over the sites; empty for the centre.
    """

    num_examples: int
    sites: int
    metrics: dict[str, float]
    lowest: dict[str, float]
    highest: dict[str, float]


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Round:
    """One round, over all its attempts.

    Attributes:
        number: From 1.
        state: ``training``, ``trying again``, ``folding`` (aggregating), ``committed``, ``evaluating`` or ``done``.
        attempts: In order.
        cohort: Number of sites in the last attempt.
        survivors: Number of sites whose update is in the model, or has been received so far.
        failed, late, silent, spare, waiting: Numbers of the other sites, by training outcome.
        num_examples: Number of training examples that contributed to the new model.
        measured: Metrics by source.
        opened_s: When the round started.
        ended_s: Time of the round's latest event.
        training_s: Time from the first request to the close of the last attempt.
        folding_s: Time taken to aggregate the updates and write the new model.
        evaluation_s: Time taken by evaluation at the sites and the centre.
        folded_s: When the model was committed.
        sent_bytes: Bytes sent to all sites, for training and evaluation.
        received_bytes: Bytes received from all sites.
        answers: All requests, sorted by site and then by time.
        phase: ``train``; for a Flower app also ``secagg``, ``query``, or ``evaluate`` without training.
        parts_s: The time from the end of the previous round to the end of this one, by part of its critical path.
    """

    number: int
    state: str
    attempts: tuple[Attempt, ...]
    cohort: int
    survivors: int
    failed: int
    late: int
    silent: int
    spare: int
    waiting: int
    num_examples: int | None
    measured: dict[Place, Measured]
    opened_s: float
    ended_s: float
    training_s: float | None
    folding_s: float | None
    evaluation_s: float | None
    folded_s: float | None
    sent_bytes: int
    received_bytes: int
    answers: tuple[Answer, ...]
    phase: str = "train"
    parts_s: dict[str, float] = dataclasses.field(default_factory=dict)

    def metric(self, place: Place, name: str) -> float | None:
        """Return a metric's mean from one source, or ``None`` if it was not computed there."""
        measured = self.measured.get(place)
        return measured.metrics.get(name) if measured else None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteSummary:
    """One site over the whole run. Counts are numbers of training rounds.

    Attributes:
        name: Site ID.
        outcomes: Outcome of each round in which the site was selected, by round number.
        asked: Number of rounds in which the site was selected.
        answered, failed, late, silent, spare: Those rounds by outcome.
        failed_evaluations: Number of evaluations that failed or got no reply.
        num_examples: Number of examples in the latest reply.
        median_wait_s: Median time to a training reply.
        metrics: The latest metrics by source (``training`` and ``sites``).
        device: Device in the latest reply.
        samples_per_s: Median training throughput.
        peak_memory_bytes: Maximum over all rounds.
        energy_j, cpu_s: Totals.
        gpu_s: Total training time on a GPU; 0 if unknown, in which case ``device`` is ``None``.
        sent_bytes: Bytes sent to the site.
        received_bytes: Bytes received from the site.
        last_reason: Reason for the most recent missing reply, if any.
    """

    name: str
    outcomes: dict[int, Outcome]
    asked: int
    answered: int
    failed: int
    late: int
    silent: int
    spare: int
    failed_evaluations: int
    num_examples: int | None
    median_wait_s: float | None
    metrics: dict[Place, dict[str, float]]
    device: str | None
    samples_per_s: float | None
    peak_memory_bytes: int | None
    energy_j: float | None
    cpu_s: float | None
    gpu_s: float
    sent_bytes: int
    received_bytes: int
    last_reason: str | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Reason:
    """A group of replies that are missing for the same reason.

    Attributes:
        phase: ``initialise``, ``train`` or ``evaluate``.
        code: Failure code; ``silent``, ``late`` or ``dropped`` if the site did not report one.
        reason: Human-readable description.
        count: Number of occurrences.
        sites: The affected sites.
        first_round: Round of the first occurrence.
        last_round: Round of the last occurrence.
    """

    phase: str
    code: str
    reason: str
    count: int
    sites: tuple[str, ...]
    first_round: int
    last_round: int


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Facts:
    """All data of a run report.

    Attributes:
        run: Overview of the run.
        rounds: In order.
        sites: Sorted by name.
        reasons: Reasons for missing replies, the most frequent first.
        initialisation: The requests for initial parameters that failed.
        config: The resolved run file, with one key per table.
        environment: Package versions and machine of the server that started the run.
        prices: The prices used to compute ``cost``.
        cost: Cost of the run in ``prices.currency``; ``None`` without prices, or if it is unknown.
        cost_note: What ``cost`` covers, or why it is unknown.
        summary: The best round, sites that never trained, undefined metrics and data warnings.
        preliminary: A Flower app's other requests before its first round.
        initial_metrics: A Flower app's evaluation of its initial model at the centre.
        result: The result of a query or an analysis, as in ``measured.json``; ``None`` if there is none.
        pooled: The values of a script's calls of ``pooled``.
    """

    run: Run
    rounds: tuple[Round, ...]
    sites: tuple[SiteSummary, ...]
    reasons: tuple[Reason, ...]
    initialisation: tuple[Answer, ...]
    config: dict[str, Any]
    environment: dict[str, Any]
    prices: Prices = NO_PRICES
    cost: float | None = None
    cost_note: str = ""
    summary: RunSummary = dataclasses.field(default_factory=RunSummary)
    preliminary: tuple[Answer, ...] = ()
    initial_metrics: dict[str, float] = dataclasses.field(default_factory=dict)
    result: dict[str, Any] | None = None
    pooled: tuple[PooledValue, ...] = ()

    @property
    def kind(self) -> RunKind:
        """The run's kind."""
        return kind_of(self.config)

    @property
    def condition(self) -> Condition:
        """The run's condition, such as ``completed without oslo``."""
        return condition_of(self.run.status, self.summary, self.run.waiting_for)
