"""The gateway's gRPC services from ``link.proto``: ``Link`` for enrolled sites, and ``Enrolment`` for join tokens.

Each ``Link`` method authenticates the call with ``admission`` and delegates to ``calls`` or the site registry. A call
that is not allowed gets status 403 with the reason, and one that should be retried gets 503.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import time
from collections.abc import AsyncIterator

import grpc

from fl.config.names import printable
from fl.errors import FLError, RefusedError, StorageError
from fl.link import link_pb2 as link
from fl.link import link_pb2_grpc, report, stripes, waits
from fl.link.chunks import Piece
from fl.link.envelope import DIRECT_PROTOCOL
from fl.link.files import FORBIDDEN, UNAVAILABLE
from fl.protocol import handshake
from server.gateway import files, request_states, store_access
from server.gateway.admission import INTERNAL_ERROR, Admission, Context, abort, certificate
from server.gateway.clocks import Clocks
from server.gateway.counters import Counters
from server.gateway.duplicates import Duplicates, Refusal
from server.gateway.nodes import Node, NotReadyError
from server.gateway.releases import ReleaseDelivery
from server.gateway.retained_work import RetainedWork
from server.gateway.routing.exchange import ExchangeServer
from server.gateway.site_registry import SiteRegistry
from server.gateway.superlink.calls import Calls
from server.registry.sites import Admitted
from server.settings.gateway import GatewayConfig
from server.store import Store

log = logging.getLogger(__name__)

CLOCK_TOLERANCE_S = 60.0
MAX_CONCURRENT_JOINS = 4
ROUTE_REFUSAL = (
    'this site sets route = "superlink", which the centre does not support; '
    "remove the key route from site.toml (site.route in the Helm chart), and restart the site"
)


class LinkService(link_pb2_grpc.LinkServicer):
    """The service that a site's link calls."""

    def __init__(
        self,
        config: GatewayConfig,
        admission: Admission,
        calls: Calls,
        counters: Counters,
        version: str,
        flower: str,
        *,
        releases: ReleaseDelivery | None = None,
        store: Store | None = None,
    ) -> None:
        self._config, self._admission, self._calls, self._counters = config, admission, calls, counters
        self._version, self._flower = version, flower
        self._releases = releases or ReleaseDelivery()
        self._exchange = ExchangeServer(admission, calls.router, counters)
        self._retained_work = RetainedWork(store, calls.router)
        self._uploads = stripes.Uploads()
        self._clocks = Clocks()
        self.duplicates = Duplicates(admission.nodes, admission.registry)

    async def Hello(self, request: link.HelloRequest, context: Context) -> link.HelloReply:
        """Compare revisions and clocks. This is the first call on a connection."""
        revision, release = (
            handshake.revision_of(request.revision),
            printable(request.version, report.MAX_RELEASE_CHARS),
        )

        async def check(admitted: Admitted) -> Refusal | None:
            was_refused = waits.DUPLICATE_METADATA in tuple(context.invocation_metadata() or ())
            duplicate = self.duplicates.check(admitted, request.instance[:64], context.peer(), was_refused=was_refused)
            if duplicate and duplicate[0] is grpc.StatusCode.PERMISSION_DENIED:  # otherwise the links may only overlap
                context.set_trailing_metadata((waits.DUPLICATE_METADATA,))
            return duplicate or await self._check_release(admitted, revision, release, request.protocol)

        async with self._admission.admit(context, handshake=check) as (admitted, node):
            node.instance = request.instance[:64]
            self._greet(node, revision, handshake.for_owner(revision, release))
            self._clocks.note_handshake(admitted.site)
            skew_s = request.clock_s - time.time()
            message = ""
            if abs(skew_s) > CLOCK_TOLERANCE_S:
                side = "ahead of" if skew_s > 0 else "behind"
                message = (
                    f"this site's clock is {abs(skew_s):.0f} s {side} the centre's; Flower refuses more than 300 s"
                )
            return link.HelloReply(
                version=self._version,
                flower=self._flower,
                protocol=DIRECT_PROTOCOL,
                clock_s=time.time(),
                site=admitted.site,
                state=admitted.state,
                roster_version=self._admission.registry.roster_version(),
                renew_after_s=admitted.renew_after_s,
                hold_s=self._config.hold_s,
                message="; ".join(filter(None, (node.upgrade_notice, message))),
                ledger_marks=await store_access.read(self._admission.registry.load_marks, admitted.number),
                releases_version=await self._releases.version(admitted),
                revision=handshake.REVISION,
            )

    async def Call(self, request: link.FleetCall, context: Context) -> link.FleetAnswer:
        """Forward one small Fleet API call."""
        async with self._admission.admit(context) as (admitted, node):
            await self._check_clock(context, admitted, request.signature)
            try:
                changes = self._admission.changes
                status, body = await self._calls.call(node, request)
                if changes != self._admission.changes:  # the site may have been revoked during a long poll
                    await self._admission.authenticate(certificate(context))
                study = await self._calls.study(node, request) if status == 200 else ""
                return link.FleetAnswer(status=status, body=body, study=study)
            except NotReadyError as err:
                return link.FleetAnswer(status=UNAVAILABLE, refusal=err.message)
            except RefusedError as err:
                return link.FleetAnswer(status=FORBIDDEN, refusal=await self._refused(context, admitted, err))

    async def Pull(self, request: link.FleetCall, context: Context) -> AsyncIterator[link.AnswerPiece]:
        """Download an app."""
        async with self._admission.admit(context) as (admitted, node):
            await self._check_clock(context, admitted, request.signature)
            head: link.AnswerHead | None = None
            try:
                async for status, size, data in self._admission.while_admitted(
                    certificate(context), self._calls.pull(node, request)
                ):
                    is_first, head = head is None, head or link.AnswerHead(status=status, size_bytes=size)
                    yield link.AnswerPiece(head=head if is_first else None, data=data)
            except NotReadyError as err:
                yield link.AnswerPiece(head=link.AnswerHead(status=UNAVAILABLE, refusal=err.message))
            except RefusedError as err:
                refusal = await self._refused(context, admitted, err)
                if head is not None:  # the stream had started, so the site has lost its admission
                    await abort(context, grpc.StatusCode.PERMISSION_DENIED, refusal)
                yield link.AnswerPiece(head=link.AnswerHead(status=FORBIDDEN, refusal=refusal))

    async def GetFile(self, request: link.FileAsk, context: Context) -> AsyncIterator[Piece]:  # type: ignore[override]
        """Download the model file of a message or of a release."""
        is_for_run = bool(request.message_id)
        async with self._admission.admit(context, renews_lease=is_for_run, is_file=True) as (admitted, node):
            has_begun = False
            try:
                transfers = self._calls.files(node)
                if is_for_run:
                    pieces = transfers.stream_download(node, request)
                else:
                    pieces = self._releases.stream_download(admitted, node, request, transfers)
                async for piece in self._admission.while_admitted(certificate(context), pieces):
                    has_begun = True
                    yield piece
            except RefusedError as err:
                refusal = await self._refused(context, admitted, err)
                if has_begun:  # the stream had started, so the site has lost its admission
                    await abort(context, grpc.StatusCode.PERMISSION_DENIED, refusal)
                yield link.FilePiece(state=files.refused(err))

    async def FindFile(self, request: link.FileAsk, context: Context) -> link.FileState:
        """Return how much of a site's upload has been received, so that the site can resume it."""
        async with self._admission.admit(context) as (admitted, node):
            try:
                return self._calls.files(node).find(node, request)
            except RefusedError as err:
                await self._refused(context, admitted, err)
                return files.refused(err)

    async def PutFile(self, request_iterator: AsyncIterator[link.FilePiece], context: Context) -> link.FileState:
        """Upload an update or a masked vector as a file."""
        async with self._admission.admit(context, is_file=True) as (admitted, node):
            pieces = self._admission.while_admitted(certificate(context), request_iterator)
            first = await anext(pieces, None)
            if first is None or not first.HasField("ask"):
                await abort(context, grpc.StatusCode.INVALID_ARGUMENT, "the first chunk does not name a file")
            try:
                store = functools.partial(self._calls.files(node).receive_upload, node, first.ask)
                return await self._uploads.receive(admitted.site, first.ask, _data(first, pieces), store)
            except RefusedError as err:
                await self._refused(context, admitted, err)
                return files.refused(err)
            except StorageError as err:
                log.error("%s", err.message)
                return files.refused(err)

    async def Exchange(self, request_iterator: AsyncIterator[link.SiteFrame], context: Context) -> None:  # type: ignore[override]
        """Carry the messages and replies."""
        async with self._admission.admit(context, renews_lease=False) as (_, node):
            await self._exchange.serve(node, context)

    async def Activity(self, request: link.ActivityReport, context: Context) -> link.ActivityReply:
        """Record the states of a site's requests, and return which of its retained work is unwanted."""
        async with self._admission.admit(context, renews_lease=False) as (_, node):
            request_states.note_report(node, request)
            return await self._retained_work.answer(node, request)

    async def Report(self, request: link.SiteReport, context: Context) -> link.ReportReply:
        """Store a site's status report."""
        async with self._admission.admit(context) as (admitted, node):
            try:
                self.duplicates.store_report(admitted.site, request.json)
            except RefusedError as err:
                await abort(context, grpc.StatusCode.INVALID_ARGUMENT, err.message)
            node.recorded_at = time.monotonic()  # a report is also a contact
            parsed = report.from_json(request.json)
            node.is_disk_full = parsed.wait is waits.Wait.SPACE
            self._calls.notices.set_training_windows(admitted.site, parsed.hours)
            self._calls.notices.set_has_approvals(admitted.site, bool(parsed.has_approvals))
            duplicate = self.duplicates.message(admitted.site) if admitted.state == "active" else ""
            return link.ReportReply(
                state=admitted.state,
                roster_version=self._admission.registry.roster_version(),
                renew_after_s=admitted.renew_after_s,
                message=duplicate or node.upgrade_notice,
                has_duplicate=bool(duplicate),
                ledger_marks=self._admission.registry.keep_marks(admitted.number, parsed.ledger_marks),
                releases_version=await self._releases.version(admitted) if parsed.serving else 0,
                clock_s=time.time(),
            )

    async def Releases(self, request: link.ReleasesRequest, context: Context) -> link.ReleasesReply:
        """Return the releases that the site should serve."""
        async with self._admission.admit(context, renews_lease=False) as (admitted, _):
            return await self._releases.assignments(admitted, request.releases_version)

    async def Renew(self, request: link.CertificateRequest, context: Context) -> link.Certificates:
        """Renew a site's certificate."""
        async with self._admission.admit(context) as (admitted, _):
            return await store_access.write(self._admission.registry.renew, admitted, request)

    async def Trust(self, request: link.TrustRequest, context: Context) -> link.TrustReply:
        """Return the roster and the CA certificates."""
        async with self._admission.admit(context) as (admitted, _):
            return await asyncio.to_thread(self._admission.registry.trust, admitted, request)

    async def _check_release(self, admitted: Admitted, revision: int, release: str, protocol: int) -> Refusal | None:
        """Record what a site runs, for the operator and the scheduler, and refuse a site that cannot connect."""
        is_too_old = handshake.is_refused(revision, release)
        is_route_refused = not is_too_old and protocol < DIRECT_PROTOCOL
        record = functools.partial(self._admission.registry.record_handshake, is_route_refused=is_route_refused)
        try:
            await store_access.read(record, admitted.number, revision, release)
        except StorageError as err:  # the site's first report or next attempt has the same facts
            log.error("%s", err.message)
        if not (is_too_old or is_route_refused):
            return None
        if (node := self._admission.nodes.by_site(admitted.site)) and node.revision:
            self._greet(node, 0, "")
        reason = handshake.for_owner(revision, release) if is_too_old else ROUTE_REFUSAL
        return grpc.StatusCode.PERMISSION_DENIED, reason

    def _greet(self, node: Node, revision: int, upgrade_notice: str) -> None:
        has_changed = revision != node.revision
        node.greet(revision, upgrade_notice)
        if has_changed:
            self._calls.router.check_node(node)

    async def _check_clock(self, context: Context, admitted: Admitted, signature: link.Signature) -> None:
        if self._clocks.needs_handshake(admitted.site, signature.timestamp):
            await abort(context, grpc.StatusCode.UNAVAILABLE, "the centre's clock has jumped")

    async def _refused(self, context: Context, admitted: Admitted, err: RefusedError) -> str:
        """Count and log a refusal.

        Raises:
            RefusedError: If the site itself is no longer admitted.
        """
        await self._admission.authenticate(certificate(context))
        if not isinstance(err, NotReadyError):
            self._counters.refused += 1
            log.warning("refused site %s: %s", admitted.site, err.message)
        return err.message


class EnrolmentService(link_pb2_grpc.EnrolmentServicer):
    """The service that the holder of a join token calls."""

    def __init__(self, registry: SiteRegistry, counters: Counters) -> None:
        self._registry, self._counters = registry, counters
        self._at_once = asyncio.Semaphore(MAX_CONCURRENT_JOINS)

    async def Join(self, request: link.JoinRequest, context: Context) -> link.JoinReply:
        """Handle an enrolment request."""
        try:
            async with self._at_once:
                return await store_access.write(self._registry.join, certificate(context), request)
        except RefusedError as err:
            self._counters.refused += 1
            await abort(context, grpc.StatusCode.PERMISSION_DENIED, err.message)
        except FLError as err:
            log.error("%s", err.message)
            await abort(context, grpc.StatusCode.UNAVAILABLE, INTERNAL_ERROR)


async def _data(first: link.FilePiece, pieces: AsyncIterator[link.FilePiece]) -> AsyncIterator[bytes]:
    yield first.data
    async for piece in pieces:
        yield piece.data
