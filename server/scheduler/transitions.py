"""Apply the run controller's state transitions: update the run and its usage, audit it, and publish a live event."""

from __future__ import annotations

import json
import logging
import time
from collections.abc import Callable, Collection, Mapping
from typing import Any, cast

from sqlalchemy import bindparam, func, select, update
from sqlalchemy.orm import Session

from fl.aggregation import cohort
from fl.causes import Cause
from fl.config import load
from fl.config.names import printable
from fl.runfile import RoundConfig
from server.events.hub import EventHub
from server.scheduler.states import ACTIVE, FINISHED, TRANSITIONS, State, Trigger
from server.store import Store, audit, site_revisions
from server.store.audit import Actor
from server.store.rows import invalidate_standing
from server.store.tables import Round, RoundReply, Run, Site, Use
from server.store.tables.runs import OUTSTANDING
from server.store.totals import count_run_failure
from server.store.values import storable_text

_log = logging.getLogger(__name__)

CONTROLLER_ACTOR = Actor(who="fl", via="controller")
MAX_APP_REASON_CHARS = 2000
NOT_AUDITED: frozenset[Trigger] = frozenset({"began"})
"""Transitions that are not audited, because the journal already records them."""

_ACTIVE_NUMBERS = select(Run.number).where(Run.state.in_(ACTIVE))
_OPEN_USES = select(Use.run, Use.sites).where(Use.to_s.is_(None))

_NEWEST_ROUNDS = (
    select(Round.run, func.max(Round.number).label("number"))
    .where(Round.run.in_(bindparam("runs", expanding=True)))
    .group_by(Round.run)
    .subquery()
)
_COHORT_SIZES = select(Round.run, Round.cohort).join(
    _NEWEST_ROUNDS, (_NEWEST_ROUNDS.c.run == Round.run) & (_NEWEST_ROUNDS.c.number == Round.number)
)


class Transitions:
    """Applies the transitions that the controller observes. ``server.actions.runs`` applies those of operators.

    Args:
        store: The database of runs.
        live: The hub to publish live events to.
        now: The clock, for tests.
    """

    def __init__(self, store: Store, live: EventHub, *, now: Callable[[], float] = time.time) -> None:
        self.store, self.live, self.now = store, live, now

    def move(
        self,
        run: Run,
        trigger: Trigger,
        reason: str = "",
        *,
        cause: Cause | None = None,
        then: Callable[[Session, Run], object] = lambda session, row: None,
        **changes: Any,
    ) -> bool:
        """Apply a trigger if the run's stored state still allows it; an operator may have changed the state.

        Args:
            run: The run as it was read. It is updated in place.
            trigger: The event.
            reason: Human-readable cause.
            cause: The cause of a failure, if it has one.
            then: Further work for the same transaction.
            changes: Other columns to set.

        Returns:
            Whether the transition was applied.
        """
        if run.is_app:  # the text of an app's exception
            reason = printable(reason, MAX_APP_REASON_CHARS)
        reason = storable_text(reason)  # also for the audit log and the live event
        with self.store.write() as session:
            row = session.get_one(Run, run.number)
            before = cast(State, row.state)
            to = TRANSITIONS.get(before, {}).get(trigger)  # a deleted run has no transitions
            if to is None:
                return False
            if to == "failed" and cause in (Cause.UNAVAILABLE, Cause.FINAL_STEP):
                reason, cause = _with_outdated_sites(session, row, reason, cause)
            row.cause = cause or ""
            row.state, row.reason, row.changed_s = to, reason, self.now()
            row.finished_s = self.now() if to in FINISHED else None
            for key, value in changes.items():
                setattr(row, key, value)
            if trigger not in NOT_AUDITED:
                facts = {"state": to, **({"reason": reason} if reason else {})}
                audit.append(
                    session, CONTROLLER_ACTOR, f"run.{trigger}", row.name, before={"state": before}, after=facts
                )
            if before in ACTIVE and to not in ACTIVE:  # the sites that the run was waiting for are now idle
                outstanding = select(RoundReply.site).where(RoundReply.run == row.number, OUTSTANDING)
                invalidate_standing(session, session.scalars(outstanding).all())
            if to == "failed":
                count_run_failure(session)
            then(session, row)
        if to == "failed":
            _log.warning("run %s failed: %s", run.name, printable(reason, MAX_APP_REASON_CHARS))
        run.state, run.reason, run.cause = to, reason, cause or ""
        for key, value in changes.items():
            setattr(run, key, value)
        self.live.publish("run", run.name, project=run.project, state=to, reason=reason)
        if trigger not in NOT_AUDITED:
            self.live.publish("audit", run.name)
        return True

    def stop(self, run: Run, reason: str) -> None:
        """Mark a run as stopped whose ServerApp was stopped locally, bypassing the control plane."""
        if self.move(run, "stop", reason):
            self.move(run, "ended", reason)

    def set(self, run: Run, **changes: object) -> None:
        """Set columns other than the state, in the store and in ``run``."""
        with self.store.write() as session:
            row = session.get_one(Run, run.number)
            for key, value in changes.items():
                setattr(row, key, value)
                setattr(run, key, value)

    def tidy_uses(self) -> None:
        """Open a usage period for each run that has a slot, and close those of runs that no longer have one.

        A period has a fixed number of sites, so a change of cohort size starts a new one.
        """
        with self.store.read() as session:
            active = set(session.scalars(_ACTIVE_NUMBERS))
            is_open = dict(session.execute(_OPEN_USES).all())
            sizes = cohort_sizes(session, active) if active else {}
        to_close = {run for run, sites in is_open.items() if run not in active or sizes.get(run, sites) != sites}
        to_open = {run for run in active if run not in is_open or run in to_close}
        if not to_close and not to_open:
            return
        now_s = self.now()
        with self.store.write() as session:
            session.execute(update(Use).where(Use.run.in_(to_close), Use.to_s.is_(None)).values(to_s=now_s))
            for number in sorted(to_open):
                sites = sizes.get(number) or expected(session, session.get_one(Run, number))
                session.add(Use(run=number, from_s=now_s, to_s=None, sites=sites))


def cohort_sizes(session: Session, runs: Collection[int]) -> Mapping[int, int]:
    """Return the cohort size of each run's latest round. Runs without a round are omitted."""
    rows = session.execute(_COHORT_SIZES, {"runs": list(runs)})
    return {run: max(1, count) for run, count in rows}


def expected(session: Session, run: Run) -> int:
    """Estimate a run's cohort size from its ``[round]`` table and the active sites; at least 1.

    A Flower app does its own sampling, so it is counted as using all sites.
    """
    active = session.scalars(select(Site.id).where(Site.state == "active").order_by(Site.id)).all()
    if run.is_app:
        return max(1, len(active))
    config = load(RoundConfig, json.loads(run.config).get("round", {}))
    eligible = [site for site in active if not config.sites or site in config.sites]
    return max(1, len(cohort.plan(config, eligible, (), seed=0).cohort))


def _with_outdated_sites(session: Session, run: Run, reason: str, cause: Cause) -> tuple[str, Cause]:
    """Name a run's sites that need an upgrade, because its ServerApp took them for offline."""
    sites = site_revisions.outdated(session, run.run_file.get("round", {}).get("sites") or None)
    if not sites:
        return reason, cause
    return f"{reason}; {site_revisions.describe(sites)}", Cause.NEEDS_UPGRADE if cause is Cause.UNAVAILABLE else cause
