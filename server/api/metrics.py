"""``/metrics`` for Prometheus, read from the store at each scrape so that it matches the dashboard.

Label cardinality is bounded: sites are counted by condition, only sites with a problem are named (``MAX_NAMED``), and
only runs that are unfinished, have just ended or have a problem have their own series. Counters are stored totals
(``server.store.totals``), so a scrape reads no rounds or replies of earlier runs.
"""

from __future__ import annotations

import hmac
import time
from collections import Counter as Count
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import get_args

from cryptography import x509
from fastapi import FastAPI, Request, Response
from prometheus_client import GC_COLLECTOR, PLATFORM_COLLECTOR, PROCESS_COLLECTOR, CollectorRegistry, generate_latest
from prometheus_client.core import (
    GaugeMetricFamily,
    InfoMetricFamily,
)
from prometheus_client.core import (
    Metric as Family,
)
from sqlalchemy import case, func, select
from sqlalchemy.orm import Session

from fl import __version__
from fl.protocol.activity import State
from fl.system.files import read_secret
from server.api import counters, hang_metrics, pipeline_metrics, release_metrics
from server.api.auth import address_of, bearer_of, current_user
from server.api.context import Context, context_of
from server.api.errors import ForbiddenError
from server.notifications.conditions import budgets
from server.scheduler.states import FINISHED, TRANSITIONS
from server.store import backup_log, totals
from server.store.tables import Certificate, MetricSummary, Round, Run, Site
from server.views import expiring, open_requests
from server.views.disk import DiskSpace, disk_space
from server.views.health import current_runs
from server.views.run.queue import CAUSES, cause_of, queue
from server.views.run.runs import RunRow
from server.views.run.waits import ACTIVE_OR_SUSPENDED
from server.views.site.condition import Condition
from server.views.site.fleet import gateway_down_since, problems

LOOPBACK = frozenset({"127.0.0.1", "::1", "::ffff:127.0.0.1"})
MAX_NAMED = 50
"""Maximum number of problem sites, active runs, ended runs and projects that get their own series."""
MAX_METRICS = 20
"""Maximum number of model metrics per run."""
DISK_LEVELS = {"good": 0, "warn": 1, "bad": 2}
SOON_S = 2 * 86_400.0
BUCKETS_S = totals.BUCKETS_S
STEPS = totals.STEPS
_FINAL_VALUES_S = 3600.0
"""How long a run keeps its series after it has ended or paused, so that Prometheus scrapes the final values."""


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
        with context_of(request).store.read() as session:
            if backup_log.awaits_confirmation(session):  # the backup's server.toml may name a token that was replaced
                raise ForbiddenError(backup_log.UNCONFIRMED)
        return
    current = current_user(request)
    if current.visible is not None:
        raise ForbiddenError(f"{current.name} needs access to all projects to read metrics")


class _Collector:
    """A Prometheus collector that reads the store on each scrape."""

    def __init__(self, context: Context) -> None:
        self._context = context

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
            yield _expiring(expiring.current(session, now_s, self._context.home), now_s)
            yield from hang_metrics.collect(session, now_s, self._context.home, most=MAX_NAMED)
            yield from release_metrics.collect(session, now_s)
            yield from pipeline_metrics.collect(session, now_s)
            ending = sum(1 for _ in budgets(session, now_s))
            yield _gauge("budgets_ending_sites", "Sites with too little daily budget left for a round.", ending)
            yield from counters.collect(session)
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


def _expiring(expiries: Iterable[expiring.Expiry], now_s: float) -> Family:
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
    active = session.scalars(unfinished).all()
    has_just_ended = Run.state.in_([*sorted(FINISHED), "paused"]) & (Run.changed_s > now_s - _FINAL_VALUES_S)
    ended = session.scalars(select(Run).where(has_just_ended).order_by(Run.changed_s.desc()).limit(MAX_NAMED)).all()
    yield from _progress(session, now_s, active, ended, current)
    yield _model_metrics(session, [*active, *ended])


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


