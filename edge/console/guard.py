"""The checks that every request passes before it reaches a route: host, origin, size, session, CSRF token and role.

A route finds the session in ``request.state.session``, and a form in ``request.state.form``. The guard takes the steps
of ``fl.web.forms`` for every form, except for comparing the state, which the route does under its own lock.
"""

from __future__ import annotations

import hmac
import logging
import urllib.parse
from collections.abc import Awaitable, Callable
from typing import cast

from fastapi import HTTPException, Request, Response
from fastapi.responses import PlainTextResponse, RedirectResponse, StreamingResponse
from starlette.requests import ClientDisconnect

from edge.console import page, users, worker
from edge.console.sessions import Session
from edge.owner.egress import lost_state
from edge.shell import owner_command
from edge.site_file import split_address
from fl.errors import ConfigError, FLError, InputError
from fl.system.network.loopback import is_loopback
from fl.web.answers import MemoryAnswers
from fl.web.forms import Form

log = logging.getLogger(__name__)

SIGN_IN = "/sign-in"
SIGN_OUT = "/sign-out"
MAX_BODY_BYTES = 16 * 1024

Route = Callable[[Request], Awaitable[Response]]


async def guard(request: Request, route: Route) -> Response:
    """Answer a request, or refuse it. No exception reaches uvicorn, which would log its text."""
    request.state.session = None
    request.state.form = None
    try:
        return await _answer(request, route)
    except HTTPException as refusal:
        return page.render_refusal(request, refusal)
    except ClientDisconnect:
        return Response(status_code=400)
    except Exception as err:
        error = worker.without_records(err)
        if error is not err:
            log.error("%s", error.message)
        return page.render_error(request, error)


def cookie_name(request: Request) -> str:
    """Return a name that depends on the browser's port, because the ports of a host share their cookies."""
    prefix = "__Host-" if page.is_secure(request) else ""
    return f"{prefix}fedfleet_console_{users.sha256(request.headers['host'])[:12]}"


async def _answer(request: Request, route: Route) -> Response:
    if not _is_own_host(request):
        # Not a page, because a rebound name could read the site's id from it.
        return PlainTextResponse("This is not the console's address. Use console.url from site.toml.", 421)
    is_reading = request.method in ("GET", "HEAD")
    if not _is_own_origin(request, is_reading=is_reading):
        raise HTTPException(403, "this request came from another website, so nothing was done")
    if not is_reading:
        request.state.form = await _read_form(request)
    path = request.scope["path"]
    if not path.startswith("/static/") and lost_state.notice(page.home_of(request)):
        return _await_confirmation(request)
    session = request.app.state.sessions.resume(request.cookies.get(cookie_name(request), ""))
    request.state.session = session
    if path == SIGN_IN or path.startswith("/static/"):
        return await route(request)
    if is_reading:
        return await route(request) if session else _to_sign_in({"to": _page_of(request)})
    return await _answer_form(request, route, session)


async def _answer_form(request: Request, route: Route, session: Session | None) -> Response:
    form: Form = request.state.form
    if form.is_from_ended_session(session.csrf if session else ""):
        response = _to_sign_in({"to": form.page, "ended": "1"})
        request.app.state.drafts.keep(request, response, form, is_secure=page.is_secure(request))
        return response
    if session is None:
        return _to_sign_in({"to": form.page, "ended": "1"})
    if not hmac.compare_digest(form.csrf.encode(), session.csrf.encode()):
        raise HTTPException(403, "this form is from an earlier sign-in, so nothing was done; open the page again")
    if form.action == SIGN_OUT:
        return await route(request)
    if session.user.read_only:
        raise HTTPException(403, "your access is read-only, so nothing was done; ask a user who may decide")
    try:
        form.check_complete()
    except InputError as err:
        raise HTTPException(400, err.message_with_hint) from None
    answers: MemoryAnswers = request.app.state.answers
    return await answers.once(session.name, form, lambda: _buffered(request, route))


async def _buffered(request: Request, route: Route) -> Response:
    """A middleware receives every response as a stream, which could be sent only once."""
    response = cast("StreamingResponse", await route(request))
    chunks = [cast("bytes", chunk) async for chunk in response.body_iterator]
    return Response(b"".join(chunks), response.status_code, response.headers)


def _to_sign_in(query: dict[str, str]) -> Response:
    return RedirectResponse(f"{SIGN_IN}?{urllib.parse.urlencode(query)}", 303)


def _page_of(request: Request) -> str:
    """A download would leave the sign-in page on the screen, so it leads to the page that it is directly below."""
    path, separator, query = page.address_of(request).partition("?")
    parent, _, name = path.rpartition("/")
    return (parent if "." in name else path) + separator + query


def _await_confirmation(request: Request) -> Response:
    """Admit nobody after a restore, because the backup may have users who were removed since."""
    error = FLError(
        "this site was restored or has lost its state, so all work and this console wait for its administrator",
        hint=owner_command(lost_state.STATE_BUDGET),
    )
    return page.render(request, "error.html", status=503, heading="The site waits for a confirmation", error=error)


def _is_own_host(request: Request) -> bool:
    """Any port is accepted, because a tunnel changes it, and DNS rebinding depends on the name alone."""
    try:
        host, _ = split_address(request.headers.get("host", "").lower())
    except (ConfigError, ValueError):
        return False
    return is_loopback(host) or host == urllib.parse.urlsplit(request.app.state.settings.base_url).hostname


def _is_own_origin(request: Request, *, is_reading: bool) -> bool:
    """Another website may link to a page, but neither embed it nor send a form."""
    headers = request.headers
    if is_reading:
        is_foreign = headers.get("sec-fetch-site") in ("cross-site", "same-site")
        return not is_foreign or headers.get("sec-fetch-dest") == "document"
    scheme = "https" if page.is_secure(request) else "http"
    return headers.get("origin") == f"{scheme}://{headers['host']}"


async def _read_form(request: Request) -> Form:
    body = b""
    async for chunk in request.stream():
        body += chunk
        if len(body) > MAX_BODY_BYTES:
            raise HTTPException(413, f"the form is larger than {MAX_BODY_BYTES // 1024} KiB")
    fields = urllib.parse.parse_qsl(body.decode(errors="replace"), keep_blank_values=True)
    return Form.parse(request.scope["path"], fields)
