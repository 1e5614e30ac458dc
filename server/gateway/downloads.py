"""Stream objects and apps from SuperLink to sites, for ``calls``. Objects shared by several sites are fetched once."""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator
from typing import Any

from fl.flower.wire import fleet
from fl.link import link_pb2 as link
from server.gateway.counters import Counters
from server.gateway.fleet_client import PIECE_BYTES, FleetClient, check_signature
from server.gateway.nodes import Node, Nodes
from server.gateway.object_cache import MAX_OBJECT_BYTES, Fetched, ObjectCache

RUN_IS_OVER = 403
"""SuperLink's status for a request for an object of a run that is not running."""

HOLD_S = 3.0
"""How long to wait for an object that the ServerApp is still uploading."""
PAUSE_S, BACKOFF_FACTOR = 0.02, 1.3
"""Initial delay and backoff factor between requests for such an object, which gives about a dozen requests."""


class Downloads:
    """Serves the downloads of all nodes.

    Args:
        superlink: The source of objects and apps.
        nodes: The state that downloads are authorised against.
        counters: Counts the transferred bytes.
    """

    def __init__(self, superlink: FleetClient, nodes: Nodes, counters: Counters) -> None:
        self._superlink, self._nodes, self._counters = superlink, nodes, counters
        self._cache = ObjectCache()

    async def pull(self, node: Node, call: link.FleetCall, request: Any) -> AsyncIterator[tuple[int, int, bytes]]:
        """Stream the response to a call as tuples of HTTP status, total size in bytes, and chunk.

        Raises:
            RefusedError: If the requested object belongs to no message of this node.
        """
        if call.method == "pull-object":
            node.check_pull(request.run_id, request.object_id)
            fetched = await self._object(node, call, request)
            if (content := fetched.content) is not None:
                check_signature(fetched.status, call.signature)
                self._end_run(node, request.run_id, fetched.status)
                with self._cache.sending(request.run_id, request.object_id, content):
                    for start in range(0, max(1, len(content)), PIECE_BYTES):
                        piece = content[start : start + PIECE_BYTES]
                        self._counters.add(node.site, request.run_id, down=len(piece))
                        yield fetched.status, len(content), piece
                return
        else:
            node.check_run(request.run_id)
        async with self._superlink.pull(call.method, call.body, call.signature, call.headers) as (status, size, pieces):
            check_signature(status, call.signature)
            self._end_run(node, request.run_id, status)
            if size == 0:
                yield status, 0, b""
            async for piece in pieces:
                self._counters.add(node.site, request.run_id, down=len(piece))
                yield status, size, piece

    async def _object(self, node: Node, call: link.FleetCall, request: Any) -> Fetched:
        if request.object_id in node.deliveries:  # the message itself: no other site gets it
            return await self._fetch(call)
        return await self._cache.get(request.run_id, request.object_id, functools.partial(self._fetch, call))

    async def _fetch(self, call: link.FleetCall) -> Fetched:
        """Fetch an object, waiting while the ServerApp uploads it, because a SuperNode would sleep for a second."""
        until, pause_s = time.monotonic() + HOLD_S, PAUSE_S
        while True:
            async with self._superlink.pull(call.method, call.body, call.signature, call.headers) as answer:
                status, size, pieces = answer
                if size > MAX_OBJECT_BYTES:
                    return Fetched(status, None)
                body = b"".join([piece async for piece in pieces])
            is_early = status == 200 and size <= fleet.NO_CONTENT_BYTES and fleet.is_awaited(body)
            if not is_early or time.monotonic() > until:
                return Fetched(status, body)
            await asyncio.sleep(pause_s)
            pause_s *= BACKOFF_FACTOR

    def _end_run(self, node: Node, run_id: int, status: int) -> None:
        """Drop the deliveries of a run that has ended, so that they are not delivered again."""
        if status == RUN_IS_OVER:
            for delivery in [other for other in node.deliveries.values() if other.run_id == run_id]:
                self._nodes.drop(node, delivery)
