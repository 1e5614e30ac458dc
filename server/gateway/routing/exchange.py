"""A site's ``Exchange`` stream: authenticate the node, then move frames between the stream and ``router``.

The site's certificate is checked again for each frame that it sends, for each message that it is sent, and after each
change of the registry. An idle stream does not renew the node's lease at SuperLink; the SuperNode's calls do.

The stream's status tells the link what to do:

* OK: open a new stream. A newer stream has replaced this one, or the site's node is not registered yet or has changed.
* UNAVAILABLE, UNAUTHENTICATED: reconnect, which repeats the handshake and compares the clocks.
* UNIMPLEMENTED: log the reason, and open a new stream. The site needs an upgrade.
* INVALID_ARGUMENT, RESOURCE_EXHAUSTED: the link has violated the protocol or a limit.
* PERMISSION_DENIED: the site is no longer admitted.
"""

from __future__ import annotations

import asyncio
import logging
import time

import grpc
from grpc import aio

from fl.errors import RefusedError
from fl.link import link_pb2 as link
from fl.link.files import DIGEST
from server.gateway.admission import Admission, Context, abort, certificate
from server.gateway.counters import Counters
from server.gateway.nodes import Node
from server.gateway.routing.mailboxes import Connection
from server.gateway.routing.router import Router
from server.gateway.routing.tasks import until_first_ends
from server.registry.sites import Admitted

log = logging.getLogger(__name__)

OPEN_TIMEOUT_S = 30.0
MAX_HELD = 4096
"""Maximum number of messages that a site lists when it opens a stream."""
MAX_UNSENT_SETTLEMENTS = 4 * MAX_HELD
"""Limits the memory for a site that sends replies but does not read its stream."""


class StreamError(Exception):
    """Ends a stream with a gRPC status, for a cause other than the site's admission."""

    def __init__(self, code: grpc.StatusCode, reason: str) -> None:
        super().__init__(reason)
        self.code, self.reason = code, reason


class ExchangeServer:
    """Serves the streams of all sites.

    Args:
        admission: Authenticates and rate-limits frames.
        router: Consumes and produces the frames.
        counters: Counts the refusals.
    """

    def __init__(self, admission: Admission, router: Router, counters: Counters) -> None:
        self._admission, self._router, self._counters = admission, router, counters

    async def serve(self, node: Node, context: Context) -> None:
        """Serve an admitted site's stream until it ends.

        Raises:
            RefusedError: If the site loses its admission.
            StorageError: If the store is unavailable, so that revocations cannot be checked.
        """
        try:
            await self._serve(node, context)
        except StreamError as err:
            self._counters.refused += 1
            log.warning("refused site %s: %s", node.site, err.reason)
            await abort(context, err.code, err.reason)
        if self._router.is_closed:
            await abort(context, grpc.StatusCode.UNAVAILABLE, "the gateway is stopping")

    async def _serve(self, node: Node, context: Context) -> None:
        if node.upgrade_notice and not node.has_logged_notice:  # every link logs why its stream was refused
            node.has_logged_notice = True
            raise StreamError(grpc.StatusCode.UNIMPLEMENTED, node.upgrade_notice)
        der, changes = certificate(context), self._admission.changes
        first = await self._read_open(node, context)
        admitted, current = await self._admission.readmit(der)
        if current is not node or not node.node_id or self._router.is_closed:
            return
        node.contact_at = time.monotonic()
        stream = self._router.open(node, first.open.held)
        try:
            self._apply(admitted, node, first)
            await until_first_ends(
                self._read(node, context, stream), self._write(node, context, stream, changes), stream.closed.wait()
            )
        finally:
            self._router.end_stream(node, stream)

    async def _read_open(self, node: Node, context: Context) -> link.SiteFrame:
        try:
            async with asyncio.timeout(OPEN_TIMEOUT_S):
                first: link.SiteFrame = await context.read()
        except TimeoutError:
            first = link.SiteFrame()
        if first is aio.EOF or not first.HasField("open"):  # type: ignore[comparison-overlap]
            raise StreamError(grpc.StatusCode.INVALID_ARGUMENT, "the first frame does not open the stream")
        if len(first.open.held) > MAX_HELD or not all(map(DIGEST.fullmatch, first.open.held)):
            raise StreamError(grpc.StatusCode.INVALID_ARGUMENT, f"a site may list at most {MAX_HELD} valid message IDs")
        try:
            node.verify(first.open.signature)
        except RefusedError as err:
            raise StreamError(grpc.StatusCode.UNAUTHENTICATED, err.message) from None
        return first

    async def _read(self, node: Node, context: Context, stream: Connection) -> None:
        der = certificate(context)
        while (frame := await context.read()) is not aio.EOF:
            await self._admission.throttle(node.site)
            admitted, _ = await self._admission.readmit(der)
            if stream.closed.is_set():
                return
            node.contact_at = time.monotonic()
            self._apply(admitted, node, frame)
            del frame  # an idle stream must not keep up to 9 MiB

    def _apply(self, admitted: Admitted, node: Node, frame: link.SiteFrame) -> None:
        try:
            if frame.ledger_marks:  # before the reply, so that the centre never has a reply without its marks
                self._admission.registry.keep_marks(admitted.number, frame.ledger_marks)
            self._router.from_site(node, frame)
        except RefusedError as err:
            raise StreamError(grpc.StatusCode.INVALID_ARGUMENT, err.message) from None
        if len(node.mailbox.settlements) > MAX_UNSENT_SETTLEMENTS:
            node.mailbox.settlements.clear()
            raise StreamError(grpc.StatusCode.RESOURCE_EXHAUSTED, "the site sends replies but does not read its stream")

    async def _write(self, node: Node, context: Context, stream: Connection, changes: int) -> None:
        der, is_first = certificate(context), True
        while True:
            stream.wake.clear()
            if node.mailbox.queue or changes != self._admission.changes:
                changes = self._admission.changes
                await self._admission.readmit(der)  # closes the stream if the site has another node now
            if stream.closed.is_set():
                return
            frame = self._router.for_site(node)
            if frame is not None or is_first:  # the first frame, even if empty, confirms the authentication
                await context.write(link.CentreFrame() if frame is None else frame)
            frame, is_first = None, False
            await stream.wake.wait()
