"""``/metrics`` for Prometheus, read from the store at each scrape so that it matches the dashboard.

Label cardinality is bounded: sites are counted by condition, only sites with a problem are named (``MAX_NAMED``), and
only unfinished runs and runs with a problem have their own series. Totals that grow with history (rounds, replies,
durations) are cached, so a scrape does not read completed rounds again.
"""

from __future__ import annotations

import bisect
import copy
import dataclasses
import hmac
import math
import threading
import time
from collections import Counter as Count
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, get_args

from cryptography import x509
from fastapi import FastAPI, Request, Response
from prometheus_client import GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR, CollectorRegistry, generate_latest
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    InfoMetricFamily,
)
from prometheus_client.core import (
    Metric as Family,
)
from sqlalchemy import case, func, select
from sqlalchemy.orm import Session

from fl import __version__
from fl.protocol._activity import State
from fl.system.files import read_secret
from server.api import pipeline_metrics, release_metrics
from server.api.auth import address_of, bearer_of, current_user
from server.api.context import Context, context_of
from server.api.errors import ForbiddenError
from server.notifications.conditions import budgets
from server.scheduler.ingest import MAX_INTEGER
from server.scheduler.states import DELETED, FINISHED, TRANSITIONS
from server.store.tables import Certificate, Counter, Metric, Round, RoundReply, Run, Site
from server.views import _expiry, _requests
from server.views.disk import DiskSpace, disk_space
from server.views.health import current_runs
from server.views.run.queue import CAUSES, cause_of, queue
from server.views.run.runs import RunRow
from server.views.run.waits import ACTIVE_OR_SUSPENDED
from server.views.site.condition import Condition
from server.views.site.fleet import gateway_down_since, problems

LOOPBACK = frozenset({"127.0.0.1", "::1", "::ffff:127.0.0.1"})
MAX_NAMED = 50
"""Maximum number of problem sites, active runs, projects and error codes that get their own series."""
MAX_METRICS = 20
"""Maximum number of model metrics per run."""
DISK_LEVELS = {"good": 0, "warn": 1, "bad": 2}
SOON_S = 2 * 86_400.0
BUCKETS_S = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0, 300.0, 1000.0, 3000.0, 10_000.0)
STEPS = ("wait", "fold", "round")
"""``wait``: from the start of a round until enough sites replied; ``fold``: aggregation of their updates;
``round``: from the start to the commit."""


def install(app: FastAPI) -> None:
    """Add ``/metrics`` to an application whose context is set.

    Raises:
        ConfigError: If the token's file cannot be used.
    """
    context: Context = app.state.context
    registry = CollectorRegistry()
    for collector in (PROCESS_COLLECTOR, PLATFORM_COLLECTOR, GC_COLLECTOR):
        registry.register(collector)
    registry.register(_Collector(context))
    file = context.access.metrics_token_file
    secret = read_secret(file) if file else ""

    def metrics(request: Request) -> Response:
        _check(request, secret)
        return Response(generate_latest(registry), media_type="text/plain; version=0.0.4; charset=utf-8")

    app.add_api_route("/metrics", metrics, include_in_schema=False)


def _check(request: Request, secret: str) -> None:
    """Require permission to read metrics."""
    who = context_of(request).access.metrics
    if who == "anonymous" or (who == "loopback" and address_of(request) in LOOPBACK):
        return
    if secret and hmac.compare_digest((bearer_of(request) or "").encode(), secret.encode()):
        return
    current = current_user(request)
    if current.visible is not None:
        raise ForbiddenError(f"{current.name} needs access to all projects to read metrics")


