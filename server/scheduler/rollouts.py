"""Advances the rollout of each release, and deletes the artifacts that no site can need. The run controller calls this.

Each decision depends only on the store and the clock, so the centre can be killed at any time. The states are in
``server.store.releases``.

* A canary that refuses, fails or rolls back a release halts it, which withdraws it from the other canaries too.
* The soak starts when every online canary serves the release. At its end, every canary must be online, serve the
  release and have had enough traffic. Otherwise the rollout waits for an operator.
* After the canary phase, a failure affects only its own site, unless no site is left that serves the release.
* A rollout is complete when no online site is still installing it. The other sites receive it when they connect.
"""

from __future__ import annotations

import dataclasses
import logging
import time
from collections import defaultdict
from collections.abc import Callable

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.system.text import counted, join_names
from server.home import Home
from server.store import Store, releases
from server.store.audit import Actor
from server.store.tables import Rollout, Served, Site

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
MAX_DUTY = 0.05
"""Share of the controller's time that rollouts may take; with thousands of sites they are checked less often."""
PRUNE_INTERVAL_S = 3600.0
KEEP_UNUSED_S = 86_400.0
"""Minimum age of a deleted artifact, so that an interrupted ``fl model release`` need not upload it again."""
RETAINED_RELEASES = 2
"""The artifacts of this many fleet-wide releases are kept: the current one, and the one that a withdrawal restores."""
ACTOR = Actor(who="fl", via="controller")

_Sites = list[tuple[Site, Served]]

_NEWER = Rollout.__table__.alias().c
_SUPERSEDING = select(_NEWER.id).where(
    _NEWER.project == Rollout.project,
    _NEWER.alias == Rollout.alias,
    _NEWER.number > Rollout.number,
    _NEWER.state.not_in(releases.ENDED),
)
_NEWEST = select(Rollout).where(Rollout.state.not_in(releases.ENDED), ~_SUPERSEDING.exists())
"""Each alias's newest release that has not been halted or withdrawn."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Step:
    """A change of a rollout. Without an audit action, only its reason changes."""

    action: str
    state: str
    reason: str = ""


class Rollouts:
    """Reconciles the rollouts.

    Args:
        store: The centre's database.
        home: The centre's state directory.
        now: The clock, for tests.
    """

    def __init__(self, store: Store, home: Home, *, now: Callable[[], float] = time.time) -> None:
        self._store, self._home, self._now = store, home, now
        self._started = self._next_step = self._next_prune = time.monotonic()

    def tick(self) -> None:
        """Advance and prune when they are due.

        Raises:
            StorageError: If the store cannot be used.
        """
        began = time.monotonic()
        if began >= self._next_step:
            self.advance(is_starting=began - self._started < releases.OFFLINE_AFTER_S)
            self._next_step = began + max(INTERVAL_S, (time.monotonic() - began) / MAX_DUTY)
        if began >= self._next_prune:
            self._next_prune = began + PRUNE_INTERVAL_S
            self.prune()

    def advance(self, *, is_starting: bool = False) -> None:
        """Take one step in each rollout.

        Args:
            is_starting: Whether the centre has just started. Sites are still reconnecting, so none counts as offline.
        """
        with self._store.read() as session:
            newest = session.scalars(_NEWEST).all()
            due = [row.id for row in newest if _decide(session, row, self._now(), is_starting)]
        for release_id in due:
            with self._store.write() as session:  # decide again, because an operator or a site may have been faster
                row, now_s = session.get_one(Rollout, release_id), self._now()
                if (step := _decide(session, row, now_s, is_starting)) is None:
                    continue
                if step.action == "release.soak":
                    row.soak_ends_s = now_s + row.soak_s
                if step.action:
                    releases.move(session, ACTOR, step.action, row, step.state, step.reason, now_s)
                row.reason = step.reason

    def prune(self) -> None:
        """Delete the artifacts and partial uploads that are older than a day and that no site can be assigned."""
        if not self._home.artifacts.is_dir():
            return
        with self._store.write() as session:  # excludes a new release of a file that is being deleted
            needed, fleet_wide = set(), defaultdict[tuple[str, str], int](int)
            live = select(Rollout).where(Rollout.state.not_in(releases.ENDED)).order_by(Rollout.number.desc())
            for row in session.scalars(live):
                if fleet_wide[row.project, row.alias] < RETAINED_RELEASES:
                    needed.add(self._home.artifact(row.project, row.digest))
                    fleet_wide[row.project, row.alias] += releases.audience(row) is None
            for path in set(self._home.artifacts.glob("*/*")) - needed:
                try:
                    if path.stat().st_mtime < self._now() - KEEP_UNUSED_S:
                        path.unlink()
                except OSError as err:
                    log.warning("cannot delete the artifact %s: %s", path, err.strerror)


def _decide(session: Session, release: Rollout, now_s: float, is_starting: bool) -> _Step | None:
    """Return a rollout's next step; ``None`` if nothing changes."""
    if release.state in releases.ENDED or (release.state == "completed" and not _was_rolled_back(session, release)):
        return None
    if release.state in releases.CANARY_PHASE and (failure := releases.canary_failure(session, release)):
        return _Step("release.halt", "halted", failure)
    if release.state == "waiting":
        return None
    active, pending, absent, failed = _Sites(), _Sites(), _Sites(), _Sites()
    for site, served in releases.targets(session, release):
        match releases.outcome(served, release.number):
            case "active":
                active.append((site, served))
            case "failed":
                failed.append((site, served))
            case "pending":
                is_expected = releases.is_available(site, now_s) or (is_starting and site.state == "active")
                (pending if is_expected else absent).append((site, served))
    if release.state == "canary":
        step = _canary_step(release, active, pending, absent, now_s, is_starting)
    else:
        step = _fleet_step(release, active, pending, absent, failed)
    return step if step and (step.action or step.reason != release.reason) else None


