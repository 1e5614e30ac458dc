"""The console's process: its socket, its certificate and the limits of its connections."""

from __future__ import annotations

import asyncio
import logging
import socket
import time

import uvicorn

from edge.console import app, users
from edge.home import Home
from edge.site_file import ConsoleSettings, split_address
from fl.errors import ConfigError
from fl.serving.connections import BoundedProtocol
from fl.serving.credentials import Certificate
from fl.system.logs import log_records
from fl.system.processes import liveness
from fl.system.processes.supervision import interrupt_on_signals

log = logging.getLogger(__name__)

TICKS_PER_CHECK = 10
"""uvicorn 0.49 calls ``on_tick`` ten times a second."""
SHUTDOWN_TIMEOUT_S = 2


class _Connection(BoundedProtocol):
    max_connections = 100
    timeout_s = 30.0


class Console(uvicorn.Server):
    """A console whose port is open. ``run([console.socket])`` serves until a signal, or until ``should_exit``.

    Raises:
        ConfigError: If the certificate or the address cannot be used.
    """

    def __init__(self, home: Home, settings: ConsoleSettings) -> None:
        config = uvicorn.Config(
            app.create(home, settings),
            loop="asyncio",
            http=_Connection,
            ws="none",
            lifespan="off",
            log_config=None,
            log_level=logging.ERROR,  # a client can trigger any number of its warnings
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
        )
        config.load()
        self._certificate: Certificate | None = None
        if settings.tls_cert and settings.tls_key:
            self._certificate = Certificate(
                home.path / settings.tls_cert, home.path / settings.tls_key, holder="the console"
            )
            config.ssl = self._certificate.context
        super().__init__(config)
        self.socket = _listen(settings.address)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit it

    async def on_tick(self, counter: int) -> bool:
        """Send the heartbeat, close stalled connections, and load a renewed certificate."""
        if counter % TICKS_PER_CHECK == 0:
            liveness.beat(liveness.MAIN)
            for connection in list(self.server_state.connections):
                assert isinstance(connection, BoundedProtocol)
                connection.enforce_deadline(time.monotonic())
            if self._certificate:
                await asyncio.to_thread(self._certificate.files.poll)
                self._certificate.log_expiry()
        return await super().on_tick(counter)


def serve(home: Home) -> None:
    """Run the console until SIGTERM or SIGINT, logging to stderr.

    Raises:
        FLError: If it cannot start.
    """
    log_records.configure()
    settings = home.site().console
    console = Console(home, settings)
    log.info("the console is at %s", settings.base_url)
    if not users.read_all(home):
        log.warning("nobody can sign in yet; run fl site console user add NAME")
    # uvicorn raises the signal again after its shutdown. As an exception, it lets asyncio kill the workers.
    with interrupt_on_signals():
        console.run([console.socket])


def _listen(address: str) -> socket.socket:
    host, port = split_address(address)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        is_dual_stack = host == "::" and socket.has_dualstack_ipv6()
        return socket.create_server((host, port), family=family, dualstack_ipv6=is_dual_stack)
    except OSError as err:
        cause = str(err.strerror).partition(" (")[0]
        raise ConfigError(
            f"the console cannot listen on {address}: {cause}",
            hint="unless it is running already, change console.address in site.toml",
            key="console.address",
        ) from None
