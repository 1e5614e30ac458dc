"""What every route needs: the site, its policy, and the templates."""

from __future__ import annotations

import functools
import urllib.parse

import jinja2
from fastapi import Request, Response
from fastapi.responses import HTMLResponse
from markupsafe import Markup
from starlette.exceptions import HTTPException

from edge.home import Home
from edge.owner.approvals.study_code import visible
from edge.owner.egress import site_pause
from edge.shell import owner_command
from fl.errors import FLError
from fl.policy.loader import Policy
from fl.report.render import templates
from fl.web import layout
from fl.web.drafts import Drafts
from fl.web.forms import Form, HiddenFields


def home_of(request: Request) -> Home:
    """Return the site's state directory."""
    home: Home = request.app.state.home
    return home


def policy_of(request: Request) -> Policy:
    """Read the policy as it is now.

    Raises:
        ConfigError, RefusedError: If it is invalid.
    """
    return Policy.from_file(home_of(request).policy)


def is_secure(request: Request) -> bool:
    """Whether the browser uses TLS, with the console or with a proxy at ``console.url``."""
    public_url: str = request.app.state.settings.base_url
    return request.scope["scheme"] == "https" or public_url == f"https://{request.headers['host']}"


def address_of(request: Request) -> str:
    """Return the path and query of the page that was requested, or that a form was sent from."""
    form: Form | None = request.state.form
    if form is not None:
        return form.page
    path = urllib.parse.quote(request.scope["path"])
    query = request.scope["query_string"].decode(errors="replace")
    return f"{path}?{query}" if query else path


def entered(request: Request) -> dict[str, str]:
    """Return the fields that a person has filled in; none unless the request is a form."""
    form: Form | None = request.state.form
    return dict(form.entered) if form else {}


def render(request: Request, template: str, /, *, status: int = 200, **values: object) -> Response:
    """Render a page. Every value is escaped, and its invisible characters are shown."""
    session = request.state.session
    frame = {"site_id": request.app.state.site_id, "session": session, "here": request.scope["path"]}
    frame["read_only"] = bool(session and session.user.read_only)
    now_s = request.app.state.sessions.clock()
    frame["token_notice"] = session.user.describe_expiry(now_s) if session and session.user.needs_renewal(now_s) else ""
    if session:
        frame["pause"] = site_pause.notice(home_of(request))
        frame["form_fields"] = HiddenFields(csrf=session.csrf, page=address_of(request))
    html = _environment().get_template(f"templates/{template}").render(frame | values)
    response = HTMLResponse(html.encode(errors="backslashreplace"), status)
    if not session:
        return response
    drafts: Drafts = request.app.state.drafts
    return drafts.restore(request, address_of(request), response, is_secure=is_secure(request))


def render_stale(request: Request, error: Exception) -> Response:
    """Render the differences of a ``StaleFormError``."""
    return render(request, "stale.html", status=409, error=error, form=request.state.form)


def render_error(request: Request, error: FLError) -> Response:
    """Render a failure of the site. The error must have passed ``worker.without_records``."""
    return render(request, "error.html", status=503, heading="This page is not available", error=error)


def render_refusal(request: Request, refusal: Exception) -> Response:
    """Render the answer to an invalid request."""
    if not isinstance(refusal, HTTPException):
        refusal = HTTPException(400, "the address has an invalid parameter")
    heading = "Not found" if refusal.status_code == 404 else "Request refused"
    return render(request, "error.html", status=refusal.status_code, heading=heading, error=FLError(refusal.detail))


@functools.cache
def _environment() -> jinja2.Environment:
    environment = layout.add_layout(templates.environment("edge.console"))
    environment.filters |= {"visible": visible, "owner_command": owner_command}
    environment.finalize = _show_invisible
    return environment


def _show_invisible(value: object) -> object:
    return visible(value) if isinstance(value, str) and not isinstance(value, Markup) else value
