"""Dashboard routes for Flower's CLI: its connection settings, the approval of a login, and the user's logins."""

from __future__ import annotations

import time
from typing import Annotated, Literal

from fastapi import APIRouter, Form, Query, Request
from fastapi.responses import Response

from server.actions.authorisation import permissions_of
from server.actions.device_logins import TOKEN_DAYS, TOKEN_NAME, DeviceLogins
from server.api.auth import CurrentUser
from server.api.context import context_of
from server.api.errors import SignInError
from server.api.flower_control import LOGIN_PAGE, public_address
from server.views.model.models import users
from server.views.run.flower_cli import federation_of
from server.web.forms import ViewerForm
from server.web.page import authenticate_view, redirect_with_message, render

router = APIRouter()


@router.get("/flwr")
def show_settings(request: Request) -> Response:
    """Render the entry for Flower's ``config.toml``, and the user's active logins."""
    current, now_s = authenticate_view(request), time.time()
    with context_of(request).store.read() as session:
        own = [user for user in users(session) if user.name == current.name and not current.is_anonymous]
    tokens = [token for user in own for token in user.tokens if token.name == TOKEN_NAME]
    return render(
        request,
        "flower_cli.html",
        current,
        control_address=public_address(request),
        federations=[federation_of(project) for project in sorted(current.visible or ["PROJECT"])],
        may_submit=_may_submit(request, current),
        logins=[token for token in tokens if token.revoked_s is None and token.expires_s > now_s],
    )


@router.post("/flwr/revoke")
def revoke_login(request: Request, form: ViewerForm, token: Annotated[str, Form(pattern="^[0-9a-f]{12}$")]) -> Response:
    """Revoke the token of one of the user's logins."""

    def act() -> Response:
        context_of(request).actions.users.revoke_token(form.current.actor, form.current.name, token)
        return redirect_with_message("/flwr", "The login is revoked.")

    return form.apply(act)


@router.get(LOGIN_PAGE)
def show_login(request: Request, code: Annotated[str, Query(max_length=32)] = "") -> Response:
    """Render a login request with the access that approving it grants."""
    current = authenticate_view(request)
    if current.is_anonymous:
        raise SignInError("not signed in", hint="sign in to approve the login")
    login = DeviceLogins(context_of(request).actions.users).find(code)
    may_submit = _may_submit(request, current)
    return render(request, "flower_login.html", current, login=login, may_submit=may_submit, days=TOKEN_DAYS)


@router.post(LOGIN_PAGE)
def decide_login(
    request: Request,
    form: ViewerForm,
    code: Annotated[str, Form(max_length=32)],
    decision: Annotated[Literal["approve", "deny"], Form()],
) -> Response:
    """Approve or deny a login request."""
    is_approved = decision == "approve"

    def act() -> Response:
        DeviceLogins(context_of(request).actions.users).decide(form.current.actor, code, is_approved=is_approved)
        message = "The login is approved. Return to your terminal." if is_approved else "The login is denied."
        return redirect_with_message("/flwr", message)

    return form.apply(act)


def _may_submit(request: Request, current: CurrentUser) -> bool:
    with context_of(request).store.read() as session:
        permissions = permissions_of(session, current.name)
    return current.may("operator") and permissions is not None and permissions.may_submit_code
