"""Read models of releases: each alias's rollouts, and which version runs at which site."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Literal, cast

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.serving.release import Limits
from server.store import releases
from server.store.tables import Rollout, Served, Site
from server.views.model.models import find_alias
from server.views.page import NotFoundError, Visible
from server.views.rows import from_row

State = Literal["canary", "waiting", "rolling_out", "completed", "halted", "withdrawn", "superseded"]
MAX_RELEASES = 20
"""Number of an alias's newest releases that are listed. An older one is listed if it concerns a site."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseRow:
    """A release and its rollout."""

    project: str
    alias: str
    number: int
    model: int
    """The registered model that was exported."""
    digest: str
    """SHA-256 of the ONNX file."""
    size_bytes: int
    key: str
    """The signer's public key."""
    shadow_s: float
    limits: Limits
    sites: tuple[str, ...]
    """The only sites that may receive it; empty for all."""
    canary_labels: Mapping[str, str]
    canaries: tuple[str, ...]
    soak_s: float
    soak_ends_s: float | None
    """``None`` until the canaries have activated it."""
    state: State
    """``waiting``: for an operator to continue or withdraw it. ``superseded``: a newer release has been rolled out."""
    reason: str
    """What the rollout waits for, or why it has ended."""
    by: str
    created_s: float
    changed_s: float
    """When the state last changed."""
    has_new_schema: bool = False
    """Whether it declares that its inputs or outputs have changed, which each owner must accept."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServingSite:
    """A site's latest report about an alias. From ``active`` on, the fields are those of ``ServedModel``."""

    site: str
    project: str
    alias: str
    assigned: int
    """The version that the centre wants it to serve; 0 for none."""
    is_canary: bool
    """Whether it is a canary of the newest release."""
    is_stale: bool
    """Whether the site is offline, so that it may have rolled back since its report."""
    is_quarantined: bool
    reported_s: float | None
    """The site's latest contact."""
    active: int
    previous: int
    latest: int
    state: str
    reason: str
    since_s: float
    has_traffic: bool
    requests: int | None
    errors: int | None
    p95_ms: float | None
    drift: tuple[str, ...] | None
    drift_since_s: float | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Serving:
    """An alias's releases, and the sites whose owners allow it."""

    project: str
    alias: str
    releases: tuple[ReleaseRow, ...]
    """Newest first."""
    current: int
    """The newest version that is rolled out beyond its canaries; 0 for none."""
    next_number: int
    """The number that the next release must have."""
    sites: tuple[ServingSite, ...]
    model: int = 0
    """The model that the alias points at, which may not have been released."""


def serving(
    session: Session, now_s: float, *, alias: str = "", project: str = "", site: str = "", visible: Visible = None
) -> tuple[Serving, ...]:
    """Return the aliases that have a release. With ``site``: only those that the site allows, with only its row."""
    query = select(Rollout.project, Rollout.alias).distinct().order_by(Rollout.alias, Rollout.project)
    found = tuple(
        _serving(session, owner, name, now_s, site)
        for owner, name in session.execute(query).all()
        if alias in ("", name) and project in ("", owner) and (visible is None or owner in visible)
    )
    return tuple(entry for entry in found if entry.sites or not site)


def of_alias(session: Session, name: str, now_s: float, *, project: str = "", visible: Visible = None) -> Serving:
    """Return one alias, even if it has no release yet.

    Raises:
        NotFoundError: If there is no such alias, or it is not visible.
        ConfigError: If several visible projects have it, and ``project`` is empty.
    """
    return _serving(session, project_of(session, name, project=project, visible=visible), name, now_s)


def project_of(session: Session, name: str, *, project: str = "", visible: Visible = None) -> str:
    """Return the project of an alias; errors as for ``of_alias``."""
    if alias := find_alias(session, name, project=project, visible=visible):
        return alias.project
    # An alias from before revision 0007 can move to another project, but its releases stay.
    if project.isprintable() and (visible is None or project in visible) and releases.history(session, project, name):
        return project
    raise NotFoundError(f"no alias {name[:63]}", hint=f"fl model promote MODEL {name[:63]}")


def release_row(release: Rollout, *, current: int = 0) -> ReleaseRow:
    """Convert a stored release to its read model. ``current`` is as in ``Serving``."""
    document = json.loads(release.document)
    is_superseded = release.state in releases.ROLLED_OUT and release.number < current
    return from_row(
        ReleaseRow,
        release,
        size_bytes=document["size_bytes"],
        shadow_s=document.get("shadow_s", 0.0),
        limits=Limits(**document.get("limits", {})),
        has_new_schema=bool(document.get("has_new_schema")),
        sites=release.site_ids,
        canary_labels=json.loads(release.canary_labels),
        canaries=release.canary_ids,
        state="superseded" if is_superseded else cast("State", release.state),
        reason="" if is_superseded else release.reason,
    )


def _serving(session: Session, project: str, alias: str, now_s: float, site: str = "") -> Serving:
    history = releases.history(session, project, alias)
    current = next((release.number for release in history if release.state in releases.ROLLED_OUT), 0)
    audiences = [(release.number, releases.audience(release)) for release in history]
    canaries = frozenset(history[0].canary_ids if history else ())
    sites = tuple(
        _site_row(row, served, audiences, row.id in canaries, now_s)
        for row, served in releases.subscribers(session, project, alias, site=site)
    )
    in_use = {number for row in sites for number in (row.assigned, row.active, row.previous, row.latest)}
    listed = [*history[:MAX_RELEASES], *(release for release in history[MAX_RELEASES:] if release.number in in_use)]
    pointer = find_alias(session, alias, project=project)
    return Serving(
        project=project,
        alias=alias,
        releases=tuple(release_row(release, current=current) for release in listed),
        current=current,
        next_number=releases.next_number(session, project, alias),
        sites=sites,
        model=pointer.model if pointer else 0,
    )


def _site_row(
    site: Site, served: Served, audiences: Sequence[tuple[int, frozenset[str] | None]], is_canary: bool, now_s: float
) -> ServingSite:
    return from_row(
        ServingSite,
        served,
        site=site.id,
        assigned=next((number for number, sites in audiences if sites is None or site.id in sites), 0),
        is_canary=is_canary,
        is_stale=not releases.is_online(site, now_s),
        is_quarantined=site.state == "quarantined",
        reported_s=site.seen_s,
        drift=None if served.drift is None else tuple(json.loads(served.drift)),
    )
