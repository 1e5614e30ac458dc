"""The page layout and its static files.

A template extends ``layout.html``, which needs the variable ``here``, the path of the request.
"""

from __future__ import annotations

import datetime
import urllib.parse
from collections.abc import Mapping

import jinja2
from starlette.responses import Response

from fl import __version__
from fl.report import formatting
from fl.report.render.templates import asset

STYLES: Mapping[str, tuple[str, str, str]] = {
    "report.css": ("fl.report", "page.css", "text/css"),
    "room.css": ("fl.web", "room.css", "text/css"),
    "forms.js": ("fl.web", "forms.js", "text/javascript"),
}
"""Package, path and media type of each file that the layout loads from ``/static/``."""


def add_layout(environment: jinja2.Environment) -> jinja2.Environment:
    """Add the shared templates and the filters ``when`` and ``query`` to an environment, and return the environment."""
    shared = {name: asset(name, "fl.web") for name in ("layout.html", "forms.html")}
    loaders: list[jinja2.BaseLoader] = [jinja2.DictLoader(shared)]
    if environment.loader is not None:
        loaders.append(environment.loader)
    environment.loader = jinja2.ChoiceLoader(loaders)
    environment.filters |= {"when": when, "query": _query_string}
    environment.globals["version"] = __version__
    return environment


def serve_static(name: str, files: Mapping[str, tuple[str, str, str]]) -> Response:
    """Serve one of ``files``, which has the form of ``STYLES``; 404 for other names."""
    if name not in files:
        return Response(status_code=404)
    package, path, kind = files[name]
    return Response(
        asset(path, package), media_type=kind, headers={"Cache-Control": "no-cache", "ETag": f'"{__version__}"'}
    )


def when(time_s: float | None, *, seconds: bool = False) -> str:
    """Format a Unix time in UTC, to match the logs, and in the style of the status texts.

    Example:
        >>> when(56_000), when(56_000, seconds=True)
        ('1 Jan 1970 15:33 UTC', '1 Jan 1970 15:33:20 UTC')
    """
    if time_s is None:
        return formatting.NOTHING
    at = datetime.datetime.fromtimestamp(time_s, datetime.UTC)
    return f"{at.day} {at:%b %Y %H:%M}{f':{at:%S}' if seconds else ''} UTC"


def _query_string(parameters: Mapping[str, object]) -> str:
    return urllib.parse.urlencode({name: value for name, value in parameters.items() if value not in ("", None)})
