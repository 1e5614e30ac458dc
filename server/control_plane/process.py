"""Assembles and runs the control plane process, or an additional API replica (``fl server api``).

The control plane serves the API and the dashboard with uvicorn. Background threads run the scheduler, renew the TLS
certificate, refresh the cached site status, record the fleet's history and send notifications. A replica only serves
and reloads the certificate.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import json
import logging
import secrets
import shlex
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import uvicorn
from fastapi import FastAPI

from fl.errors import BusyError, ConfigError, FLError
from fl.system.files import state_directory, write_atomic
from fl.system.logs import log_records
from fl.system.machine import memory
from fl.system.machine.clock import Jumps
from fl.system.network.http import NoUpgradeProtocol
from fl.system.processes import liveness
from server import web
from server.actions import Actions, recovery, users
from server.api import run_output
from server.api.app import create_app
from server.events.hub import Change, EventHub
from server.events.relay import Relay
from server.home import Home
from server.notifications.notifier import Notifier
from server.pipelines.executor import Executor
from server.registry.registrar import Registrar
from server.retention.worker import RetentionWorker
from server.scheduler import recover, traces, uploaded_tasks
from server.scheduler.loop import Controller
from server.settings.control_plane import ControlPlaneConfig
from server.store import Store
from server.store.backends import Postgres
from server.store.database import wait_for_store
from server.store.migrations import backfills
from server.views.forecast.recorder import ForecastRecorder
from server.views.site import site_status
from server.views.site.history_recorder import Recorder

log = logging.getLogger(__name__)

CONTROL = "control.json"
REFRESH_EVERY_S = 600.0
REFRESHES_PER_LIFETIME, DAY_S = 12, 86_400.0
GRACE_S = 3
_TICK_S = 1.0
WILDCARD_TO_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1", "[::]": "[::1]"}  # noqa: S104  # wildcard to loopback address


def run(home: Home) -> None:
    """Run the control plane until SIGTERM or SIGINT.

    Raises:
        ConfigError: If the state directory is not initialised, or its configuration is invalid.
        BusyError: If the listen address is in use.
        StorageError: If the store cannot be used.
    """
    with _open_services(home) as services, contextlib.ExitStack() as stack:
        config, stopped = services.config, liveness.StopEvent()
        tracing = traces.from_environment()
        controller = Controller(
            services.store,
            home,
            services.live,
            max_concurrent_runs=config.control.max_concurrent_runs,
            weights=config.control.weights,
            traces=tracing,
        )
        if tracing:
            stack.callback(tracing.close)
        executor = Executor(services.centre, services.live, poke=controller.poke)
        executor.recover()
        for name in recover.adopt(services.store, home.runs):
            log.info("adopted run %s, which was missing from the store", name)
        uploaded_tasks.log_refusals(home)
        with liveness.long_step("wait for the other processes"):
            while home.starting.exists():  # clients take an answer to mean that the whole centre is up
                stopped.wait(0.05)
        with liveness.long_step("migration"):  # only now, because SuperLink may have migrated its own database
            backfills.run_before_scheduler(services.store, home)
        liveness.expect_main_loop()
        earlier = _read_previous(home.path / CONTROL)
        listening = stack.enter_context(_listen(config.control.listen, again=earlier.get("port")))
        token = str(earlier.get("token") or users.TOKEN_PREFIX + secrets.token_urlsafe(32))
        certificate = Certificate(home, services.centre, config)
        actions = Actions(services.centre, services.live, poke=controller.poke)
        server = services.server(certificate, actions=actions, local_token=users.digest(token))
        server.on_shutdown = controller.record_stop
        facts = _facts(config, listening.getsockname()[1], certificate.authorities)
        # Programs open ``ca`` as it is, so it is absolute. The file is rewritten at each start.
        write_atomic(home.path / CONTROL, json.dumps({**facts, "token": token}), mode=0o600)
        # If a site is revoked through an API replica, notify the gateway so that it ends the site's open calls.
        stack.enter_context(services.relayed(lambda change: home.notify_gateway() if change.topic == "site" else None))
        publish_site = functools.partial(services.live.publish, "site")
        notifier = Notifier(
            services.store,
            config.notify,
            config.server.hosts[0],
            # The names are the notifications' ``subject``, which is stored and sent to webhooks.
            certificates=[("gateway", home.gateway / "server.crt"), ("control room", certificate.files[0])],
            home=home,
            public_url=config.control.public_url if config.control.enabled else "",
        )
        retention = RetentionWorker(
            services.store,
            home,
            services.live,
            is_paused=lambda: recovery.unconfirmed(services.centre.registry, home) is not None,
        )
        workers: dict[str, Callable[[threading.Event], None]] = {
            "controller": lambda ended: controller.run(ended, executor.tick),
            "certificate": certificate.keep,
            "standing": lambda ended: site_status.refresh_forever(
                services.store, ended, publish_site, interval_s=home.interval_s
            ),
            "notifications": notifier.run,
            "retention": retention.run,
            "backfills": lambda ended: backfills.run_in_background(services.store, home, ended),
            "history": Recorder(services.store, is_standby=home.standby.exists).run,
            "forecasts": ForecastRecorder(services.store, config.prices).run,
        }
        for name, work in workers.items():
            thread = stopped.thread(name, functools.partial(work, stopped))
            thread.start()
            stack.callback(thread.join)
        stack.callback(controller.poke)
        stack.callback(stopped.set)
        log.info("the control plane is listening at %s", facts["url"])
        server.run(sockets=[listening])


def run_api(home: Home, beside: str, listen: str = "") -> None:
    """Run a replica of the API and dashboard until SIGTERM or SIGINT.

    Args:
        home: The centre's state directory, on a shared volume. The store must be PostgreSQL.
        beside: URL of the main control plane, ``https://HOST:8444``, which serves the logs that only SuperLink has.
        listen: Listen address, ``host:port``; defaults to ``control.listen``.

    Raises:
        ConfigError: If the state directory is not initialised, its configuration is invalid, or its store is SQLite.
        BusyError: If the listen address is in use.
        StorageError: If the store cannot be used.
    """
    with _open_services(home) as services, contextlib.ExitStack() as stack:
        if not isinstance(services.store.place, Postgres):
            raise ConfigError("an API replica needs a store in PostgreSQL", hint="set [store] url_file")
        stopped = threading.Event()
        listening = stack.enter_context(_listen(listen or services.config.control.listen, again=None))
        certificate = Certificate(home, services.centre, services.config, renews=False)
        actions = Actions(services.centre, services.live)
        actions.retention.is_replica = True
        server = services.server(certificate, actions=actions, log_of=run_output.from_control_plane(home, beside))
        reloader = threading.Thread(target=certificate.keep, args=(stopped,), name="certificate")
        reloader.start()
        stack.callback(reloader.join)
        stack.callback(stopped.set)
        stack.enter_context(services.relayed())
        log.info("the API is at port %d", listening.getsockname()[1])
        server.run(sockets=[listening])


@dataclasses.dataclass(frozen=True, slots=True)
class _Services:
    """The services that the control plane and an API replica have in common."""

    home: Home
    config: ControlPlaneConfig
    centre: Registrar
    live: EventHub

    @property
    def store(self) -> Store:
        return self.centre.registry.store

    def relayed(self, heard: Callable[[Change], None] = lambda change: None) -> contextlib.AbstractContextManager[Any]:
        """Relay live events to and from other processes through PostgreSQL; does nothing with SQLite."""
        is_shared = isinstance(self.store.place, Postgres)
        return Relay(self.store, self.live, heard=heard) if is_shared else contextlib.nullcontext()

    def server(
        self,
        certificate: Certificate,
        *,
        actions: Actions,
        local_token: str = "",
        log_of: run_output.Reader | None = None,
    ) -> _Server:
        config = self.config
        app = create_app(
            home=self.home,
            store=self.store,
            actions=actions,
            live=self.live,
            access=config.access,
            oidc_config=config.oidc,
            prices=config.prices,
            weights=config.control.weights,
            public_url=config.control.public_url,
            is_secure=not config.control.insecure_http,
            local_token=local_token,
            log=log_of,
        )
        web.install(app)
        return _Server(app, certificate, self.live)


@contextlib.contextmanager
def _open_services(home: Home) -> Iterator[_Services]:
    log_records.configure()
    state_directory.skip_bytecode()
    memory.raise_gc_threshold()  # a large page would otherwise cause a scan of the whole heap
    config = ControlPlaneConfig.of(home.config())
    home.runs.mkdir(exist_ok=True)
    wait_for_store(home.open_store)
    with contextlib.closing(Registrar(home)) as centre:
        yield _Services(home, config, centre, EventHub())


class Certificate:
    """The control plane's TLS certificate: supplied by the operator, or issued and renewed by the centre's CA.

    Args:
        home: The centre's state directory.
        centre: Provides the CA.
        config: The control plane's configuration.
        renews: Whether this process renews the certificate; replicas only reload it.
    """

    def __init__(self, home: Home, centre: Registrar, config: ControlPlaneConfig, *, renews: bool = True) -> None:
        self._home, self._centre, self._config, self._renews = home, centre, config, renews
        self.is_own = config.control.certificate_file is None
        self._jumps = Jumps()
        self.contexts: list[ssl.SSLContext] = []
        """The TLS contexts to reload when the certificate changes."""
        self.files = (home.control / "server.crt", home.control / "server.key")
        if self.is_own:
            if renews:
                self._refresh()
            elif not self.files[0].exists():
                raise ConfigError(f"{self.files[0]} is missing", hint="start the control plane first: fl server up")
        elif config.control.certificate_file and config.control.key_file:
            self.files = (config.control.certificate_file, config.control.key_file)
            if self.files[1].stat().st_mode & 0o077:
                raise ConfigError(
                    f"{self.files[1]} can be read by others", hint=f"chmod 600 {shlex.quote(str(self.files[1]))}"
                )

    @property
    def authorities(self) -> Path | None:
        """The CA bundle that clients need; ``None`` for the system's trust store."""
        return (self._home.control / "authorities.pem").resolve() if self.is_own else None

    def keep(self, ended: threading.Event) -> None:
        """Periodically renew the certificate, or reload the operator's, until ``ended`` is set."""
        stamp = self._stamp()
        for _ in self._checks(ended):
            try:
                if self.is_own and self._renews:
                    self._refresh()
                if (now := self._stamp()) != stamp:
                    for context in self.contexts:
                        context.load_cert_chain(*self.files)
                    stamp = now
                    log.info("the control plane loaded a new certificate")
            except (FLError, OSError, ssl.SSLError) as err:
                log.error("could not update the control plane's certificate: %s", err)

    def _checks(self, ended: threading.Event) -> Iterator[None]:
        """Yield at intervals, after a jump of the clock, and when another process changes the CA or the certificate."""
        days = self._config.server.enrolment.certificate_days
        every_s = min(REFRESH_EVERY_S, days * DAY_S / REFRESHES_PER_LIFETIME)
        due_at = time.monotonic() + every_s
        checked_stamps: list[int] = []
        while not ended.wait(min(every_s, self._home.interval_s(_TICK_S))):
            stamps = checked_stamps
            if self.is_own:  # an operator replaces two files, which do not match in between
                with contextlib.suppress(OSError):  # the periodic check reports it
                    stamps = [self._home.ca.stat().st_mtime_ns, *self._stamp()]
            if self._jumps.poll() or stamps != checked_stamps or time.monotonic() >= due_at:
                checked_stamps = stamps
                due_at = time.monotonic() + every_s
                yield

    def _refresh(self) -> None:
        server, control = self._config.server, self._config.control
        names = [*server.hosts, control.listen.rpartition(":")[0].strip("[]"), urlsplit(control.public_url).hostname]
        hosts = [name for name in names if name and name not in ("0.0.0.0", "::")]  # noqa: S104
        days = server.enrolment.certificate_days
        self._centre.ca.refresh_gateway(self._home.control, list(dict.fromkeys(hosts)), days=days)

    def _stamp(self) -> Sequence[int]:
        return [file.stat().st_mtime_ns for file in self.files]


