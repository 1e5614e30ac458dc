"""Limits that uvicorn lacks: the number of connections, the size of headers, and the time that a client may take."""

from __future__ import annotations

import asyncio
import time

from uvicorn.protocols.http.httptools_impl import STATUS_LINE

from fl.serving.app import Message, Receive, Send, respond
from fl.serving.protocol import Response
from fl.system._http import NoUpgradeProtocol

MAX_HEAD_BYTES = 64 * 1024


class BoundedProtocol(NoUpgradeProtocol):
    """One HTTP/1.1 connection. Subclasses set the limits, and the server calls ``enforce_deadline`` regularly.

    The deadline runs whenever the server waits for the client, and never while a request is in the queue.
    """

    max_connections: int
    timeout_s: float

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the deadline. A connection over the limit gets a 503, or none if there are twice too many."""
        super().connection_made(transport)
        self._head_bytes, self._is_in_body = 0, False
        self._restart_deadline()
        if len(self.connections) > 2 * self.max_connections:
            transport.abort()
        elif len(self.connections) > self.max_connections:
            self.app = _refuse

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
        if not self.transport.is_closing():
            body = Response.of({"error": message}).body
            head = b"content-type: application/json\r\ncontent-length: %d\r\nconnection: close\r\n\r\n" % len(body)
            self.transport.write(STATUS_LINE[code] + head + body)
            self.transport.close()


async def _refuse(scope: Message, receive: Receive, send: Send) -> None:
    await respond(send, Response.of({"error": "too many connections; retry later"}, 503), close=True)
