"""Converts the API client's connection failures and error responses to ``fl.errors`` exceptions."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import httpx
from pydantic import ValidationError

import fl.errors
from fl.console import human_bytes
from fl.errors import BusyError, ConfigError, FLError, InputError, RefusedError, StorageError, UnreachableError
from fl.system.error_details import (
    RetryAfter,
    with_detail,
)

BY_STATUS: dict[int, type[FLError]] = {
    401: RefusedError,
    403: RefusedError,
    404: ConfigError,
    409: BusyError,
    422: InputError,
    429: RefusedError,
    503: StorageError,
}
"""Fallback by HTTP status, if the response does not name a class of ``fl.errors``."""


@contextlib.contextmanager
def translated_errors(url: str) -> Iterator[None]:
    """Convert transport and validation errors to ``UnreachableError``.

    Raises:
        UnreachableError: If the control plane is unreachable, or this release cannot parse its response.
    """
    try:
        yield
    except httpx.HTTPError as err:
        message = str(err) or type(err).__name__
        hint = None
        if "CERTIFICATE_VERIFY_FAILED" in message:
            hint = "pass the CA certificate of the centre or its Ingress with --ca, or use fl server login"
        raise UnreachableError(f"the control plane at {url} is unreachable: {message}", hint=hint) from err
    except ValidationError as err:
        hint = "use the same release of fedfleet at both ends"
        raise UnreachableError(f"{url} sent a response that this release cannot parse", hint=hint) from err


def error_from_response(url: str, answer: httpx.Response) -> FLError:
    """Return the exception for an error response whose body has been read."""
    try:
        facts = answer.json()
    except ValueError:
        facts = {}
    if not isinstance(facts, dict) or "detail" not in facts:
        if answer.status_code == 413:
            size = human_bytes(int(answer.request.headers.get("content-length", 0)))
            fix = "raise the proxy's limit for request bodies to 16 MiB; for ingress-nginx, proxy-body-size"
            message = f"a proxy in front of {url} refused a request of {size}, because it exceeds its size limit"
            return ConfigError(message, hint=fix, code="request_too_long")
        if answer.status_code in (502, 503, 504):
            message = f"the proxy at {url} got no response from the control plane (status {answer.status_code})"
            return UnreachableError(message, hint="check that the centre runs, and the proxy's backend and timeouts")
        message = f"{url} returned status {answer.status_code} and does not look like a control plane"
        return UnreachableError(message, hint="check --server")
    kind = getattr(fl.errors, str(facts.get("title")), None)
    if not (isinstance(kind, type) and issubclass(kind, FLError)):
        kind = BY_STATUS.get(answer.status_code, FLError)
    hint, code, key = (str(facts[name]) if facts.get(name) else None for name in ("hint", "code", "key"))
    error: FLError = kind(str(facts["detail"]), hint=hint, code=code, key=key)
    delay = answer.headers.get("retry-after", "")
    return with_detail(error, RetryAfter(int(delay))) if delay.isdecimal() else error