@dataclasses.dataclass(slots=True)
class _History:
    """Totals over a run's completed rounds."""

    until: int = 0
    """The last round included."""
    is_whole: bool = False
    """Whether the run had finished when the totals were computed."""
    rounds: int = 0
    received_bytes: int = 0
    replies: Count[tuple[str, str]] = dataclasses.field(default_factory=Count)
    codes: Count[str] = dataclasses.field(default_factory=Count)
    buckets: dict[str, list[int]] = dataclasses.field(
        default_factory=lambda: {step: [0] * (len(BUCKETS_S) + 1) for step in STEPS}
    )
    seconds: dict[str, float] = dataclasses.field(default_factory=lambda: dict.fromkeys(STEPS, 0.0))


class _Collector:
    """A Prometheus collector that reads the store on each scrape."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._history: dict[int, _History] = {}
        self._completed, self._completed_runs = _History(), set[int]()
        """The totals of all completed runs. They never change, so a scrape does not sum them again."""
        self._lock = threading.Lock()

    def describe(self) -> list[Family]:
        """Return no descriptions, so that registration does not read the store."""
        return []

    def collect(self) -> Iterator[Family]:
        """Yield all metric families."""
        started, now_s = time.perf_counter(), time.time()
        yield InfoMetricFamily("fedfleet", "The running fedfleet version.", value={"version": __version__})
        with self._context.store.read() as session:
            yield from _sites(session, now_s)
            yield from _runs(session, now_s)
            yield from _disks(disk_space(session, self._context.home))
            yield _expiring(_expiry.current(session, now_s, self._context.home), now_s)
            yield from release_metrics.collect(session, now_s)
            yield from pipeline_metrics.collect(session, now_s)
            ending = sum(1 for _ in budgets(session, now_s))
            yield _gauge("budgets_ending_sites", "Sites with too little daily budget left for a round.", ending)
            with self._lock:
                yield from self._totals(session)
        yield from self._certificates(now_s)
        yield _gauge("live_viewers", "Open event streams.", self._context.live.watching)
        took = time.perf_counter() - started
        yield _gauge("scrape_seconds", "Time taken to read the store for this scrape.", took)

    def _certificates(self, now_s: float) -> Iterator[Family]:
        chain, left_s = self._context.home.gateway / "server.crt", {}
        if chain.exists():
            expires_s = x509.load_pem_x509_certificate(chain.read_bytes()).not_valid_after_utc.timestamp()
            left_s["gateway"] = expires_s - now_s
        yield _gauges("centre_certificate_left_seconds", "Time until the centre's certificates expire.", "of", left_s)

    def _totals(self, session: Session) -> Iterator[Family]:
        rows = session.execute(select(Run.number, Run.state, Run.rounds_done)).all()
        for number, state, done in rows:
            if number in self._completed_runs:
                continue
            if state == "completed":
                # Into a copy, so that a failed read counts nothing twice.
                total = copy.deepcopy(self._completed)
                total.until = 0
                _add(session, total, number, MAX_INTEGER)
                self._completed = total
                self._completed_runs.add(number)
                self._history.pop(number, None)
                continue
            known = self._history.get(number, _History())
            if state == DELETED or (known.is_whole and state in FINISHED):  # deleting must not decrease a counter
                continue
            # Late replies change completed rounds, so recompute a run's totals when it finishes or resumes.
            fresh = _History() if state in FINISHED or known.is_whole else known
            _add(session, fresh, number, done if state not in FINISHED else MAX_INTEGER)
            fresh.is_whole = state in FINISHED
            self._history[number] = fresh
        yield from _families([self._completed, *self._history.values()])


def _add(session: Session, to: _History, run: int, until: int) -> None:
    """Add the run's rounds up to ``until`` that the totals do not include yet."""
    if until <= to.until:
        return
    span = (to.until + 1, until)
    for round_ in session.execute(
        select(
            Round.number, Round.opened_s, Round.closed_s, Round.committed_s, Round.fold_s, Round.received_bytes
        ).where(Round.run == run, Round.number.between(*span), Round.committed_s.is_not(None))
    ):
        to.rounds += 1
        to.received_bytes += round_.received_bytes
        wait_s = None if round_.closed_s is None else round_.closed_s - round_.opened_s
        for step, value in zip(STEPS, (wait_s, round_.fold_s, round_.committed_s - round_.opened_s), strict=True):
            if value is not None:
                to.buckets[step][bisect.bisect_left(BUCKETS_S, value)] += 1
                to.seconds[step] += value
    for phase, outcome, code, count in session.execute(
        select(RoundReply.phase, RoundReply.outcome, RoundReply.code, func.count())
        .where(RoundReply.run == run, RoundReply.round.between(*span))
        .group_by(RoundReply.phase, RoundReply.outcome, RoundReply.code)
    ):
        to.replies[phase, outcome] += count
        if code:
            to.codes[code] += count
    to.until = until


