"""Signing in with an access token, and signing out."""

from __future__ import annotations

import collections
import logging
import re
import time

from fastapi import APIRouter, Request, Response
from fastapi.responses import RedirectResponse

from edge.console import guard, page, users

log = logging.getLogger(__name__)
router = APIRouter()

LOGGED_FAILURES_PER_MINUTE = 10


class FailureLog:
    """Logs failed sign-ins at a limited rate, because a flood would rotate the earlier lines out of the log."""

    def __init__(self) -> None:
        self._count = 0
        self._logged_at = collections.deque[float](maxlen=LOGGED_FAILURES_PER_MINUTE)

    def add(self, address: str) -> None:
        """Count a failure. What was typed is never logged, because it may be another system's secret."""
        self._count += 1
        now = time.monotonic()
        if len(self._logged_at) < LOGGED_FAILURES_PER_MINUTE or now - self._logged_at[0] >= 60:
            self._logged_at.append(now)
            log.warning("failed sign-in from %s: invalid token (%d since the console started)", address, self._count)


@router.get(guard.SIGN_IN)
async def show_form(request: Request, to: str = "/", ended: str = "") -> Response:
    """Ask for a token, unless the person is signed in."""
    if request.state.session:
        return RedirectResponse(_own_path(to), 303)
    problem = "Your session had ended, so nothing was changed." if ended else ""
    return page.render(request, "sign_in.html", to=_own_path(to), problem=problem)


@router.post(guard.SIGN_IN)
async def sign_in(request: Request) -> Response:
    """Open a session, and continue to the page that was asked for."""
    form = page.entered(request)
    to = _own_path(form.get("to", ""))
    address = request.client.host if request.client else "an unknown address"
    user = users.with_token(page.home_of(request), form.get("token", ""))
    if user is None:
        request.app.state.failed_sign_ins.add(address)
        problem = "This token is not valid at this site. A token for the centre's dashboard does not work here."
        return page.render(request, "sign_in.html", status=403, to=to, problem=problem)
    sessions = request.app.state.sessions
    if user.is_expired(sessions.clock()):
        request.app.state.failed_sign_ins.add(address)
        problem = f"This token {user.describe_expiry(sessions.clock())}."
        return page.render(request, "sign_in.html", status=403, to=to, problem=problem, is_expired=True)
    name = guard.cookie_name(request)
    sessions.close(request.cookies.get(name, ""))
    response = RedirectResponse(to, 303)
    # With "strict", a link in a web mail client would always lead to the sign-in page.
    response.set_cookie(name, sessions.open(user), httponly=True, samesite="lax", secure=page.is_secure(request))
    log.info("%s signed in", user.name)
    return response


@router.post(guard.SIGN_OUT)
async def sign_out(request: Request) -> Response:
    """End the session."""
    name = guard.cookie_name(request)
    request.app.state.sessions.close(request.cookies[name])
    response = RedirectResponse(guard.SIGN_IN, 303)
    response.delete_cookie(name, httponly=True, secure=page.is_secure(request))
    return response


def _own_path(path: str) -> str:
    return path if re.fullmatch(r"(/|(/[a-z0-9][a-z0-9.-]*)+)(\?[!-~]*)?", path) else "/"
