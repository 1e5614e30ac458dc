"""The control plane's thread that records the fleet's history. API replicas only read it.

The sites' state is unknown while the gateway is down, and afterwards until they have had time to reconnect. No samples
are taken then, so that time is a gap in the history.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence

from sqlalchemy import select
from sqlalchemy.exc import DBAPIError
from sqlalchemy.orm import Session

from fl.errors import FLError
from server.registry import presence
from server.scheduler.states import ACTIVE, DELETED
from server.store import Store, availability_history, buckets, round_history, usage_totals
from server.store.tables import GatewayHeartbeat, Run, Site
from server.views.site import condition, fleet

log = logging.getLogger(__name__)

INTERVAL_S = 15
"""The time between samples; it divides the shortest bucket."""

GPU_REFRESH_S = 900.0
"""How often the sites' GPUs are counted again. Counting parses every site's report, and GPUs rarely change."""

BATCH_PAUSE_S = 0.1
"""The pause between batches of rounds, which lets other writers in."""

MAX_SITE_GPUS = 100_000
"""Caps the untrusted count of one site, so that the sums fit their columns."""


class Recorder:
    """Samples the sites' availability, adds committed rounds to the history, and sums the usage of inactive runs."""

    def __init__(self, store: Store, *, is_standby: Callable[[], bool] = lambda: False) -> None:
        self._is_standby = is_standby
        self._unsaved: list[tuple[availability_history.Sample, float]] = []
        self._store = store
        self._gpus_counted_s = -math.inf
        self._gpus: dict[int, int] = {}
        self._unsummable_runs: set[int] = set()

    def run(self, stopped: threading.Event) -> None:
        """Record the history until ``stopped`` is set."""
        while not stopped.wait(INTERVAL_S - (time.time() - 1) % INTERVAL_S):  # a second into each interval
            try:
                self.sample(now_s := time.time())
                deadline = time.monotonic() + INTERVAL_S / 2
                while self.collect_rounds(now_s) and time.monotonic() < deadline and not stopped.wait(BATCH_PAUSE_S):
                    pass
                while time.monotonic() < deadline and self._sum_usage() and not stopped.wait(BATCH_PAUSE_S):
                    pass
            except FLError as err:  # for example a full disk; retried in the next iteration
                log.error("could not record the fleet's history: %s", err.message)

    def sample(self, now_s: float) -> None:
        """Record the sites' availability, unless the centre is down or has only just come back.

        In standby, the samples of a minute are stored together, which saves disk writes.
        """
        with self._store.read() as session:
            if not _is_observable(session, now_s):
                return
            online, offline = _enrolled_sites(session, now_s)
            sample = availability_history.Sample(online, offline, self._count_gpus(session, online, now_s))
        self._unsaved.append((sample, now_s))
        if self._is_standby() and len(self._unsaved) < buckets.MINUTE_S // INTERVAL_S:
            return
        unsaved, self._unsaved = self._unsaved, []
        with self._store.routine(), self._store.write() as session:
            for sample, at_s in unsaved:
                availability_history.record(session, sample, at_s, INTERVAL_S)
            buckets.prune(session, now_s)

    def collect_rounds(self, now_s: float) -> int:
        """Add a batch of committed rounds to the history, and return their number."""
        with self._store.read() as session:
            if not round_history.is_due(session):
                return 0
        with self._store.write() as session:
            return round_history.collect_batch(session, now_s)

    def _sum_usage(self) -> bool:
        """Store the usage of the oldest inactive run that has no sums, and return whether there was such a run."""
        with self._store.read() as session:
            due = set(usage_totals.due(session, {*ACTIVE, DELETED})) - self._unsummable_runs
            if not due:
                return False
            run = session.get_one(Run, min(due))
            try:
                rows = usage_totals.compute(session, run.number)
            except DBAPIError as err:  # the reports come from the sites, and must not hold up the other runs
                log.warning("could not sum the resource usage of run %s: %s", run.name, type(err).__name__)
                self._unsummable_runs.add(run.number)
                return True
        with self._store.write() as session:
            usage_totals.save(session, run, rows)
        return True

    def _count_gpus(self, session: Session, sites: Sequence[int], now_s: float) -> int:
        if abs(now_s - self._gpus_counted_s) >= GPU_REFRESH_S:
            self._gpus, self._gpus_counted_s = {}, now_s
        unknown = [number for number in sites if number not in self._gpus]
        for first in range(0, len(unknown), fleet.BATCH_SIZE):
            batch = Site.number.in_(unknown[first : first + fleet.BATCH_SIZE])
            for number, report in session.execute(select(Site.number, Site.report).where(batch, Site.report != "")):
                facts = presence.report_of(report).facts
                gpus = condition.count_gpus(facts.get("gpus")) if isinstance(facts, dict) else 0
                self._gpus[number] = min(gpus, MAX_SITE_GPUS)
        return sum(self._gpus.get(number, 0) for number in sites)


def _is_observable(session: Session, now_s: float) -> bool:
    """Return whether the gateway is up, and all sites have reconnected since it started or have had time to."""
    started_s = session.scalar(select(GatewayHeartbeat.started_s))
    if started_s is None or fleet.gateway_down_since(session, now_s) is not None:
        return False
    if now_s - started_s > presence.RECONNECT_S + presence.HEARTBEAT_S:  # the next heartbeat marks the offline sites
        return True
    is_missing = Site.seen_s.is_(None) | (Site.seen_s < started_s)
    return session.scalar(select(Site.number).where(Site.state == "active", is_missing).limit(1)) is None


def _enrolled_sites(session: Session, now_s: float) -> tuple[list[int], list[int]]:
    """Return the numbers of the online and of the offline sites, from their cached condition where it is current."""
    standings = dict(session.connection().execute(select(Site.number, Site.standing)).all())
    stale = session.scalars(select(Site).where(Site.holds_until_s <= now_s)).all()
    for site, row in zip(stale, fleet.rows_of(session, now_s, stale), strict=True):
        standings[site.number] = fleet.status_key(row)
    is_online = {standing: condition.is_online(*standing.split()[:2]) for standing in set(standings.values())}
    return (
        [number for number, standing in standings.items() if is_online[standing]],
        [number for number, standing in standings.items() if is_online[standing] is False],
    )
