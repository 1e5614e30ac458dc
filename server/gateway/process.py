"""Assemble the gateway's components and run them as one process. This is the entry point of ``fl server gateway``."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.metadata
import itertools
import logging
import os
import signal
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

from grpc import aio

from fl.errors import BusyError, FLError, RefusedError
from fl.link import keepalive, link_pb2_grpc, windows
from fl.link.chunks import PieceInterceptor
from fl.protocol.study import Study
from fl.system.logs import log_records
from fl.system.machine import memory
from fl.system.processes import liveness
from fl.system.processes.hangs import Hang
from server import hangs
from server.gateway.admission import Admission
from server.gateway.counters import Counters
from server.gateway.health import serve_health
from server.gateway.nodes import Nodes
from server.gateway.presence import Presence
from server.gateway.releases import ReleaseDelivery
from server.gateway.request_states import RequestStates
from server.gateway.servicers import EnrolmentService, LinkService
from server.gateway.site_registry import SiteRegistry
from server.gateway.superlink.calls import Calls
from server.gateway.superlink.fleet_client import FleetClient
from server.gateway.tls import Keys
from server.home import Home
from server.registry.registrar import Registrar
from server.scheduler.studies import study_of
from server.settings.gateway import MIB, GatewayConfig
from server.store.backends import Postgres
from server.store.database import wait_for_store
from server.store.migrations import gateway_ledger

log = logging.getLogger(__name__)

COUNT_EVERY_S, COUNT_ALL_EVERY = 5.0, 12
"""Run traffic is flushed every five seconds. Other traffic, one row per idle site, is flushed once a minute."""

SWEEP_EVERY_S = 600.0
_FIRST_SWEEP_S = 60.0
"""Long enough for ServerApps to reconnect, and short enough that a gateway that often restarts sweeps too."""
GRACE_S = 2.0
RECHECK_RETRY_S = 1.0
PROBES_AFTER_S = 5.0
"""If opening the store takes longer than this, the probes are served until it is open."""
MAX_PENDING_CALLS = 8000
PIECE_MIB = 9
"""Maximum gRPC message size: well above the largest frame or chunk."""


class Gateway:
    """The gRPC server that sites connect to; see ``running``.

    Args:
        config: Listen addresses and limits.
        registry: Authenticates sites, and stores their traffic counts and reports.
        home: The state directory, with ``gateway.sock``, ``files/`` and ``gateway/``, which holds ``server.key`` and
            ``server.crt`` (a chain).
        authorities: PEM file of the CAs that sign site certificates.
        superlink: Address of SuperLink.
        superlink_ca: The CA certificate that SuperLink's certificate is verified against.
    """

    def __init__(
        self,
        config: GatewayConfig,
        registry: SiteRegistry,
        *,
        home: Path,
        authorities: Path,
        superlink: str,
        superlink_ca: Path,
    ) -> None:
        self._config, self._registry, self._home = config, registry, home
        self._tls = Keys(home / "gateway", authorities)
        self.counters = Counters()
        gateway_ledger.remove(home / "gateway")
        self.nodes = Nodes()
        self._superlink = FleetClient(superlink, superlink_ca)
        store = registry.registry.store if isinstance(registry, Registrar) else None
        self._store = store
        remote_store = store if store and isinstance(store.place, Postgres) else None
        self._admission = Admission(config, registry, self.nodes, self.counters, remote_store=remote_store)
        self._calls = Calls(
            config,
            self._superlink,
            self.nodes,
            self.counters,
            self._changed,
            home / "files",
            lambda run_id, site: study_of(store, run_id, site) if store else Study(),
        )
        self._is_standby = self._calls.leases.is_standby = Home(home).standby.exists
        self._calls.notices.revoked = registry.revoked
        self._releases = ReleaseDelivery(store, Home(home))
        self.ports: list[int] = []
        """The bound ports, in the order of ``config.listen``."""

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[Gateway]:
        """Serve for the duration of the block.

        Raises:
            BusyError: If an address is in use.
            StorageError: If keys cannot be read.
        """
        server = aio.server(interceptors=[PieceInterceptor()], options=_options(self._config))
        versions = [importlib.metadata.version(name) for name in ("fedfleet", "flwr")]
        service = LinkService(
            self._config,
            self._admission,
            self._calls,
            self.counters,
            *versions,
            releases=self._releases,
            store=self._store,
        )
        link_pb2_grpc.add_LinkServicer_to_server(service, server)
        link_pb2_grpc.add_EnrolmentServicer_to_server(EnrolmentService(self._registry, self.counters), server)
        credentials = self._tls.credentials()
        for address in self._config.listen:
            try:
                self.ports.append(server.add_secure_port(address, credentials))
            except RuntimeError as err:
                raise BusyError(f"cannot listen on {address}", hint="set gateway.listen to another address") from err
        async with asyncio.TaskGroup() as tasks:
            loops = [self._calls.leases.run(), self._count(), self._sweep(), self._recheck()]
            states = RequestStates(self.nodes, self._calls.router, self._home)
            loops.append(self._calls.router.run(on_tick=states.publish))
            loops += [Presence(self.nodes, self._admission).run(), service.duplicates.run()]
            loops.append(keepalive.close_silent_connections(local_ports=self.ports))
            if self._config.health:
                loops.append(serve_health(self._config.health, self.status))
            started = [tasks.create_task(loop) for loop in loops]
            await server.start()
            notices = await self._calls.notices.serve(Home(self._home).socket)
            log.info("listening on %s", ", ".join(self._config.listen))
            try:
                yield self
            finally:
                notices.close()
                self._calls.router.close()
                for task in started:
                    task.cancel()
                await server.stop(GRACE_S)
        self._admission.close()
        self.counters.drain(self._registry.count)
        await self._superlink.close()

    async def status(self) -> dict[str, Any]:
        """Return the health of SuperLink and the store, and the gateway's statistics, for the readiness endpoint."""
        superlink, store = await asyncio.gather(self._is_superlink_healthy(), self._admission.is_store_healthy())
        total = self.counters.total
        return {
            "superlink": superlink,
            "store": store,
            "sites": len(self.nodes),
            "waiting": sum(node.poll is not None for node in self.nodes),
            "calls": total.calls,
            "refused": self.counters.refused,
            "up_bytes": total.up_bytes,
            "down_bytes": total.down_bytes,
            "superlink_requests": self._superlink.requests,
            **self._calls.router.statistics(),
        }

    async def _is_superlink_healthy(self) -> bool:
        """A probe must not start a SuperLink that is in standby."""
        return self._is_standby() or await self._superlink.is_healthy()

    def _changed(self) -> None:
        self._admission.changed()  # wakes ``_recheck``

    async def _recheck(self) -> None:
        """Apply each change of the registry to the connected sites, retrying while the store is unavailable."""
        while True:
            await self._admission.has_changed.wait()
            self._admission.has_changed.clear()
            try:
                await self._recheck_nodes()
            except FLError:  # calls fail too, and ``admission`` logs the cause
                await asyncio.sleep(RECHECK_RETRY_S)
                self._admission.has_changed.set()

    async def _recheck_nodes(self) -> None:
        refused: set[bytes] = set()
        for node in list(self.nodes):
            der = node.certificate
            try:
                is_active = (await self._admission.authenticate(der)).state == "active"
            except RefusedError:
                is_active = False
                refused.add(der)
            if node.certificate == der:  # otherwise a call with another certificate has just updated the node
                node.is_quarantined = not is_active  # ``leases`` then deactivates the node at SuperLink
        for node in self.nodes:
            if node.certificate in refused:
                node.end_poll()  # its call then checks the certificate again, and fails
        self._calls.router.check()
        self._calls.router.wake_sites()

    async def _count(self) -> None:
        for turn in itertools.count(1):
            await asyncio.sleep(COUNT_EVERY_S)
            try:
                self.counters.drain(self._registry.count, only_runs=turn % COUNT_ALL_EVERY > 0)
            except FLError as err:
                log.error("cannot store traffic counts: %s", err.message)

    async def _sweep(self) -> None:
        await asyncio.sleep(_FIRST_SWEEP_S)
        while True:
            self._calls.sweep()
            await asyncio.sleep(SWEEP_EVERY_S)


