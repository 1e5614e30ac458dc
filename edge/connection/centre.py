"""Forwards Fleet API calls to the gateway for the endpoint and the intake: re-signed, metered and rate-limited."""

from __future__ import annotations

import asyncio
import time
from dataclasses import dataclass, field

from edge.connection.channel import Channel, LostError
from edge.connection.limits import Limits
from edge.connection.signing import NodeKey
from fl.errors import RefusedError
from fl.link import link_pb2

CALL_S = 15.0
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
    """Set when the SuperNode has activated the site's node, which the message stream may be waiting for."""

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
    ) -> Response:
        """Make a call with a small body.

        Args:
            method: The Fleet API method, which is the last part of the path.
            body: Flower's serialised request.
            wait_s: How long to wait for a connection; ``None`` waits indefinitely.
            timeout_s: How long to wait for the response, in addition to ``hold_s``.
            hold_s: How long the gateway may hold the call as a long poll.

        Raises:
            LostError: If there is no connection in time, or it was lost. The call can be retried.
            RefusedError: If the centre refuses this site or call.
        """
        async with self.channel.calling(wait_s) as stub:
            if self.channel.centre_problem:  # even a heartbeat would keep the node online, so that runs select it
                raise RefusedError(self.channel.centre_problem)
            call = link_pb2.FleetCall(
                method=method,
                body=body,
                signature=self.signature(),
                headers=self.versions,
                hold_s=hold_s,
            )
            answer = await stub.Call(call, timeout=timeout_s + hold_s)
            status = answer.status or (403 if answer.refusal else 200)
            return Response(status, answer.body, answer.refusal, answer.study)
        raise AssertionError("not reached")

    async def pull(self, method: str, body: bytes) -> Response:
        """Download the large response of ``get-fab`` into memory.

        Raises:
            LostError, RefusedError: As ``call``.
        """
        await self.limits.wait_until_allowed()
        async with self.channel.downloading() as stub:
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
