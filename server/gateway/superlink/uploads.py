"""Forward replies from sites to SuperLink, for ``calls``. A reply is announced, then uploaded object by object.

SuperLink responds to an announcement with the objects that it still needs. That response may be lost, and SuperLink
may restart in between. An announcement can therefore be repeated at any time, and the gateway works out which objects
are still missing.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import IO

from fl.errors import RefusedError
from fl.flower.wire import fleet
from fl.flower.wire.messages import CRASHED
from fl.link import link_pb2 as link
from fl.protocol._causes import Cause, with_cause
from server.gateway.counters import Counters
from server.gateway.nodes import MAX_DELIVERIES, Node, Nodes
from server.gateway.notices import Notices
from server.gateway.superlink.fleet_client import PIECE_BYTES, FleetClient, check_signature
from server.gateway.superlink.ledger import Delivery
from server.settings.gateway import MIB, GatewayConfig

RESTARTED = with_cause("the site was restarted while it was processing this message", Cause.RESTARTED)

READ_AHEAD_BYTES = 1 * MIB
"""How much of an object is buffered, to estimate its upload speed, before the request to SuperLink starts."""
SPOOL_THRESHOLD_S = 2.0
"""An object whose upload would take longer than this is spooled to disk first, because a signature expires after
300 s and there are few connections to SuperLink."""


class Uploads:
    """Handles the uploads of all nodes.

    Args:
        config: Provides the size limits.
        superlink: The destination of replies.
        nodes: The state that uploads are authorised against.
        counters: Counts the transferred bytes.
        notices: Notifies ServerApps of complete replies.
        spool: Directory that buffers slow uploads.
        on_lost: Called with the run, the message and the reason if a reply is lost after its announcement.
    """

    def __init__(
        self,
        config: GatewayConfig,
        superlink: FleetClient,
        nodes: Nodes,
        counters: Counters,
        notices: Notices,
        spool: Path,
        on_lost: Callable[[int, str, str], None] = lambda run_id, message_id, reason: None,
    ) -> None:
        self._on_lost = on_lost
        self._config, self._superlink, self._nodes, self._counters = config, superlink, nodes, counters
        self._notices, self._spool = notices, spool

    async def announce(self, node: Node, call: link.FleetCall, reply: fleet.ReplyHead) -> tuple[int, bytes]:
        """Forward the announcement of a reply.

        Returns:
            The HTTP status and SuperLink's response, which lists the objects to upload.

        Raises:
            RefusedError: If this node may not send the reply.
        """
        delivery = node.check_reply(reply)
        status, body = await self._superlink.call(call.method, call.body, call.signature, call.headers)
        self._counters.add(node.site, delivery.run_id, up=len(call.body))
        if status != 200:
            return status, body
        session_id, objects_to_push = fleet.announced(body)
        if not objects_to_push:
            # Either the reply is complete, or the ServerApp has already pulled its header, from an announcement whose
            # response was lost. SuperLink then forgets the message, but keeps the upload session of its objects.
            objects = sorted(delivery.pending) or reply.objects
            missing = await self._missing(node, delivery, objects, call)
            if missing is None:
                return 503, b""
            if missing:
                session_id, objects_to_push = delivery.session_id or fleet.ANY_SESSION, missing
                body = fleet.request_objects(reply.message_id, session_id, objects_to_push)
        self._nodes.announce(delivery, reply.message_id, session_id, objects_to_push)
        if not objects_to_push:  # SuperLink has the whole reply, or no longer accepts it
            self._complete(node, delivery)
        return status, body

    async def push(self, node: Node, head: link.PushHead, pieces: AsyncIterator[bytes]) -> tuple[int, bytes]:
        """Forward one object of a reply, in chunks.

        Raises:
            RefusedError: If no reply of this node announced the object, or its size is too large or not as declared.
        """
        session_id, objects = node.landed
        if head.session_id == session_id and head.object_id in objects:
            return 200, fleet.stored()  # the response to an earlier call was lost
        delivery = node.pushing(head.run_id, head.object_id)
        if delivery.pending and head.object_id not in delivery.pending and head.session_id == delivery.session_id:
            return 200, fleet.stored()
        if head.size_bytes > self._config.object_mib * MIB:
            raise RefusedError(f"the object has {head.size_bytes} bytes; the limit is {self._config.object_mib} MiB")
        if delivery.reply_bytes + head.size_bytes > self._config.reply_mib * MIB:
            raise RefusedError(f"the reply exceeds the limit of {self._config.reply_mib} MiB")
        session_id = delivery.session_id or head.session_id
        session_id = "" if session_id == fleet.ANY_SESSION else session_id
        sent = fleet.Object(head.run_id, session_id, head.object_id, head.size_bytes)
        pieces = _checked_size(head.size_bytes, pieces)
        start, is_slow = await _read_ahead(pieces, head.size_bytes)
        with contextlib.ExitStack() as stack:
            content = _chain(start, pieces)
            if is_slow:
                content = await _spooled(content, stack.enter_context(tempfile.TemporaryFile(dir=self._spool)))
            status, body = await self._superlink.push(node.node_id, sent, content, node.signature, head.headers)
        self._counters.add(node.site, head.run_id, up=head.size_bytes)
        if status == 200 and fleet.was_stored(body):
            delivery.reply_bytes += head.size_bytes
            delivery.pending.discard(head.object_id)
            if not delivery.pending:
                self._complete(node, delivery)
        check_signature(status, head.signature)
        return status, body

    async def report_lost(self, node: Node, kept: Collection[str], signature: link.Signature) -> bool:
        """Send SuperLink an error reply for each message that a restarted site lost, so that none has to time out.

        SuperLink accepts only one reply to a message. If it has part of one, the ServerApp is notified directly.

        Args:
            node: The node of the restarted site.
            kept: IDs of the messages whose replies are still in the link's outbox.
            signature: The signature of the node's activation.

        Returns:
            Whether SuperLink was reachable for all error replies.
        """
        for delivery in list(node.deliveries.values()):
            is_sent_again = not delivery.is_confirmed and not delivery.reply_id and delivery.given < MAX_DELIVERIES
            if is_sent_again or delivery.message_id in kept:
                continue
            status, is_accepted = 200, False
            if not delivery.reply_id:
                announcement, object_id, content = fleet.error_reply(delivery.head, CRASHED, RESTARTED)
                status, body = await self._superlink.call("push-messages", announcement, signature)
                if status == 200:
                    session_id, wanted = fleet.announced(body)
                    head = fleet.Object(delivery.run_id, session_id, object_id, len(content))
                    status, _ = await self._superlink.push(node.node_id, head, _chain([content]), signature, {})
                    is_accepted = bool(wanted)
            if status == 503:
                return False
            if is_accepted:
                self._notices.landed(delivery.run_id, delivery.message_id)
            else:
                self._on_lost(delivery.run_id, delivery.message_id, RESTARTED)
            self._nodes.drop(node, delivery)
        return True

    def _complete(self, node: Node, delivery: Delivery) -> None:
        """Record a complete reply and notify its ServerApp."""
        self._nodes.complete(node, delivery)
        self._notices.landed(delivery.run_id, delivery.message_id)

    async def _missing(
        self, node: Node, delivery: Delivery, objects: Sequence[str], call: link.FleetCall
    ) -> list[str] | None:
        """Return the objects of a reply that SuperLink still expects; ``None`` if SuperLink is unreachable."""
        missing = []
        for object_id in sorted(objects, key=lambda name: name == delivery.reply_id):  # the message itself goes last
            is_there = await self._superlink.has(node.node_id, delivery.run_id, object_id, call.signature, call.headers)
            if is_there is None:
                return None
            if not is_there:
                missing.append(object_id)
        return missing


async def _read_ahead(pieces: AsyncIterator[bytes], size_bytes: int) -> tuple[list[bytes], bool]:
    """Read the first chunks, and return them with whether the rest will be slow at the same rate."""
    start: list[bytes] = []
    began, read_bytes = time.monotonic(), 0
    async for piece in pieces:
        start.append(piece)
        read_bytes += len(piece)
        if read_bytes >= READ_AHEAD_BYTES:
            break
    taken_s = time.monotonic() - began
    return start, bool(read_bytes) and taken_s * (size_bytes - read_bytes) / read_bytes > SPOOL_THRESHOLD_S


async def _checked_size(size_bytes: int, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Pass on the chunks, and raise if their total size is not the declared one."""
    left = size_bytes
    async for piece in pieces:
        left -= len(piece)
        if left < 0:
            raise RefusedError(f"the object exceeds its declared size of {size_bytes} bytes")
        if piece:
            yield piece
    if left:
        raise RefusedError(f"an object of {size_bytes} bytes ended {left} bytes early")


async def _chain(start: Iterable[bytes], rest: AsyncIterator[bytes] | None = None) -> AsyncIterator[bytes]:
    for piece in start:
        yield piece
    if rest is not None:
        async for piece in rest:
            yield piece


async def _spooled(pieces: AsyncIterator[bytes], file: IO[bytes]) -> AsyncIterator[bytes]:
    """Write all chunks to a file, then return an iterator that reads them back."""
    async for piece in pieces:
        file.write(piece)
    file.seek(0)
    return _chain(iter(lambda: file.read(PIECE_BYTES), b""))
