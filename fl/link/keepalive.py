"""Detects a dead connection between a link and the gateway. Both sides use the same options and the same watchdog.

After ``PING_AFTER_S`` without incoming data, gRPC sends an HTTP/2 ping, so a working peer is never silent for long. The
watchdog closes a connection on which the kernel has received nothing for ``SILENT_S``.

gRPC's own timeouts cannot do this (grpcio 1.85). ``keepalive_timeout_ms`` takes effect only as ``TCP_USER_TIMEOUT``,
which misses a hung proxy whose kernel still acknowledges segments. ``ping_timeout_ms`` expires even while data arrives,
and during a transfer a ping waits behind a full flow-control window in the proxy's buffers: over 30 s at 1 Mbit/s.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import math
import socket
import struct
from collections.abc import Collection, Iterator
from pathlib import Path
from urllib.parse import unquote

from fl.link import tcp_buffers

log = logging.getLogger(__name__)

PING_AFTER_S = 10
SILENT_S = 27.0
MIN_PAUSE_S = 1.0
OPTIONS: tuple[tuple[str, int], ...] = (
    # Gateways of all releases accept a ping every 5 s.
    ("grpc.keepalive_time_ms", PING_AFTER_S * 1000),
    ("grpc.keepalive_timeout_ms", int(SILENT_S - PING_AFTER_S) * 1000),
    ("grpc.http2.ping_timeout_ms", 120_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
)
"""gRPC options for both the link's channel and the gateway's server."""

_LAST_DATA_RECV = struct.Struct("52xI")
"""``tcpi_last_data_recv`` of Linux's ``struct tcp_info``, in milliseconds."""


async def close_silent_connections(*, local_ports: Collection[int] = (), peer_ports: Collection[int] = ()) -> None:
    """Close this process's TCP connections when they have received nothing for ``SILENT_S``, until cancelled.

    Args:
        local_ports: Watch the connections that were accepted on these ports.
        peer_ports: Watch the connections that were opened to these ports.
    """
    while True:
        longest_s = sweep(local_ports=local_ports, peer_ports=peer_ports)
        await asyncio.sleep(max(MIN_PAUSE_S, SILENT_S - longest_s))  # no connection can expire sooner


def sweep(*, local_ports: Collection[int], peer_ports: Collection[int]) -> float:
    """Close the silent connections once, and return the longest silence among the others, in seconds."""
    longest_s = 0.0
    for descriptor in _descriptors():
        with contextlib.suppress(OSError):  # not a connected TCP socket, or closed meanwhile
            longest_s = max(longest_s, _close_if_silent(descriptor, local_ports, peer_ports))
    return longest_s


def connected_peers() -> set[tuple[str, int]]:
    """Return the remote addresses of this process's TCP connections."""
    return {peer for peer, _ in _connections()}


def silence_s(peers: Collection[tuple[str, int]]) -> float:
    """Return the seconds since data last arrived from any of these addresses; infinite if none is connected."""
    shortest_s = math.inf
    for peer, connection in _connections():
        if peer in peers:
            with contextlib.suppress(OSError):
                shortest_s = min(shortest_s, _silent_s(connection))
    return shortest_s


def close_connections(peers: Collection[tuple[str, int]]) -> None:
    """Close the connections with these addresses."""
    for peer, connection in _connections():
        if peer in peers:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)


def _connections() -> Iterator[tuple[tuple[str, int], socket.socket]]:
    """Yield the remote address of each TCP connection, and its socket, which is borrowed until the next one."""
    for descriptor in _descriptors():
        with contextlib.suppress(OSError):  # not a connected socket, or closed meanwhile
            connection = socket.socket(fileno=descriptor)
            try:
                if connection.family in (socket.AF_INET, socket.AF_INET6):
                    yield _normalise(*connection.getpeername()[:2]), connection
            finally:
                connection.detach()


def _silent_s(connection: socket.socket) -> float:
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _LAST_DATA_RECV.size)
    return float(_LAST_DATA_RECV.unpack(info)[0]) / 1000


def parse_peer(peer: str) -> tuple[str, int]:
    """Convert gRPC's name of a peer to the form of ``connected_peers``.

    Example:
        >>> parse_peer("ipv4:10.0.0.7:5000"), parse_peer("ipv6:%5B::1%5D:5000"), parse_peer("unknown")
        (('10.0.0.7', 5000), ('::1', 5000), ('', 0))
    """
    host, _, port = unquote(peer).partition(":")[2].rpartition(":")
    try:
        return _normalise(host.strip("[]"), int(port))
    except ValueError:
        return "", 0


def _normalise(host: str, port: int) -> tuple[str, int]:
    address = ipaddress.ip_address(host.partition("%")[0])
    return str(getattr(address, "ipv4_mapped", None) or address), port


def _descriptors() -> list[int]:
    """List the open file descriptors, because gRPC does not expose its sockets."""
    try:
        return [int(path.name) for path in Path("/proc/self/fd").iterdir()]
    except OSError:  # gRPC's ping timeout still applies
        return []


def _close_if_silent(descriptor: int, local_ports: Collection[int], peer_ports: Collection[int]) -> float:
    """Return the seconds since a watched connection last received data; 0 if it is not watched or is closed now."""
    # Borrowed, not duplicated: closing a duplicate of a file's descriptor would release SQLite's POSIX locks.
    connection = socket.socket(fileno=descriptor)
    try:
        if connection.family not in (socket.AF_INET, socket.AF_INET6):
            return 0.0
        host, port = connection.getpeername()[:2]
        if port not in peer_ports and connection.getsockname()[1] not in local_ports:
            return 0.0
        tcp_buffers.warn_if_limited(connection)
        if (silent_s := _silent_s(connection)) < SILENT_S:
            return silent_s
        log.info("closing the connection with %s port %d: nothing received for %.0f s", host, port, silent_s)
        connection.shutdown(socket.SHUT_RDWR)  # gRPC then fails its calls and closes the descriptor
        return 0.0
    finally:
        connection.detach()