def _families(histories: list[_History]) -> Iterator[Family]:
    yield _counter("rounds", "Committed rounds.", sum(history.rounds for history in histories))
    yield _counter("received_bytes", "Bytes of updates received.", sum(history.received_bytes for history in histories))
    replies: Count[tuple[str, str]] = Count()
    codes: Count[str] = Count()
    for history in histories:
        replies += history.replies
        codes += history.codes
    family = CounterMetricFamily(
        "fedfleet_replies", "Site replies by round phase and outcome.", labels=["phase", "outcome"]
    )
    for (phase, outcome), count in sorted(replies.items()):
        family.add_metric([phase, outcome], count)
    yield family
    family = CounterMetricFamily("fedfleet_reply_errors", "Replies that could not be used.", labels=["code"])
    for code, count in codes.most_common(MAX_NAMED):
        family.add_metric([code], count)
    if len(codes) > MAX_NAMED:
        family.add_metric(["other"], sum(codes.values()) - sum(n for _, n in codes.most_common(MAX_NAMED)))
    yield family
    steps = HistogramMetricFamily("fedfleet_step_seconds", "Duration of each step of a round.", labels=["step"])
    for step in STEPS:
        total, buckets = 0, []
        for index, bound in enumerate((*BUCKETS_S, math.inf)):
            total += sum(history.buckets[step][index] for history in histories)
            buckets.append(("+Inf" if bound == math.inf else f"{bound:g}", float(total)))
        steps.add_metric([step], buckets, sum(history.seconds[step] for history in histories))
    yield steps


def _sites(session: Session, now_s: float) -> Iterator[Family]:
    is_up = gateway_down_since(session, now_s) is None
    yield _gauge("gateway_up", "0 if the gateway's heartbeat has stopped, so that no site can connect.", is_up)
    conditions, problem_sites = problems(session, now_s, most=MAX_NAMED)
    by_condition = {condition: conditions.get(condition, 0) for condition in get_args(Condition)}
    yield _gauges("sites", "Sites by current condition.", "condition", by_condition)
    family = GaugeMetricFamily(
        "fedfleet_site_problem",
        f"1 for each of up to {MAX_NAMED} sites that need attention.",
        labels=["site", "condition"],
    )
    for site, condition in problem_sites:
        family.add_metric([site, condition], 1)
    yield family
    expiries = (
        select(func.max(Certificate.expires_s).label("end_s"))
        .join(Site, Site.number == Certificate.site)
        .where(Certificate.ended_s.is_(None), Site.state == "active")
        .group_by(Certificate.site)
        .subquery()
    )
    is_soon = case((expiries.c.end_s < now_s + SOON_S, 1), else_=0)
    soon, first_s = session.execute(select(func.sum(is_soon), func.min(expiries.c.end_s))).one()
    yield _gauge(
        "certificates_ending_sites",
        "Active sites whose certificate has expired or expires within two days.",
        int(soon or 0),
    )
    if first_s is not None:
        yield _gauge("certificate_soonest_left_seconds", "Time until a site certificate next expires.", first_s - now_s)
    up, down, calls = session.execute(
        select(func.sum(Counter.up_bytes), func.sum(Counter.down_bytes), func.sum(Counter.calls))
    ).one()
    traffic = CounterMetricFamily("fedfleet_link_bytes", "Bytes that sites uploaded and downloaded.", labels=["way"])
    traffic.add_metric(["up"], int(up or 0))
    traffic.add_metric(["down"], int(down or 0))
    yield traffic
    yield _counter("link_calls", "RPCs from sites to the gateway.", int(calls or 0))


