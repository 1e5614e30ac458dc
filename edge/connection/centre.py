"""Forwards Fleet API calls to the gateway for the endpoint and the outbox: re-signed, metered and rate-limited."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from edge.connection.channel import Channel, LostError
from edge.connection.limits import Limits
from edge.connection.signing import NodeKey
from fl.errors import RefusedError
from fl.link import link_pb2

CALL_S = 15.0
PIECE_BYTES = 512 * 1024
SMALL_BYTES = 64 * 1024
"""Objects up to this size ignore transfer windows and budgets, because a refusal must always reach the run."""
RETRYABLE_STATUSES = (429, 502, 503, 504)
# Timeout of a transfer. Keepalive detects dead connections sooner.
STALLED_S = 3600.0


@dataclass(frozen=True, slots=True)
class Response:
    """The centre's response to a call."""

    status: int
    """HTTP status code."""
    body: bytes
    refusal: str = ""
    """Why the gateway refused the call; empty if the response is from SuperLink."""
    study: str = ""
    """For ``get-run``: the centre's description of the run, as JSON."""


@dataclass(slots=True)
class CentreClient:
    """The link's client for Fleet API calls to the centre."""

    channel: Channel
    node: NodeKey
    limits: Limits
    versions: dict[str, str] = field(default_factory=dict)
    """Flower's version headers, as the SuperNode last sent them."""
    node_activated: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the SuperNode has activated the site's node, which the direct route's stream may be waiting for."""

    def signature(self) -> link_pb2.Signature:
        """Sign the current time on the centre's clock."""
        return self.node.sign(time.time() + self.channel.clock_offset_s)

    async def call(
        self,
        method: str,
        body: bytes,
        *,
        wait_s: float | None = None,
        timeout_s: float = CALL_S,
        hold_s: float = 0.0,
        headers: Mapping[str, str] | None = None,
        before_sending: Callable[[], Awaitable[None]] | None = None,
    ) -> Response:
        """Make a call with a small body.

        Args:
            method: The Fleet API method, which is the last part of the path.
            body: Flower's serialised request.
            wait_s: How long to wait for a connection; ``None`` waits indefinitely.
            timeout_s: How long to wait for the response, in addition to ``hold_s``.
            hold_s: How long the gateway may hold the call as a long poll.
            headers: Additional headers.
            before_sending: Awaited after any wait for a connection.

        Raises:
            LostError: If there is no connection in time, or it was lost. The call can be retried.
            RefusedError: If the centre refuses this site or call.
        """
        async with self.channel.calling(wait_s) as stub:
            if self.channel.centre_problem:  # even a heartbeat would keep the node online, so that runs select it
                raise RefusedError(self.channel.centre_problem)
            if before_sending:
                await before_sending()
            call = link_pb2.FleetCall(
                method=method,
                body=body,
                signature=self.signature(),
                headers={**self.versions, **(headers or {})},
                hold_s=hold_s,
            )
            answer = await stub.Call(call, timeout=timeout_s + hold_s)
            status = answer.status or (403 if answer.refusal else 200)
            return Response(status, answer.body, answer.refusal, answer.study)
        raise AssertionError("not reached")

    async def push(
        self,
        run_id: int,
        session_id: str,
        object_id: str,
        content: Path,
        *,
        before_sending: Callable[[], Awaitable[None]] | None = None,
    ) -> Response:
        """Upload one object of a reply.

        Args:
            run_id: The reply's run.
            session_id: SuperLink's upload session, from ``push-messages``.
            object_id: SHA-256 of the content.
            content: The file to upload.
            before_sending: Awaited after any wait for a transfer window or a connection.

        Raises:
            LostError, RefusedError: As ``call``.
            OSError: If the content cannot be read.
        """
        size = content.stat().st_size
        unreadable: list[OSError] = []

        async def pieces() -> AsyncIterator[link_pb2.PushPiece]:
            try:
                async for piece in read():
                    yield piece
            except OSError as err:  # gRPC would only cancel the call
                unreadable.append(err)
                raise

        async def read() -> AsyncIterator[link_pb2.PushPiece]:
            head = link_pb2.PushHead(
                run_id=run_id,
                session_id=session_id,
                object_id=object_id,
                size_bytes=size,
                signature=self.signature(),
                headers=self.versions,
            )
            with content.open("rb") as file:
                piece = link_pb2.PushPiece(head=head)
                while True:
                    data = file.read(self.limits.up.piece_bytes(PIECE_BYTES))
                    if not data and not piece.HasField("head"):
                        return
                    await self.limits.up.acquire(len(data))
                    piece.data = data
                    self.limits.count(up=len(data))
                    yield piece
                    piece = link_pb2.PushPiece()

        if size > SMALL_BYTES:
            await self.limits.wait_until_allowed()
        async with self.channel.calling() as stub:
            if before_sending:
                await before_sending()
            try:
                answer = await stub.Push(pieces(), timeout=STALLED_S)
            except asyncio.CancelledError:
                if unreadable:
                    raise unreadable[0] from None
                raise
            return Response(answer.status or (403 if answer.refusal else 200), answer.body, answer.refusal)
        raise AssertionError("not reached")

    async def pull(self, method: str, body: bytes, *, wait_s: float | None = None) -> Response:
        """Download a large response into memory: ``pull-object`` or ``get-fab``.

        Raises:
            LostError, RefusedError: As ``call``.
        """
        await self.limits.wait_until_allowed()
        async with self.channel.downloading(wait_s) as stub:
            call = link_pb2.FleetCall(method=method, body=body, signature=self.signature(), headers=self.versions)
            status, refusal, size, data = 0, "", 0, bytearray()
            async for piece in stub.Pull(call, timeout=STALLED_S):
                if piece.HasField("head"):
                    status, refusal, size = piece.head.status, piece.head.refusal, piece.head.size_bytes
                data += piece.data
                self.limits.count(down=len(piece.data))
                await self.limits.down.acquire(len(piece.data))
            if not status and not refusal:
                raise LostError("the centre's response was empty")
            if size and len(data) != size:
                raise LostError("the centre's response was truncated")
            return Response(status or 403, bytes(data), refusal)
        raise AssertionError("not reached")


def is_final(answer: Response) -> bool:
    """Return whether a retry would get the same response."""
    return answer.status not in RETRYABLE_STATUSES and answer.status < 500
