"""The states of a release, and the queries that the registry, the scheduler, views and actions share.

::

    canary ──► rolling_out ──► completed
       └─► waiting ──┘

A release without canaries starts in ``rolling_out``. From any of these states it can become ``halted`` (by the
scheduler) or ``withdrawn`` (by an operator). Both are final, and make the sites return to the version they retained.

Assignments are not stored. A site is assigned the newest release that ``reaches`` it, so a site that enrols, opts in or
reconnects later needs no special case.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

from sqlalchemy import func, select
from sqlalchemy.orm import Session, defer

from server.store import audit
from server.store.audit import Actor
from server.store.tables import ReleaseFloor, Rollout, Served, Site

CANARY_PHASE = ("canary", "waiting")
ROLLED_OUT = ("rolling_out", "completed")
ENDED = ("halted", "withdrawn")
SITE_FAILURES = {"refused": "refused it", "failed": "could not activate it", "rolled_back": "rolled it back"}
"""The states in which a site reports a failure, with their text."""

EVENTS = {
    "release.start": "release.started",
    "release.soak": "release.soaking",
    "release.wait": "release.waiting",
    "release.continue": "release.continued",
    "release.complete": "release.completed",
    "release.halt": "release.failed",
    "release.withdraw": "release.withdrawn",
    "release.site_active": "release.site_active",
    "release.site_withdrawn": "release.site_withdrawn",
    "release.site_failed": "release.site_failed",
    "model.drift": "model.drift",
}
"""The live event for each audit action."""

OFFLINE_AFTER_S = 60.0
"""Time without contact after which a site is offline; a healthy link calls every 27 s."""
MAX_REPORTED_GAP = 100_000
"""A site's version counts only up to this far above the centre's, so that no report can exhaust the numbers."""
RESTORE_GAP = 100


def history(session: Session, project: str, alias: str) -> Sequence[Rollout]:
    """Return the releases of an alias, newest first."""
    query = select(Rollout).where(Rollout.project == project, Rollout.alias == alias)
    return session.scalars(query.order_by(Rollout.number.desc())).all()


def subscribers(session: Session, project: str, alias: str, *, site: str = "") -> list[tuple[Site, Served]]:
    """Return the enrolled sites whose owners allow an alias, ordered by ID; with ``site``, only that one."""
    query = select(Site, Served).join(Served, Served.site == Site.number).options(defer(Site.report))
    query = query.where(Site.id == site) if site else query
    query = query.where(Served.project == project, Served.alias == alias, Site.state.in_(("active", "quarantined")))
    return [(row, served) for row, served in session.execute(query.order_by(Site.id))]


def is_online(site: Site, now_s: float) -> bool:
    """Return whether a site has called recently."""
    return site.seen_s is not None and now_s - site.seen_s <= OFFLINE_AFTER_S


def is_available(site: Site, now_s: float) -> bool:
    """Return whether a site can receive a release now."""
    return site.state == "active" and is_online(site, now_s)


def audience(release: Rollout) -> frozenset[str] | None:
    """Return the IDs of the sites that a release is meant for in its current state; ``None`` for all."""
    if release.state in ENDED:
        return frozenset()
    return frozenset(release.canary_ids) if release.state in CANARY_PHASE else frozenset(release.site_ids) or None


def reaches(release: Rollout, site: str) -> bool:
    """Return whether a release is meant for a site in its current state."""
    sites = audience(release)
    return sites is None or site in sites


def targets(session: Session, release: Rollout) -> list[tuple[Site, Served]]:
    """Return the enrolled sites that a release is meant for in its current state, and whose owners allow it."""
    wanted = audience(release)
    found = subscribers(session, release.project, release.alias)
    return [(site, served) for site, served in found if wanted is None or site.id in wanted]


def outcome(served: Served, number: int) -> Literal["active", "failed", "pending"]:
    """Return how far a site is with a version."""
    if served.latest == number and served.state in (*SITE_FAILURES, "withdrawn"):
        return "failed"
    if served.active == number:
        return "active"
    return "failed" if served.latest > number else "pending"


def failure_text(site: Site, served: Served, number: int) -> str:
    """Describe why a site's outcome is ``failed``."""
    if served.latest > number:
        return f"{site.id} has already seen v{served.latest}"
    text = f"{site.id} {SITE_FAILURES.get(served.state, 'withdrew it')}"
    return f"{text}: {served.reason}" if served.reason else text


def canary_failure(session: Session, release: Rollout) -> str:
    """Describe the first failure among the canaries of a release in its canary phase; empty if there is none."""
    failed = (entry for entry in targets(session, release) if outcome(entry[1], release.number) == "failed")
    return next((f"canary {failure_text(site, served, release.number)}" for site, served in failed), "")


def next_number(session: Session, project: str, alias: str) -> int:
    """Return the number for an alias's next release: above the centre's, and above any that a site has seen."""
    newest = select(func.max(Rollout.number)).where(Rollout.project == project, Rollout.alias == alias)
    known = max(session.scalar(newest) or 0, session.scalar(select(ReleaseFloor.value)) or 0)
    reported = select(func.max(Served.latest)).where(
        Served.project == project, Served.alias == alias, Served.latest <= known + MAX_REPORTED_GAP
    )
    return max(known, session.scalar(reported) or 0) + 1


def skip_numbers(session: Session, *, backup_age_s: float) -> None:
    """Skip the numbers that may have been used since a backup, because sites refuse a lower or reused number.

    One number per minute is skipped, so that restoring the same backup again later does not reuse them either.
    """
    floor = session.get(ReleaseFloor, 1) or ReleaseFloor(number=1, value=0)
    highest = max(floor.value, session.scalar(select(func.max(Rollout.number))) or 0)
    floor.value = highest + RESTORE_GAP + int(max(0.0, backup_age_s) // 60)
    session.add(floor)


def record(session: Session, actor: Actor, action: str, project: str, alias: str, number: int, **facts: Any) -> None:
    """Audit a step of a release. Notifications and live events are derived from these rows."""
    after = {"project": project, "alias": alias, "number": number, "reason": "", **facts}
    audit.append(session, actor, action, f"{project}/{alias}", after=after)


def move(session: Session, actor: Actor, action: str, release: Rollout, state: str, reason: str, now_s: float) -> None:
    """Change a release's state, and audit the change."""
    release.state, release.reason, release.changed_s = state, reason, now_s
    record(session, actor, action, release.project, release.alias, release.number, state=state, reason=reason)