def run(home: Home) -> None:
    """Run the gateway of a state directory until SIGTERM or SIGINT.

    Raises:
        ConfigError: If the state directory is not initialised, or its configuration is invalid.
        UnreachableError: If no SuperLink was started from the state directory.
        BusyError: If an address is in use.
        StorageError: If the gateway's files cannot be read or written.
    """
    log_records.configure()
    memory.reuse_buffers()
    _wait_for_store(home)
    liveness.expect_main_loop()
    with Registrar(home) as registrar:
        asyncio.run(_serve(home, registrar))


def _wait_for_store(home: Home) -> None:
    """Wait until the store is available and migrated, and answer the probes meanwhile."""
    config, is_available = home.config(), threading.Event()

    async def status() -> dict[str, Any]:
        return {"store": False}

    async def serve_probes() -> None:
        if not await asyncio.to_thread(is_available.wait, PROBES_AFTER_S) and config.gateway.health:
            probes = asyncio.create_task(serve_health(config.gateway.health, status))
            await asyncio.to_thread(is_available.wait)
            probes.cancel()

    thread = threading.Thread(target=lambda: asyncio.run(serve_probes()), name="probes")
    thread.start()
    try:
        wait_for_store(home.open_store)
    finally:
        is_available.set()
        thread.join()


async def _serve(home: Home, registrar: Registrar) -> None:
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    address, ca = home.reach()
    gateway = Gateway(
        registrar.config.gateway,
        registrar,
        home=home.path,
        authorities=home.gateway / "authorities.pem",
        superlink=address,
        superlink_ca=ca,
    )

    def report_supervisor(silent_s: float) -> None:
        if home.root == Path(os.path.abspath(home.path)):  # a program need not poll its local federation
            hangs.record(home, Hang(hangs.SUPERVISOR, silent_s, is_replaced=False))

    async with gateway.running():
        heartbeat = asyncio.create_task(liveness.beat_forever(report_supervisor))
        await stopped.wait()
        heartbeat.cancel()


def _options(config: GatewayConfig) -> list[tuple[str, int]]:
    return [
        ("grpc.max_receive_message_length", PIECE_MIB * MIB),
        ("grpc.max_send_message_length", PIECE_MIB * MIB),
        ("grpc.max_concurrent_streams", config.max_concurrent_calls + 8),
        # gRPC cancels calls at random once 1,000 wait for the event loop, as when all sites connect or reply together.
        ("grpc.server.max_pending_requests", MAX_PENDING_CALLS),
        ("grpc.server.max_pending_requests_hard_limit", 2 * MAX_PENDING_CALLS),
        ("grpc.max_metadata_size", 8 * 1024),
        ("grpc.so_reuseport", 0),
        # Keepalive pings detect a dropped connection and end its calls. A link may ping as often.
        *keepalive.OPTIONS,
        ("grpc.http2.min_ping_interval_without_data_ms", 5_000),
        ("grpc.http2.max_ping_strikes", 3),
        *windows.OPTIONS,
    ]
