"""Authentication and role checks for API and dashboard routes, as FastAPI dependencies.

A request carries an access token (``Authorization: Bearer``) or a session cookie, which needs a CSRF token for changes.
A *viewer* reads the runs of their projects. An *operator* also starts and stops runs and, with access to all projects,
manages sites. An *admin* can do everything. The local operator (token in ``HOME/control.json``) is an admin.
"""

from __future__ import annotations

import dataclasses
import hmac
import math
import re
import urllib.parse
from collections.abc import Callable
from typing import Annotated

from fastapi import Depends, Request

from server.actions import device_logins
from server.actions.users import LOCAL, Person, digest
from server.api.context import Context, context_of
from server.api.errors import ForbiddenError, SignInError
from server.api.security import ARTIFACT_PATH
from server.settings.access import ROLES, Role
from server.store.audit import Actor, Via
from server.views.page import NotFoundError, Visible

SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
CSRF_HEADER = "X-CSRF-Token"
SIGN_IN_HINT = "sign in, or send Authorization: Bearer TOKEN with a token from fl server user token"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class CurrentUser:
    """The user who makes a request."""

    name: str
    role: Role
    visible: Visible
    """Projects whose runs the user can see; ``None`` for all."""
    via: Via
    """``web`` for a browser's session, ``cli`` for the local operator, else ``api``."""
    address: str
    csrf: str = ""
    """The session's CSRF token, for forms; empty without a session."""
    number: int = 0
    is_anonymous: bool = False
    token_sha256: str | None = None
    """The access token of the request, or the one that opened its session."""
    expires_s: float = math.inf
    """When that token or the session expires."""

    @property
    def actor(self) -> Actor:
        """The user as recorded in the audit log."""
        return Actor(who=self.name, via=self.via, address=self.address, token_sha256=self.token_sha256)

    def may(self, role: Role) -> bool:
        """Return whether the user has this role or a higher one."""
        return not (self.is_anonymous and role != "viewer") and ROLES.index(self.role) >= ROLES.index(role)

    @property
    def may_change_sites(self) -> bool:
        """Whether the user may manage sites, which are shared by all projects."""
        return self.may("operator") and self.visible is None

    @property
    def token_owners(self) -> tuple[str, ...] | None:
        """The users whose access tokens this user may see; ``None`` for all."""
        if self.is_anonymous:
            return ()
        return None if self.may("admin") else (self.name,)

    def check(self, role: Role) -> None:
        """Require a role.

        Raises:
            SignInError: If the request is anonymous.
            ForbiddenError: If the user's role is too low.
        """
        if self.is_anonymous and role != "viewer":
            raise SignInError("not signed in", hint=SIGN_IN_HINT)
        if not self.may(role):
            raise ForbiddenError(
                f"{self.name} has the role {self.role}, but this requires {role}",
                hint=f"ask an admin to run: fl server user role {self.name} {role}",
                code="role_too_low",
            )

    def check_sites(self) -> None:
        """Require permission to manage sites.

        Raises:
            SignInError, ForbiddenError: As ``check``.
        """
        self.check("operator")
        if self.visible is not None:
            raise ForbiddenError(
                f"{self.name} needs access to all projects to manage sites",
                hint=f"ask an admin to run: fl server user role {self.name} operator --project '*'",
                code="needs_all_projects",
            )

    def check_project(self, project: str) -> None:
        """Require access to a project.

        Raises:
            NotFoundError: If the user has no access; indistinguishable from a project that does not exist.
        """
        if self.visible is not None and project not in self.visible:
            known = ", ".join(sorted(self.visible)) or "none"
            raise NotFoundError(f"no project {project[:63]}", hint=f"your projects: {known}")


def current_user(request: Request) -> CurrentUser:
    """Authenticate a request and apply the rate limit for changes.

    Raises:
        SignInError: If the user is not signed in and anonymous viewing is off.
        ForbiddenError: If a browser's change lacks its CSRF token or is cross-origin.
        RateLimitError: After too many changes or invalid tokens.
    """
    context = context_of(request)
    found = _authenticate(request, context)
    if request.method not in SAFE_METHODS and not _continues_upload(request):
        context.writes.check(found.name, what=f"changes by {found.name}")
    return found


def _continues_upload(request: Request) -> bool:
    """Return whether this is a later part of a file. An upload counts as one change, when it starts."""
    path = request.scope["path"]
    is_part = request.method == "PATCH" and (ARTIFACT_PATH.fullmatch(path) or path.startswith("/api/v1/uploads/"))
    return bool(is_part and re.fullmatch("[1-9][0-9]*", request.query_params.get("offset", "")))


def flower_cli_user(request: Request) -> CurrentUser:
    """Authenticate a call of Flower's Control API, the only API that accepts the token of ``flwr login``.

    Raises:
        SignInError: If the request has no valid bearer token.
        RateLimitError: After too many invalid tokens.
    """
    secret = bearer_of(request)
    found = secret and find_token(context_of(request), secret, address_of(request), is_flower_cli=True)
    if not found:
        raise SignInError("the access token is missing, expired or revoked", hint="flwr login", code="invalid_token")
    return found


