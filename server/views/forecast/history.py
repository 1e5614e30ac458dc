"""Reads the reply times and overheads of earlier runs, and scales them to the work of a new run.

The amount that is read is bounded by ``MAX_RUNS``, ``MAX_ROUNDS`` and ``MAX_REPLIES``, whatever the size of the store.
"""

from __future__ import annotations

import dataclasses
import json
import math
import statistics
from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from fl.aggregation.encoding import encoding_of
from fl.report.prices import GPUS
from fl.runfile import RunConfig
from server.store.tables import Round, RoundReply, Run, Use
from server.views.forecast.comparable import PastRun

MAX_RUNS, MAX_ROUNDS, MAX_REPLIES = 6, 40, 40_000
DROPOUT_FACTOR = 1.5
"""A site counts as dropped out if a round waited this many times as long as for its slowest reply."""
OUTLIER_FACTOR = 10.0
"""Between two rounds, this multiple of the median time is taken to be a pause or a wait for a training window."""
MAX_UNEXPLAINED_S = 60.0
"""Limits the start-up and shutdown times of a run that was paused or waited for training windows."""


class Sample(NamedTuple):
    """The outcome of one training request, scaled to the new run."""

    seconds: float
    """Time until the reply; infinite for a dropout."""
    has_update: bool


class Resources(NamedTuple):
    """The usage of one training, scaled to the new run; ``None`` where it was not measured."""

    energy_j: float | None
    gpu_s: float | None
    cpu_s: float | None


