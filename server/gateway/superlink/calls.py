"""Authorise each Fleet API call from a site's node, and forward it to SuperLink. Called by ``servicers``.

The caller is a site's link, which ``admission`` has authenticated as the one node bound to its certificate. All code
here runs on the gateway's event loop, so a function that does not await is never interrupted.

Each message that passes through the gateway is a ``Delivery``, written to the ledger before it is sent to the site:

=========== ===================================== =================================================================
state       entered when                          while in this state
=========== ===================================== =================================================================
delivered   ``pull-messages`` returned it         SuperLink never redelivers, so the gateway does (3 times in all)
confirmed   ``confirm-message-received``          if the site restarts without a reply, an error reply is generated
announced   ``push-messages`` named the reply     its objects are uploaded; a restart that loses them is reported
removed     the reply's last object arrived       the ServerApp has been notified
=========== ===================================== =================================================================

A delivery is also removed when it expires, when its run ends, and when its site is no longer admitted.

Invariants, whatever a site sends:

* No call reaches SuperLink on behalf of another node, or signed with any key but this node's.
* A node can fetch only the objects, apps and runs for which it holds a message.
* A reply is accepted only for a message that was delivered to this node, and only once.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

from fl.errors import RefusedError, StorageError
from fl.flower.wire import fleet
from fl.link import link_pb2 as link
from fl.protocol.study import Study
from server.gateway import store_access
from server.gateway.counters import Counters
from server.gateway.direct.router import Router
from server.gateway.files import Files
from server.gateway.leases import Leases
from server.gateway.nodes import Node, Nodes, NotReadyError
from server.gateway.notices import Notices
from server.gateway.superlink.downloads import Downloads
from server.gateway.superlink.fleet_client import FleetClient, check_signature
from server.gateway.superlink.ledger import Delivery
from server.gateway.superlink.long_poll import LongPolls, Polled
from server.gateway.superlink.uploads import Uploads
from server.settings.gateway import GatewayConfig

log = logging.getLogger(__name__)

OUTBOX_HEADER = "fedfleet-holds"
"""Header of an activation: comma-separated IDs of the messages whose replies are still in the link's outbox."""

ALREADY_ONLINE = 412
MAX_CONCURRENT_ACTIVATIONS = 8
"""Fewer than the connections to SuperLink, so that heartbeats never wait behind a queue of activations."""
SHORTEST_HOLD_S = 0.5
"""Minimum duration of a long poll, which allows for one request to SuperLink."""


KEEPALIVE_METHODS = ("send-node-heartbeat", "pull-messages")
"""Calls that a SuperNode makes continuously. If one names a node ID that is not the site's current ID, the ID came
from an earlier SuperLink database, for example from before a restore."""
UNKNOWN_NODE = 401
"""This status makes a SuperNode exit. It is then restarted and receives its new node ID."""