def signed_in(request: Request) -> CurrentUser | None:
    """Return the requesting user, or ``None`` if not signed in. Use only for ``GET``: forms need a CSRF check."""
    try:
        return _authenticate(request, context_of(request))
    except (SignInError, ForbiddenError):
        return None


def check_csrf(request: Request, current: CurrentUser, given: str) -> None:
    """Reject a browser's change that does not originate from the dashboard.

    Args:
        request: The request.
        current: The requesting user.
        given: The CSRF token from the header or the form.

    Raises:
        ForbiddenError: If the token does not match the session, or the request is cross-origin.
    """
    check_origin(request)
    if not current.csrf or not hmac.compare_digest(given.encode(), current.csrf.encode()):
        hint = f"reload the page; API clients send {CSRF_HEADER}, or a token instead of a cookie"
        raise ForbiddenError("the CSRF token is missing or invalid", hint=hint, code="csrf")


def check_origin(request: Request) -> None:
    """Reject a cross-origin request.

    Raises:
        ForbiddenError: If the ``Origin`` header does not match ``Host``.
    """
    origin = request.headers.get("origin")
    if origin and urllib.parse.urlsplit(origin).netloc != request.headers.get("host", ""):
        raise ForbiddenError(f"cross-origin request from {origin[:80]} is not allowed", code="cross_origin")


def needs(role: Role) -> Callable[[CurrentUser], CurrentUser]:
    """Return a dependency that yields the requesting user and requires a role."""

    def dependency(current: Annotated[CurrentUser, Depends(current_user)]) -> CurrentUser:
        current.check(role)
        return current

    return dependency


def needs_sites(current: Annotated[CurrentUser, Depends(current_user)]) -> CurrentUser:
    """Return the requesting user, who must be allowed to manage sites (a dependency)."""
    current.check_sites()
    return current


Viewer = Annotated[CurrentUser, Depends(needs("viewer"))]
Operator = Annotated[CurrentUser, Depends(needs("operator"))]
Admin = Annotated[CurrentUser, Depends(needs("admin"))]
SiteOperator = Annotated[CurrentUser, Depends(needs_sites)]


def cookie_name(context: Context) -> str:
    """Return the session cookie's name. The ``__Host-`` prefix stops other hosts and plain HTTP from setting it."""
    return "__Host-fedfleet" if context.is_secure else "fedfleet"


def address_of(request: Request) -> str:
    """Return the client's address."""
    return request.client.host if request.client else ""


def bearer_of(request: Request) -> str | None:
    """Return the request's bearer token, if any."""
    scheme, _, secret = request.headers.get("authorization", "").partition(" ")
    return secret.strip() if scheme.lower() == "bearer" else None


def find_token(context: Context, secret: str, address: str, *, is_flower_cli: bool = False) -> CurrentUser | None:
    """Return the owner of an access token, or ``None``. Invalid tokens are rate-limited per address.

    A token of ``flwr login`` is valid only with ``is_flower_cli``, so that it cannot create other tokens or a session.

    Raises:
        RateLimitError: After too many invalid tokens from one address.
    """
    context.sign_ins.check_only(address, what=f"invalid tokens from {address}")
    if context.local_token and hmac.compare_digest(digest(secret), context.local_token):
        return CurrentUser(name=LOCAL, role="admin", visible=None, via="cli", address=address)
    is_in_scope = is_flower_cli or not secret.startswith(device_logins.TOKEN_PREFIX)
    person = context.actions.users.find_token(secret) if is_in_scope else None
    if person is None:
        context.sign_ins.count(address)
        return None
    return of_person(person, via="api", address=address)


def of_person(person: Person, *, via: Via, address: str, csrf: str = "") -> CurrentUser:
    """Convert an authenticated user to the requesting user."""
    return CurrentUser(
        name=person.name,
        role=person.role,
        visible=person.projects,
        via=via,
        address=address,
        csrf=csrf,
        number=person.number,
        token_sha256=person.token_sha256,
        expires_s=person.expires_s,
    )


def _authenticate(request: Request, context: Context) -> CurrentUser:
    address = address_of(request)
    if (secret := bearer_of(request)) is not None:
        found = find_token(context, secret, address)
        if found is None:
            raise SignInError(
                "the access token is unknown, expired or revoked",
                hint="fl server user token NAME",
                code="invalid_token",
            )
        return found
    cookie = request.cookies.get(cookie_name(context))
    if cookie:
        session = context.actions.users.find_session(cookie)
        if session is not None:
            current = of_person(session[0], via="web", address=address, csrf=session[1])
            # Dashboard forms send the CSRF token as a field, which ``server.web.forms`` checks.
            if request.method not in SAFE_METHODS and request.url.path.startswith("/api/"):
                check_csrf(request, current, request.headers.get(CSRF_HEADER, ""))
            return current
        if not context.access.anonymous_view:
            raise SignInError("the session has expired", hint="sign in again", code="session_expired")
    if context.access.anonymous_view:
        return CurrentUser(name="anonymous", role="viewer", visible=None, via="web", address=address, is_anonymous=True)
    raise SignInError("not signed in", hint=SIGN_IN_HINT)
