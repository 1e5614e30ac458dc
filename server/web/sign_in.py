"""Dashboard routes for signing in with an access token or a link, and signing out."""

from __future__ import annotations

from typing import Annotated

from fastapi import APIRouter, Form, Request
from fastapi.responses import RedirectResponse, Response

from fl.errors import FLError
from fl.web.drafts import waiting_page
from server.actions import sign_in_links
from server.api.auth import address_of, check_csrf, check_origin, cookie_name, signed_in
from server.api.context import context_of
from server.api.errors import RateLimitError, SignInError, status_of
from server.api.oidc import local_path
from server.api.routes.users import set_cookie, sign_in, sign_out
from server.web.page import render

router = APIRouter()


@router.get("/sign-in")
def show_form(request: Request, to: str = "/") -> Response:
    """Render the sign-in form, or redirect a user who is already signed in."""
    current = signed_in(request)
    if current is not None and not current.is_anonymous:
        return RedirectResponse(local_path(to), 303)
    return _sign_in_page(request, to)


@router.post("/sign-in")
def submit_token(
    request: Request,
    token: Annotated[str, Form(max_length=256)] = "",
    to: Annotated[str, Form(max_length=500)] = "/",
) -> Response:
    """Sign in with an access token."""
    context = context_of(request)
    check_origin(request)
    try:
        _, session = sign_in(context, token, address_of(request))
    except (SignInError, RateLimitError) as err:
        return _sign_in_page(request, to, err)
    answer = RedirectResponse(local_path(to), 303)
    set_cookie(context, answer, session)
    return answer


@router.get(sign_in_links.PATH)
def follow_link(request: Request, code: str = "") -> Response:
    """Sign in with a link of ``fl up``. The redirect removes its code from the address bar."""
    context = context_of(request)
    address = address_of(request)
    context.sign_ins.check_only(address, what=f"sign-ins from {address}")
    links = sign_in_links.SignInLinks(context.actions.users)
    session = links.redeem(code, address, hours=context.access.session_hours)
    answer = RedirectResponse(local_path(waiting_page(request, is_secure=context.is_secure)), 303)
    if session is not None:
        set_cookie(context, answer, session)
        return answer
    context.sign_ins.count(address)
    current = signed_in(request)
    if current is not None and not current.is_anonymous:  # the same browser opened the link again
        return answer
    return _sign_in_page(request, "/", SignInError("this link was used already, or has expired"))


@router.post("/sign-out")
def submit_sign_out(request: Request, csrf: Annotated[str, Form(max_length=128)] = "") -> Response:
    """Sign out. A repetition finds no session, and gets the same answer."""
    context = context_of(request)
    current = signed_in(request)
    check_origin(request)
    if current is not None and not current.is_anonymous:
        check_csrf(request, current, csrf)
        sign_out(context, request, current.actor)
    answer = RedirectResponse("/sign-in", 303)
    answer.delete_cookie(cookie_name(context), secure=context.is_secure, httponly=True, samesite="lax")
    return answer


def _sign_in_page(request: Request, to: str, error: FLError | None = None) -> Response:
    status = status_of(error) if error else 200
    is_local = context_of(request).home.is_local_federation
    return render(request, "sign_in.html", None, status=status, to=local_path(to), error=error, is_local=is_local)
