"""The model server's process: its sockets, TLS, tokens, threads and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import logging
import signal
import socket
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator

import uvicorn

from fl.errors import BusyError, ConfigError
from fl.serving.access_log import AccessLog
from fl.serving.app import Api, Message, Receive, Send
from fl.serving.connections import BoundedProtocol
from fl.serving.credentials import Certificate, WatchedFiles, read_tokens
from fl.serving.inference import Engine
from fl.serving.repository import Repository
from fl.serving.settings import Settings
from fl.system.files import check_exists
from fl.system.logs import log_records
from fl.system.machine import memory
from fl.system.processes import liveness

log = logging.getLogger(__name__)

POLL_S = 0.5
"""Interval between two reads of the model directory, and of the tokens and the certificate."""
SHUTDOWN_TIMEOUT_S = 20
"""How long requests in progress may take after the server has stopped listening."""


class ModelServer:
    """A server whose ports are open, and whose model file, if it has one, is loaded.

    Raises:
        FLError: If a file is invalid, a port is in use, or a network address has no token or no TLS.
    """

    def __init__(self, settings: Settings) -> None:
        check_exists(settings.file, settings.tls_cert, settings.tls_key)
        self.settings = settings
        self.repository = Repository(settings.models, threads=settings.threads, idle_unload_s=settings.idle_unload_s)
        self._engine = Engine(self.repository, max_queue=settings.max_queue, max_rows=settings.max_rows)
        self._access_log = AccessLog(settings.access_log) if settings.access_log else None
        self._api = Api(
            self.repository,
            self._engine,
            max_body_bytes=settings.max_body_bytes,
            token="",
            status_token="",
            access_log=self._access_log,
            problems=self._problems,
        )
        self._stop_at_s = float("inf")
        self._has_stopped = liveness.StopEvent()
        self._watched: list[WatchedFiles] = []
        self._certificate: Certificate | None = None
        with contextlib.ExitStack() as on_error:
            if self._access_log:
                on_error.callback(self._access_log.close)
            tls = self._read_credentials()
            _check_exposure(settings)
            if settings.file:
                self.repository.add_file(settings.file_model_name, settings.file)
            self._listeners = [_Listener(self._api.inference, settings.host, settings.port, settings, tls)]
            on_error.callback(self._listeners[0].socket.close)
            if settings.status_port is not None:
                host = settings.status_host or settings.host
                self._listeners.append(_Listener(self._api.monitoring, host, settings.status_port, settings, None))
            on_error.pop_all()
        self.url = self._listeners[0].url
        self.status_url = self._listeners[1].url if settings.status_port is not None else None

    def run(self) -> None:
        """Serve until ``stop`` is called and the requests in progress have been answered."""
        liveness.expect_main_loop()
        self._engine.start()
        if self.settings.models:
            self._has_stopped.thread("repository", self._poll, daemon=True).start()
        if self._watched:  # on its own thread, so that loading a large model does not delay a revocation
            self._has_stopped.thread("credentials", self._watch, daemon=True).start()
        try:
            with asyncio.Runner(loop_factory=self._listeners[0].config.get_loop_factory()) as runner:
                runner.run(self._serve())
        finally:
            self._has_stopped.set()
            self._engine.stop()
            if self._access_log:
                self._access_log.close()

    def stop(self) -> None:
        """Report "not ready" and stop after the drain time; a second call ends that time. Safe in a signal handler."""
        self._stop_at_s = time.monotonic() + (0 if self._api.is_draining else self.settings.drain_s)
        self._api.is_draining = True

    def _read_credentials(self) -> ssl.SSLContext | None:
        """Give the API its tokens, and return the TLS context. The clients' tokens and TLS follow their files."""
        settings, api = self.settings, self._api

        def read_client_tokens() -> None:
            assert settings.token_file
            # An empty file is a mistake at the start. Later, it revokes the last token.
            api.tokens = read_tokens(settings.token_file, may_be_empty=bool(self._watched))

        if settings.status_token_file:
            api.status_tokens = read_tokens(settings.status_token_file)
        if settings.token_file:
            self._watched.append(WatchedFiles("tokens", settings.token_file, apply=read_client_tokens))
        if not (settings.tls_cert and settings.tls_key):
            return None
        certificate = Certificate(settings.tls_cert, settings.tls_key)
        self._certificate = certificate
        self._watched.append(certificate.files)
        return certificate.context

    def _problems(self) -> dict[str, str]:
        found = {files.what: files.problem for files in self._watched}
        if self._certificate and (warning := self._certificate.expiry_warning()):
            found["certificate_expiry"] = warning
        return found | ({"access_log": self._access_log.problem} if self._access_log else {})

    def _watch(self) -> None:
        while not self._has_stopped.wait(POLL_S):
            for files in self._watched:
                files.poll()
            if self._certificate:
                self._certificate.log_expiry()

    async def _serve(self) -> None:
        tasks = [asyncio.create_task(listener.serve([listener.socket])) for listener in self._listeners]
        while not all(task.done() for task in tasks):
            await asyncio.wait(tasks, timeout=0.1)
            liveness.beat(liveness.MAIN)
            now_s = time.monotonic()
            for listener in self._listeners:
                listener.should_exit = now_s >= self._stop_at_s or any(task.done() for task in tasks)
                for connection in list(listener.server_state.connections):
                    assert isinstance(connection, BoundedProtocol)
                    connection.enforce_deadline(now_s)
        await asyncio.gather(*tasks)

    def _poll(self) -> None:
        while not self._has_stopped.is_set():
            try:
                self.repository.refresh()
            except Exception:  # the thread must survive, because a rollback depends on it
                log.exception("cannot apply the model directory")
            self._has_stopped.wait(POLL_S)