class _Server(uvicorn.Server):
    def __init__(self, app: FastAPI, certificate: Certificate, live: EventHub) -> None:
        is_secure = app.state.context.is_secure
        files = {"ssl_certfile": certificate.files[0], "ssl_keyfile": certificate.files[1]} if is_secure else {}
        options = uvicorn.Config(
            app,
            log_config=None,
            access_log=False,
            log_level="warning",
            lifespan="off",
            http=NoUpgradeProtocol,
            ws="none",
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=15,  # longer than httpx's 5 s, so that a client never reuses a closing connection
            timeout_graceful_shutdown=GRACE_S,
            **files,  # type: ignore[arg-type]
        )
        try:
            options.load()
        except (OSError, ssl.SSLError) as err:
            raise ConfigError(f"cannot use the certificate {certificate.files[0]}: {err}") from err
        if options.ssl is not None:
            certificate.contexts.append(options.ssl)
        self._live = live
        self.on_shutdown: Callable[[], None] = lambda: None
        """For what must precede the exit: uvicorn raises SIGTERM again, so ``run`` does not return."""
        super().__init__(options)

    async def main_loop(self) -> None:
        """Send heartbeats while serving."""
        heartbeat = asyncio.create_task(liveness.beat_forever())
        await super().main_loop()
        heartbeat.cancel()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Close the event streams first, because a graceful shutdown would wait for them."""
        self._live.close()
        self.on_shutdown()
        await super().shutdown(sockets)


def _listen(address: str, *, again: object) -> socket.socket:
    """Return a listening socket. For port 0, reuse the port ``again`` from before the restart.

    Raises:
        BusyError: If the address is in use.
    """
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    port_number = int(port) or (again if isinstance(again, int) else 0)
    try:
        return socket.create_server((host, port_number), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as err:
        message = f"cannot listen on {address}: {err.strerror or err}"
        raise BusyError(message, hint="set another address as control.listen in server.toml") from err


def _read_previous(path: Path) -> dict[str, object]:
    """Read the ``control.json`` from before a restart, so that clients can keep using its token and port."""
    try:
        return dict(json.loads(path.read_text(encoding="utf-8")))
    except (OSError, ValueError):
        return {}


def _facts(config: ControlPlaneConfig, port: int, authorities: Path | None) -> dict[str, object]:
    control = config.control
    host = control.listen.rpartition(":")[0]
    url = f"{'http' if control.insecure_http else 'https'}://{WILDCARD_TO_LOOPBACK.get(host, host)}:{port}"
    if control.certificate_file and control.public_url:
        url = control.public_url
    return {"url": url, "ca": str(authorities) if authorities and not control.insecure_http else None, "port": port}
