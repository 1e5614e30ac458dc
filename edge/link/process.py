"""The link's process: ``python -m edge.link --home HOME --port PORT``, started by ``fl site run``."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import functools
import importlib.metadata
import logging
import signal
from collections.abc import AsyncIterator, Coroutine, Sequence
from pathlib import Path
from typing import Any

import uvicorn

from edge.connection.centre import CentreClient
from edge.connection.channel import Channel
from edge.connection.files import Files
from edge.connection.limits import Limits
from edge.connection.signing import NodeKey
from edge.connection.tasks import cancel_all
from edge.home import Home
from edge.link import clearance, marks, trust, upkeep
from edge.link.activity import ActivityReporter
from edge.link.exchange import ExchangeClient
from edge.link.health import Health
from edge.link.outbox import DirectOutbox
from edge.link.renewal import Renewal
from edge.link.status import Status
from edge.link.superlink.endpoint import FORWARDED_HEADERS, Endpoint
from edge.link.superlink.local import LOCAL, local_certificate
from edge.serving.assignments import Assignments
from edge.serving.controller import Controller
from edge.site_file import split_address
from edge.spool.datagrams import NotificationSocket
from edge.spool.inbox import Inbox
from edge.status import probe
from fl import console
from fl.causes import Reason, site_cause
from fl.errors import FLError
from fl.policy.reloading import PolicyFile
from fl.system.logs import log_records
from fl.system.machine import memory
from fl.system.processes import liveness
from fl.system.processes.hangs import Hang

HOST = "127.0.0.1"
# Time for the SuperNode's last calls while the link shuts down.
GRACE_S = 2
MIB = 1024 * 1024


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the link until it receives a stop signal, and return the exit status."""
    parser = argparse.ArgumentParser(prog="edge.link", description="Connect a site with the centre.")
    parser.add_argument("--home", type=Path, required=True, help="site state directory")
    parser.add_argument("--port", type=int, required=True, help="port for the SuperNode, on 127.0.0.1")
    args = parser.parse_args(arguments)
    log_records.configure()
    memory.reuse_buffers()
    try:
        asyncio.run(run(Home(args.home), args.port))
    except FLError as err:
        console.report_error(err)
        return err.exit_status
    return 0


async def run(home: Home, port: int) -> None:
    """Serve until SIGTERM or SIGINT.

    Raises:
        FLError: If the state directory is invalid.
    """
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with running(home, port):
        await stop.wait()


@contextlib.asynccontextmanager
async def running(home: Home, port: int) -> AsyncIterator[Status]:
    """Run the link for the duration of the context, and yield its status.

    Args:
        home: The state directory.
        port: The loopback port to listen on.
    """
    log = logging.getLogger("edge.link")
    site = home.site()
    channel = Channel(home, site, on_message=log.info)
    limits = Limits(PolicyFile(home.policy), home.usage)
    centre = CentreClient(channel, NodeKey(home.node_key), limits, _flower_versions())
    files = Files(home.files, centre, runner=home.runner_socket)
    home.outbox.mkdir(mode=0o700, exist_ok=True)
    outbox = DirectOutbox(
        Inbox(home),
        centre,
        files,
        limit_bytes=site.outbox_mib * MIB,
        clearance_for=functools.partial(clearance.Clearance, home, site),
        on_change=lambda: status.change(),
    )
    # The controller reads the policy in its own threads, so it has its own cache.
    controller = Controller(home, site, PolicyFile(home.policy).if_valid, lambda: status.change())
    facts = await asyncio.to_thread(probe.facts, home.path)
    status: Status = Status(home, site, centre, outbox, facts=facts, served=controller.report)
    exchange = ExchangeClient(centre, files, status)
    endpoint = Endpoint(centre, status)
    activity = ActivityReporter(status, exchange)
    notifications = NotificationSocket(home.link_socket)
    loop = asyncio.get_running_loop()
    loop.add_reader(notifications.fileno(), _handle_notifications, notifications, exchange, files, status, activity)
    certificate, key = home.certificates / LOCAL[0], home.keys / LOCAL[1]
    if not (certificate.exists() and key.exists()):
        local_certificate(home)
    servers = [_server(endpoint, HOST, port, ssl_certfile=certificate, ssl_keyfile=key)]
    if site.health:
        servers.append(_server(Health(status), *split_address(site.health)))

    def answered_messages() -> set[str]:
        return outbox.message_ids() | outbox.spooled_message_ids()

    coroutines = [
        channel.run(),
        exchange.run(),
        outbox.sweep_forever(),
        activity.run(),
        Renewal(channel, on_message=log.info).run(),
        trust.follow(home, centre, on_message=log.info),
        status.write_forever(),
        status.report_forever(),
        upkeep.log_daily(home),
        clearance.watch_retained_work(home, site, answered_messages),
        marks.watch(channel),
        endpoint.stand_in.run(),
        controller.run(),
        Assignments(centre, controller, on_refusal=lambda reason: status.refuse(reason, 0)).run(),
        *(server.serve() for server in servers),
    ]
    tasks = _start_watched(coroutines, status)
    try:
        yield status
    finally:
        endpoint.stop()
        for server in servers:
            server.stop()
        serving = tasks[-len(servers) :]
        last_calls = marks.report_last(channel, status), endpoint.stand_in.deactivate()
        await asyncio.gather(asyncio.wait(serving, timeout=GRACE_S + 1), *last_calls)
        files.stop()
        await cancel_all(tasks)
        loop.remove_reader(notifications.fileno())
        notifications.close()
        limits.flush()


