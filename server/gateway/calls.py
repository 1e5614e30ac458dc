"""Flower's calls of a site's node, one by one: checked against what that node may do, then passed on to SuperLink.

The caller is a site's link, let in by ``admission`` as the one node that is bound to its certificate. Everything here
runs on the gateway's event loop, so a function that does not wait is never interrupted.

A message on its way through the gateway is a ``Delivery``, in the ledger on disk before anybody hears of it:

=========== ===================================== =================================================================
it is       since                                 and until it goes on
=========== ===================================== =================================================================
delivered   ``pull-messages`` brought it          SuperLink never gives it again, so the gateway does, three times
confirmed   ``confirm-message-received``          if the site restarts without a reply, SuperLink is told it is lost
announced   ``push-messages`` named the reply     its objects are awaited, each by ``push-object``
gone        the reply's last object arrived       the ServerApp has been told
=========== ===================================== =================================================================

It is also gone when it expires, when its run is over, and when its site is let in no longer.

What never happens, whatever a site sends:

* A call reaches SuperLink in the name of another node, or signed with another key than this node's.
* A node gets an object, an app or a run of which it has no message.
* A reply is taken to a message that the node was not given, or a second one to the same message.
"""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

from fl.errors import RefusedError
from fl.flower.wire import fleet
from fl.link import link_pb2 as link
from server.gateway.counters import Counters
from server.gateway.downloads import Downloads
from server.gateway.files import Files
from server.gateway.fleet_client import FleetClient, check_signature
from server.gateway.leases import Leases
from server.gateway.long_poll import LongPolls, Polled
from server.gateway.nodes import Node, Nodes
from server.gateway.notices import Notices
from server.gateway.uploads import Uploads
from server.settings.gateway import GatewayConfig

log = logging.getLogger(__name__)

HOLDS = "fedfleet-holds"
"""Header of an activation: ids of messages whose replies the link still has, separated by commas."""

FILES = 2
"""From this protocol on, sites take models as files."""

ACTIVATIONS, ALREADY_ONLINE = 3, 412
SHORTEST_HOLD_S = 0.5
"""Even who does not want to wait waits for one question to SuperLink."""


class NotReadyError(RefusedError):
    """A call that will be possible in a moment; the SuperNode tries again."""


PRESENT = ("send-node-heartbeat", "pull-messages")
"""Calls by which a SuperNode shows that it is there. One that names another node than its site has by now was given
that number by a SuperLink that is gone, as after a restore."""
UNKNOWN_NODE = 401
"""With it a SuperNode ends; it is started anew, and learns its new number."""


