"""The link's stand-in for SuperLink: an ASGI application that serves Flower's Fleet API to the SuperNode on loopback.

The *link* is the site's process that connects to the gateway of the *centre*, the deployment that runs SuperLink. The
SuperNode activates the site's node through this endpoint, and keeps it online with heartbeats and ``pull-messages``.
It never gets a message, because ``edge.link`` checks each one against the owner's policy for the runner.

Flower's client waits 30 s for a response, and sleeps 3 s after an empty ``pull-messages``. That call is therefore held
for nearly as long, which keeps an idle site cheap for the centre. A call that would exceed Flower's timeout gets status
503, which Flower retries. So does one that the link's end interrupts: after status 500, the SuperNode would stop
polling for good, but keep answering its health check.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Awaitable, Callable, MutableMapping
from typing import Any

from edge.connection.centre import CentreClient, Response
from edge.connection.channel import LostError
from edge.link.status import Status
from edge.link.superlink.stand_in import UNKNOWN_NODE, StandIn
from fl.errors import RefusedError
from fl.flower.wire import fleet

log = logging.getLogger(__name__)

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]

MAX_BODY_BYTES = 64 * 1024
HOLD_S = 24.0
"""Maximum time to hold a request; Flower's client times out after 30 s."""
MAX_ACTIVATION_ATTEMPTS = 8
"""Maximum attempts to forward ``activate-node`` while the centre responds with status 503."""
HEARTBEAT_S = 3.0
"""Flower waits 5 s for the answer to a heartbeat."""
FORWARDED_HEADERS = ("flwr-package-name", "flwr-package-version", "flwr-component-name")