def _start_watched(coroutines: Sequence[Coroutine[Any, Any, None]], status: Status) -> list[asyncio.Task[None]]:
    """Start the link's loops after a heartbeat that ends if one of them fails, so that the link is then replaced."""

    def report_supervisor(silent_s: float) -> None:
        hang = Hang("supervisor", silent_s, is_replaced=False)
        status.crash(hang.process, hang.reason, is_hang=True)

    def check_end(task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()):
            logging.getLogger("edge.link").error("a part of the link has failed", exc_info=error)
            heartbeat.cancel()

    heartbeat = asyncio.create_task(liveness.beat_forever(report_supervisor))
    tasks = [asyncio.create_task(work) for work in coroutines]
    for task in tasks:
        task.add_done_callback(check_end)
    return [heartbeat, *tasks]


def _flower_versions() -> dict[str, str]:
    """Return Flower's version headers for the calls that the link makes before the SuperNode's first one."""
    values = ("flwr", importlib.metadata.version("flwr"), "SuperNode")
    return dict(zip(FORWARDED_HEADERS, values, strict=True))


class _Server(uvicorn.Server):
    """A uvicorn server that installs no signal handlers, and does not poll for its end ten times a second."""

    def __init__(self, config: uvicorn.Config) -> None:
        super().__init__(config)
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        """Shut down gracefully."""
        self.should_exit = True
        self._stopped.set()

    async def main_loop(self) -> None:
        """Wait for ``stop``. Otherwise uvicorn's loop only updates the ``Date`` header, which is disabled."""
        await self._stopped.wait()

    @contextlib.contextmanager
    def capture_signals(self) -> Any:
        """Leave signal handling to ``run``."""
        yield


def _server(app: Any, host: str, port: int, **options: Any) -> _Server:
    config = uvicorn.Config(
        app,
        host=host,
        port=port,
        lifespan="off",
        ws="none",
        access_log=False,
        log_config=None,
        log_level="warning",
        timeout_keep_alive=120,
        timeout_graceful_shutdown=GRACE_S,
        server_header=False,
        date_header=False,
        **options,
    )
    return _Server(config)


def _handle_notifications(
    notifications: NotificationSocket,
    exchange: ExchangeClient,
    files: Files,
    status: Status,
    activity: ActivityReporter,
) -> None:
    for notification in notifications.receive():
        if "heartbeat" in notification:
            activity.note_heartbeat(notification)
        if isinstance(run_id := notification.get("quiet_run"), int):
            activity.ask_about(run_id)
        if isinstance(failed := notification.get("failed"), str):
            status.fail(failed, int(notification.get("run", 0)))
        if isinstance(refused := notification.get("refused"), str):
            until_s = notification.get("until_s")
            until_s = until_s + status.centre.channel.clock_offset_s if isinstance(until_s, int | float) else None
            status.refuse(refused, int(notification.get("run", 0)), until_s, site_cause(notification.get("cause")))
        if isinstance(reason := notification.get("pod_lost"), str):
            status.crash("task pod", f"was lost: {reason}", is_hang=bool(notification.get("is_hang")))
        if notification.keys() & {"pending", "crashes", "isolation", "pending_pod", "refused_images"}:
            status.change()
        if isinstance(digest := notification.get("wanted"), str):
            files.prefetch(str(notification.get("message")), digest)
        if isinstance(message_id := notification.get("reply"), str):
            exchange.intake.collect(message_id)
        if isinstance(message_id := notification.get("abandoned"), str):
            exchange.intake.abandon(message_id, Reason.from_site(str(notification.get("reason")), notification))