class Calls:
    """Handles the Fleet API calls of all nodes.

    Args:
        config: The gateway's limits.
        superlink: The client to which calls are forwarded.
        nodes: The state that calls are authorised against.
        counters: Counts the transferred bytes.
        changed: Called when a command reports a change of the site registry.
        spool: Directory that buffers slow uploads.
        files: Directory for the models and updates that are transferred as files.
        undelivered: Returns the IDs of nodes with pending messages at SuperLink, or raises ``StorageError``.
        study_of: Describes a Flower run, or returns ``None`` if that is not possible yet. It may block.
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
        study_of: Callable[[int], Study | None] = lambda run_id: Study(),
    ) -> None:
        self._study_of = study_of
        self._config, self._superlink, self._nodes, self._counters = config, superlink, nodes, counters
        self.polls = LongPolls(config, self._poll, undelivered)
        self._files = Files(config, files, counters)
        self.router = Router(config, nodes, self._files, counters)
        self.leases = Leases(config, nodes, self._renew, self._end, self.router.nodes_changed)
        self.notices = Notices(self.polls.notice, changed, self._file_transfer_info, self.router)
        self._uploads = Uploads(config, superlink, nodes, counters, self.notices, spool, self.router.lost)
        self._downloads = Downloads(superlink, nodes, counters)
        self._activations: dict[int, asyncio.Task[tuple[int, bytes]]] = {}
        self._deactivations: dict[int, asyncio.Task[tuple[int, bytes]]] = {}
        self._activation_slots = asyncio.Semaphore(MAX_CONCURRENT_ACTIVATIONS)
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
        """Handle a call with a small request and response.

        Returns:
            The HTTP status and the response body.

        Raises:
            RefusedError: If the node is not allowed to make the call.
        """
        request = self._check(node, call, fleet.METHODS)
        if call.method in KEEPALIVE_METHODS and fleet.node_of(request) != node.node_id:
            return UNKNOWN_NODE, b""
        status, body = await self._handlers[call.method](node, call, request)
        check_signature(status, call.signature)
        return status, body

    async def study(self, call: link.FleetCall) -> str:
        """Return the description of the run that an accepted ``get-run`` names, as JSON; empty for other calls.

        Raises:
            NotReadyError: If it is not available yet. Without it, a site would use its default dataset.
        """
        if call.method != "get-run":
            return ""
        run_id = fleet.parse(call.method, call.body, fleet.METHODS).run_id
        try:
            study = await store_access.read(self._study_of, run_id)
        except StorageError as err:
            log.warning("cannot describe run %d: %s", run_id, err.message)
            study = None
        if study is None:
            raise NotReadyError(f"the description of run {run_id} is not available yet")
        return study.to_json()

    def pull(self, node: Node, call: link.FleetCall) -> AsyncIterator[tuple[int, int, bytes]]:
        """Stream a large response as tuples of HTTP status, total size in bytes, and chunk.

        Raises:
            RefusedError: If the requested object belongs to no message of this node.
        """
        return self._downloads.pull(node, call, self._check(node, call, fleet.STREAMED))

    async def push(self, node: Node, head: link.PushHead, pieces: AsyncIterator[bytes]) -> tuple[int, bytes]:
        """Forward one object of a reply to SuperLink, in chunks.

        Raises:
            RefusedError: If no reply of this node announced the object, or its size is too large or not as declared.
        """
        node.sign(head.signature)
        node.check_gets_requests()
        return await self._uploads.push(node, head, pieces)

    def files(self, node: Node) -> Files:
        """Return the file store, after checking that the node may use it.

        Raises:
            RefusedError: If its site is quarantined.
        """
        node.check_not_quarantined()
        return self._files

    def _file_transfer_info(self) -> dict[str, object]:
        """Describe file transfer to ServerApps: the directory, the size limit, and each node's route."""
        return {
            "directory": str(self._files.directory.resolve()),
            "most_bytes": self._files.most_bytes,
            "direct": {str(node.node_id): node.is_direct for node in self._nodes},
            "usable": [node.node_id for node in self._nodes if node.gets_requests],
        }

    def sweep(self) -> None:
        """Remove expired deliveries and the files of abandoned runs."""
        self._nodes.sweep()
        self._files.sweep(self.notices.is_noticed)

    def _check(self, node: Node, call: link.FleetCall, methods: Mapping[str, fleet.Method]) -> Any:
        """Parse a call's request, and check that this node may make it."""
        request = fleet.parse(call.method, call.body, methods)
        if not node.node_id:
            raise NotReadyError(f"the node of site {node.site} is not registered at SuperLink yet")
        node.sign(call.signature)
        claimed_node_id = fleet.node_of(request)
        if claimed_node_id not in (None, node.node_id) and call.method not in KEEPALIVE_METHODS:
            raise RefusedError(f"{call.method} names node {claimed_node_id}, which is not site {node.site}")
        if call.method == "deactivate-node":
            node.check_not_quarantined()
        elif call.method not in ("activate-node", *KEEPALIVE_METHODS):
            node.check_gets_requests()
        return request

    # ---- node lifecycle ----

    async def _activate(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        if request.public_key.strip() != node.public_key.strip():
            raise RefusedError(f"the key to activate does not belong to site {node.site}")
        if not node.gets_requests:
            return 200, fleet.activated(node.node_id)
        # An activation outlives its call, and the SuperNode's retry collects the result. Otherwise, when many sites
        # connect at once, each call would time out just as it reaches the front of the queue.
        task = self._activations.get(node.node_id)
        if task is None or (task.done() and (node.has_left or node.online_until < time.monotonic())):
            node.has_left, node.is_deactivated = True, False  # suspends heartbeats until the activation succeeds
            task = self._activations[node.node_id] = asyncio.create_task(self._start_lease(node, call, request))
        status, body = await asyncio.shield(task)
        if self._activations.get(node.node_id) is task:
            del self._activations[node.node_id]
        if status == 200:
            in_outbox = set(call.headers.get(OUTBOX_HEADER, "").split(","))
            if not await self._uploads.report_lost(node, in_outbox, call.signature):
                return 503, b""  # the SuperNode retries, which also retries the report
        return status, body

    async def _start_lease(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        deactivation = self._deactivations.get(node.node_id)
        if deactivation is not None:  # if it reached SuperLink later, it would end the new lease
            await asyncio.wait([deactivation])
        async with self._activation_slots:
            interval_s = self.leases.interval_s
            activation = fleet.activate(request.public_key, interval_s)
            status, body = await self._superlink.call(call.method, activation, node.signature, call.headers)
            if status == ALREADY_ONLINE:
                # After an unclean exit, the old lease is renewed. Ending it would fail the replies in the outbox.
                is_renewed = await self._renew(node, interval_s)
                status, body = (200, fleet.activated(node.node_id)) if is_renewed else (503, b"")
        if status == 200:
            self.leases.activated(node, interval_s)
            self.router.nodes_changed()
        return status, body

    async def _deactivate(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        node.has_left, node.is_deactivated, node.online_until = True, True, float("-inf")
        # A deactivation outlives its call, because a stopping site does not wait for SuperLink to leave standby.
        node_id = node.node_id
        task = self._deactivations.get(node_id)
        if task is None:
            task = asyncio.create_task(self._superlink.call(call.method, call.body, call.signature, call.headers))
            self._deactivations[node_id] = task
            task.add_done_callback(lambda _: self._deactivations.pop(node_id))
        try:
            return await asyncio.shield(task)
        finally:
            self.router.check_node(node)

    async def _heartbeat(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        """Acknowledge a heartbeat locally; ``leases`` sends the heartbeats that SuperLink sees."""
        return 200, fleet.heartbeat_response()

    async def _renew(self, node: Node, interval_s: float) -> bool:
        """Send a node's heartbeat to SuperLink and return whether it was accepted."""
        body = fleet.heartbeat(node.node_id, interval_s)
        status, _ = await self._superlink.call("send-node-heartbeat", body, node.signature)
        return status == 200

    async def _end(self, node: Node) -> None:
        """Deactivate a node at SuperLink, using the last signature that the node sent."""
        cause = (
            "has a full disk"
            if node.is_disk_full
            else "is not responding"
            if node.gets_requests
            else "gets no requests"
        )
        log.info("site %s %s; marking its node offline", node.site, cause)
        await self._superlink.call("deactivate-node", fleet.deactivate(node.node_id), node.signature)

    # ---- messages and replies ----

    async def _pull_messages(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        hold_s = min(max(call.hold_s, SHORTEST_HOLD_S), self._config.hold_s)
        if (delivery := node.unconfirmed()) and node.gets_requests:
            delivery.given += 1
            return 200, delivery.body or b""
        polled = await self.polls.wait(node, hold_s)
        if polled.has_message and (delivery := node.unconfirmed()):
            delivery.given += 1
            self._counters.add(node.site, delivery.run_id, down=len(polled.body))
        return polled.status, polled.body

    async def _poll(self, node: Node) -> Polled:
        """Pull a node's pending message from SuperLink, and record it in the ledger before it can be lost."""
        if not node.gets_requests:
            return Polled(200, b"")
        status, body = await self._superlink.call("pull-messages", fleet.pull_messages(node.node_id), node.signature)
        pending = fleet.parse_pending_message(body) if status == 200 else None
        if pending is None:
            return Polled(status, body)
        self._nodes.deliver(node, pending, body)
        return Polled(status, body, has_message=True, is_noticed=self.notices.is_noticed(pending.run_id))

    async def _confirm(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        # SuperLink deletes the message's objects, so the ledger must record that even if the caller is killed.
        return await asyncio.shield(self._forward_confirmation(node.delivery(request.message_object_id), call))

    async def _forward_confirmation(self, delivery: Delivery, call: link.FleetCall) -> tuple[int, bytes]:
        status, body = await self._superlink.call(call.method, call.body, call.signature, call.headers)
        if status == 200:
            self._nodes.confirm(delivery)
        return status, body

    async def _get_run(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        return await self._downloads.run(node, call, request.run_id)

    async def _push_messages(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        reply = fleet.reply(request)
        status, body = await self._uploads.announce(node, call, reply)
        if status == 200 and not self.notices.is_noticed(reply.run_id):
            self.polls.expect_message(node)
        return status, body