class Calls:
    """Answers the calls of nodes.

    Args:
        config: Bounds.
        superlink: Where calls are passed on to.
        nodes: Who may do what.
        counters: Where bytes are counted.
        changed: Called when a command says that the registry of sites has changed.
        spool: Directory for objects that come slowly.
        files: Directory for models and updates beside messages.
        undelivered: Says which nodes have mail at SuperLink, or raises ``StorageError``.
    """

    def __init__(
        self,
        config: GatewayConfig,
        superlink: FleetClient,
        nodes: Nodes,
        counters: Counters,
        changed: Callable[[], None],
        spool: Path,
        files: Path,
        undelivered: Callable[[], set[int]],
    ) -> None:
        self._config, self._superlink, self._nodes, self._counters = config, superlink, nodes, counters
        self.polls = LongPolls(config, self._poll, undelivered)
        self.leases = Leases(config, nodes, self._renew, self._end)
        self._files = Files(config, files, counters)
        self.notices = Notices(self.polls.notice, changed, self._ways)
        self._uploads = Uploads(config, superlink, nodes, counters, self.notices, spool)
        self._downloads = Downloads(superlink, nodes, counters)
        self._handlers = {
            "activate-node": self._activate,
            "deactivate-node": self._deactivate,
            "send-node-heartbeat": self._heartbeat,
            "pull-messages": self._pull_messages,
            "push-messages": self._push_messages,
            "get-run": self._get_run,
            "confirm-message-received": self._confirm,
        }

    async def call(self, node: Node, call: link.FleetCall) -> tuple[int, bytes]:
        """Answer a call whose body and answer are small.

        Returns:
            HTTP's status and a body.

        Raises:
            RefusedError: If the node may not make it.
        """
        request = self._check(node, call, fleet.METHODS)
        if call.method in PRESENT and fleet.node_of(request) != node.node_id:
            return UNKNOWN_NODE, b""
        status, body = await self._handlers[call.method](node, call, request)
        check_signature(status, call.signature)
        return status, body

    def pull(self, node: Node, call: link.FleetCall) -> AsyncIterator[tuple[int, int, bytes]]:
        """A large answer piece by piece, each with HTTP's status and the size of all of them in bytes.

        Raises:
            RefusedError: If what is asked for belongs to no message of this node.
        """
        return self._downloads.pull(node, call, self._check(node, call, fleet.STREAMED))

    async def push(self, node: Node, head: link.PushHead, pieces: AsyncIterator[bytes]) -> tuple[int, bytes]:
        """Pass an object of a reply on, piece by piece.

        Raises:
            RefusedError: If no reply of this node announced it, or it is too large, or not as large as it says.
        """
        node.sign(head.signature)
        _check_not_quarantined(node)
        return await self._uploads.push(node, head, pieces)

    def files(self, node: Node) -> Files:
        """Where a node gets files, and brings some.

        Raises:
            RefusedError: If its site is quarantined.
        """
        _check_not_quarantined(node)
        return self._files

    def _ways(self) -> dict[str, object]:
        """Where files lie, and whether each node takes them, for ServerApps."""
        nodes = {str(node.node_id): node.protocol >= FILES for node in self._nodes if node.protocol}
        return {"directory": str(self._files.directory.resolve()), "nodes": nodes, "most_bytes": self._files.most_bytes}

    def sweep(self) -> None:
        """Forget what expired."""
        self._nodes.sweep()
        self._files.sweep(self.notices.is_noticed)

    def _check(self, node: Node, call: link.FleetCall, methods: Mapping[str, fleet.Method]) -> Any:
        """The request of a call, if it is this node's to make."""
        request = fleet.parse(call.method, call.body, methods)
        if not node.node_id:
            raise NotReadyError(f"the node of site {node.site} is not registered at SuperLink yet")
        node.sign(call.signature)
        named = fleet.node_of(request)
        if named not in (None, node.node_id) and call.method not in PRESENT:
            raise RefusedError(f"{call.method} names node {named}, which is not site {node.site}")
        if call.method not in ("activate-node", "send-node-heartbeat", "pull-messages"):
            _check_not_quarantined(node)
        return request

    # ---- a node comes, stays and goes ----

    async def _activate(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        if request.public_key.strip() != node.public_key.strip():
            raise RefusedError(f"the key to activate is not the one of site {node.site}")
        if node.is_quarantined:
            return 200, fleet.activated(node.node_id)
        node.has_left = True  # no heartbeat from here on until it is online
        interval_s = self.leases.interval_s
        for _ in range(ACTIVATIONS):
            # Its former life may not have said goodbye, and SuperLink would refuse it until that one's lease is over.
            await self._superlink.call("deactivate-node", fleet.deactivate(node.node_id), call.signature)
            status, body = await self._superlink.call(
                "activate-node", fleet.activate(request.public_key, interval_s), call.signature, call.headers
            )
            if status != ALREADY_ONLINE:  # a heartbeat that was on its way
                break
        if status == 200:
            self.leases.activated(node)
            kept = set(call.headers.get(HOLDS, "").split(","))
            if not await self._uploads.report_lost(node, kept, call.signature):
                return 503, b""  # the SuperNode tries again, and so do we
        return status, body

    async def _deactivate(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        node.has_left, node.online_until = True, float("-inf")
        return await self._superlink.call(call.method, call.body, call.signature, call.headers)

    async def _heartbeat(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        """Answered here: ``leases`` tells SuperLink who is online."""
        return 200, fleet.heard()

    async def _renew(self, node: Node, interval_s: float) -> bool:
        """Tell SuperLink that a node is online; whether it heard."""
        body = fleet.heartbeat(node.node_id, interval_s)
        status, _ = await self._superlink.call("send-node-heartbeat", body, node.signature)
        return status == 200

    async def _end(self, node: Node) -> None:
        """Tell SuperLink that a node is offline, with the last signature that it sent."""
        log.info("site %s is silent, so its node is offline", node.site)
        await self._superlink.call("deactivate-node", fleet.deactivate(node.node_id), node.signature)

    # ---- a message comes, and its reply goes ----

    async def _pull_messages(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        hold_s = min(max(call.hold_s, SHORTEST_HOLD_S), self._config.hold_s)
        if (delivery := node.unconfirmed()) and not node.is_quarantined:
            delivery.given += 1
            return 200, delivery.body or b""
        polled = await self.polls.wait(node, hold_s)
        if polled.has_mail and (delivery := node.unconfirmed()):
            delivery.given += 1
            self._counters.add(node.site, delivery.run_id, down=len(polled.body))
        return polled.status, polled.body

    async def _poll(self, node: Node) -> Polled:
        """Ask SuperLink for a node's mail, and write down what it gives before anybody can lose it."""
        if node.is_quarantined:
            return Polled(200, b"")
        status, body = await self._superlink.call("pull-messages", fleet.pull_messages(node.node_id), node.signature)
        mail = fleet.mail(body) if status == 200 else None
        if mail is None:
            return Polled(status, body)
        self._nodes.deliver(node, mail, body)
        return Polled(status, body, has_mail=True, is_noticed=self.notices.is_noticed(mail.run_id))

    async def _confirm(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        delivery = node.delivery(request.message_object_id)
        status, body = await self._superlink.call(call.method, call.body, call.signature, call.headers)
        if status == 200:
            self._nodes.confirm(delivery)
        return status, body

    async def _get_run(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        node.check_run(request.run_id)
        return await self._superlink.call(call.method, call.body, call.signature, call.headers)

    async def _push_messages(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        reply = fleet.reply(request)
        status, body = await self._uploads.announce(node, call, reply)
        if status == 200 and not self.notices.is_noticed(reply.run_id):
            self.polls.quicken(node)
        return status, body


def _check_not_quarantined(node: Node) -> None:
    if node.is_quarantined:
        raise RefusedError(f"site {node.site} is quarantined")
