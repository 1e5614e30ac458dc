"""Limits that uvicorn lacks: the number of connections, the size of headers, and the time that a client may take."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from uvicorn.protocols.http.httptools_impl import STATUS_LINE

from fl.serving.protocol import Response
from fl.system.network.http import OVER_LIMIT, NoUpgradeProtocol

MAX_HEAD_BYTES = 64 * 1024


class BoundedProtocol(NoUpgradeProtocol):
    """One HTTP/1.1 connection. Subclasses set the limits, and the server calls ``enforce_deadline`` regularly.

    The deadline runs whenever the server waits for the client, and never while a request is in the queue.
    """

    app: Callable[..., Awaitable[None]]
    max_connections: int
    timeout_s: float

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the deadline. Over the limit, only the liveness probe is answered, and other requests get a 503."""
        super().connection_made(transport)
        self._head_bytes, self._is_in_body = 0, False
        self._restart_deadline()
        self.app_state = {OVER_LIMIT: len(self.connections) > self.max_connections}
        if len(self.connections) > 2 * self.max_connections:
            # The oldest connection over the limit makes room, so that idle ones cannot keep a probe out.
            others = (other for other in self.connections if isinstance(other, BoundedProtocol))
            excess = (other for other in others if other.app_state[OVER_LIMIT] and not other.transport.is_closing())
            min(excess, key=lambda other: other._deadline_s, default=self).transport.abort()

    def eof_received(self) -> bool:  # type: ignore[override]
        """Stay open for the response if the client has only finished sending. asyncio cannot do that with TLS."""
        if not self.cycle or self.cycle.response_complete or self._is_in_body or self.scheme == "https":
            return False
        self.cycle.keep_alive = False
        return True

    def data_received(self, data: bytes) -> None:
        """Parse data, unless the request line and headers are too long."""
        self._head_bytes += len(data)
        super().data_received(data)
        if self._head_bytes > MAX_HEAD_BYTES:
            self._fail(431, f"the headers have more than {MAX_HEAD_BYTES:,} bytes")

    def on_headers_complete(self) -> None:
        """Start a request."""
        self._head_bytes, self._is_in_body = 0, True
        super().on_headers_complete()

    def on_header(self, name: bytes, value: bytes) -> None:
        """Keep a header, but not a trailer of a chunked body."""
        if not self._is_in_body:
            super().on_header(name, value)

    def on_body(self, body: bytes) -> None:
        """Receive a part of the body, whose size the application limits."""
        self._head_bytes = 0
        super().on_body(body)

    def on_message_begin(self) -> None:
        """Give a new request the full time."""
        self._restart_deadline()
        super().on_message_begin()

    def on_message_complete(self) -> None:
        """Stop the deadline until the response is sent."""
        self._head_bytes, self._is_in_body = 0, False
        if self.cycle and not self.cycle.response_complete:
            self._deadline_s = float("inf")
        super().on_message_complete()

    def on_response_complete(self) -> None:
        """Restart the deadline, which now covers reading the response."""
        self._restart_deadline()
        super().on_response_complete()

    def send_400_response(self, msg: str) -> None:
        """Answer invalid HTTP in the protocol's error format."""
        self._fail(400, "the request is not valid HTTP/1.1")

    def enforce_deadline(self, now_s: float) -> None:
        """Close the connection if the client has exceeded its time."""
        if now_s < self._deadline_s:
            return
        is_unanswered = not self.cycle.response_started if self._is_in_body else self._head_bytes > 0
        if is_unanswered and not self.transport.is_closing():
            self._fail(408, f"the request did not arrive within {self.timeout_s:g} s")
        else:
            self.transport.abort()

    def _restart_deadline(self) -> None:
        self._deadline_s = time.monotonic() + self.timeout_s

    def _fail(self, code: int, message: str) -> None:
        if self.cycle and self.cycle.response_started and (self._is_in_body or not self.cycle.keep_alive):
            self.transport.close()  # the request has its response
        elif not self.transport.is_closing():
            body = Response.of({"error": message}).body
            head = b"content-type: application/json\r\ncontent-length: %d\r\nconnection: close\r\n\r\n" % len(body)
            self.transport.write(STATUS_LINE[code] + head + body)
            self.transport.close()
