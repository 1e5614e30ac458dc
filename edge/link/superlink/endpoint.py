"""The link's stand-in for SuperLink: an ASGI application that serves Flower's Fleet API to the SuperNode on loopback.

The *link* is the site's process that connects to the gateway of the *centre*, the deployment that runs SuperLink. The
*runner* is the site's process that executes the ClientApp. The SuperNode activates the site's node through this
endpoint on both routes, and exchanges the messages of the SuperLink route. The link wakes the runner with the datagram
``mail`` when it delivers such a message, and sends ``dropped`` if the SuperNode polls again without having received it.

Flower's client waits 30 s for a response, and sleeps 3 s after an empty ``pull-messages``. That call is therefore held
until a message arrives, which also keeps an idle site cheap for the centre. A call that would exceed Flower's timeout
gets status 503. The work continues in the background, and Flower's retry receives the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Awaitable, Callable, Collection, MutableMapping
from pathlib import Path
from typing import Any

from edge.connection.centre import CentreClient, Response, is_final
from edge.connection.channel import LostError
from edge.connection.files import Files
from edge.link.outbox import AbandonedError, Outbox
from edge.link.policy_check import PolicyCheck, study_of
from edge.link.status import Status
from edge.link.superlink._stand_in import StandIn
from edge.spool import datagrams, studies
from fl.errors import FLError, RefusedError, StorageError
from fl.flower.wire import fleet
from fl.flower.wire.messages import REFUSED, attachment_digest

log = logging.getLogger(__name__)

Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]

MIB = 1024 * 1024
SMALL_BYTES, LARGE_BYTES = 8 * MIB, 2048 * MIB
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
        outbox: Stores and uploads replies.
        files: Downloads the models that messages refer to.
        status: Records activity and refusals.
        runner: The runner's notification socket, which need not exist.
        direct_reply_ids: Returns the direct route's replies, whose files must be kept; ``None`` keeps all files.
    """

    def __init__(
        self,
        centre: CentreClient,
        outbox: Outbox,
        files: Files,
        status: Status,
        *,
        runner: Path,
        direct_reply_ids: Callable[[], Collection[str] | None] = tuple,
    ) -> None:
        self._centre, self._outbox, self._files, self._status, self._runner = centre, outbox, files, status, runner
        self._policy, self._direct_reply_ids = PolicyCheck(centre, files, status), direct_reply_ids
        self._stand_in = StandIn(status)
        self._fetches: dict[tuple[str, bytes], asyncio.Task[Response]] = {}
        self._message: fleet.PendingMessage | None = None
        self._unconfirmed_id = ""
        self._background: set[asyncio.Task[None]] = set()
        self._methods: dict[str, Callable[[bytes], Awaitable[Response]]] = {
            "activate-node": self._activate,
            "deactivate-node": self._deactivate,
            "send-node-heartbeat": self._heartbeat,
            "pull-messages": self._pull_messages,
            "push-messages": self._push_messages,
            "get-run": self._get_run,
            "get-fab": self._get_fab,
            "push-object": self._push_object,
            "pull-object": lambda body: self._fetch("pull-object", body),
            "confirm-message-received": self._confirm,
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
            await _send(send, 404, _error_body("the link forwards only Flower's Fleet API calls"))
            return
        body = await _body(receive, LARGE_BYTES if method == "push-object" else SMALL_BYTES)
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
        response = await _unless_disconnected(self._answer(method, handler, body), receive)
        if response is not None:
            await _send(
                send, response.status, response.body or (_error_body(response.refusal) if response.refusal else b"")
            )

    async def _answer(self, method: str, handler: Callable[[bytes], Awaitable[Response]], body: bytes) -> Response:
        try:
            if self._centre.channel.refused and method in ("activate-node", "get-run", "get-fab", "pull-object"):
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
        except StorageError as err:
            log.warning("%s: %s", method, err.message)
            return Response(503, _error_body(err.message))

    def unanswered(self) -> dict[str, bool]:
        """Return the id of the SuperNode's unanswered message, if any, and whether the runner can take it."""
        if self._message is None or not self._status.run_id:
            return {}
        return {self._message.message_id: all(fetch.done() for fetch in self._fetches.values())}

    async def _deactivate(self, body: bytes) -> Response:
        return await self._centre.call("deactivate-node", body, wait_s=2.0, timeout_s=3.0)

    async def _activate(self, body: bytes) -> Response:
        """Handle a SuperNode start. Replies that its previous process had not fully pushed are lost."""
        for task in self._background:  # a late confirmation would stop the gateway from sending its message again
            task.cancel()
        self._outbox.forget_unfinished(self._direct_reply_ids())
        # The header lists the messages whose replies await upload, so that the gateway does not report them as lost.
        headers = {"fedfleet-holds": ",".join(self._outbox.answered_message_ids())} if self._outbox.waiting else {}
        self._status.run_id, self._message = 0, None
        for _ in range(MAX_ACTIVATION_ATTEMPTS):  # a starting centre is ready soon; Flower's backoff is exponential
            response = await self._centre.call(
                "activate-node", body, wait_s=HOLD_S - 10, timeout_s=10.0, headers=headers
            )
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
            if response.status == 401:
                return response  # the node was replaced: the SuperNode exits and is restarted
        return Response(200, fleet.heartbeat_response())

    async def _pull_messages(self, body: bytes) -> Response:
        if self._unconfirmed_id:  # its run has ended, and the runner would wait for its objects for ever
            datagrams.send(self._runner, {"dropped": self._unconfirmed_id})
            self._unconfirmed_id = ""
        self._stand_in.note_poll(body)
        self._stand_in.polls += 1
        try:
            return await self._poll(body)
        finally:
            self._stand_in.polls -= 1

    async def _poll(self, body: bytes) -> Response:
        """Long-poll for a message that the owner's policy allows."""
        ends_at = time.monotonic() + HOLD_S
        self._status.run_id = 0
        while (left_s := ends_at - time.monotonic()) > 0.5:
            # One message at a time, as in Flower: deliver the next one only after the last reply has been uploaded.
            if not await self._outbox.empty(left_s):
                break
            if self._centre.channel.refused:
                await asyncio.sleep(min(left_s, 1.0))
                continue
            left_s = ends_at - time.monotonic()
            try:
                response = await self._centre.call("pull-messages", body, wait_s=left_s, hold_s=max(0.0, left_s - 1))
            except (LostError, RefusedError):
                await asyncio.sleep(0.1)
                continue
            if response.status == 401:
                return response
            if response.status != 200:
                await asyncio.sleep(min(1.0, left_s))
                continue
            pending = fleet.parse_pending_message(response.body)
            if pending is None:
                continue
            try:
                await self._policy.check(pending)
            except RefusedError as err:
                await self._refuse(pending, err)
                continue
            self._deliver(pending)
            return response
        return Response(200, fleet.NO_MESSAGES)

    def _deliver(self, pending: fleet.PendingMessage) -> None:
        self._stand_in.note_message()
        self._message, self._status.run_id = pending, pending.run_id
        self._unconfirmed_id = pending.message_id
        self._status.has_requests.set()
        datagrams.send(self._runner, {"mail": pending.message_id, "run": pending.run_id})
        if digest := attachment_digest(pending.head):
            self._files.prefetch(pending.message_id, digest)  # download while the SuperNode and the runner prepare
        self._status.change()

    async def _refuse(self, pending: fleet.PendingMessage, refusal: RefusedError) -> None:
        """Send an error reply on the SuperNode's behalf, so that the run does not wait."""
        reason = await self._policy.refuse(pending, refusal)
        await self._outbox.answer(*fleet.error_reply(pending.head, REFUSED, reason))

    async def _push_messages(self, body: bytes) -> Response:
        response = self._outbox.announce(body)
        self._status.run_id = 0
        return Response(200, response)

    async def _push_object(self, body: bytes) -> Response:
        try:
            is_stored = await self._outbox.store_object(*fleet.pushed(body))
        except AbandonedError as err:
            return Response(403, _error_body(err.message))  # Flower's status for a finished run
        return Response(200, fleet.stored(is_stored))

    async def _get_run(self, body: bytes) -> Response:
        """Forward the SuperNode's first call for a run, and keep the run's description for the runner."""
        response = await self._centre.call("get-run", body, wait_s=HOLD_S - 10, timeout_s=10.0)
        if response.status == 200:
            studies.store(self._status.home, fleet.parse("get-run", body, fleet.METHODS).run_id, study_of(response))
        return response

    async def _get_fab(self, body: bytes) -> Response:
        """Download the app, and refuse it if its digest differs from the run's."""
        response = await self._fetch("get-fab", body)
        if response.status != 200:
            return response
        _, expected = fleet.parse_fab_request(body)
        actual = fleet.fab_digest(response.body)
        if actual != expected and self._message is not None:
            await self._refuse(
                self._message, RefusedError(f"the received app is {actual}, but the run names {expected}")
            )
            return Response(403, _error_body("the app is not the one that the run names"))
        return response

    async def _fetch(self, method: str, body: bytes) -> Response:
        """Download a large response once, even if the SuperNode times out and repeats the request."""
        key = (method, body)
        task = self._fetches.get(key)
        if task is None:
            task = self._fetches[key] = asyncio.create_task(self._fetch_with_retries(method, body))
        try:
            async with asyncio.timeout(HOLD_S):
                return await asyncio.shield(task)
        except TimeoutError:
            raise LostError("the download is still in progress") from None
        finally:
            if task.done():
                self._fetches.pop(key, None)

    async def _fetch_with_retries(self, method: str, body: bytes) -> Response:
        while True:
            try:
                return await self._centre.pull(method, body)
            except LostError:
                await asyncio.sleep(0.1)

    async def _confirm(self, body: bytes) -> Response:
        """Forward a confirmation. If the centre is unreachable, report success and retry in the background."""
        fleet.confirmed(body)  # refuses a malformed request
        self._unconfirmed_id = ""
        try:
            response = await self._centre.call("confirm-message-received", body, wait_s=2.0, timeout_s=5.0)
            if is_final(response) and response.status != 200:
                return response
            is_confirmed = response.status == 200
        except LostError:
            is_confirmed = False
        if not is_confirmed:
            task = asyncio.create_task(self._retry_confirm(body))
            self._background.add(task)
            task.add_done_callback(self._background.discard)
        return Response(200, b"")

    async def _retry_confirm(self, body: bytes) -> None:
        """Retry a confirmation until the centre receives it, while the task execution continues."""
        while True:
            try:
                if is_final(await self._centre.call("confirm-message-received", body)):
                    return
            except LostError:
                pass
            except FLError:
                return
            await asyncio.sleep(0.2)

    def stop(self) -> None:
        """Cancel all downloads and background calls."""
        for task in (*self._fetches.values(), *self._background):
            task.cancel()


async def _body(receive: Receive, limit: int) -> bytes | None:
    """Read a request body; return ``None`` if it exceeds ``limit``."""
    pieces, size = [], 0
    while True:
        message = await receive()
        if message["type"] == "http.disconnect":
            return b""
        size += len(message.get("body", b""))
        if size > limit:
            return None
        pieces.append(message.get("body", b""))
        if not message.get("more_body", False):
            return b"".join(pieces)


async def _unless_disconnected(work: Any, receive: Receive) -> Response | None:
    """Await ``work``. If the client disconnects first, cancel it and return ``None``, so that no message is lost."""
    task = asyncio.ensure_future(work)

    async def wait_for_disconnect() -> None:
        while (await receive())["type"] != "http.disconnect":
            pass

    disconnect = asyncio.ensure_future(wait_for_disconnect())
    try:
        await asyncio.wait({task, disconnect}, return_when=asyncio.FIRST_COMPLETED)
        return task.result() if task.done() else None
    finally:
        for future in (task, disconnect):
            future.cancel()
        await asyncio.gather(task, disconnect, return_exceptions=True)


async def _send(send: Send, status: int, body: bytes) -> None:
    content_type = fleet.PROTOBUF if status == 200 else "application/json"
    headers = [(b"content-type", content_type.encode()), (b"content-length", str(len(body)).encode())]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _error_body(text: str) -> bytes:
    return json.dumps({"detail": text[:500]}).encode()
