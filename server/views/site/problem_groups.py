"""Groups the sites that have a problem by its probable cause, so that an outage is one row and not one per site."""

from __future__ import annotations

import dataclasses
import re
from collections import defaultdict
from collections.abc import Container, Iterator, Mapping, Sequence

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from server.store.tables import Site
from server.views.page import Visible
from server.views.site.fleet import SiteRow, cached_counts, rows_of

MIN_SITES = 3
TOGETHER_S = 120.0
"""Sites that went offline within this time share a cause. A silent connection is noticed up to a minute late."""

_OFFLINE = "active away bad"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Group:
    """Sites with the same problem."""

    kind: str
    size: int
    sites: tuple[str, ...]
    """Its sites, as far as they were loaded."""
    example: SiteRow | None = None
    """One of them; ``None`` for sites that went offline together, and if none was loaded."""
    since_s: float | None = None


def kind_of(condition: str) -> str:
    """Return the kind of a site's problem: its condition, or ``noted`` for the warnings of a site that works."""
    return "noted" if condition in ("ready", "training", "limited") else condition


def outages(session: Session, now_s: float) -> list[Group]:
    """Return the sites that went offline together, in the whole fleet."""
    _, stale = cached_counts(session, now_s)
    cached = select(Site.id, func.coalesce(Site.disconnected_s, Site.seen_s))
    cached = cached.where(Site.standing == _OFFLINE, Site.holds_until_s > now_s)
    times: dict[str, float | None] = dict(session.execute(cached).all())
    times |= {row.id: row.since_s for row in stale if (row.condition, row.level) == ("away", "bad")}
    clusters: list[tuple[float, list[str]]] = []
    for at_s, site in sorted((at_s, site) for site, at_s in times.items() if at_s is not None):
        if not clusters or at_s - clusters[-1][0] > TOGETHER_S:
            clusters.append((at_s, []))
        clusters[-1][1].append(site)
    return [
        Group(kind="away", size=len(sites), sites=tuple(sorted(sites)), since_s=at_s)
        for at_s, sites in clusters
        if len(sites) >= MIN_SITES
    ]


def others(session: Session, now_s: float, known: Container[str], *, most: int, visible: Visible) -> list[SiteRow]:
    """Return up to ``most`` sites that need attention and are not among the ``known`` ones."""
    tallies, stale = cached_counts(session, now_s, visible=visible)
    unhealthy = Site.standing.in_([key for key in tallies if key.endswith(("bad", "warn"))])
    ids = session.scalars(select(Site.id).where(unhealthy, Site.holds_until_s > now_s).order_by(Site.id))
    sites = session.scalars(select(Site).where(Site.id.in_([site for site in ids if site not in known][:most]))).all()
    rows = [*stale, *rows_of(session, now_s, sites, visible)]
    return [row for row in rows if row.level in ("bad", "warn") and row.id not in known][:most]


def alike(rows: Sequence[SiteRow], totals: Mapping[str, int]) -> Iterator[Group]:
    """Group sites whose status differs only in names and numbers.

    Args:
        rows: Sites with a problem.
        totals: The number of sites with each kind of problem. A kind of which ``rows`` lack some is one group.
    """
    by_kind: dict[str, list[SiteRow]] = defaultdict(list)
    for row in rows:
        by_kind[kind_of(row.condition)].append(row)
    for kind, total in totals.items():
        if total > len(found := by_kind[kind]):
            yield _group(kind, found, total)
            continue
        by_text: dict[str, list[SiteRow]] = defaultdict(list)
        for row in found:
            text = " ".join(row.notes) if kind == "noted" else "" if kind == "away" else row.words
            by_text[re.sub(r"\d+", "", text.replace(row.id, ""))].append(row)
        yield from (_group(kind, same, len(same)) for same in by_text.values() if len(same) >= MIN_SITES)


def _group(kind: str, rows: Sequence[SiteRow], size: int) -> Group:
    return Group(kind=kind, size=size, sites=tuple(row.id for row in rows), example=rows[0] if rows else None)
