"""Tracks the runs that wait for their sites without a slot, for the run controller.

A ServerApp that can only wait journals ``RunSuspended`` and exits (``fl.aggregation.waiting.suspension``). Its run is
then ``queued`` again, with ``Run.wait`` set, and the queue skips it until the wait is over (``wait_conditions``). It
then competes for a slot like any other run. Everything here can be rebuilt from the store and the journals.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
from collections.abc import Callable, Collection
from pathlib import Path

from sqlalchemy import select

from fl.aggregation.exchange import OFFLINE_WAIT_S, SUSPEND_OFFLINE_AFTER_S
from fl.aggregation.waiting import suspension
from fl.config.run_kinds import named_sites
from fl.errors import BusyError, JournalError
from fl.journal import app_sites, events
from fl.journal.event_log import Journal, load_state
from fl.link.report import SiteReport, from_json
from fl.protocol.hours import WINDOW_CHANGED
from server.home import Home
from server.registry.roster import Rosters
from server.scheduler import space
from server.scheduler.ingest import ingest_all
from server.scheduler.states import DELETED
from server.scheduler.stored_wait import StoredWait, wait_of
from server.scheduler.transitions import Transitions
from server.scheduler.wait_conditions import FleetSnapshot, WaitCondition
from server.store import site_revisions
from server.store.tables import Run, Site

log = logging.getLogger(__name__)

POLL_S, POLL_PER_REPORT_S = 1.0, 0.001
"""The interval between checks of the waits grows with the number of status reports that they need."""
SITES_PER_QUERY = 500
_OVER = StoredWait(cause="sites", sites=(), num_sites=0, since_s=0.0, until_s=None, is_over=True)

_SUSPENDED_RUNS = select(Run).where(Run.wait != "")


class SuspendedRuns:
    """Suspends runs, detects the end of their waits, and prepares them to continue.

    Args:
        transitions: Applies state transitions.
        runs: Directory of all runs.
        now: The clock.
    """

    def __init__(self, transitions: Transitions, runs: Path, *, now: Callable[[], float]) -> None:
        self._transitions, self._store, self._runs, self._now = transitions, transitions.store, runs, now
        self._conditions: dict[int, WaitCondition] = {}
        self._started_s, self._poll_at_s = now(), 0.0
        self._polled_s = 0.0

    def suspend(self, run: Run) -> None:
        """Return a run whose journal ends with ``RunSuspended`` to the queue."""
        self._conditions.pop(run.number, None)
        condition = self._load(run)
        wait = condition.check(self._snapshot([condition])) if condition else _OVER
        if self._transitions.move(run, "suspend", wait=wait.to_json(), suspensions=run.suspensions + 1):
            log.info("run %s released its slot while it waits (%s)", run.name, wait.cause.replace("_", " "))

    def poll(self) -> None:
        """Update the wait of each suspended run, and end it if an operator has paused or stopped the run."""
        now_s = self._now()
        self._started_s = min(self._started_s, now_s)  # the clock may be set back
        if self._polled_s <= now_s < self._poll_at_s:
            return
        with self._store.read() as session:
            runs = session.scalars(_SUSPENDED_RUNS).all()
        for run in runs:
            if run.state == DELETED:
                self._transitions.set(run, wait="")
            elif run.state != "queued":
                self._cancel(run)
        queued = [run for run in runs if run.state == "queued"]
        self._conditions = {run.number: condition for run in queued if (condition := self._load(run))}
        if not queued:
            return
        fleet = self._snapshot(self._conditions.values())
        self._polled_s = now_s
        self._poll_at_s = now_s + POLL_S + POLL_PER_REPORT_S * len(fleet.reports)
        have_sites_reconnected = now_s - self._started_s >= SUSPEND_OFFLINE_AFTER_S
        for run in queued:
            condition = self._conditions.get(run.number)
            wait = condition.check(fleet, may_time_out=have_sites_reconnected) if condition else _OVER
            if wait.to_json() != run.wait:
                has_ended = wait.is_over and wait_of(run) is not None
                self._transitions.set(run, wait=wait.to_json(), **({"changed_s": now_s} if has_ended else {}))
                self._transitions.live.publish("run", run.name, project=run.project, state=run.state, reason="")

    def prepare(self, run: Run) -> None:
        """Permit a run's next ServerApp to suspend it, and journal the refusals that no longer apply.

        Raises:
            BusyError: If a ServerApp holds the journal.
            StorageError: If the disk is full.
        """
        condition, now_s = self._conditions.get(run.number), self._now()
        early = [site for site in condition.reopened if condition.event.opens_s[site] > now_s] if condition else []
        if run.wait and early:
            with Journal(self._runs / run.name) as journal:
                for site in early:
                    if (wait := journal.state.waits.get(site)) and wait.until_s > now_s:
                        journal.append(dataclasses.replace(wait, reason=WINDOW_CHANGED, until_s=float(int(now_s))))
        suspension.permit(self._runs / run.name)

    def _cancel(self, run: Run) -> None:
        """Record a pause or stop in the journal, so that a resumed run has its full timeouts again."""
        try:
            with contextlib.suppress(JournalError):  # it was not in the backup that was restored
                with Journal(self._runs / run.name) as journal:
                    if journal.state.suspended:
                        journal.append(events.RunEnded(status="stopped", reason=run.reason or run.state))
                ingest_all(self._store, run, self._runs / run.name)
        except BusyError:  # the ServerApp is still exiting
            return
        self._transitions.set(run, wait="")

    def _load(self, run: Run) -> WaitCondition | None:
        """Return a run's condition; ``None`` if its journal has none, in which case the run is started."""
        if run.number in self._conditions:
            return self._conditions[run.number]
        try:
            event = load_state(self._runs / run.name).suspended
        except JournalError:
            return None
        if event is None:
            return None
        selected = named_sites(run.run_file)
        eligible = app_sites.load(self._runs / run.name) if run.is_app else selected
        suspended_s = run.changed_s if run.wait else self._now()
        condition = self._conditions[run.number] = WaitCondition(event, suspended_s, eligible)
        return condition

    def _snapshot(self, conditions: Collection[WaitCondition]) -> FleetSnapshot:
        now_s, reports = self._now(), dict[str, SiteReport]()
        awaited = sorted({site for condition in conditions for site in condition.event.reasons})
        gone = set(awaited)
        with self._store.read() as session:
            is_online = (Site.state == "active", Site.seen_s.is_not(None), Site.disconnected_s.is_(None))
            can_work = ~space.is_site_full() & ~site_revisions.is_incompatible()
            online = frozenset(session.scalars(select(Site.id).where(*is_online, can_work)))
            revoked = frozenset(session.scalars(select(Site.id).where(Site.state == "revoked")))
            for start in range(0, len(awaited), SITES_PER_QUERY):
                query = select(Site.id, Site.report, Site.disconnected_s).where(Site.state != "revoked")
                for site, report, disconnected_s in session.execute(
                    query.where(Site.id.in_(awaited[start : start + SITES_PER_QUERY]))
                ):
                    with contextlib.suppress(ValueError, RecursionError):
                        reports[site] = from_json(report or "{}")
                    if disconnected_s is None or now_s - max(disconnected_s, self._started_s) < OFFLINE_WAIT_S:
                        gone.discard(site)
        unsigned = Rosters(Home(self._runs.parent).secagg).unsigned()
        return FleetSnapshot(
            now_s=now_s, reports=reports, online=online, gone=frozenset(gone), revoked=revoked, unsigned=unsigned
        )
