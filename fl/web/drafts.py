"""Keeps the input of a form whose session had ended, until its page is opened again. See ``fl.web.forms``.

The input is encrypted under a secret in a cookie that is named after the page. So only this browser finds it, no link
can plant input, and it survives the redirects of single sign-on::

    response = RedirectResponse(sign_in_address(to=form.page), 303)
    drafts.keep(request, response, form, is_secure=...)

    # wherever a page is rendered for a signed-in user:
    response = drafts.restore(request, page, HTMLResponse(html), is_secure=...)
"""

from __future__ import annotations

import abc
import dataclasses
import hashlib
import json
import secrets
import threading
import time
import urllib.parse

from starlette.requests import Request
from starlette.responses import HTMLResponse, Response

from fl.web import refill, sealing
from fl.web.forms import Form

LIFETIME_S = 24 * 3600
MAX_DRAFTS = 100
"""Anyone can send a form without a session, so the oldest draft makes room for a new one."""


class Drafts(abc.ABC):
    """The drafts of an application. A subclass stores them."""

    def keep(self, request: Request, response: Response, form: Form, *, is_secure: bool) -> None:
        """Store a form's input, and set its cookie on the response."""
        secret = secrets.token_urlsafe(32)
        text = json.dumps(dataclasses.asdict(form) | {"csrf": ""}, ensure_ascii=False)
        self._put(sealing.name_of(secret), sealing.seal(secret, text))
        cookie = _cookie_name(form.page, is_secure=is_secure)
        value = f"{secret}.{urllib.parse.quote(form.page, safe='')}"
        response.set_cookie(cookie, value, max_age=LIFETIME_S, secure=is_secure, httponly=True, samesite="lax")

    def restore(self, request: Request, page: str, response: Response, *, is_secure: bool) -> Response:
        """Return the response with the input of this browser's draft for the page, if any, and delete that draft.

        Args:
            request: The request that ``response`` answers.
            page: The address that the page's ``HiddenFields`` has.
            response: The rendered page.
            is_secure: Whether the browser uses HTTPS.
        """
        cookie = _cookie_name(page, is_secure=is_secure)
        secret = request.cookies.get(cookie, "").partition(".")[0]
        is_live_update = request.headers.get("sec-fetch-mode", "navigate") != "navigate"
        if not secret or request.method != "GET" or is_live_update:
            return response
        sealed = self._take(sealing.name_of(secret))
        if sealed is not None:
            fields = json.loads(sealing.unseal(secret, sealed))
            fields["entered"] = tuple((name, value) for name, value in fields["entered"])
            html = refill.with_input(bytes(response.body).decode(), Form(**fields))
            response = HTMLResponse(html, response.status_code)
        response.delete_cookie(cookie, secure=is_secure, httponly=True, samesite="lax")
        return response

    @abc.abstractmethod
    def _put(self, name: str, sealed: str) -> None:
        """Store a draft for ``LIFETIME_S``, and keep at most ``MAX_DRAFTS``."""

    @abc.abstractmethod
    def _take(self, name: str) -> str | None:
        """Delete and return a draft; ``None`` if it is unknown or has expired."""


class MemoryDrafts(Drafts):
    """The drafts of an application without a store."""

    def __init__(self) -> None:
        self._drafts: dict[str, tuple[str, float]] = {}
        self._lock = threading.Lock()

    def _put(self, name: str, sealed: str) -> None:
        with self._lock:
            if len(self._drafts) >= MAX_DRAFTS:
                del self._drafts[next(iter(self._drafts))]
            self._drafts[name] = (sealed, time.time() + LIFETIME_S)

    def _take(self, name: str) -> str | None:
        with self._lock:
            sealed, expires_s = self._drafts.pop(name, (None, 0.0))
        return sealed if time.time() < expires_s else None


def waiting_page(request: Request, *, is_secure: bool) -> str:
    """Return the page for which this browser has a draft, for a sign-in that does not know it; otherwise ``/``."""
    for name, value in request.cookies.items():
        page = urllib.parse.unquote(value.partition(".")[2])
        if name == _cookie_name(page, is_secure=is_secure):
            return page
    return "/"


def _cookie_name(page: str, *, is_secure: bool) -> str:
    prefix = "__Host-" if is_secure else ""
    return f"{prefix}fedfleet_draft_{hashlib.sha256(page.encode()).hexdigest()[:12]}"
