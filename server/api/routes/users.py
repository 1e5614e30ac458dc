"""API routes for users, access tokens, browser sessions and the audit log."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Annotated, Any, Literal

from fastapi import APIRouter, Query, Request, Response
from fastapi import Path as InPath
from fastapi.responses import JSONResponse, StreamingResponse
from pydantic import BaseModel, ConfigDict, Field

from fl.errors import FLError
from server.actions.users import LOCAL, MAX_TOKEN_DAYS, TOKEN_DAYS, NewSession, Person
from server.api.auth import (
    Admin,
    Viewer,
    address_of,
    bearer_of,
    check_origin,
    cookie_name,
    find_token,
)
from server.api.context import Context, context_of
from server.api.errors import ForbiddenError, SignInError
from server.store import audit
from server.store.audit import Actor
from server.views.model import models as views
from server.views.page import MAX_PAGE_SIZE, Page

router = APIRouter(tags=["people"])

Name = Annotated[str, InPath(max_length=64, description="A user's name.")]
Permission = Annotated[str, InPath(max_length=64, description="`submit-code`: upload a custom task or a Flower app.")]
Role = Literal["viewer", "operator", "admin"]
Projects = Annotated[list[Annotated[str, Field(max_length=63)]], Field(max_length=100)]


class _Strict(BaseModel):
    model_config = ConfigDict(extra="forbid")


class SignIn(_Strict):
    """The credentials for a browser session."""

    token: Annotated[str, Field(min_length=1, max_length=256)]


class Me(BaseModel):
    """The authenticated user."""

    name: str
    role: Role
    projects: list[str]
    """`*` for all."""
    csrf: str
    """The value that a browser sends as `X-CSRF-Token` with changes; empty for token authentication."""


class NewUser(_Strict):
    """A user to create."""

    name: Annotated[str, Field(min_length=1, max_length=64)]
    role: Role = "viewer"
    projects: Projects = ["*"]


class NewRole(_Strict):
    """A user's new role and projects."""

    role: Role
    projects: Projects | None = None


class WantedToken(_Strict):
    """An access token to create."""

    name: Annotated[str, Field(max_length=64, description="The token's purpose.")] = ""
    days: Annotated[float, Field(gt=0, le=MAX_TOKEN_DAYS)] = TOKEN_DAYS


class Token(BaseModel):
    """An access token, shown only once."""

    token: str
    user: str
    name: str
    expires_s: float


class Created(BaseModel):
    """The tokens that were created with the access that has ended, also through other tokens."""

    created: Sequence[views.TokenRow]


_CREATED: dict[int | str, dict[str, Any]] = {200: {"model": Created, "description": "Sent if there are any."}}


class Verified(BaseModel):
    """The result of verifying the audit log."""

    holds: bool
    rows: int
    chain: str
    """The last hash of the chain; record it outside the centre."""
    problem: str = ""


class Lines(StreamingResponse):
    """JSON Lines: one object per line."""

    media_type = "application/x-ndjson"


@router.get("/me")
def show_me(current: Viewer) -> Me:
    """Get the authenticated user's name, role and projects."""
    projects = ["*"] if current.visible is None else sorted(current.visible)
    return Me(name=current.name, role=current.role, projects=projects, csrf=current.csrf)


@router.post("/session")
def open_session(request: Request, response: Response, given: SignIn) -> Me:
    """Exchange an access token for a browser session in an HttpOnly cookie."""
    context = context_of(request)
    check_origin(request)
    person, session = sign_in(context, given.token, address_of(request))
    set_cookie(context, response, session)
    projects = ["*"] if person.projects is None else sorted(person.projects)
    return Me(name=person.name, role=person.role, projects=projects, csrf=session.csrf)


@router.delete("/session", status_code=204)
def close_session(request: Request, response: Response, current: Viewer) -> None:
    """Sign the browser out."""
    context = context_of(request)
    sign_out(context, request, current.actor)
    response.delete_cookie(cookie_name(context), secure=context.is_secure, httponly=True, samesite="lax")


@router.delete("/token", status_code=204, responses=_CREATED)
def log_out(request: Request) -> Response:
    """Revoke the request's own access token and its sessions, and list your valid tokens that they created."""
    context, address = context_of(request), address_of(request)
    context.sign_ins.check_only(address, what=f"invalid tokens from {address}")
    secret = bearer_of(request) or ""
    created = context.actions.users.log_out(secret, address)
    if created is not None:
        return _list_created(created)
    if find_token(context, secret, address) is not None:
        raise ForbiddenError("the local operator's token cannot be revoked", hint="restart the centre to replace it")
    raise SignInError("the access token is unknown, expired or revoked", code="invalid_token")


@router.get("/users")
def list_users(request: Request, current: Admin) -> tuple[views.UserRow, ...]:
    """List users and their tokens; the token secrets are not stored."""
    with context_of(request).store.read() as session:
        return views.users(session)


@router.post("/users", status_code=201)
def add_user(request: Request, current: Admin, wanted: NewUser) -> None:
    """Create a user."""
    context_of(request).actions.users.add_user(current.actor, wanted.name, wanted.role, wanted.projects)


@router.put("/users/{name}/role", status_code=204, responses=_CREATED)
def set_role(request: Request, current: Admin, name: Name, wanted: NewRole) -> Response:
    """Change a user's role and projects at once. For a demoted admin, list the valid tokens that they created."""
    return _list_created(context_of(request).actions.users.set_role(current.actor, name, wanted.role, wanted.projects))


@router.put("/users/{name}/permissions/{permission}", status_code=204)
def grant_permission(request: Request, current: Admin, name: Name, permission: Permission) -> None:
    """Grant a user a permission that no role includes."""
    context_of(request).actions.users.set_permission(current.actor, name, permission, is_granted=True)


