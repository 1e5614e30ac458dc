"""The gateway's side of releases: what each site is assigned, and what it reports that it serves.

A site is assigned only the aliases that its own report lists, which are those that its owner's policy allows. It can
therefore download no other model.
"""

from __future__ import annotations

import hashlib
import json
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.link.serving_report import ServedModel
from fl.serving.release import Assignment, SignedRelease
from server.home import Home
from server.store import releases
from server.store.audit import Actor
from server.store.rows import find
from server.store.tables import Audit, Rollout, Served, Site

MAX_WITHDRAWN = 100
"""Number of recently withdrawn versions that an assignment lists, besides those that the site has reported."""
_COPIED = ("active", "previous", "latest", "state", "reason", "since_s", "has_traffic", "requests", "errors", "p95_ms")


def assignments(session: Session, site: str) -> tuple[Assignment, ...]:
    """Return what a site should serve. A quarantined site receives withdrawals, but no new version."""
    return tuple(assignment for assignment, _ in _assigned(session, site))


def version_of(session: Session, site: str) -> int:
    """Return a fingerprint of a site's assignments, below 2**31; 0 if it has none.

    It is not a counter, because a restore from a backup would set a counter back. Compare it for equality only.
    """
    found = assignments(session, site)
    return int.from_bytes(hashlib.sha256(repr(found).encode()).digest()[:8]) % (2**31 - 1) + 1 if found else 0


def file_for(session: Session, home: Home, site: str, digest: str) -> Path | None:
    """Return the artifact with a digest, if it is assigned to the site and exists."""
    for _, release in _assigned(session, site):
        if release and release.digest == digest and (path := home.artifact(release.project, digest)).is_file():
            return path
    return None


def record_report(
    session: Session, site: str, served: Sequence[ServedModel] | None, *, now_s: float | None = None
) -> None:
    """Store the ``serving`` part of a site's report, and audit its activations, failures and drift.

    ``Registry.flush`` calls this for each report.
    """
    now_s, row = time.time() if now_s is None else now_s, find(session, site)
    stored = {(old.project, old.alias): old for old in session.scalars(select(Served).where(Served.site == row.number))}
    for model in served or ():
        old = stored.pop((model.project, model.alias), None)
        _audit_changes(session, row, old, model)
        entry = old or Served(site=row.number, project=model.project, alias=model.alias)
        for name in _COPIED:
            setattr(entry, name, getattr(model, name))
        entry.drift = None if model.drift is None else json.dumps(model.drift)
        entry.drift_since_s = (entry.drift_since_s or now_s) if model.drift else None
        session.add(entry)
    for old in stored.values():
        session.delete(old)


def _assigned(session: Session, site: str) -> Iterator[tuple[Assignment, Rollout | None]]:
    allowed = select(Served, Site.state).join(Site, Site.number == Served.site)
    allowed = allowed.where(Site.id == site, Site.state.in_(("active", "quarantined")))
    for served, site_state in session.execute(allowed.order_by(Served.project, Served.alias)).all():
        history = releases.history(session, served.project, served.alias)
        release = next((release for release in history if releases.reaches(release, site)), None)
        if release and site_state != "active" and release.number != served.active:
            release = None
        ended = [release.number for release in history if release.state in releases.ENDED]
        withdrawn = {*ended[:MAX_WITHDRAWN], *({served.active, served.previous, served.latest} & {*ended})}
        if release or withdrawn:
            assignment = Assignment(
                release=_signed(release) if release else None,
                project=served.project,
                alias=served.alias,
                withdrawn=tuple(sorted(withdrawn)),
            )
            yield assignment, release


def _signed(release: Rollout) -> SignedRelease:
    return SignedRelease(document=release.document, key=release.key, signature=release.signature)


def _audit_changes(session: Session, site: Site, old: Served | None, new: ServedModel) -> None:
    def record(action: str, number: int, **facts: object) -> None:
        of_alias = select(Rollout.id).where(Rollout.project == new.project, Rollout.alias == new.alias)
        if session.scalar(of_alias.where(Rollout.number == number)) is None:
            return  # a site cannot raise alerts about a release that does not exist
        actor = Actor(who=site.id, via="gateway")
        releases.record(session, actor, action, new.project, new.alias, number, site=site.id, **facts)

    if old is None or (old.latest, old.state) != (new.latest, new.state):
        facts = {"state": new.state, "reason": new.reason, "active": new.active}
        if new.state in releases.SITE_FAILURES:
            record("release.site_failed", new.latest, **facts)
        elif new.state in ("active", "withdrawn"):
            record(f"release.site_{new.state}", new.latest, **facts)
    before = json.loads(old.drift or "[]") if old else []
    started = [name for name in dict.fromkeys(new.drift or ()) if name not in before]
    if started and old and old.active != new.active:  # a site keeps the drift of the inputs that a version lacks
        started = [name for name in started if not _was_reported(session, site, new, name)]
    for name in started:
        record("model.drift", new.active, inputs=[name], started=started)


def _was_reported(session: Session, site: Site, served: ServedModel, name: str) -> bool:
    of_site = (Audit.action == "model.drift", Audit.subject == f"{served.project}/{served.alias}", Audit.who == site.id)
    return any(name in json.loads(after)["inputs"] for after in session.scalars(select(Audit.after).where(*of_site)))