def _expiring(expiries: Iterable[_expiry.Expiry], now_s: float) -> Family:
    help_text = "Time left for each credential or backup that a person must renew now."
    left_s = {expiry.subject: expiry.ends_s - now_s for expiry in expiries}
    return _gauges("expiring_left_seconds", help_text, "subject", left_s)


def _disks(volumes: Sequence[DiskSpace]) -> Iterator[Family]:
    values: dict[str, tuple[str, Callable[[DiskSpace], float]]] = {
        "free_bytes": ("Free space on a volume of the state directory.", lambda volume: volume.free_bytes),
        "size_bytes": ("Size of the volume.", lambda volume: volume.total_bytes),
        "needed_bytes": ("Estimate of what unfinished runs still write there.", lambda volume: volume.needed_bytes),
        "low": ("0 if there is enough space, 1 if it is low, 2 if critical.", lambda volume: DISK_LEVELS[volume.level]),
    }
    for name, (help_text, value_of) in values.items():
        yield _gauges(f"disk_{name}", help_text, "volume", {volume.name: value_of(volume) for volume in volumes})


def _runs(session: Session, now_s: float) -> Iterator[Family]:
    current = {row.number: row for row in current_runs(session, now_s, most=MAX_NAMED)}
    yield from _conditions(session, now_s, current.values())
    states = dict(session.execute(select(Run.state, func.count()).group_by(Run.state)).all())
    yield _gauges("runs", "Runs by state.", "state", {state: states.get(state, 0) for state in TRANSITIONS})
    yield from _queue(session, now_s)
    unfinished = select(Run).where(ACTIVE_OR_SUSPENDED, Run.number.in_(current)).order_by(Run.number.desc())
    yield from _active(session, now_s, session.scalars(unfinished).all(), current)


def _conditions(session: Session, now_s: float, current: Iterable[RunRow]) -> Iterator[Family]:
    """Yield the condition of each run that ``fl server status`` lists."""
    conditions = GaugeMetricFamily(
        "fedfleet_run_condition",
        "1 for the condition of each unfinished run, and of each run that recently ended with a problem.",
        labels=["run", "project", "condition", "level"],
    )
    missing = GaugeMetricFamily(
        "fedfleet_run_missing_sites", "Sites that the run has lost or never had.", labels=["run", "project"]
    )
    queued = [entry.row for entry in queue(session, now_s, limit=MAX_NAMED)]
    for run in {run.name: run for run in (*current, *queued)}.values():
        conditions.add_metric([run.name, run.project, run.condition, run.level], 1)
        missing.add_metric([run.name, run.project], len(run.missing_sites))
    yield from (conditions, missing)


def _queue(session: Session, now_s: float) -> Iterator[Family]:
    causes = [(cause_of(run, now_s), run) for run in session.scalars(select(Run).where(Run.state == "queued"))]
    by_cause = Count(cause for cause, _ in causes)
    yield _gauges("queued_runs", "Queued runs by what they wait for.", "cause", {key: by_cause[key] for key in CAUSES})
    due = [run for cause, run in causes if cause == "slot"]
    by_project = dict(Count(run.project for run in due).most_common(MAX_NAMED))
    yield _gauges("queue_runs", "Queued runs that wait only for a slot.", "project", by_project)
    oldest_s = min((max(run.changed_s, run.start_s) for run in due), default=now_s)
    yield _gauge("queue_oldest_seconds", "The longest time that a queued run has waited for a slot.", now_s - oldest_s)


