"""The registry, the roster and the centre's settings, as ``fl server`` reads them locally or through the API.

These views span all projects, so only users who may manage sites can see them.
"""

from __future__ import annotations

import dataclasses
import time
from collections import Counter
from typing import Any

from sqlalchemy import select

from fl import __version__
from fl.protocol.handshake import REVISION
from fl.secagg.roster import iso
from server.flower import certificates
from server.registry.registrar import Registrar
from server.registry.sites import SiteRecord
from server.store.tables import Key, Site
from server.views.site import fleet
from server.views.site.site_errors import SiteError


@dataclasses.dataclass(frozen=True, slots=True)
class RegisteredSite:
    """A site's registration and condition. A list omits the report, the errors and the events."""

    record: SiteRecord
    row: fleet.SiteRow
    errors: tuple[SiteError, ...] = ()
    events: tuple[tuple[float, str, str], ...] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class RosterState:
    """What the holder of the roster signing key needs from the centre."""

    signed: str
    """The installed roster; empty if there is none."""
    draft: str
    """The unsigned roster that matches the registry."""
    signs_here: bool
    """Whether the centre has the signing key."""
    keys: dict[str, dict[str, str]]
    """Each site's public ``transport`` and ``node`` keys in hexadecimal, which are part of its fingerprint."""


def registered_sites(centre: Registrar) -> list[RegisteredSite]:
    """Return all sites, sorted by ID."""
    records = [dataclasses.replace(record, report={}) for record in centre.registry.all()]
    records.sort(key=lambda record: record.site)  # PostgreSQL's order depends on its collation
    with centre.registry.store.read() as session:
        rows = {row.id: row for row in fleet.site_rows(session, time.time())}
    return [RegisteredSite(record, rows[record.site]) for record in records if record.site in rows]


def registered_site(centre: Registrar, site: str) -> RegisteredSite:
    """Return one site with its history."""
    record = centre.registry.show(site)
    events = centre.registry.events(site)
    with centre.registry.store.read() as session:
        detail = fleet.site(session, time.time(), site)
    return RegisteredSite(record, detail.row, tuple(detail.errors), tuple(events))


def roster_state(centre: Registrar) -> RosterState:
    """Return the roster and a draft. The draft exists even if nothing has changed, so that it can be renewed."""
    rosters = centre.rosters
    draft = rosters.draft(rosters.current(), centre.registry.identities())
    query = select(Site.id, Key.kind, Key.public).join(Key, Key.site == Site.number)
    keys: dict[str, dict[str, str]] = {}
    with centre.registry.store.read() as session:
        for site, kind, public in session.execute(query.where(Key.kind != "identity", Key.until_s.is_(None))):
            keys.setdefault(site, {})[kind] = public.hex()
    return RosterState(rosters.signed().decode(), draft.body().decode() + "\n", rosters.signs_here, keys)


def settings(centre: Registrar) -> dict[str, Any]:
    """Return the centre's addresses, CAs, roster and site counts, without any path."""
    current = centre.rosters.current()
    return {
        "version": __version__,
        "revision": REVISION,
        "addresses": list(centre.config.addresses),
        "listen": list(centre.config.gateway.listen),
        "approval": centre.config.enrolment.approval,
        "certificate_days": centre.config.enrolment.certificate_days,
        "sites": dict(Counter(record.state for record in centre.registry.all())),
        "authorities": [
            {
                "number": authority.number,
                "fingerprint": authority.fingerprint,
                "pem": certificates.pem(authority.certificate).decode(),
                "expires": iso(authority.expires_s),
                "serves_from": iso(authority.serves_from_s) if authority.serves_from_s else None,
            }
            for authority in centre.ca.trusted()
        ],
        "roster_authority": centre.rosters.authority.hex(),
        "roster_version": current.version if current else 0,
        "roster_expires": iso(current.expires_s) if current else None,
        "roster_needs_signature": centre.rosters.draft_file.exists(),
    }
