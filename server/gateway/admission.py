"""Authenticate each gateway call by its client certificate, and apply per-site rate limits. Used by ``servicers``.

A rejected certificate ends the call with PERMISSION_DENIED, and an exceeded limit with RESOURCE_EXHAUSTED.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, NoReturn, TypeVar

import grpc
from grpc import aio

from fl.errors import FLError, RefusedError
from server.gateway.counters import Counters
from server.gateway.limits import SiteLimits
from server.gateway.nodes import Node, Nodes
from server.gateway.site_registry import SiteRegistry
from server.registry.sites import Admitted
from server.settings.gateway import GatewayConfig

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
    """

    def __init__(self, config: GatewayConfig, registry: SiteRegistry, nodes: Nodes, counters: Counters) -> None:
        self.registry = registry
        self._config, self._nodes, self._counters = config, nodes, counters
        self._changes = 0
        self._limits: dict[str, SiteLimits] = {}
        self._last_error = ""

    def changed(self) -> None:
        """Handle a change of the site registry: open streams check their certificates again."""
        self.registry.changed()
        self._changes += 1

    def identify(self, der: bytes) -> Admitted:
        """Return the site that a certificate belongs to.

        Raises:
            RefusedError: If the certificate is rejected.
            StorageError: If the store is unavailable.
        """
        return self.registry.site_of_certificate(der)

    @asynccontextmanager
    async def admit(self, context: Context) -> AsyncIterator[tuple[Admitted, Node]]:
        """Admit a site's call for the duration of the block, or abort it with a gRPC status."""
        der = certificate(context)
        try:
            admitted = self.identify(der)
            limits = self._limits.setdefault(admitted.site, SiteLimits(self._config))
        except RefusedError as err:
            self._counters.refused += 1
            await abort(context, grpc.StatusCode.PERMISSION_DENIED, err.message)
        except FLError as err:  # without the store, revocations cannot be checked, so all sites must retry
            self._log(err.message)
            await abort(context, grpc.StatusCode.UNAVAILABLE, INTERNAL_ERROR)
        self._last_error = ""
        try:
            delay_s = limits.enter()
        except RefusedError as err:
            self._counters.refused += 1
            await abort(context, grpc.StatusCode.RESOURCE_EXHAUSTED, err.message)
        node = self._nodes.of(admitted, der)
        node.calls += 1
        node.contact_at = time.monotonic()
        self._counters.add(admitted.site, 0, calls=1)
        try:
            if delay_s:
                await asyncio.sleep(delay_s)
            yield admitted, node
        except RefusedError as err:
            self._counters.refused += 1
            await abort(context, grpc.StatusCode.PERMISSION_DENIED, err.message)
        except FLError as err:
            self._log(err.message)
            await abort(context, grpc.StatusCode.UNAVAILABLE, INTERNAL_ERROR)
        finally:
            limits.leave()
            node.calls -= 1
            node.contact_at = time.monotonic()

    async def while_admitted(self, der: bytes, pieces: AsyncIterator[T]) -> AsyncIterator[T]:
        """Pass on the chunks of a stream for as long as the site's certificate remains valid."""
        seen = self._changes
        async for piece in pieces:
            if seen != self._changes:
                seen = self._changes
                self.identify(der)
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