@router.delete("/users/{name}/permissions/{permission}", status_code=204)
def revoke_permission(request: Request, current: Admin, name: Name, permission: Permission) -> None:
    """Revoke a user's permission."""
    context_of(request).actions.users.set_permission(current.actor, name, permission, is_granted=False)


@router.post("/users/{name}/disable", status_code=204, responses=_CREATED)
def disable_user(request: Request, current: Admin, name: Name) -> Response:
    """Disable a user, revoke their tokens and sessions, and list the valid tokens that they created for others."""
    return _list_created(context_of(request).actions.users.disable_user(current.actor, name))


@router.post("/users/{name}/enable", status_code=204)
def enable_user(request: Request, current: Admin, name: Name) -> None:
    """Enable a disabled user, who then needs new tokens."""
    context_of(request).actions.users.enable_user(current.actor, name)


@router.post("/users/{name}/tokens", status_code=201)
def add_token(request: Request, current: Viewer, name: Name, wanted: WantedToken) -> Token:
    """Create an access token for yourself or, as an admin, for any user."""
    if name != current.name or current.is_anonymous:
        current.check("admin")
    if current.name == LOCAL == name:
        raise ForbiddenError("the local operator has no tokens", hint="fl server user add NAME --role admin")
    token = context_of(request).actions.users.add_token(current.actor, name, wanted.name, days=wanted.days)
    return Token(token=token.secret, user=token.user, name=token.name, expires_s=token.expires_s)


@router.delete("/users/{name}/tokens/{id}", status_code=204, responses=_CREATED)
def revoke_token(
    request: Request,
    current: Viewer,
    name: Name,
    id: Annotated[str, InPath(min_length=8, max_length=64, pattern="^[0-9a-f]+$")],
    with_created: Annotated[bool, Query(description="Also revoke the tokens that it created; needs an admin.")] = False,
) -> Response:
    """Revoke one of your access tokens or, as an admin, any user's. End its sessions, and list the tokens created."""
    if name != current.name or current.is_anonymous or with_created:
        current.check("admin")
    created = context_of(request).actions.users.revoke_token(current.actor, name, id, with_created=with_created)
    return _list_created([token for token in created if current.may("admin") or token.user == current.name])


@router.get("/audit")
def list_audit(
    request: Request,
    current: Admin,
    who: Annotated[str, Query(max_length=64)] = "",
    action: Annotated[str, Query(max_length=64, description="Such as `run.stop`, or `run` for all run actions.")] = "",
    subject: Annotated[str, Query(max_length=128)] = "",
    limit: Annotated[int, Query(ge=1, le=MAX_PAGE_SIZE)] = 100,
    after: Annotated[str, Query(max_length=64, description="`next` of the previous page.")] = "",
) -> Page[views.AuditRow]:
    """List audit log entries, newest first."""
    with context_of(request).store.read() as session:
        return views.audit(session, who=who, action=action, subject=subject, limit=limit, after=after)


@router.get("/audit/verify")
def verify_audit(
    request: Request,
    current: Admin,
    expect: Annotated[str | None, Query(pattern="^[0-9a-f]{64}$", description="A previously recorded hash.")] = None,
) -> Verified:
    """Verify the audit log's hash chain, and report the first invalid row."""
    with context_of(request).store.read() as session:
        try:
            rows, chain = audit.verify(audit.rows(session), expect=expect)
        except FLError as err:
            return Verified(holds=False, rows=0, chain="", problem=err.message)
    return Verified(holds=True, rows=rows, chain=chain)


@router.get("/audit/export", response_class=Lines)
def export_audit(request: Request, current: Admin, after: Annotated[int, Query(ge=0, le=2**31 - 1)] = 0) -> Lines:
    """Export the audit log rows numbered above `after` as JSON Lines, in order."""
    return Lines(_lines(context_of(request), after))


def sign_in(context: Context, token: str, address: str) -> tuple[Person, NewSession]:
    """Create a session for the owner of an access token. The local operator's token is for programs and is rejected.

    Raises:
        SignInError: If the token is invalid.
        RateLimitError: After too many attempts from one address.
    """
    context.sign_ins.check_only(address, what=f"sign-ins from {address}")
    found = find_token(context, token.strip(), address)
    if found is None or found.name == LOCAL:
        raise SignInError("the access token is unknown, expired or revoked", hint="fl server user token NAME")
    visible = None if found.visible is None else tuple(found.visible)
    person = Person(found.number, found.name, found.role, visible, found.token_sha256, found.expires_s)
    actor = Actor(who=person.name, via="web", address=address)
    return person, context.actions.users.open_session(actor, person, hours=context.access.session_hours)


def sign_out(context: Context, request: Request, actor: Actor) -> None:
    """End the session of a request, if it has one."""
    if cookie := request.cookies.get(cookie_name(context)):
        context.actions.users.close_session(actor, cookie)


def set_cookie(context: Context, response: Response, session: NewSession) -> None:
    """Set the session cookie on a response."""
    response.set_cookie(
        cookie_name(context),
        session.secret,
        max_age=int(context.access.session_hours * 3600),
        path="/",
        secure=context.is_secure,
        httponly=True,
        samesite="lax",
    )


def _list_created(tokens: Sequence[views.TokenRow]) -> Response:
    return JSONResponse(Created(created=tokens).model_dump(mode="json")) if tokens else Response(status_code=204)


def _lines(context: Context, after: int) -> Iterator[str]:
    with context.store.read() as session:
        for row in audit.rows(session, after=after):
            yield json.dumps({**audit.as_dict(row), "chain": row.chain}, sort_keys=True) + "\n"
