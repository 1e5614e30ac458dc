"""Which sites are incompatible with this centre (``fl.protocol.handshake``), according to their stored reports.

A report states its site's revision and release. The gateway also writes both there at each handshake, so they are known
before the site's first report, for a site that is refused, and after a restart of the centre.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Sequence

from sqlalchemy import ColumnElement, select
from sqlalchemy.orm import Session

from fl.link.report import ROUTE_REFUSED, SiteReport, from_json
from fl.protocol.handshake import REVISION
from fl.system.text import join_names
from server.store.tables import Site


def is_incompatible() -> ColumnElement[bool]:
    """Select the sites with another revision than the centre's, which are offline for runs."""
    is_current = Site.report.contains(f'"revision":{REVISION},') | Site.report.contains(f'"revision": {REVISION},')
    return Site.report.contains('"fedfleet":') & ~is_current


def outdated(session: Session, among: Collection[str] | None = None) -> list[str]:
    """Return the sorted IDs of the active sites that need an upgrade, out of ``among`` or of all."""
    wanted = None if among is None else set(among)
    return [site for site in outdated_reports(session) if wanted is None or site in wanted]


def outdated_reports(session: Session) -> dict[str, SiteReport]:
    """Return the reports of the active sites that need an upgrade, sorted by ID."""
    rows = session.execute(select(Site.id, Site.report).where(Site.state == "active", is_incompatible()))
    reports = {site: _parse(report) for site, report in sorted(map(tuple, rows))}
    return {site: report for site, report in reports.items() if report.revision < REVISION}


def describe(sites: Sequence[str]) -> str:
    """Return the clause that names sites which need an upgrade."""
    verb = "needs" if len(sites) == 1 else "need"
    return f"{join_names(sites)} {verb} an upgrade"


def is_stated(site: Site, revision: int, release: str, *, is_route_refused: bool) -> bool:
    """Return whether a site's report has this result of a handshake."""
    if f'"revision":{revision},' not in site.report:
        return False
    report = _parse(site.report)
    return (report.release, report.is_route_refused) == (release, is_route_refused)


def state(site: Site, revision: int, release: str, *, is_route_refused: bool = False) -> None:
    """Write the result of a handshake into a site's report."""
    report = _parse(site.report)
    facts = (report.facts if isinstance(report.facts, dict) else {}) | {"fedfleet": release}
    if is_route_refused:
        facts[ROUTE_REFUSED] = True
    else:
        facts.pop(ROUTE_REFUSED, None)
    site.report = dataclasses.replace(report, revision=revision, facts=facts).to_json()
    site.holds_until_s = 0.0


def _parse(text: str) -> SiteReport:
    try:
        return from_json(text)
    except (ValueError, RecursionError):
        return SiteReport()
