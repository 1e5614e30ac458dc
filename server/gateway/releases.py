"""Delivers releases to sites: their assignments, and the model files. ``servicers`` calls this module."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from typing import Any, TypeVar

from fl.config.names import printable
from fl.errors import RefusedError
from fl.link import assignments
from fl.link import link_pb2 as link
from fl.link.chunks import Piece
from fl.protocol.tags import Tag, with_tag
from server.gateway import store_access
from server.gateway.files import Files
from server.gateway.nodes import Node
from server.home import Home
from server.registry import releases
from server.registry.sites import Admitted
from server.store import Store

T = TypeVar("T")

POLL_EVERY_S, MAX_POLLS_PER_S = 2.0, 25.0
"""How often a serving site checks its assignments. The interval grows with the number of such sites."""


class ReleaseDelivery:
    """Answers the sites' calls about releases.

    Args:
        store: The centre's store. Without one, no site has a release.
        home: The state directory, which holds the model files.
    """

    def __init__(self, store: Store | None = None, home: Home | None = None) -> None:
        self._store, self._home = store, home
        self._polling_sites: set[str] = set()

    async def version(self, admitted: Admitted) -> int:
        """Return a number that changes with a site's assignments; 0 if it has none."""
        return await self._read(releases.version_of, admitted.site) or 0

    async def assignments(self, admitted: Admitted, known_version: int) -> link.ReleasesReply:
        """Return a site's assignments, unless the site already has their version."""
        self._polling_sites.add(admitted.site)
        reply = link.ReleasesReply(
            releases_version=await self.version(admitted),
            again_after_s=max(POLL_EVERY_S, len(self._polling_sites) / MAX_POLLS_PER_S),
        )
        if reply.releases_version not in (0, known_version):  # a change since then causes another update
            found = await self._read(releases.assignments, admitted.site) or ()
            reply.assignments.extend(map(assignments.encode, found))
        return reply

    async def stream_download(
        self, admitted: Admitted, node: Node, ask: link.FileAsk, files: Files
    ) -> AsyncIterator[Piece]:
        """Stream the model of a release, starting at the requested offset.

        Raises:
            RefusedError: If no such release is assigned to the site, or the site is quarantined during the transfer.
        """
        path = await self._read(releases.file_for, self._home, admitted.site, ask.digest)
        if path is None:
            reason = f"the centre has no release with the file {printable(ask.digest, 16)} for this site"
            raise RefusedError(with_tag(reason, Tag.NO_ARTIFACT))
        async with contextlib.aclosing(files.stream(path, ask, admitted.site, 0)) as pieces:
            async for piece in pieces:
                if node.is_quarantined:
                    raise RefusedError(f"site {admitted.site} is in quarantine")
                yield piece

    async def _read(self, query: Callable[..., T], *args: Any) -> T | None:
        """Run a query in a worker thread."""

        def run(store: Store) -> T:
            with store.read() as session:
                return query(session, *args)

        return await store_access.read(run, self._store) if self._store else None
