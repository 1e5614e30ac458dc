"""Replies on their way up: announced by their head, then pushed object by object, and whole in the end.

SuperLink answers an announcement with the objects that it lacks. An answer may be lost on the way, and SuperLink may
have been started again in between; so an announcement can be repeated at any time, and the gateway finds out what is
still missing.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from pathlib import Path
from typing import IO

from fl.errors import RefusedError
from fl.flower.wire import fleet
from fl.flower.wire.messages import CRASHED
from fl.link import link_pb2 as link
from server.gateway.counters import Counters
from server.gateway.fleet_client import PIECE_BYTES, FleetClient, check_signature
from server.gateway.ledger import Delivery
from server.gateway.nodes import Node, Nodes
from server.gateway.notices import Notices
from server.settings.gateway import MIB, GatewayConfig

RESTARTED = "the site was restarted while it worked on this"

AHEAD_BYTES = 1 * MIB
"""How much of an object is waited for before SuperLink hears of it."""
SLOW_S = 2.0
"""An object that would take longer than this is collected on disk first: a signature lasts 300 s, and SuperLink's
connections are few."""


class Uploads:
    """The replies of all nodes.

    Args:
        config: Bounds.
        superlink: Where they go.
        nodes: Who may answer what.
        counters: Where bytes are counted.
        notices: Through which ServerApps hear that a reply is whole.
        spool: Directory for objects that come slowly.
    """

    def __init__(
        self,
        config: GatewayConfig,
        superlink: FleetClient,
        nodes: Nodes,
        counters: Counters,
        notices: Notices,
        spool: Path,
    ) -> None:
        self._config, self._superlink, self._nodes, self._counters = config, superlink, nodes, counters
        self._notices, self._spool = notices, spool

    async def announce(self, node: Node, call: link.FleetCall, reply: fleet.ReplyHead) -> tuple[int, bytes]:
        """Pass the head of a reply on.

        Returns:
            HTTP's status, and SuperLink's answer, which names the objects that are wanted.

        Raises:
            RefusedError: If it is not this node's to give.
        """
        delivery = node.check_reply(reply)
        status, body = await self._superlink.call(call.method, call.body, call.signature, call.headers)
        self._counters.add(node.site, delivery.run_id, up=len(call.body))
        if status != 200:
            return status, body
        session_id, wanted = fleet.announced(body)
        if not wanted:
            # Either all has come, or the ServerApp has taken the head of the reply, with which SuperLink forgets
            # the message but not the session of its objects. That head may be of a call whose answer was lost.
            objects = sorted(delivery.pending) or reply.objects
            missing = await self._missing(node, delivery, objects, call)
            if missing is None:
                return 503, b""
            if missing:
                session_id, wanted = delivery.session_id or fleet.ANY_SESSION, missing
                body = fleet.wanting(reply.message_id, session_id, wanted)
        self._nodes.announce(delivery, reply.message_id, session_id, wanted)
        if not wanted:  # SuperLink has all of it, or takes none of it
            self._land(node, delivery)
        return status, body

    async def push(self, node: Node, head: link.PushHead, pieces: AsyncIterator[bytes]) -> tuple[int, bytes]:
        """Pass an object on, piece by piece.

        Raises:
            RefusedError: If no reply of this node announced it, or it is too large, or not as large as it says.
        """
        session_id, objects = node.landed
        if head.session_id == session_id and head.object_id in objects:
            return 200, fleet.stored()  # the answer to an earlier call was lost
        delivery = node.pushing(head.run_id, head.object_id)
        if delivery.pending and head.object_id not in delivery.pending and head.session_id == delivery.session_id:
            return 200, fleet.stored()
        if head.size_bytes > self._config.object_mib * MIB:
            raise RefusedError(f"an object of {head.size_bytes} bytes, at most {self._config.object_mib} MiB are taken")
        if delivery.reply_bytes + head.size_bytes > self._config.reply_mib * MIB:
            raise RefusedError(f"a reply of more than {self._config.reply_mib} MiB")
        session_id = delivery.session_id or head.session_id
        session_id = "" if session_id == fleet.ANY_SESSION else session_id
        sent = fleet.Object(head.run_id, session_id, head.object_id, head.size_bytes)
        pieces = _exactly(head.size_bytes, pieces)
        start, is_slow = await _begin(pieces, head.size_bytes)
        with contextlib.ExitStack() as ends:
            content = _chain(start, pieces)
            if is_slow:
                content = await _collected(content, ends.enter_context(tempfile.TemporaryFile(dir=self._spool)))
            status, body = await self._superlink.push(node.node_id, sent, content, node.signature, head.headers)
        self._counters.add(node.site, head.run_id, up=head.size_bytes)
        if status == 200 and fleet.was_stored(body):
            delivery.reply_bytes += head.size_bytes
            delivery.pending.discard(head.object_id)
            if not delivery.pending:
                self._land(node, delivery)
        check_signature(status, head.signature)
        return status, body

    async def report_lost(self, node: Node, kept: Collection[str], signature: link.Signature) -> bool:
        """Tell SuperLink of each message that a restarted site has lost, instead of leaving that to a deadline.

        Args:
            node: Whose site was restarted.
            kept: Ids of the messages whose replies its link still has.
            signature: Of its activation.

        Returns:
            Whether SuperLink took all of that.
        """
        for delivery in list(node.deliveries.values()):
            if not delivery.is_confirmed or delivery.reply_id or delivery.message_id in kept:
                continue
            announcement, object_id, content = fleet.error_reply(delivery.head, CRASHED, RESTARTED)
            status, body = await self._superlink.call("push-messages", announcement, signature)
            if status == 200:
                session_id, _ = fleet.announced(body)
                head = fleet.Object(delivery.run_id, session_id, object_id, len(content))
                status, _ = await self._superlink.push(node.node_id, head, _chain([content]), signature, {})
                self._notices.landed(delivery.run_id, delivery.message_id)
            if status == 503:
                return False
            self._nodes.drop(node, delivery)
        return True

    def _land(self, node: Node, delivery: Delivery) -> None:
        """A reply is whole."""
        self._nodes.land(node, delivery)
        self._notices.landed(delivery.run_id, delivery.message_id)

    async def _missing(
        self, node: Node, delivery: Delivery, objects: Sequence[str], call: link.FleetCall
    ) -> list[str] | None:
        """Which of these objects of a reply SuperLink still waits for; ``None`` if it is away."""
        missing = []
        for object_id in sorted(objects, key=lambda name: name == delivery.reply_id):  # the message itself is the last
            is_there = await self._superlink.has(node.node_id, delivery.run_id, object_id, call.signature, call.headers)
            if is_there is None:
                return None
            if not is_there:
                missing.append(object_id)
        return missing


async def _begin(pieces: AsyncIterator[bytes], size_bytes: int) -> tuple[list[bytes], bool]:
    """The first pieces, and whether the rest will take long at the rate at which they came."""
    start: list[bytes] = []
    began, got = time.monotonic(), 0
    async for piece in pieces:
        start.append(piece)
        got += len(piece)
        if got >= AHEAD_BYTES:
            break
    taken_s = time.monotonic() - began
    return start, bool(got) and taken_s * (size_bytes - got) / got > SLOW_S


async def _exactly(size_bytes: int, pieces: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """The pieces, if they are as many bytes as was said."""
    left = size_bytes
    async for piece in pieces:
        left -= len(piece)
        if left < 0:
            raise RefusedError(f"an object of {size_bytes} bytes has more than that")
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


async def _collected(pieces: AsyncIterator[bytes], file: IO[bytes]) -> AsyncIterator[bytes]:
    """The same pieces from a file, once all of them are in it."""
    async for piece in pieces:
        file.write(piece)
    file.seek(0)
    return _chain(iter(lambda: file.read(PIECE_BYTES), b""))