@dataclasses.dataclass(slots=True)
class History:
    """What earlier runs say about a new run. Dictionaries are by site."""

    runs: list[str] = dataclasses.field(default_factory=list)
    samples: dict[str, list[Sample]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    censored_sites: set[str] = dataclasses.field(default_factory=set)
    """Sites whose samples are lower bounds, because every round closed before they replied."""
    resources: dict[str, list[Resources]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    evaluation_s: dict[str, list[float]] = dataclasses.field(default_factory=lambda: defaultdict(list))
    secure_round_s: list[float] = dataclasses.field(default_factory=list)
    """The durations of secure rounds without dropouts. They replace the finite times in ``samples``."""
    secure_recovery_s: list[float] = dataclasses.field(default_factory=list)
    """The time beyond the deadline of secure rounds with dropouts."""
    work_uncertainty: float = 0.0
    """The uncertainty of ``secure_round_s`` that is due to a changed number of epochs, as a logarithm."""
    gaps_s: dict[bool, list[float]] = dataclasses.field(default_factory=lambda: {False: [], True: []})
    """The centre's own time per round, by whether it evaluated the model."""
    startup_s: list[float] = dataclasses.field(default_factory=list)
    """The time until the first round opens, and that round's warm-up."""
    shutdown_s: list[float] = dataclasses.field(default_factory=list)
    model_bytes: float = 0.0


def started_s(session: Session, run: Run) -> float:
    """Return when a run first left the queue."""
    first_s = session.scalar(select(func.min(Use.from_s)).where(Use.run == run.number))
    return max(run.submitted_s, run.start_s) if first_s is None else first_s


def is_due(every: int, number: int, rounds: int) -> bool:
    """Return whether an evaluation with this interval follows a round."""
    return every > 0 and (number % every == 0 or number == rounds)


def read(
    session: Session, config: RunConfig, runs: Sequence[PastRun], before_s: float, *, has_calendar: bool
) -> History:
    """Return the history that some runs had at a time.

    Args:
        session: A read transaction.
        config: The new run.
        runs: Comparable runs, newest first.
        before_s: Rounds that were committed after this Unix time are ignored.
        has_calendar: Whether waits for training windows and budgets are simulated, and so must not be resampled.
    """
    reader = _Reader(config, before_s, has_calendar)
    num_replies = 0
    for past in runs:
        if len(reader.history.runs) == MAX_RUNS or num_replies >= MAX_REPLIES:
            break
        if rounds := _rounds(session, past.row, before_s, MAX_REPLIES - num_replies):
            replies = _replies(session, past.row, rounds)
            num_replies += len(replies)
            reader.add_run(past, started_s(session, past.row), rounds, replies)
    return reader.finish()


def _rounds(session: Session, run: Run, before_s: float, max_replies: int) -> list[Round]:
    """Return a run's first round and its last ones, in order."""
    committed = select(Round).where(Round.run == run.number, Round.committed_s <= before_s, Round.closed_s.is_not(None))
    rounds: dict[int, Round] = {}
    for entry in session.scalars(committed.order_by(Round.number.desc()).limit(MAX_ROUNDS)):
        if len(rounds) >= 2 and max_replies <= 0:
            break
        rounds[entry.number] = entry
        max_replies -= 2 * entry.cohort  # training and evaluation
    rounds |= {entry.number: entry for entry in session.scalars(committed.where(Round.number == 1))}
    return [rounds[number] for number in sorted(rounds)]


def _replies(session: Session, run: Run, rounds: Sequence[Round]) -> Sequence[Any]:
    columns = ("round", "phase", "site", "outcome", "at_s", "waited_s", "size_bytes", "num_examples", "report")
    query = select(*(getattr(RoundReply, name) for name in columns)).where(
        RoundReply.run == run.number, RoundReply.round.in_([0, *(entry.number for entry in rounds)])
    )
    return session.connection().execute(query.order_by(RoundReply.round.desc()).limit(2 * MAX_REPLIES)).all()


class _Reply(NamedTuple):
    """A training request of an earlier run."""

    outcome: str
    """``landed``, ``late``, ``failed``, ``timed_out``, or ``censored`` if the round closed early without the reply."""
    seconds: float
    work: RunConfig
    num_examples: int | None = None
    report: dict[str, Any] | None = None


class _Reader:
    """Accumulates runs, newest first, into a ``History``."""

    def __init__(self, config: RunConfig, before_s: float, has_calendar: bool) -> None:
        self.history = History()
        self._config, self._before_s, self._has_calendar = config, before_s, has_calendar
        self._replies: dict[str, list[_Reply]] = defaultdict(list)
        self._secure_rounds: list[tuple[float, float]] = []
        """Pairs of work, relative to the new run, and duration."""
        self._delayed_startup_s: list[float] = []

    def add_run(self, past: PastRun, start_s: float, rounds: Sequence[Round], replies: Sequence[Any]) -> None:
        """Add a run's rounds, in ascending order, and their replies."""
        history = self.history
        history.runs.append(past.row.name)
        training, evaluation = defaultdict[int, list[Any]](list), defaultdict[int, float](float)
        has_waited = bool(past.row.suspensions) or past.row.lives > 1
        for reply in replies:
            if reply.outcome == "waits":
                has_waited = True
            elif reply.phase == "evaluate" and reply.waited_s is not None:
                evaluation[reply.round] = max(evaluation[reply.round], reply.waited_s)
                history.evaluation_s[reply.site].append(reply.waited_s)
            elif reply.phase in ("train", "secagg") and reply.waited_s:
                training[reply.round].append(reply)
                if reply.size_bytes and not history.model_bytes:
                    history.model_bytes = reply.size_bytes * 4 // _item_bytes(past.config, reply.round)
        has_warm_up = len(rounds) > 2 and rounds[0].number == 1 and not past.config.secagg
        for entry in reversed(rounds[has_warm_up:]):
            if past.config.secagg:
                self._add_secure_round(past.config, entry, training[entry.number])
            else:
                self._add_plain_round(past.config, entry, training[entry.number])
        self._add_gaps(past, rounds, training, evaluation, has_waited=has_waited)
        if rounds[0].number == 1:
            startup_s = max(0.0, rounds[0].opened_s - start_s) + (_warm_up_s(training) if has_warm_up else 0.0)
            (self._delayed_startup_s if has_waited else history.startup_s).append(startup_s)
        if has_warm_up:  # for a site that no later round selected, a cold start is better than no sample
            first = [reply for reply in training[1] if reply.site not in self._replies]
            self._add_plain_round(past.config, rounds[0], first)

    def finish(self) -> History:
        """Scale the replies to the new run."""
        history = self.history
        overheads_s = [_overhead_s(reply) for replies in self._replies.values() for reply in replies if reply.report]
        fleet_overhead_s = statistics.median(overheads_s) if overheads_s else 0.0
        for site, replies in self._replies.items():
            if samples := list(self._scaled(site, replies, fleet_overhead_s)):
                history.samples[site] = samples
        self._scale_secure_rounds()
        if not history.startup_s and self._delayed_startup_s:  # they may include hours of waiting for a window
            times_s = [it.seconds for samples in history.samples.values() for it in samples if it.has_update]
            history.startup_s = [min([*self._delayed_startup_s, MAX_UNEXPLAINED_S + min(times_s, default=0.0)])]
        if len(history.startup_s) == 2:  # breaks the tie: the first run after a site's restart starts unusually slowly
            history.startup_s.append(min(history.startup_s))
        return history

    def _add_plain_round(self, config: RunConfig, entry: Round, replies: Sequence[Any]) -> None:
        assert entry.closed_s is not None
        collection_s = entry.closed_s - entry.opened_s
        has_timed_out = entry.until_s is not None and entry.closed_s >= entry.until_s - 0.01
        for reply in replies:
            if reply.outcome == "landed":
                found = _Reply("landed", reply.waited_s, config, reply.num_examples, _report(reply.report))
            elif reply.outcome == "failed":
                found = _Reply("failed", reply.waited_s, config)
            elif reply.outcome == "late" and abs(collection_s - reply.waited_s) < 0.1 and reply.at_s <= self._before_s:
                found = _Reply("late", reply.at_s - entry.opened_s, config)  # it was asked when the round opened
            else:
                found = _Reply("timed_out" if has_timed_out else "censored", reply.waited_s, config)
            self._replies[reply.site].append(found)

    def _add_secure_round(self, config: RunConfig, entry: Round, replies: Sequence[Any]) -> None:
        assert entry.closed_s is not None
        for reply in replies:
            seconds = 0.0 if reply.outcome in ("landed", "failed") else math.inf
            self.history.samples[reply.site].append(Sample(seconds, reply.outcome == "landed"))
        has_dropouts = any(reply.outcome not in ("landed", "failed") for reply in replies)
        if has_dropouts and entry.until_s is not None and entry.closed_s >= entry.until_s:
            self.history.secure_recovery_s.append(entry.closed_s - entry.until_s)
        elif last_s := [reply.waited_s for reply in replies if reply.outcome == "landed"]:
            self._secure_rounds.append((_work(config, None) / _work(self._config, None), last_s[0]))

    def _add_gaps(
        self,
        past: PastRun,
        rounds: Sequence[Round],
        training: dict[int, list[Any]],
        evaluation_s: dict[int, float],
        *,
        has_waited: bool,
    ) -> None:
        """Add the time of each round that was not spent waiting for replies."""
        run, opened_s = past.row, {entry.number: entry.opened_s for entry in rounds}
        gaps: list[tuple[bool, float]] = []
        for entry in rounds:
            assert entry.closed_s is not None
            busy_until_s = entry.closed_s + evaluation_s[entry.number]
            if entry.attempts == 1 and not past.config.round.open_for_s and training[entry.number]:
                waited_s = max(reply.waited_s for reply in training[entry.number])
                busy_until_s = min(busy_until_s, entry.opened_s + waited_s + evaluation_s[entry.number])
            if entry.number + 1 in opened_s:
                is_evaluated = is_due(past.config.evaluation.centre_every, entry.number, run.rounds_wanted)
                gaps.append((is_evaluated, max(0.0, opened_s[entry.number + 1] - busy_until_s)))
            elif entry.number == run.rounds_wanted and run.finished_s and run.finished_s <= self._before_s:
                shutdown_s = max(0.0, run.finished_s - busy_until_s)
                self.history.shutdown_s.append(min(shutdown_s, MAX_UNEXPLAINED_S) if has_waited else shutdown_s)
        for is_evaluated in (False, True):
            if gaps_s := [gap_s for kind, gap_s in gaps if kind == is_evaluated]:
                usual_s = statistics.median_low(gaps_s) if len(gaps_s) > 2 else min(gap_s for _, gap_s in gaps)
                limit_s = OUTLIER_FACTOR * usual_s + 1 if has_waited or self._has_calendar else math.inf
                self.history.gaps_s[is_evaluated] += [gap_s if gap_s <= limit_s else usual_s for gap_s in gaps_s]

    def _scaled(self, site: str, replies: Sequence[_Reply], fleet_overhead_s: float) -> Iterator[Sample]:
        """Yield a site's samples, and add its resource usage to the history."""
        num_examples = next((reply.num_examples for reply in replies if reply.num_examples), None)
        overheads_s = [_overhead_s(reply) for reply in replies if reply.report]
        usual_overhead_s = statistics.median(overheads_s) if overheads_s else fleet_overhead_s
        new_work, scaled = _work(self._config, num_examples), list[tuple[str, float]]()
        for reply in replies:
            ratio = new_work / _work(reply.work, reply.num_examples or num_examples)
            overhead_s = _overhead_s(reply) if reply.report else min(reply.seconds, usual_overhead_s)
            scaled.append((reply.outcome, overhead_s + (reply.seconds - overhead_s) * ratio))
            if reply.report:
                self.history.resources[site].append(_resources(reply.report, ratio))
        timed_s = [seconds for outcome, seconds in scaled if outcome in ("landed", "late")]
        # A missing reply is a dropout only if the round waited long enough for that site.
        limits_s = {"timed_out": 0.0, "censored": math.inf}
        if timed_s:
            limits_s = {"timed_out": statistics.median(timed_s), "censored": DROPOUT_FACTOR * max(timed_s)}
        for outcome, seconds in scaled:
            if outcome in ("landed", "late", "failed"):
                yield Sample(seconds, outcome != "failed")
            elif seconds > limits_s[outcome]:
                yield Sample(math.inf, False)
        if all(outcome == "censored" for outcome, _ in scaled):
            self.history.censored_sites.add(site)
            yield Sample(max(seconds for _, seconds in scaled), True)

    def _scale_secure_rounds(self) -> None:
        """Split the duration of secure rounds into protocol and training, if runs with different epochs allow it."""
        by_work = defaultdict[float, list[float]](list)
        for work, seconds in self._secure_rounds:
            by_work[work].append(seconds)
        if not by_work or 1.0 in by_work:
            self.history.secure_round_s = by_work.get(1.0, [])
            return
        nearest = min(by_work, key=lambda work: abs(math.log(work)))
        nearest_s = statistics.median(by_work[nearest])
        if len(by_work) > 1:
            slope = statistics.linear_regression(list(by_work), [*map(statistics.median, by_work.values())]).slope
            training_share = min(1.0, max(0.0, slope * nearest / nearest_s))
            factor = 1 - training_share + training_share / nearest
        else:  # the geometric mean of the two extremes
            factor, self.history.work_uncertainty = nearest**-0.5, abs(math.log(nearest)) / 2
        self.history.secure_round_s = [seconds * factor for seconds in by_work[nearest]]


def _work(config: RunConfig, num_examples: int | None) -> float:
    """Return the number of examples that a site processes in a round; a multiple of it if its size is unknown."""
    training = config.training
    limit = training.max_batches * training.batch_size if training.max_batches else math.inf
    return training.epochs * (min(num_examples, limit) if num_examples else 1.0)


def _report(text: str) -> dict[str, Any] | None:
    """Parse a reply's resource report. A site wrote it, so only plausible numbers are kept."""
    report = json.loads(text) if text else {}
    numbers: dict[str, Any] = {
        key: float(value)
        for key in ("wall_s", "compute_s", "energy_j", "cpu_s")
        if isinstance(value := report.get(key), int | float) and 0 <= value < 1e12
    }
    if "compute_s" in numbers:  # simulated time
        numbers["wall_s"] = numbers.pop("compute_s")
    return {**numbers, "is_gpu": report.get("device") in GPUS} if "wall_s" in numbers else None


def _overhead_s(reply: _Reply) -> float:
    """Return the part of a reply's time that was not training: transfers and the start of the task."""
    assert reply.report
    return max(0.0, reply.seconds - float(reply.report["wall_s"]))


def _resources(report: dict[str, Any], ratio: float) -> Resources:
    values = report.get("energy_j"), report["wall_s"] if report["is_gpu"] else 0.0, report.get("cpu_s")
    return Resources(*(None if value is None else value * ratio for value in values))


def _warm_up_s(replies: dict[int, list[Any]]) -> float:
    """Return how much longer the first round took than the same sites take later."""
    later_s = defaultdict[str, list[float]](list)
    for number, of_round in replies.items():
        for reply in of_round:
            if number > 1 and reply.outcome == "landed":
                later_s[reply.site].append(reply.waited_s)
    first = [reply for reply in replies[1] if reply.outcome == "landed" and reply.site in later_s]
    usual_s = max((statistics.median(later_s[reply.site]) for reply in first), default=0.0)
    return max(0.0, max((reply.waited_s for reply in first), default=0.0) - usual_s)


def _item_bytes(config: RunConfig, number: int) -> int:
    """Return the usual bytes per parameter of a round's updates."""
    if encoding_of(config) == "thin":
        return 4 if number == 1 else 1
    return 2 if encoding_of(config) else 4
