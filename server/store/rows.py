"""Small queries and updates on site rows, shared by the registry, the scheduler and operator actions."""

from __future__ import annotations

from collections.abc import Collection

from sqlalchemy import select, update
from sqlalchemy.orm import Session

from fl.errors import ConfigError
from server.store.tables import Event, Key, Revision, Site

BATCH_SIZE = 1000
"""Maximum number of sites per statement, because databases limit the number of bound parameters."""


def find(session: Session, site: str) -> Site:
    """Return a site's row.

    Raises:
        ConfigError: If there is no such site.
    """
    row = session.scalar(select(Site).where(Site.id == site))
    if row is None:
        raise ConfigError(f"no site {site[:80]}", hint="list the sites with fl server site list")
    return row


def live_key(session: Session, number: int, kind: str) -> Key | None:
    """Return a site's current key of one kind."""
    return session.scalar(select(Key).where(Key.site == number, Key.kind == kind, Key.until_s.is_(None)))


def record_site_event(session: Session, number: int, at_s: float, what: str, words: str = "") -> None:
    """Add an event to a site's history, and invalidate its cached standing."""
    session.add(Event(site=number, at_s=at_s, what=what, words=words))
    session.execute(update(Site).where(Site.number == number).values(holds_until_s=0.0))


def invalidate_standing(session: Session, sites: Collection[str]) -> None:
    """Invalidate the cached standing of these sites, so that it is recomputed."""
    site_ids = list(sites)
    for first in range(0, len(site_ids), BATCH_SIZE):
        statement = update(Site).where(Site.id.in_(site_ids[first : first + BATCH_SIZE])).values(holds_until_s=0.0)
        session.execute(statement.execution_options(synchronize_session=False))


def bump_revision(session: Session) -> None:
    """Increment the admission revision, which makes every gateway drop its certificate cache."""
    row = session.get(Revision, 1)
    if row is None:
        session.add(Revision(number=1, value=1))
    else:
        row.value += 1
