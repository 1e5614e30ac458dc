"""The link's gRPC connection to the gateway, with reconnection, backoff and failover between addresses.

Each attempt uses a new gRPC channel, so that DNS is resolved again and gRPC's own backoff does not add to ours. Two
channels exist only briefly, after a certificate renewal: the new one takes all new calls, and the old one is closed
when its calls have finished. A long-lived stream never finishes by itself, so its owner waits for ``Connection.lost``
and then opens the stream again on the new connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import functools
import importlib.metadata
import logging
import random
import secrets
import time
from collections.abc import AsyncIterator, Callable

import grpc

from edge.connection import dial
from edge.connection.certificate import credentials, ends_s, read_authorities
from edge.connection.diagnosis import describe_error, diagnose
from edge.connection.dial import options, target
from edge.connection.striping import StripesFailedError, Striping
from edge.home import Home
from edge.owner.egress import ledger_guard
from edge.site_file import SiteFile
from edge.spool import revocation
from fl.errors import FLError, RefusedError, UnreachableError
from fl.link import keepalive, link_pb2, link_pb2_grpc, waits, windows
from fl.link.chunks import stub_of
from fl.link.envelope import DIRECT_PROTOCOL
from fl.protocol import handshake
from fl.protocol.revocation import METADATA as REVOKED
from fl.system.backoff import backoff_s

log = logging.getLogger(__name__)

FIRST_BACKOFF_S = 0.5
HELLO_S = 10.0
REFUSED_RETRY_S = 60.0
DRAIN_S = 120.0
# Grace period in which calls on a lost connection fail with their own, more specific error.
FAIL_S = 1.0
_HELLO_ROUND_TRIPS = 4
"""TCP, TLS, HTTP/2's settings and the call."""
JITTER = random.SystemRandom()
QUARANTINED = "the operator has put this site in quarantine"
REFUSAL_CODES = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)


class LostError(UnreachableError):
    """There is no connection to the centre, or it was lost. The call can be retried."""


class _DuplicateError(RefusedError):
    """The centre refuses this machine, because another one has the site's identity."""


@dataclasses.dataclass(slots=True, eq=False)
class Connection:
    """A gRPC channel that has completed the ``Hello`` handshake."""

    address: str
    channel: grpc.aio.Channel
    stub: link_pb2_grpc.LinkAsyncStub
    hello: link_pb2.HelloReply
    since_s: float
    lost: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    """Set when the connection has failed, or has been replaced after a renewal."""
    ends_s: float | None = None
    """Unix time at which this connection's client certificate expires."""
    striping: Striping = dataclasses.field(default_factory=Striping, kw_only=True)


