"""Maps exceptions to HTTP responses: ``application/problem+json`` (RFC 9457), or an HTML page for browsers."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping

from fastapi import FastAPI, Request
from fastapi.exceptions import RequestValidationError
from sqlalchemy.exc import DataError, SQLAlchemyError
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse, Response

from fl.errors import (
    BusyError,
    FLError,
    InputError,
    RefusedError,
    StorageError,
    UnreachableError,
)
from fl.protocol import handshake
from server.actions.authorisation import MissingPermissionError
from server.store.outages import is_outage
from server.views.page import NotFoundError

log = logging.getLogger(__name__)

MEDIA_TYPE = "application/problem+json"


class SignInError(RefusedError):
    """The request has no credentials, or invalid ones."""


class ForbiddenError(RefusedError):
    """The user is authenticated but lacks permission."""


class RateLimitError(RefusedError):
    """A rate limit was exceeded.

    Args:
        message: The limit that was exceeded.
        again_after_s: Delay before a retry can succeed.
    """

    def __init__(self, message: str, *, again_after_s: float) -> None:
        super().__init__(message, hint=f"retry in {again_after_s:.0f} s")
        self.again_after_s = again_after_s


STATUSES: tuple[tuple[type[FLError], int], ...] = (
    (SignInError, 401),
    (ForbiddenError, 403),
    (MissingPermissionError, 403),
    (NotFoundError, 404),
    (RateLimitError, 429),
    (BusyError, 409),
    (RefusedError, 409),
    (InputError, 422),
    (StorageError, 503),
    (UnreachableError, 503),
)
"""HTTP status by error class. The first match applies; the default is 500."""


def status_of(error: FLError) -> int:
    """Return the HTTP status of an error."""
    return next((status for kind, status in STATUSES if isinstance(error, kind)), 500)


Page = Callable[[Request, FLError, int], Response]
"""Renders an error as HTML; the dashboard sets one as ``app.state.error_page``."""


def problem(request: Request, error: FLError) -> Response:
    """Return an error as problem+json, or as an HTML page if the client accepts HTML."""
    status = status_of(error)
    if (page := _page(request, error, status)) is not None:
        return page
    headers = {}
    if status == 401:
        headers["WWW-Authenticate"] = 'Bearer realm="fedfleet"'
    if isinstance(error, RateLimitError):
        headers["Retry-After"] = f"{max(1, round(error.again_after_s))}"
    elif status == 503:
        headers["Retry-After"] = "5"
    return _problem_response(request, status, error, headers)


def _page(request: Request, error: FLError, status: int) -> Response | None:
    """Return the error as an HTML page; ``None`` if the client does not accept HTML."""
    page: Page | None = getattr(request.app.state, "error_page", None)
    if page is None or "text/html" not in request.headers.get("accept", ""):
        return None
    return page(request, error, status)


def install(app: FastAPI) -> None:
    """Register the exception handlers."""

    @app.exception_handler(FLError)
    def _ours(request: Request, error: FLError) -> Response:
        return problem(request, error)

    @app.exception_handler(RequestValidationError)
    def _invalid(request: Request, error: RequestValidationError) -> Response:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])
        detail = str(first["msg"])
        message = f"{where}: {detail[:1].lower()}{detail[1:]}"[:300]
        if (page := _page(request, InputError(message), 422)) is not None:
            return page
        return _problem_response(request, 422, InputError(message, hint="see /api/v1/openapi.json"), {})

    @app.exception_handler(HTTPException)
    def _http(request: Request, error: HTTPException) -> Response:
        detail = {404: "not found", 405: f"method {request.method} is not allowed"}
        message = detail.get(error.status_code, str(error.detail).lower())
        if (page := _page(request, InputError(message), error.status_code)) is not None:
            return page
        return _problem_response(request, error.status_code, InputError(message), dict(error.headers or {}))

    @app.exception_handler(SQLAlchemyError)
    def _store(request: Request, error: SQLAlchemyError) -> Response:
        if isinstance(error, DataError) and "cannot contain NUL" in str(error.orig):  # psycopg gives it no SQLSTATE
            message = "the request contains a NUL character, which PostgreSQL does not accept"
            return problem(request, InputError(message, hint="remove it"))
        if not is_outage(error):  # a retry would not help
            return _bug(request, error)
        log.error("the store failed: %s", error)
        down = StorageError("the store is unavailable", hint="retry; each request reconnects")
        return problem(request, down)

    @app.exception_handler(Exception)
    def _bug(request: Request, error: Exception) -> Response:
        log.error("unhandled exception in %s %s", request.method, request.url.path, exc_info=error)
        message = "internal error (a bug in fedfleet); the control plane's log has the traceback"
        bug = FLError(message, code="bug")
        headers = {handshake.API_HEADER: str(handshake.REVISION)}  # this response passes no middleware
        return _page(request, bug, 500) or _problem_response(request, 500, bug, headers, kind="Bug")


def _problem_response(
    request: Request, status: int, error: FLError, headers: Mapping[str, str], *, kind: str = ""
) -> Response:
    kind = kind or type(error).__name__
    body = {
        "type": f"urn:fedfleet:{kind}",
        "title": kind,
        "status": status,
        "detail": error.message,
        "hint": error.hint,
        "code": error.code,
        "key": error.key,
        "instance": request.url.path,
    }
    return JSONResponse(body, status, dict(headers), media_type=MEDIA_TYPE)