def _active(session: Session, now_s: float, active: Any, current: Mapping[int, RunRow]) -> Iterator[Family]:
    labels = ["run", "project"]
    families = {
        name: GaugeMetricFamily(f"fedfleet_run_{name}", help_text, labels=labels)
        for name, help_text in (
            ("rounds_done", "Rounds that an active run has committed."),
            ("rounds_wanted", "Rounds that the run is configured for; 0 if a Flower app states no total."),
            ("lives", "Submissions of the run to SuperLink; more than 1 after a crash or a pause."),
            ("cohort_sites", "Sites selected for the current round."),
            ("survivor_sites", "Sites that contributed to the last closed round."),
            ("quorum_sites", "Sites required in the current round."),
            ("attempts", "Attempts at the current round."),
            ("idle_seconds", "Time since a round advanced or a task began; 0 while its sites are busy or closed."),
            ("waits_seconds", "How long the run has been waiting for offline sites; 0 if it is not waiting."),
            ("waits_until_seconds", "Unix time at which the run continues without the sites that it is waiting for."),
            ("fold_bytes_per_second", "Aggregation throughput in the last round."),
        )
    }
    values = GaugeMetricFamily(
        "fedfleet_run_metric", "The latest value of a model metric.", labels=[*labels, "place", "metric"]
    )
    for run in active:
        names = [run.name, run.project]
        wait, condition = current[run.number].waits, current[run.number].condition
        is_late = condition in ("waiting_for_sites", "waiting_for_space", "waiting_for_approval")
        families["waits_seconds"].add_metric(names, now_s - wait.since_s if wait and is_late else 0.0)
        if wait and wait.is_held_up and wait.until_s:
            families["waits_until_seconds"].add_metric(names, wait.until_s)
        families["rounds_done"].add_metric(names, run.rounds_done)
        families["rounds_wanted"].add_metric(names, run.rounds_wanted)
        families["lives"].add_metric(names, run.lives)
        last = session.scalars(
            select(Round).where(Round.run == run.number).order_by(Round.number.desc()).limit(2)
        ).all()
        if last:
            newest = last[0]
            families["cohort_sites"].add_metric(names, newest.cohort)
            families["quorum_sites"].add_metric(names, newest.quorum)
            families["attempts"].add_metric(names, newest.attempts)
            since = max(newest.opened_s, newest.closed_s or 0, newest.committed_s or 0, run.changed_s)
            requests = _requests.of_run(session, now_s, run).values()
            since = max([since, *(request.started_s or 0.0 for request in requests)])
            is_queued = any(request.state is State.QUEUED for request in requests)
            is_by_design = is_queued or condition == "waiting_for_hours"
            families["idle_seconds"].add_metric(names, 0.0 if is_by_design else now_s - since)
        closed = next((entry for entry in last if entry.closed_s is not None), None)
        if closed is not None:
            families["survivor_sites"].add_metric(names, closed.survivors)
            if closed.fold_s:
                families["fold_bytes_per_second"].add_metric(names, closed.received_bytes / closed.fold_s)
        recent = select(Metric).where(Metric.run == run.number, Metric.round >= run.rounds_done - 1)
        found = {(row.place, row.name): row.value for row in session.scalars(recent.order_by(Metric.round))}
        for (place, name), value in sorted(found.items())[:MAX_METRICS]:
            values.add_metric([*names, place, name], value)
    yield from families.values()
    yield values


def _gauge(name: str, help_text: str, value: float) -> Family:
    return GaugeMetricFamily(f"fedfleet_{name}", help_text, value=value)


def _gauges(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Family:
    family = GaugeMetricFamily(f"fedfleet_{name}", help_text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family


def _counter(name: str, help_text: str, value: float) -> Family:
    return CounterMetricFamily(f"fedfleet_{name}", help_text, value=value)