def _progress(
    session: Session, now_s: float, active: Sequence[Run], ended: Sequence[Run], current: Mapping[int, RunRow]
) -> Iterator[Family]:
    labels = ["run", "project"]
    families = {
        name: GaugeMetricFamily(f"fedfleet_run_{name}", help_text, labels=labels)
        for name, help_text in (
            ("rounds_done", "Rounds that the run has committed."),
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
    for run in (*active, *ended):
        newest_first = select(Round).where(Round.run == run.number).order_by(Round.number.desc())
        last_rounds = session.scalars(newest_first.limit(2)).all()
        values = dict(_round_values(run, last_rounds))
        if run in active:
            values.update(_alert_values(session, now_s, run, current[run.number], last_rounds))
        for name, value in values.items():
            families[name].add_metric([run.name, run.project], value)
    yield from families.values()


def _round_values(run: Run, last_rounds: Sequence[Round]) -> Iterator[tuple[str, float]]:
    yield "rounds_done", run.rounds_done
    yield "rounds_wanted", run.rounds_wanted
    if last_rounds:
        yield "cohort_sites", last_rounds[0].cohort
        yield "quorum_sites", last_rounds[0].quorum
    closed = next((entry for entry in last_rounds if entry.closed_s is not None), None)
    if closed is not None:
        yield "survivor_sites", closed.survivors
    for entry in last_rounds:
        if entry.fold_s:
            yield "fold_bytes_per_second", entry.received_bytes / entry.fold_s
            break


def _alert_values(
    session: Session, now_s: float, run: Run, row: RunRow, last_rounds: Sequence[Round]
) -> Iterator[tuple[str, float]]:
    """Yield the values that raise alerts, and therefore must end with the run."""
    wait = row.waits
    is_late = row.condition in ("waiting_for_sites", "waiting_for_space", "waiting_for_approval")
    yield "waits_seconds", now_s - wait.since_s if wait and is_late else 0.0
    if wait and wait.is_held_up and wait.until_s:
        yield "waits_until_seconds", wait.until_s
    yield "lives", run.lives
    if not last_rounds:
        return
    newest = last_rounds[0]
    yield "attempts", newest.attempts
    since_s = max(newest.opened_s, newest.closed_s or 0, newest.committed_s or 0, run.changed_s)
    requests = open_requests.of_run(session, now_s, run).values()
    since_s = max([since_s, *(request.started_s or 0.0 for request in requests)])
    is_queued = any(request.state is State.QUEUED for request in requests)
    is_by_design = is_queued or row.condition == "waiting_for_hours"
    yield "idle_seconds", 0.0 if is_by_design else now_s - since_s


def _model_metrics(session: Session, runs: Sequence[Run]) -> Family:
    family = GaugeMetricFamily(
        "fedfleet_run_metric", "The latest value of a model metric.", labels=["run", "project", "place", "metric"]
    )
    by_run: dict[int, list[MetricSummary]] = {run.number: [] for run in runs}
    for row in session.scalars(select(MetricSummary).where(MetricSummary.run.in_(by_run))):
        by_run[row.run].append(row)
    for run in runs:
        rows = sorted(by_run[run.number], key=lambda row: (row.name not in ("loss", "accuracy"), row.name, row.place))
        for row in rows[:MAX_METRICS]:
            family.add_metric([run.name, run.project, row.place, row.name], row.last)
    return family


def _gauge(name: str, help_text: str, value: float) -> Family:
    return GaugeMetricFamily(f"fedfleet_{name}", help_text, value=value)


def _gauges(name: str, help_text: str, label: str, values: Mapping[str, float]) -> Family:
    family = GaugeMetricFamily(f"fedfleet_{name}", help_text, labels=[label])
    for key, value in values.items():
        family.add_metric([key], value)
    return family
