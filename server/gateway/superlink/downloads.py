"""Pass runs and apps from SuperLink to sites, for ``calls``. Each is fetched once for all sites.

SuperLink handles one request at a time, in a few milliseconds each, and a run with 1,000 sites would request its
description and its app 1,000 times. All authorised sites get the same bytes.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from typing import Any

from fl.link import link_pb2 as link
from server.gateway.counters import Counters
from server.gateway.nodes import Node
from server.gateway.superlink.fleet_client import PIECE_BYTES, FleetClient, check_signature
from server.settings.gateway import MIB

MAX_OBJECT_BYTES = 8 * MIB
"""Largest object, a run or an app, that is cached. A larger one is streamed to each site separately."""
CAPACITY_BYTES = 64 * MIB
"""Limit on the cache size, and on the bytes held for slow sites. Beyond the latter, objects are streamed."""
KEEP_S = 60.0


@dataclasses.dataclass(frozen=True, slots=True)
class Fetched:
    """SuperLink's response for an object. ``content`` is ``None`` if it was not read and must be streamed."""

    status: int
    content: bytes | None


class ObjectCache:
    """A size-limited LRU cache of objects, keyed by run and object ID."""

    def __init__(self) -> None:
        self._cached: OrderedDict[tuple[int, str], bytes] = OrderedDict()
        self._bytes = 0
        self._fetching: dict[tuple[int, str], asyncio.Task[Fetched]] = {}
        self._sending: dict[tuple[int, str], int] = {}
        self._sending_bytes = 0

    @contextlib.contextmanager
    def sending(self, run_id: int, object_id: str, content: bytes) -> Iterator[None]:
        """Count an object's memory as in use while it is being sent to a site."""
        key = run_id, object_id
        self._sending[key] = self._sending.get(key, 0) + 1
        self._sending_bytes += len(content) if self._sending[key] == 1 else 0
        try:
            yield
        finally:
            self._sending[key] -= 1
            if not self._sending[key]:
                del self._sending[key]
                self._sending_bytes -= len(content)

    async def get(self, run_id: int, object_id: str, fetch: Callable[[], Awaitable[Fetched]]) -> Fetched:
        """Return an object from the cache, or fetch it once for all concurrent callers.

        Args:
            run_id: The object's run.
            object_id: The object's ID.
            fetch: Requests the object from SuperLink. An error applies only to this caller; the others then fetch.
        """
        key = run_id, object_id
        while (content := self._cached.get(key)) is None and (fetching := self._fetching.get(key)) is not None:
            fetched = await asyncio.shield(fetching)
            if fetched.status == 200:
                return fetched
        if content is not None:
            self._cached.move_to_end(key)
            return Fetched(200, content)
        if self._sending_bytes > CAPACITY_BYTES:
            return Fetched(200, None)
        task = self._fetching[key] = asyncio.ensure_future(self._fetch(key, fetch))
        return await asyncio.shield(task)

    async def _fetch(self, key: tuple[int, str], fetch: Callable[[], Awaitable[Fetched]]) -> Fetched:
        try:
            fetched = await fetch()
            if fetched.status == 200 and fetched.content is not None:
                self._keep(key, fetched.content)
            return fetched
        finally:
            del self._fetching[key]

    def _keep(self, key: tuple[int, str], content: bytes) -> None:
        self._cached[key] = content
        self._bytes += len(content)
        while self._bytes > CAPACITY_BYTES:
            self._drop(next(iter(self._cached)))
        asyncio.get_running_loop().call_later(KEEP_S, self._drop, key)

    def _drop(self, key: tuple[int, str]) -> None:
        self._bytes -= len(self._cached.pop(key, b""))


class Downloads:
    """Serves the downloads of all nodes.

    Args:
        superlink: The source of runs and apps.
        counters: Counts the transferred bytes.
    """

    def __init__(self, superlink: FleetClient, counters: Counters) -> None:
        self._superlink, self._counters = superlink, counters
        self._cache = ObjectCache()

    async def run(self, node: Node, call: link.FleetCall, run_id: int) -> tuple[int, bytes]:
        """Return the HTTP status and the body of the response to ``get-run``.

        Raises:
            RefusedError: If this node has no message of the run.
        """

        async def fetch() -> Fetched:
            return Fetched(*await self._superlink.call(call.method, call.body, call.signature, call.headers))

        _check_run(node, call, run_id)
        fetched = await self._cache.get(run_id, call.method, fetch)
        if fetched.content is None:  # the cache is full
            fetched = await fetch()
        return fetched.status, fetched.content or b""

    async def pull(self, node: Node, call: link.FleetCall, request: Any) -> AsyncIterator[tuple[int, int, bytes]]:
        """Stream the response to ``get-fab`` as tuples of HTTP status, total size in bytes, and chunk.

        Raises:
            RefusedError: If this node has no message of the run.
        """
        _check_run(node, call, request.run_id)
        key = f"app {request.hash_str}"
        fetched = await self._cache.get(request.run_id, key, functools.partial(self._fetch, call))
        if (content := fetched.content) is not None:
            check_signature(fetched.status, call.signature)
            with self._cache.sending(request.run_id, key, content):
                for start in range(0, max(1, len(content)), PIECE_BYTES):
                    piece = content[start : start + PIECE_BYTES]
                    self._counters.add(node.site, request.run_id, down=len(piece))
                    yield fetched.status, len(content), piece
            return
        async with self._superlink.pull(call.method, call.body, call.signature, call.headers) as (status, size, pieces):
            check_signature(status, call.signature)
            if size == 0:
                yield status, 0, b""
            async for piece in pieces:
                self._counters.add(node.site, request.run_id, down=len(piece))
                yield status, size, piece

    async def _fetch(self, call: link.FleetCall) -> Fetched:
        async with self._superlink.pull(call.method, call.body, call.signature, call.headers) as (status, size, pieces):
            return Fetched(status, None if size > MAX_OBJECT_BYTES else b"".join([piece async for piece in pieces]))


def _check_run(node: Node, call: link.FleetCall, run_id: int) -> None:
    """Authorise a request for a run or its app. SuperLink does not see the signature if the response is cached."""
    node.check_run(run_id)
    node.verify(call.signature)