class _Listener(uvicorn.Server):
    """One port."""

    def __init__(
        self,
        app: Callable[[Message, Receive, Send], Awaitable[None]],
        host: str,
        port: int,
        settings: Settings,
        tls: ssl.SSLContext | None,
    ) -> None:
        class Protocol(BoundedProtocol):
            max_connections, timeout_s = settings.max_connections, settings.read_timeout_s

        config = uvicorn.Config(
            app,
            http=Protocol,
            ws="none",
            lifespan="off",
            interface="asgi3",
            log_config=None,
            log_level=logging.ERROR,  # a client can trigger any number of its warnings
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=int(settings.read_timeout_s) + 1,
            timeout_graceful_shutdown=SHUTDOWN_TIMEOUT_S,
        )
        config.load()
        config.ssl = tls
        super().__init__(config)
        self.socket = _listen(host, port)
        self.url = f"http{'s' if tls else ''}://{f'[{host}]' if ':' in host else host}:{self.socket.getsockname()[1]}"

    @contextlib.contextmanager
    def capture_signals(self) -> Iterator[None]:
        """Leave the signals to ``serve``, which stops both ports together."""
        yield


def serve(settings: Settings) -> None:
    """Run a server in the main thread until SIGTERM or SIGINT, logging to stderr.

    Raises:
        FLError: If it cannot start.
    """
    log_records.configure()
    memory.reuse_buffers()  # with one malloc arena, all memory of an unloaded model can be returned
    server = ModelServer(settings)
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: server.stop())
    if settings.file:
        log.info("serving %s at %s/v2/models/%s", settings.file.name, server.url, settings.file_model_name)
    else:
        log.info("serving the models of %s at %s", settings.models, server.url)
    server.run()


def _resolve(host: str) -> tuple[socket.AddressFamily, str]:
    """Return the address to bind; IPv4 if the name has both kinds."""
    try:
        family, *_, address = min(socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM), key=lambda found: found[0])
    except (OSError, UnicodeError):
        raise ConfigError(f"cannot resolve the host {host[:80]!r}", hint="give an address of this computer") from None
    return family, str(address[0])


def _is_loopback(host: str) -> bool:
    return ipaddress.ip_address(_resolve(host)[1]).is_loopback


def _check_exposure(settings: Settings) -> None:
    status_host = settings.status_host or settings.host
    has_status_token = settings.status_port is not None and settings.status_token_file is not None
    if has_status_token and not settings.behind_tls_proxy and not _is_loopback(status_host):
        raise ConfigError(
            f"the status port has no TLS, so its token would reach {status_host} unencrypted",
            hint="add --status-host 127.0.0.1, or --behind-tls-proxy if a proxy provides TLS",
            code="needs_tls",
        )
    if _is_loopback(settings.host):
        return
    if settings.token_file is None and not settings.allow_unauthenticated:
        raise ConfigError(
            f"--host {settings.host} would let anyone on the network query the model",
            hint="add --client-tokens FILE, or --allow-unauthenticated if a firewall or proxy restricts access",
        )
    if settings.tls_cert is None and not settings.behind_tls_proxy:
        raise ConfigError(
            f"--host {settings.host} would receive tokens and inputs unencrypted",
            hint="add --tls-cert and --tls-key, or --behind-tls-proxy if a proxy provides TLS",
            code="needs_tls",
        )
    if settings.token_file is None:
        log.warning("no token: anyone who can reach %s can query the models; add --client-tokens", settings.host)


def _listen(host: str, port: int) -> socket.socket:
    family, address = _resolve(host)
    try:
        is_dual_stack = address == "::" and socket.has_dualstack_ipv6()
        return socket.create_server((address, port), family=family, dualstack_ipv6=is_dual_stack)
    except OSError as err:
        if err.errno == errno.EADDRINUSE:
            raise BusyError(f"port {port} is in use", hint="choose another port") from None
        raise ConfigError(f"cannot listen on {host}, port {port}: {str(err.strerror).split(' (')[0]}") from None
