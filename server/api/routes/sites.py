"""API routes for sites: list, invite, approve, quarantine, revoke, rename and label."""

from __future__ import annotations

import time
from typing import Annotated

from fastapi import APIRouter, Query, Request
from fastapi import Path as InPath
from pydantic import BaseModel, ConfigDict, Field

from fl.errors import InputError
from fl.link.token import JoinToken
from server.actions.sites import SiteActions
from server.api.auth import SiteOperator, Viewer
from server.api.context import context_of
from server.views.page import MAX_PAGE_SIZE
from server.views.site import fleet as views

router = APIRouter(tags=["sites"])

Id = Annotated[str, InPath(max_length=63, description="A site's id.")]


class _Strict(BaseModel):
    model_config = ConfigDict(extra="forbid")


class NewSite(_Strict):
    """A site to invite."""

    id: Annotated[str, Field(min_length=1, max_length=63)]
    hours: Annotated[float | None, Field(gt=0, le=720, description="Validity of the join token.")] = None


class Invitation(BaseModel):
    """A single-use join token that is shown only once. Treat it like a password."""

    site: str
    token: str
    expires_s: float


class Approval(_Strict):
    """The key fingerprint that the site's owner sees, required for approval."""

    fingerprint: Annotated[str, Field(min_length=1, max_length=64)]


class Again(_Strict):
    """A request for a new join token."""

    hours: Annotated[float | None, Field(gt=0, le=720, description="Validity of the join token.")] = None


class NewId(_Strict):
    """A site's new id."""

    id: Annotated[str, Field(min_length=1, max_length=63)]


class Labels(_Strict):
    """Labels to set or remove."""

    labels: Annotated[
        dict[str, Annotated[str, Field(max_length=63)] | None],
        Field(max_length=50, description="New values; null removes a label; other labels are kept."),
    ]


class Because(_Strict):
    """The reason for an action, which is shown to the site's owner."""

    reason: Annotated[str, Field(max_length=500)] = ""


@router.get("/sites")
def list_sites(
    request: Request,
    current: Viewer,
    text: Annotated[str, Query(max_length=128, description="Part of an id, status text or label.")] = "",
    state: Annotated[str, Query(max_length=16, description="A condition, a level or a state.")] = "",
    label: Annotated[list[str] | None, Query(max_length=20, description="`key=value`; all must match.")] = None,
    limit: Annotated[int, Query(ge=1, le=MAX_PAGE_SIZE)] = MAX_PAGE_SIZE,
    after: Annotated[str, Query(max_length=63, description="`next` of the previous page.")] = "",
) -> views.Fleet:
    """List sites by id, each with its condition and a suggested command."""
    labels = labels_from(label or ())
    with context_of(request).store.read() as session:
        return views.fleet(
            session,
            time.time(),
            text=text,
            state=state,
            labels=labels,
            limit=limit,
            after=after,
            visible=current.visible,
        )


@router.get("/sites/{id}")
def show_site(request: Request, current: Viewer, id: Id) -> views.SiteDetail:
    """Get the details of a site."""
    with context_of(request).store.read() as session:
        return views.site(session, time.time(), id, visible=current.visible)


@router.post("/sites", status_code=201)
def add_site(request: Request, current: SiteOperator, wanted: NewSite) -> Invitation:
    """Invite a site. The response contains its join token, which is shown only once."""
    return _invitation(context_of(request).actions.sites.invite(current.actor, wanted.id, hours=wanted.hours))


@router.post("/sites/{id}/approve", status_code=204)
def approve_site(request: Request, current: SiteOperator, id: Id, given: Approval) -> None:
    """Approve a pending site."""
    _actions_on(request, current, id).approve(current.actor, id, given.fingerprint)


@router.post("/sites/{id}/refuse", status_code=204)
def refuse_site(request: Request, current: SiteOperator, id: Id, given: Because) -> None:
    """Reject a pending site; its join token cannot be used again."""
    _actions_on(request, current, id).refuse(current.actor, id, given.reason)


@router.post("/sites/{id}/quarantine", status_code=204)
def quarantine_site(request: Request, current: SiteOperator, id: Id, given: Because) -> None:
    """Quarantine a site: it stays connected but receives no work."""
    _actions_on(request, current, id).quarantine(current.actor, id, given.reason)


@router.post("/sites/{id}/release", status_code=204)
def release_site(request: Request, current: SiteOperator, id: Id) -> None:
    """Release a site from quarantine."""
    _actions_on(request, current, id).release(current.actor, id)


@router.post("/sites/{id}/revoke", status_code=204)
def revoke_site(request: Request, current: SiteOperator, id: Id, given: Because) -> None:
    """Revoke a site, effective from its next message. Its keys are never accepted again."""
    _actions_on(request, current, id).revoke(current.actor, id, given.reason)


@router.post("/sites/{id}/rejoin")
def rejoin_site(request: Request, current: SiteOperator, id: Id, given: Again) -> Invitation:
    """Issue a new join token, shown once, for a site with lost keys, an expired certificate or revoked access."""
    return _invitation(_actions_on(request, current, id).reinvite(current.actor, id, hours=given.hours))


@router.post("/sites/{id}/rename")
def rename_site(request: Request, current: SiteOperator, id: Id, given: NewId) -> Invitation:
    """Change a site's id. The site must enrol again with the returned join token."""
    token, _ = _actions_on(request, current, id).rename(current.actor, id, given.id)
    return _invitation(token)


@router.patch("/sites/{id}/labels", status_code=204)
def label_site(request: Request, current: SiteOperator, id: Id, given: Labels) -> None:
    """Set or remove the labels by which runs select a site."""
    _actions_on(request, current, id).label(current.actor, id, given.labels)


def _invitation(token: JoinToken) -> Invitation:
    return Invitation(site=token.site, token=token.encode(), expires_s=float(token.expires_s))


def labels_from(given: list[str] | tuple[str, ...]) -> dict[str, str]:
    """Parse ``key=value`` labels.

    Raises:
        InputError: If one has no ``=``.
    """
    labels = {}
    for text in given:
        key, equals, value = text.partition("=")
        if not equals or not key:
            raise InputError(f"invalid label {text[:80]!r}", hint="use key=value")
        labels[key] = value
    return labels


def _actions_on(request: Request, current: SiteOperator, id: str) -> SiteActions:
    """Return the site actions, or raise ``NotFoundError`` if the site does not exist."""
    with context_of(request).store.read() as session:
        views.site(session, time.time(), id, visible=current.visible)
    return context_of(request).actions.sites
