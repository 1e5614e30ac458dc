"""The gateway's HTTPS client for the Fleet API of the local SuperLink."""

from __future__ import annotations

import asyncio
import datetime
import math
import ssl
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import httpx

from fl.errors import RefusedError
from fl.flower.wire import access
from fl.link import link_pb2 as link
from fl.system.backoff import backoff_s

PROTOBUF = "application/protobuf"
PIECE_BYTES = 512 * 1024
TIMEOUT_S = 30.0
# SuperLink's uvicorn closes a connection after 5 s of inactivity.
KEEP_ALIVE_S = 4.0
MAX_CALL_CONNECTIONS, MAX_APP_CONNECTIONS = 32, 64
"""Connection limits for small calls and for apps. SuperLink holds each app in transit in memory."""
VERSIONS = ("flwr-package-name", "flwr-package-version", "flwr-component-name")


class FleetClient:
    """Forwards the calls of nodes to SuperLink, each with the node's own signature. Call ``close`` when done.

    Args:
        address: ``host:port``.
        ca: The CA certificate that SuperLink's certificate is verified against. The centre's secret is next to it.
    """

    def __init__(self, address: str, ca: Path) -> None:
        self.address = address
        self.requests = 0
        """Number of requests sent to SuperLink."""
        # httpx scans all waiting requests whenever one ends, which is quadratic when 1,000 sites activate together.
        self._call_slots = asyncio.Semaphore(MAX_CALL_CONNECTIONS)
        # Apps have their own connection pool, so that slow transfers never block small calls.
        self._client, self._apps = (
            httpx.AsyncClient(
                base_url=f"https://{address}/v1/fleet/",
                headers=access.headers(ca),
                verify=ssl.create_default_context(cafile=str(ca)),
                timeout=httpx.Timeout(TIMEOUT_S, pool=None),
                limits=httpx.Limits(max_connections=connections, keepalive_expiry=KEEP_ALIVE_S),
                trust_env=False,
            )
            for connections in (MAX_CALL_CONNECTIONS, MAX_APP_CONNECTIONS)
        )

    async def call(
        self, method: str, body: bytes, signature: link.Signature, headers: Mapping[str, str] | None = None
    ) -> tuple[int, bytes]:
        """Make a small call, with up to three attempts.

        Returns:
            The HTTP status and the response body; status 503 if SuperLink is unreachable.
        """
        for attempt in range(3):
            if attempt:
                await asyncio.sleep(backoff_s(attempt, 0.05, math.inf, factor=4))
            self.requests += 1
            try:
                async with self._call_slots:
                    answer = await self._client.post(method, content=body, headers=_headers(signature, headers))
            except httpx.RequestError:
                continue
            # Flower returns 500 when its database was locked for too long, and its own clients do not retry that.
            if answer.status_code != 500 or attempt == 2:
                return answer.status_code, answer.content
        return 503, b""

    @asynccontextmanager
    async def pull(
        self, method: str, body: bytes, signature: link.Signature, headers: Mapping[str, str]
    ) -> AsyncIterator[tuple[int, int, AsyncIterator[bytes]]]:
        """Yield the status, size in bytes and chunks of a large response; status 503 if SuperLink is unreachable."""
        request = self._apps.build_request("POST", method, content=body, headers=_headers(signature, headers))
        self.requests += 1
        try:
            answer = await self._apps.send(request, stream=True)
        except httpx.RequestError:
            yield 503, 0, _nothing()
            return
        try:
            yield answer.status_code, int(answer.headers.get("content-length", 0)), answer.aiter_raw(PIECE_BYTES)
        finally:
            await answer.aclose()

    async def is_healthy(self) -> bool:
        """Return whether SuperLink's health check succeeds."""
        try:
            answer = await self._client.get(f"https://{self.address}/health", timeout=5)
        except httpx.RequestError:
            return False
        return answer.status_code == 200

    async def close(self) -> None:
        """Close all connections."""
        await self._client.aclose()
        await self._apps.aclose()


def check_signature(status: int, signature: link.Signature) -> None:
    """Raise a descriptive error if SuperLink rejected a node's timestamped signature.

    Args:
        status: HTTP status of SuperLink's response.
        signature: The signature that was sent.

    Raises:
        RefusedError: If the status is 401. The message gives the clock skew between site and centre.
    """
    if status != 401:
        return
    try:
        signed_at = datetime.datetime.fromisoformat(signature.timestamp)
        ahead_s = (signed_at - datetime.datetime.now(datetime.UTC)).total_seconds()
    except (ValueError, TypeError):
        raise RefusedError("SuperLink refused the node's signature") from None
    raise RefusedError(
        f"SuperLink refused the node's signature, created {-ahead_s:.0f} s ago by the centre's clock; check both clocks"
    )


async def _nothing() -> AsyncIterator[bytes]:
    pieces: tuple[bytes, ...] = ()
    for piece in pieces:
        yield piece


def _headers(signature: link.Signature, more: Mapping[str, str] | None) -> dict[str, str]:
    """Build the request headers: the node's signature and Flower's version headers. All others are dropped."""
    headers = {name: value for name, value in (more or {}).items() if name in VERSIONS}
    return headers | {
        "content-type": PROTOBUF,
        "flwr-public-key": signature.public_key,
        "flwr-timestamp": signature.timestamp,
        "flwr-signature": signature.signature,
    }
