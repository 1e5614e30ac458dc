"""Authenticate each gateway call by its client certificate, and apply per-site rate limits. Used by ``servicers``.

A rejected certificate ends the call with PERMISSION_DENIED, and an exceeded limit with RESOURCE_EXHAUSTED. If the
store is unavailable, the status is UNAVAILABLE, so that the site retries. The same status answers any call of a site
whose ``Hello`` has not been accepted, so that its link reconnects.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import ssl
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any, NoReturn, TypeVar

import grpc
from grpc import aio

from fl.errors import FLError, RefusedError
from fl.protocol import revocation
from server.gateway.counters import Counters
from server.gateway.duplicates import Refusal
from server.gateway.limits import SiteLimits
from server.gateway.nodes import Node, Nodes
from server.gateway.site_registry import SiteRegistry
from server.gateway.store_access import Lookups
from server.registry.sites import Admitted
from server.settings.gateway import GatewayConfig
from server.store import Store

log = logging.getLogger(__name__)

T = TypeVar("T")
Context = aio.ServicerContext[Any, Any]

INTERNAL_ERROR = "the centre has an internal error"


class Admission:
    """Authenticates and rate-limits calls from sites.

    Args:
        config: Provides the limits.
        registry: Maps certificates to sites.
        nodes: Maps sites to their Flower nodes.
        counters: Counts calls and rejections.
        remote_store: The registry's store, if it is on a server. It is then never queried on the event loop.
    """

    def __init__(
        self,
        config: GatewayConfig,
        registry: SiteRegistry,
        nodes: Nodes,
        counters: Counters,
        *,
        remote_store: Store | None = None,
    ) -> None:
        self.registry = registry
        self._config, self.nodes, self._counters = config, nodes, counters
        self._lookups = Lookups(registry, remote_store, self._count_change) if remote_store else None
        self._limits: dict[str, SiteLimits] = {}
        self._last_error = ""
        self.changes = 0
        """Number of registry changes so far. An open call checks its certificate again when this increases."""
        self.failed_at = float("-inf")
        """Monotonic time of the last call that failed because the store was unavailable."""
        self.has_changed = asyncio.Event()
        """Set by each registry change."""

    def changed(self) -> None:
        """Handle a change of the site registry: open streams check their certificates again."""
        if self._lookups:
            self._lookups.invalidate()
        else:
            self.registry.changed()
        self._count_change()

    def _count_change(self) -> None:
        self.changes += 1
        self.has_changed.set()

    async def is_store_healthy(self) -> bool:
        """Return whether the store responds."""
        return self._lookups is None or await self._lookups.is_healthy()

    def close(self) -> None:
        """Stop the lookup threads."""
        if self._lookups:
            self._lookups.close()

    async def authenticate(self, der: bytes) -> Admitted:
        """As ``identify``, but without blocking the event loop, and with a deadline."""
        return await self._lookups.identify(der) if self._lookups else self.identify(der)

    def identify(self, der: bytes) -> Admitted:
        """Return the site that a certificate belongs to. With a remote store, this blocks.

        Raises:
            RefusedError: If the certificate is rejected.
            StorageError: If the store is unavailable.
        """
        return self.registry.site_of_certificate(der)

    @asynccontextmanager
    async def admit(
        self,
        context: Context,
        *,
        renews_lease: bool = True,
        handshake: Callable[[Admitted], Awaitable[Refusal | None]] | None = None,
        is_file: bool = False,
    ) -> AsyncIterator[tuple[Admitted, Node]]:
        """Admit a site's call for the duration of the block, or abort it with a gRPC status.

        Args:
            context: The call.
            renews_lease: False for calls that a link makes also while its SuperNode is down.
            handshake: For ``Hello``: returns the status that refuses it. It then is no contact with the site.
            is_file: Whether it transfers a file. Its connection may end with it, while the site stays connected.
        """
        der = certificate(context)
        try:
            admitted = await self.authenticate(der)
        except RefusedError as err:
            await self._deny(context, err)
        except FLError as err:  # without the store, revocations cannot be checked, so all sites must retry
            self._log(err.message)
            self.nodes.record_contact(der)
            self.failed_at = time.monotonic()
            await abort(context, grpc.StatusCode.UNAVAILABLE, INTERNAL_ERROR)
        self._last_error = ""
        if (limits := self._limits.get(admitted.site)) is None:
            limits = self._limits[admitted.site] = SiteLimits(self._config)
        try:
            delay_s = limits.enter()
        except RefusedError as err:
            self._counters.refused += 1
            await abort(context, grpc.StatusCode.RESOURCE_EXHAUSTED, err.message)
        try:
            refusal = await handshake(admitted) if handshake else self._without_handshake(admitted)
        except BaseException:
            limits.leave()
            raise
        if refusal:
            limits.leave()
            self._counters.refused += 1
            await abort(context, *refusal)
        node = self.nodes.of(admitted, der)
        node.open_calls += 1
        node.connected_at, node.is_offline = time.monotonic(), False
        if not (is_file and node.peer):
            node.peer = context.peer()
        if renews_lease:
            node.calls += 1
            node.contact_at = time.monotonic()
        self._counters.add(admitted.site, 0, calls=1)
        try:
            if delay_s:
                await asyncio.sleep(delay_s)
            yield admitted, node
        except RefusedError as err:
            await self._deny(context, err)
        except FLError as err:
            self._log(err.message)
            await abort(context, grpc.StatusCode.UNAVAILABLE, INTERNAL_ERROR)
        finally:
            limits.leave()
            node.open_calls -= 1
            if renews_lease:
                node.calls -= 1
                node.contact_at = time.monotonic()

    async def _deny(self, context: Context, refusal: RefusedError) -> NoReturn:
        self._counters.refused += 1
        if isinstance(refusal, revocation.RevokedError):
            context.set_trailing_metadata((revocation.METADATA,))
        await abort(context, grpc.StatusCode.PERMISSION_DENIED, refusal.message)

    def _without_handshake(self, admitted: Admitted) -> Refusal | None:
        node = self.nodes.by_site(admitted.site)
        return None if node and node.revision else (grpc.StatusCode.UNAVAILABLE, "the connection has had no handshake")

    async def readmit(self, der: bytes) -> tuple[Admitted, Node]:
        """Check the certificate of an open stream again, and update the state of its site's node.

        Raises:
            RefusedError: If the certificate is rejected.
            StorageError: If the store is unavailable.
        """
        admitted = await self.authenticate(der)
        return admitted, self.nodes.of(admitted, der)

    async def throttle(self, site: str) -> None:
        """Count a frame of an admitted stream as a call, and wait until the site's rate limit allows it."""
        self._counters.add(site, 0, calls=1)
        if delay_s := self._limits[site].count_frame():
            await asyncio.sleep(delay_s)

    async def while_admitted(self, der: bytes, pieces: AsyncIterator[T]) -> AsyncIterator[T]:
        """Pass on the chunks of a stream for as long as the site's certificate remains valid."""
        seen = self.changes
        async for piece in pieces:
            if seen != self.changes:
                seen = self.changes
                await self.authenticate(der)
            yield piece

    def _log(self, message: str) -> None:
        """Log an internal error only once, because every call from every site would repeat it."""
        if message != self._last_error:
            log.error("%s", message)
        self._last_error = message


def certificate(context: Context) -> bytes:
    """Return the caller's certificate in DER form."""
    (pem,) = context.auth_context()["x509_pem_cert"]  # the port requires a client certificate
    return _der(bytes(pem))


@functools.lru_cache(maxsize=4096)
def _der(pem: bytes) -> bytes:
    return ssl.PEM_cert_to_DER_cert(pem.decode())


async def abort(context: Context, code: grpc.StatusCode, message: str) -> NoReturn:
    """Abort a call with a gRPC status."""
    await context.abort(code, message)
    raise AssertionError("abort raises")
