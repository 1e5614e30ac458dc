"""Middleware that adds security headers and limits the request size. Plain ASGI, so that streams are not buffered."""

from __future__ import annotations

from starlette.types import ASGIApp, Message, Receive, Scope, Send

CSP = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self' data:",
        "font-src 'self'",
        "connect-src 'self'",
        "form-action 'self'",
        "base-uri 'none'",
        "frame-ancestors 'none'",
    )
)
"""Allows no inline or third-party content."""

HEADERS: tuple[tuple[bytes, bytes], ...] = (
    (b"content-security-policy", CSP.encode()),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"permissions-policy", b"camera=(), geolocation=(), microphone=(), payment=(), usb=()"),
)
SECURE: tuple[tuple[bytes, bytes], ...] = ((b"strict-transport-security", b"max-age=31536000"),)
PRIVATE = (b"cache-control", b"no-store")
"""The default for responses without their own cache policy, because they are specific to the user."""

MIB = 1024 * 1024
MAX_BODY_BYTES = 2 * MIB


class Security:
    """ASGI middleware for security headers and the request size limit.

    Args:
        app: The wrapped application.
        is_secure: Whether it is served over HTTPS.
    """

    def __init__(self, app: ASGIApp, *, is_secure: bool) -> None:
        self._app = app
        self._headers = HEADERS + (SECURE if is_secure else ())

    def _limit_bytes(self, scope: Scope) -> int:
        """Return the size limit of a request's body. An application with uploads overrides this."""
        return MAX_BODY_BYTES

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle a request."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        limit_bytes = self._limit_bytes(scope)
        received_bytes = 0
        is_refused = False

        async def receive_limited() -> Message:
            nonlocal received_bytes, is_refused
            message = await receive()
            if message["type"] == "http.request":
                received_bytes += len(message.get("body", b""))
                if received_bytes > limit_bytes:
                    is_refused = True
                    return {"type": "http.disconnect"}
            return message

        async def send_with_headers(message: Message) -> None:
            if is_refused:  # the application saw a disconnect; discard its response
                return
            if message["type"] == "http.response.start":
                present = {name.lower() for name, _ in message.get("headers", ())}
                extra = [header for header in (*self._headers, PRIVATE) if header[0] not in present]
                message = {**message, "headers": [*message.get("headers", ()), *extra]}
            await send(message)

        length = dict(scope["headers"]).get(b"content-length", b"0")
        if not length.isdigit() or int(length) > limit_bytes:
            await _too_long(send_with_headers, limit_bytes)
            return
        try:
            await self._app(scope, receive_limited, send_with_headers)
        except Exception:
            if not is_refused:
                raise
        if is_refused:
            is_refused = False
            await _too_long(send_with_headers, limit_bytes)


async def _too_long(send: Send, limit_bytes: int) -> None:
    body = (
        b'{"title":"InputError","status":413,"detail":"the request is longer than %d MiB","hint":null,'
        b'"code":"request_too_long","key":null}'
    )
    headers = [(b"content-type", b"application/problem+json"), (b"connection", b"close")]
    await send({"type": "http.response.start", "status": 413, "headers": headers})
    await send({"type": "http.response.body", "body": body % (limit_bytes // MIB)})