def _canary_step(
    release: Rollout, active: _Sites, pending: _Sites, absent: _Sites, now_s: float, is_starting: bool
) -> _Step | None:
    if not (active or pending or absent):
        return _Step("release.wait", "waiting", "every canary was revoked or renamed, or no longer allows the model")
    if release.soak_ends_s is None:
        if pending or not active:
            return _Step("", "canary", _waiting_for(pending, absent))
        return _Step("release.soak", "canary")
    if now_s < release.soak_ends_s:
        return None
    # An offline canary may have rolled back since its last report.
    unheard = absent + [entry for entry in active if not releases.is_available(entry[0], now_s)]
    if pending or (unheard and is_starting):
        return _Step("", "canary", _waiting_for(pending, unheard))
    if unheard:
        return _Step("release.wait", "waiting", f"offline or quarantined at the end of the soak: {_names(unheard)}")
    if release.soak_s and (idle := [entry for entry in active if not entry[1].has_traffic]):
        return _Step("release.wait", "waiting", f"too little traffic during the soak at {_names(idle)}")
    return _Step("release.continue", "rolling_out")


def _fleet_step(release: Rollout, active: _Sites, pending: _Sites, absent: _Sites, failed: _Sites) -> _Step | None:
    # A site that went on to a newer release, which has since been withdrawn, says nothing against this one.
    rejected = [entry for entry in failed if entry[1].latest == release.number]
    if rejected and not (active or pending):
        first = releases.failure_text(*rejected[0], release.number)
        reason = first if len(rejected) == 1 else f"{counted(len(rejected), 'site')} failed; {first}"
        return _Step("release.halt", "halted", reason)
    if release.state == "completed":
        return None
    if pending or not (active or failed):
        return _Step("", "rolling_out", _waiting_for(pending, absent))
    notes = [f"{text} {_names(sites)}" for text, sites in (("failed at", failed), ("not yet at", absent)) if sites]
    return _Step("release.complete", "completed", "; ".join(notes))


def _was_rolled_back(session: Session, release: Rollout) -> bool:
    """``withdrawn`` counts too: the centre may have been restored from a backup that predates the withdrawal."""
    of_alias = select(Served.site).where(Served.project == release.project, Served.alias == release.alias)
    found = of_alias.where(Served.latest == release.number, Served.state.in_(("rolled_back", "withdrawn")))
    return session.scalar(found.limit(1)) is not None


def _waiting_for(pending: _Sites, absent: _Sites) -> str:
    if pending:
        return f"waiting for {_names(pending)}"
    return f"waiting for offline or quarantined sites: {_names(absent)}" if absent else "no site allows the model yet"


def _names(sites: _Sites) -> str:
    return join_names([site.id for site, _ in sites])
