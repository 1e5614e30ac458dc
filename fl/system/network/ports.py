"""Finds free TCP ports on loopback, and checks whether a port is in use."""

from __future__ import annotations

import contextlib
import random
import socket

from fl.errors import BusyError

# Linux assigns ephemeral ports from 32768, so no outgoing connection can take a port of this range between its
# selection and the start of the server.
PORT_RANGE = range(20_000, 32_768)


def free_port(*, reserve: bool = False) -> int:
    """Return an unused TCP port on 127.0.0.1.

    Args:
        reserve: Keep every process from choosing the port again while its server starts, for 60 s on Linux. The server
            must set ``SO_REUSEADDR``, as gRPC, asyncio and ``socket.create_server`` do.

    Raises:
        BusyError: If there is none.
    """
    for port in random.SystemRandom().sample(PORT_RANGE, min(200, len(PORT_RANGE))):
        with socket.socket() as server, contextlib.suppress(OSError):
            server.bind(("127.0.0.1", port))  # without SO_REUSEADDR, so that it fails for a reserved port
            if reserve:
                _enter_time_wait(server)
            return port
    raise BusyError(f"no free port between {PORT_RANGE.start} and {PORT_RANGE.stop - 1}")


def _enter_time_wait(server: socket.socket) -> None:
    """Leave a closed connection on a bound socket's port, which the kernel then gives only to ``SO_REUSEADDR``."""
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.listen()
    with socket.create_connection(server.getsockname(), timeout=2) as client:
        accepted, _ = server.accept()
        accepted.close()
        client.recv(1)  # only the end that closes first enters TIME_WAIT


def check_port(port: int) -> int:
    """Return a requested port if it is free.

    Raises:
        BusyError: If it is in use.
    """
    if not is_free(port):
        raise BusyError(f"port {port} is in use", hint="omit --port to use a free port")
    return port


def is_free(port: int) -> bool:
    """Whether a server could listen on this port of 127.0.0.1 now."""
    with socket.socket() as server:
        # Like a real server, ignore connections in TIME_WAIT.
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            server.bind(("127.0.0.1", port))
            server.listen()
        except OSError:
            return False
    return True


def accepts_connections(host: str, port: int) -> bool:
    """Return whether a server accepts connections at this address."""
    try:
        with socket.create_connection((host, port), timeout=2):
            return True
    except OSError:
        return False