class Channel:
    """The connection to the centre.

    Args:
        home: The state directory, with the certificate and keys.
        site: The gateway addresses and proxy settings.
        on_message: Callback for log messages.
    """

    def __init__(self, home: Home, site: SiteFile, *, on_message: Callable[[str], None]) -> None:
        self.home, self.site = home, site
        self.wait_reason = "connecting"
        """Why there is no connection; empty while connected."""
        self.refused = ""
        """Why the centre refuses this site, or else ``centre_problem``. While it is set, the site takes no work."""
        self.centre_problem = ""
        """Why this site refuses the centre to which it is connected; empty if it does not."""
        self.message = ""
        """The centre's message for the site's owner."""
        self.has_duplicate = False
        """Whether that message warns of another machine with this site's identity."""
        self._is_duplicate = False
        """Whether the centre refuses this machine, because another with the site's identity was connected first."""
        self.clock_offset_s = 0.0
        """The centre's clock minus this site's, estimated at the handshake and checked with each report."""
        self.last_contact_s = 0.0
        """Unix time of the centre's last response."""
        self.renew_at_s = 0.0
        """Unix time at which the centre wants the certificate renewed; 0 before the first response."""
        self.roster_version = 0
        """Version of the centre's roster."""
        self.releases_version = 0
        """Identifies the releases that are assigned to this site; 0 without any."""
        self.stored_marks = ""
        """The highest marks that the centre has of this site, as JSON; empty if the centre keeps none."""
        self.max_download_window_bytes: Callable[[], int] = lambda: windows.MAX_WINDOW_BYTES
        """Returns how far the gateway may send ahead of a download. The owner's traffic limits lower it."""
        self._log = on_message
        self._instance = secrets.token_hex(8)
        self._current: Connection | None = None
        self._connected = asyncio.Event()
        self._retry_now = asyncio.Event()
        self._closing: set[asyncio.Task[None]] = set()
        self._server_names: dict[str, str] = {}
        """The TLS server name that last worked for each address."""

    @property
    def connection(self) -> Connection | None:
        """The connection that new calls use; ``None`` while there is none."""
        return self._current

    async def run(self) -> None:
        """Keep connected until cancelled."""
        failures, turn = 0, 0
        ports = {dial.first_hop_port(self.site, address) for address in self.site.gateways}
        watchdog = asyncio.create_task(keepalive.close_silent_connections(peer_ports=ports))
        try:
            while True:
                address = self.site.gateways[turn % len(self.site.gateways)]
                try:
                    self._use(await self._connect(address))
                    failures = 0
                    await self._wait_until_lost()
                    delay_s = self._backoff_s(0)
                except RefusedError as err:
                    self._set_refused(err.message, is_duplicate=isinstance(err, _DuplicateError))
                    longest_s = min(REFUSED_RETRY_S, 2 * self.site.longest_backoff_s)
                    turn, delay_s = turn + 1, longest_s * JITTER.uniform(0.5, 1)
                except FLError as err:
                    failures, turn = failures + 1, turn + 1
                    if self.wait_reason != err.message:
                        self.wait_reason = err.message
                        self._log(f"waiting for the centre: {err.message}")
                    delay_s = self._backoff_s(failures)
                self._retry_now.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(delay_s):
                        await self._retry_now.wait()
        finally:
            watchdog.cancel()
            self._connected.clear()
            connection, self._current = self._current, None
            if connection is not None:
                await connection.channel.close(0)

    async def _wait_until_lost(self) -> None:
        """Wait until the current connection is lost. Replacing it after a renewal does not count as a loss."""
        while (now := self._current) is not None:
            watch = asyncio.create_task(_watch(now))
            await now.lost.wait()
            watch.cancel()
            if self._current is now:
                self._connected.clear()
                self._current, self.centre_problem = None, ""
                self.wait_reason = self.wait_reason or "reconnecting"
                self._log("the connection to the centre was lost")
                self._retire(now, grace_s=FAIL_S)

    def retry_now(self) -> None:
        """Skip the backoff delay, for example because the certificate has changed."""
        self._retry_now.set()

    async def reconnect(self) -> None:
        """Open a new connection for new calls, and let the calls on the old one finish.

        Raises:
            FLError: If connecting fails. The old connection stays in use.
        """
        old = self._current
        if old is None:
            self.retry_now()
            return
        new = await self._connect(old.address)
        if self._current is not old:  # lost in the meantime, and perhaps reconnected with the new certificate
            self._retire(new, grace_s=0)
            self.retry_now()
            return
        self._use(new)
        old.lost.set()
        self._retire(old, grace_s=DRAIN_S)

    def _use(self, connection: Connection) -> None:
        self._current = connection
        self.wait_reason = ""
        revocation.note_admitted(self.home)
        self.centre_problem = _centre_problem(connection.hello)
        self.apply_reply(connection.hello)
        self._log(f"connected to {connection.address} as {connection.hello.site}")
        if self.centre_problem:
            self._log(f"this site takes no work: {self.centre_problem}")
        self._connected.set()

    def apply_reply(self, reply: link_pb2.HelloReply | link_pb2.ReportReply) -> None:
        """Record the centre's message, versions, marks, renewal time and quarantine state."""
        if reply.message != self.message and reply.message:
            log.warning("%s", reply.message)
        self.message = reply.message
        self.has_duplicate = isinstance(reply, link_pb2.ReportReply) and reply.has_duplicate
        self._is_duplicate = False
        self.roster_version = reply.roster_version
        self.releases_version = reply.releases_version
        self.stored_marks = reply.ledger_marks
        self.renew_at_s = time.time() + max(0.0, reply.renew_after_s)
        self.refused = QUARANTINED if reply.state == "quarantined" else self.centre_problem

    def note_call(self, took_s: float) -> None:
        """Refine the round-trip time, which the handshake overestimates while the gateway is busy."""
        if self._current is not None:
            self._current.striping.rtt_s = min(self._current.striping.rtt_s, took_s)

    def compare_clocks(self, centre_s: float, sent_s: float) -> None:
        """Correct ``clock_offset_s`` if a reply contradicts it, because either clock has been set since the handshake.

        Args:
            centre_s: The centre's time in the reply that has just arrived.
            sent_s: This site's time when it sent the request.
        """
        now_s = time.time()
        if not 0 <= now_s - sent_s <= HELLO_S:  # a slow call, or the clock was set during it
            return
        if not sent_s - 1 <= centre_s - self.clock_offset_s <= now_s + 1:
            self.clock_offset_s = centre_s - (sent_s + now_s) / 2

    def _set_refused(self, reason: str, *, is_duplicate: bool = False) -> None:
        if self.refused != reason:
            self._log(f"the centre refuses this site: {reason}")
        self.refused, self.wait_reason = reason, "this site is refused"
        self._is_duplicate = is_duplicate

    def _backoff_s(self, failures: int) -> float:
        return backoff_s(failures, FIRST_BACKOFF_S, self.site.longest_backoff_s) * JITTER.uniform(0.5, 1)

    def _retire(self, connection: Connection, *, grace_s: float) -> None:
        async def close() -> None:
            with contextlib.suppress(Exception):  # errors of a discarded channel do not matter
                await connection.channel.close(grace_s or None)

        task = asyncio.create_task(close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    async def _connect(self, address: str) -> Connection:
        """Connect to one gateway address and complete the handshake, trying each TLS server name.

        Raises:
            RefusedError: If the centre refuses the site, or the site's certificate has expired.
            UnreachableError: If the gateway does not respond.
            ConfigError: If a key, certificate or credentials file is invalid.
            StorageError: If a revocation, or a rollback that the centre's marks reveal, cannot be recorded.
        """
        reasons = []
        for name in sorted(dial.server_names(address), key=lambda name: name != self._server_names.get(address)):
            try:
                connection = await self._handshake(address, name)
            except grpc.aio.AioRpcError as err:
                if err.code() in REFUSAL_CODES:
                    metadata = tuple(err.trailing_metadata() or ())  # only the pinned centre can send any
                    if REVOKED in metadata:
                        revocation.note_revoked(self.home)
                    error = _DuplicateError if waits.DUPLICATE_METADATA in metadata else RefusedError
                    raise error(err.details() or "the centre gave no reason") from err
                pinned = read_authorities(self.home)
                diagnosis = await asyncio.to_thread(diagnose, err, self.site, address, name, authorities=pinned)
                reasons.append(diagnosis.reason)
                if not diagnosis.may_depend_on_name:
                    break
            else:
                self._server_names[address] = name
                return connection
        self._server_names.pop(address, None)
        raise UnreachableError(f"{address}: {reasons[0] if diagnosis.may_depend_on_name else reasons[-1]}")

    async def _handshake(self, address: str, server_name: str) -> Connection:
        until_s = ends_s(self.home)
        chosen = (*options(self.site, server_name), *windows.OPTIONS)
        dial_again = functools.partial(grpc.aio.secure_channel, target(address), credentials(self.home), chosen)
        channel = dial_again()
        stub = stub_of(channel, max_window_bytes=lambda: self.max_download_window_bytes())
        request = link_pb2.HelloRequest(
            version=importlib.metadata.version("fedfleet"),
            flower=importlib.metadata.version("flwr"),
            protocol=DIRECT_PROTOCOL,
            clock_s=time.time(),
            instance=self._instance,
            revision=handshake.REVISION,
        )
        sent_s = time.time()
        try:
            metadata = (waits.DUPLICATE_METADATA,) if self._is_duplicate else None
            hello = await stub.Hello(request, timeout=HELLO_S, metadata=metadata, wait_for_ready=False)
        except BaseException:
            await channel.close()
            raise
        now_s = time.time()
        self.last_contact_s = now_s
        self.clock_offset_s = hello.clock_s - (sent_s + now_s) / 2
        try:
            if hello.ledger_marks:  # before the connection can deliver any work
                await asyncio.to_thread(ledger_guard.compare_with_centre, self.home, hello.ledger_marks)
        except BaseException:
            await channel.close()
            raise
        striping = Striping((now_s - sent_s) / _HELLO_ROUND_TRIPS, dial_again)
        return Connection(address, channel, stub, hello, now_s, ends_s=until_s, striping=striping)

    @contextlib.asynccontextmanager
    async def calling(self, wait_s: float | None = None) -> AsyncIterator[link_pb2_grpc.LinkAsyncStub]:
        """Wait for a connection and yield its stub, translating gRPC errors.

        Args:
            wait_s: How long to wait for a connection; ``None`` waits indefinitely.

        Raises:
            LostError: If there is no connection in time, or it is lost during the block.
            RefusedError: If the centre refuses the call.
        """
        await asyncio.sleep(0)  # a caller that retries at once must not keep ``run`` from reconnecting
        try:
            async with asyncio.timeout(wait_s):
                await self._connected.wait()
        except TimeoutError as err:
            raise LostError(self.wait_reason or "no connection to the centre") from err
        connection = self._current
        if connection is None:
            raise LostError(self.wait_reason or "no connection to the centre")
        try:
            yield connection.stub
        except StripesFailedError as err:
            raise LostError("an additional connection has failed") from err
        except grpc.aio.AioRpcError as err:
            raise self._error(connection, err) from err
        except grpc.aio.UsageError as err:  # the channel was closed before the call
            connection.lost.set()
            raise LostError("the connection was closed") from err
        except asyncio.CancelledError as err:
            # gRPC raises CancelledError when the channel is closed, and when a request cannot be fully written before
            # the loss is detected. Only a real cancellation of this task must propagate.
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            raise LostError("the connection was closed") from err
        self.last_contact_s = time.time()

    @contextlib.asynccontextmanager
    async def downloading(self) -> AsyncIterator[link_pb2_grpc.LinkAsyncStub]:
        """Like ``calling``, but make a small call regularly, so that the gateway does not find the connection silent.

        gRPC sends no pings while it receives data, and at 1 Mbit/s its window updates can be 25 s apart.
        """

        async def call_regularly(stub: link_pb2_grpc.LinkAsyncStub) -> None:
            while True:
                await asyncio.sleep(keepalive.PING_AFTER_S)
                with contextlib.suppress(grpc.aio.AioRpcError, grpc.aio.UsageError):  # the reply waits behind the data
                    request = link_pb2.TrustRequest(roster_version=self.roster_version)
                    await stub.Trust(request, timeout=keepalive.PING_AFTER_S)

        async with self.calling() as stub:
            task = asyncio.create_task(call_regularly(stub))
            try:
                yield stub
            finally:
                task.cancel()

    def _error(self, connection: Connection, err: grpc.aio.AioRpcError) -> FLError:
        code = err.code()
        if code in REFUSAL_CODES and self._current not in (None, connection):
            # Its certificate may have expired since the renewal. Only the current connection shows the site's state.
            return LostError("the connection was replaced")
        if code in REFUSAL_CODES:
            connection.lost.set()
            self._set_refused(err.details() or "the centre gave no reason")
            return RefusedError(self.refused)
        if code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.OUT_OF_RANGE, grpc.StatusCode.UNIMPLEMENTED):
            return RefusedError(err.details() or code.name)
        if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
            return LostError(f"the gateway asks to slow down: {err.details()}")
        if code is grpc.StatusCode.CANCELLED and connection.lost.is_set():
            return LostError("the connection was closed")
        if code is not grpc.StatusCode.DEADLINE_EXCEEDED:  # the centre may just be busy; keepalive detects an outage
            connection.lost.set()
        return LostError(describe_error(err))


def _centre_problem(hello: link_pb2.HelloReply) -> str:
    """Return why this site takes no work from a centre; empty if it does."""
    if problem := handshake.centre_problem(handshake.revision_of(hello.revision)):
        return problem
    if hello.protocol < DIRECT_PROTOCOL:
        return f"the centre has protocol {hello.protocol}, and this site {DIRECT_PROTOCOL}: upgrade the centre first"
    return ""


async def _watch(connection: Connection) -> None:
    """Detect a connection that fails while idle."""
    with contextlib.suppress(grpc.aio.UsageError):  # it was closed
        while (state := connection.channel.get_state()) is grpc.ChannelConnectivity.READY:
            await connection.channel.wait_for_state_change(state)
        connection.lost.set()
