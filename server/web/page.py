"""Helpers for all dashboard routes: template rendering, authentication of views, error pages and static files."""

from __future__ import annotations

import functools
import json
import time
import urllib.parse
from collections.abc import Hashable, Iterable, Mapping
from typing import Any

import jinja2
from fastapi import Request
from fastapi.responses import HTMLResponse, RedirectResponse, Response
from markupsafe import Markup

from fl.console import human_seconds
from fl.errors import FLError, InputError
from fl.report import formatting
from fl.report.render.page import environment as report_environment
from fl.web import layout
from fl.web.forms import Form, HiddenFields, StaleFormError
from fl.web.layout import when as when
from server.api.auth import SAFE_METHODS, CurrentUser, address_of, current_user, signed_in
from server.api.context import context_of
from server.api.errors import ForbiddenError, SignInError
from server.settings.access import Role
from server.views.advice import action_of
from server.views.site.condition import span
from server.web import form_states, text
from server.web.drafts import StoredDrafts

STATIC: Mapping[str, tuple[str, str, str]] = {
    **layout.STYLES,
    "data.css": ("fl.report", "data.css", "text/css"),
    "runs.css": ("server.web", "static/runs.css", "text/css"),
    "charts.js": ("fl.report", "page.js", "text/javascript"),
    "morph.js": ("server.web", "static/morph.js", "text/javascript"),
    "room.js": ("server.web", "static/room.js", "text/javascript"),
}
"""Package, path and media type of each static file."""

DAY_S = 86_400.0


def render(request: Request, name: str, current: CurrentUser | None, *, status: int = 200, **facts: Any) -> Response:
    """Render a page.

    Args:
        request: The request being answered.
        name: The template's file name.
        current: The user; ``None`` for pages that need no sign-in.
        status: The HTTP status.
        facts: The template's variables.
    """
    sent: Form | None = getattr(request.state, "form", None)
    page = sent.page if sent else _own_address(request)
    html = (
        _environment()
        .get_template(f"templates/{name}")
        .render(
            current=current,
            form_fields=HiddenFields(csrf=current.csrf if current else "", page=page),
            here=request.url.path,
            address=str(request.url.path) + (f"?{request.url.query}" if request.url.query else ""),
            query=request.query_params,
            now_s=time.time(),
            oidc_title=getattr(request.app.state, "oidc_title", ""),
            **facts,
        )
    )
    response = HTMLResponse(html, status)
    if current is None or not current.csrf:
        return response
    context = context_of(request)
    return StoredDrafts(context.store).restore(request, page, response, is_secure=context.is_secure)


def _own_address(request: Request) -> str:
    """Return a page's path and query, without the confirmation of an earlier change."""
    query = urllib.parse.urlencode([pair for pair in request.query_params.multi_items() if pair[0] != "said"])
    return urllib.parse.quote(request.scope["path"]) + (f"?{query}" if query else "")


def redirect_with_message(path: str, message: str = "") -> RedirectResponse:
    """Redirect to a page after a change, which then shows a confirmation message."""
    query = f"?{urllib.parse.urlencode({'said': message})}" if message else ""
    return RedirectResponse(path + query, 303)


def error_page(request: Request, error: FLError, status: int) -> Response:
    """Render an error page. A user who is not signed in is redirected to the sign-in page, and back afterwards."""
    sent: Form | None = getattr(request.state, "form", None)
    if sent and isinstance(error, StaleFormError):
        return render(request, "stale.html", signed_in(request), status=status, error=error, form=sent)
    if sent and _has_session_ended(request, sent, error):
        return _sign_in_and_return(request, sent)
    if isinstance(error, SignInError) and request.method in SAFE_METHODS and request.url.path != "/sign-in":
        to = request.url.path + (f"?{request.url.query}" if request.url.query else "")
        return RedirectResponse(f"/sign-in?{urllib.parse.urlencode({'to': to})}", 303)
    return render(request, "error.html", None, status=status, error=error, code=status)


def _has_session_ended(request: Request, sent: Form, error: FLError) -> bool:
    """Return whether a form from one of the dashboard's pages was refused because the page's session has ended."""
    if not isinstance(error, (SignInError, ForbiddenError)):
        return False
    origin = urllib.parse.urlsplit(request.headers.get("origin", ""))
    if origin.netloc != request.headers.get("host"):  # another website must not fill in a form
        return False
    current = signed_in(request)
    return sent.is_from_ended_session(current.csrf if current else "")


def _sign_in_and_return(request: Request, sent: Form) -> Response:
    context = context_of(request)
    address = address_of(request)
    context.writes.check(f"drafts from {address}", what=f"forms without a session from {address}")
    query = urllib.parse.urlencode({"to": sent.page, "ended": "1"})
    response = RedirectResponse(f"/sign-in?{query}", 303)
    StoredDrafts(context.store).keep(request, response, sent, is_secure=context.is_secure)
    return response


def number(text: str, what: str, *, least: int, most: int) -> int:
    """Parse an integer from a form field or query parameter.

    Raises:
        InputError: If it is not an integer or is out of range.
    """
    try:
        value = int(text)
    except ValueError as err:
        raise InputError(f"{what} is {text[:40]!r}", hint=f"a whole number, {least} to {most}") from err
    if not least <= value <= most:
        raise InputError(f"{what} is {value}, must be {least} to {most}")
    return value


def serve(name: str) -> Response:
    """Serve a static file; 404 for unknown names."""
    return layout.serve_static(name, STATIC)


@functools.cache
def _environment() -> jinja2.Environment:
    environment = layout.add_layout(report_environment("server.web"))
    environment.filters |= {
        "span": span,
        "milliseconds": lambda value: f"{value:,.{0 if value >= 1 else 1}f} ms",
        "sentence": text.sentence,
        "label": text.label,
        "caption": text.label,
        "what_to_do": text.advice,
        "action_of": action_of,
        "remaining_advice": text.remaining_advice,
        "time": human_seconds,
        "pretty": lambda value: json.dumps(value, indent=2, sort_keys=True, ensure_ascii=False),
    }
    environment.globals["nothing"] = formatting.NOTHING
    environment.globals["assumed"] = form_states
    environment.globals["cached_rows"] = _cached_rows
    return environment


def _cached_rows(macro: str, rows: Iterable[Hashable], *arguments: Hashable) -> Markup:
    """Render each row with a macro of ``rows.html``. A live list is requested at every event, and few rows change."""
    return Markup("".join(_render_row(macro, row, *arguments) for row in rows))  # noqa: S704 (the macros escape)


@functools.lru_cache(maxsize=1024)
def _render_row(macro: str, *arguments: Hashable) -> str:
    return str(getattr(_environment().get_template("templates/rows.html").module, macro)(*arguments))


def authenticate_view(request: Request, *, role: Role = "viewer") -> CurrentUser:
    """Authenticate a page view.

    Raises:
        SignInError: If the user is not signed in and anonymous viewing is off.
        ForbiddenError: If the user lacks the role.
    """
    current = current_user(request)
    current.check(role)
    return current