class Endpoint:
    """The ASGI application.

    Args:
        centre: Client to which calls are forwarded.
        status: Records when the SuperNode last called.
    """

    def __init__(self, centre: CentreClient, status: Status) -> None:
        self._centre = centre
        self._status = status
        self._stopping = asyncio.Event()
        self.stand_in = StandIn(status)
        self._methods: dict[str, Callable[[bytes], Awaitable[Response]]] = {
            "activate-node": self._activate,
            "deactivate-node": self._deactivate,
            "send-node-heartbeat": self._heartbeat,
            "pull-messages": self._pull_messages,
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one HTTP request."""
        if scope["type"] != "http":
            return
        path = str(scope["path"])
        headers = {name.decode("latin-1").lower(): value.decode("latin-1") for name, value in scope["headers"]}
        method = path.removeprefix(fleet.PREFIX)
        handler = self._methods.get(method) if path.startswith(fleet.PREFIX) else None
        if scope["method"] != "POST" or handler is None:
            await _send(send, 404, _error_body("the link forwards only the calls that keep a Flower node online"))
            return
        body = await _body(receive)
        if body is None:
            await _send(send, 413, _error_body("the body is too large"))
            return
        try:
            self._centre.node.check(headers, time.time())
        except RefusedError as err:
            # The clock may have jumped during the call. After 503 the SuperNode signs again; after 403 it would exit.
            await _send(send, 503 if err.code == "signature_expired" else 403, _error_body(err.message))
            return
        self._status.node_seen_s = time.time()
        self._centre.versions = {name: headers[name] for name in FORWARDED_HEADERS if name in headers}
        stopping = asyncio.Event() if method == "deactivate-node" else self._stopping  # part of the site's stop
        response = await _unless_ended(self._answer(method, handler, body), receive, stopping)
        refusal = _error_body(response.refusal) if response.refusal else b""
        await _send(send, response.status, response.body or refusal)

    def stop(self) -> None:
        """End the held calls."""
        self._stopping.set()

    async def _answer(self, method: str, handler: Callable[[bytes], Awaitable[Response]], body: bytes) -> Response:
        try:
            if self._centre.channel.refused and method == "activate-node":
                await asyncio.sleep(HOLD_S / 4)
                return Response(503, _error_body(self._centre.channel.refused))
            async with asyncio.timeout(HOLD_S + 2):
                return await handler(body)
        except (LostError, TimeoutError) as err:
            log.info("%s: %s", method, str(err) or "timed out")
            return Response(503, _error_body(str(err) or "the centre has not answered yet"))
        except RefusedError as err:
            log.warning("%s: refused: %s", method, err.message)
            # A refused site may be approved again, so the SuperNode should retry. An invalid request never succeeds.
            return Response(503 if self._centre.channel.refused else 400, _error_body(err.message))
        except Exception:
            log.exception("%s has failed", method)
            return Response(503, _error_body("see the link's log"))

    async def _deactivate(self, body: bytes) -> Response:
        return await self._centre.call("deactivate-node", body, wait_s=2.0, timeout_s=3.0)

    async def _activate(self, body: bytes) -> Response:
        for _ in range(MAX_ACTIVATION_ATTEMPTS):  # a starting centre is ready soon; Flower's backoff is exponential
            response = await self._centre.call("activate-node", body, wait_s=HOLD_S - 10, timeout_s=10.0)
            if response.status != 503:
                break
            await asyncio.sleep(0.5)
        if response.status == 200:
            self._centre.node_activated.set()
        return response

    async def _heartbeat(self, body: bytes) -> Response:
        """Forward a heartbeat if connected. Report success anyway, so that an outage does not stop the SuperNode."""
        with contextlib.suppress(LostError, RefusedError):
            response = await self._centre.call("send-node-heartbeat", body, wait_s=0.2, timeout_s=HEARTBEAT_S)
            if response.status == UNKNOWN_NODE:
                return response  # the node was replaced: the SuperNode exits and is restarted
        return Response(200, fleet.heartbeat_response())

    async def _pull_messages(self, body: bytes) -> Response:
        self.stand_in.note_poll(body)
        self.stand_in.polls += 1
        try:
            return await self._poll(body)
        finally:
            self.stand_in.polls -= 1

    async def _poll(self, body: bytes) -> Response:
        """Hold a long poll at the gateway, and return no message, whatever the centre sends."""
        ends_at = time.monotonic() + HOLD_S
        while (left_s := ends_at - time.monotonic()) > 0.5:
            if self._centre.channel.refused:
                await asyncio.sleep(min(left_s, 1.0))
                continue
            try:
                response = await self._centre.call("pull-messages", body, wait_s=left_s, hold_s=max(0.0, left_s - 1))
            except (LostError, RefusedError):
                await asyncio.sleep(0.1)
                continue
            if response.status == UNKNOWN_NODE:
                return response
            if response.status != 200 or response.body != fleet.NO_MESSAGES:
                await asyncio.sleep(min(1.0, left_s))
        return Response(200, fleet.NO_MESSAGES)


async def _body(receive: Receive) -> bytes | None:
    """Read a request body; return ``None`` if it exceeds ``MAX_BODY_BYTES``."""
    pieces, size = [], 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            return b""
        size += len(message.get("body", b""))
        if size > MAX_BODY_BYTES:
            return None
        pieces.append(message.get("body", b""))
        if not message.get("more_body", False):
            return b"".join(pieces)


async def _unless_ended(work: Any, receive: Receive, stopping: asyncio.Event) -> Response:
    """Await ``work``. Cancel it if the client disconnects or the link stops first, so that its poll ends."""
    task = asyncio.ensure_future(work)

    async def wait_for_disconnect() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    futures = [task, asyncio.ensure_future(wait_for_disconnect()), asyncio.ensure_future(stopping.wait())]
    try:
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else Response(503, _error_body("the link is stopping"))
    finally:
        for future in futures:
            future.cancel()
        await asyncio.gather(*futures, return_exceptions=True)


async def _send(send: Send, status: int, body: bytes) -> None:
    content_type = fleet.PROTOBUF if status == 200 else "application/json"
    headers = [(b"content-type", content_type.encode()), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _error_body(text: str) -> bytes:
    return json.dumps({"detail": text[:500]}).encode()
