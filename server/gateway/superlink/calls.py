"""Authorise each Fleet API call from a site's node, and forward it to SuperLink. Called by ``servicers``.

The caller is a site's link, which ``admission`` has authenticated as the one node bound to its certificate. All code
here runs on the gateway's event loop, so a function that does not await is never interrupted.

No message passes through SuperLink. ``pull-messages`` is a long poll that only keeps the node online: the gateway holds
it, and then answers that there is no message.

Invariants, whatever a site sends:

* No call reaches SuperLink on behalf of another node, or signed with any key but this node's.
* A node can fetch only the runs and apps for which it has an unanswered message.
"""

from __future__ import annotations

import asyncio
import contextlib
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
from server.gateway.files import Files
from server.gateway.leases import Leases
from server.gateway.nodes import Node, Nodes, NotReadyError
from server.gateway.notices import Notices
from server.gateway.routing.router import Router
from server.gateway.superlink.downloads import Downloads
from server.gateway.superlink.fleet_client import FleetClient, check_signature
from server.settings.gateway import GatewayConfig

log = logging.getLogger(__name__)

ALREADY_ONLINE = 412
MAX_CONCURRENT_ACTIVATIONS = 8
"""Fewer than the connections to SuperLink, so that heartbeats never wait behind a queue of activations."""
SHORTEST_HOLD_S = 0.5
"""Minimum duration of a long poll, so that a link that polls in a loop does not spin."""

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
        files: Directory for the models and updates that are transferred as files.
        study_of: Describes a Flower run to a site, or returns ``None`` if that is not possible yet. It may block.
    """

    def __init__(
        self,
        config: GatewayConfig,
        superlink: FleetClient,
        nodes: Nodes,
        counters: Counters,
        changed: Callable[[], None],
        files: Path,
        study_of: Callable[[int, str], Study | None] = lambda run_id, site: Study(),
    ) -> None:
        self._study_of = study_of
        self._config, self._superlink, self._nodes = config, superlink, nodes
        self._files = Files(config, files, counters)
        self.router = Router(config, nodes, self._files, counters)
        self.leases = Leases(config, nodes, self._renew, self._end, self.router.nodes_changed)
        self.notices = Notices(changed, self._file_transfer_info, self.router)
        self._downloads = Downloads(superlink, counters)
        self._activations: dict[int, asyncio.Task[tuple[int, bytes]]] = {}
        self._deactivations: dict[int, asyncio.Task[tuple[int, bytes]]] = {}
        self._activation_slots = asyncio.Semaphore(MAX_CONCURRENT_ACTIVATIONS)
        self._handlers = {
            "activate-node": self._activate,
            "deactivate-node": self._deactivate,
            "send-node-heartbeat": self._heartbeat,
            "pull-messages": self._pull_messages,
            "get-run": self._get_run,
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

    async def study(self, node: Node, call: link.FleetCall) -> str:
        """Return the description of the run that an accepted ``get-run`` names, as JSON; empty for other calls.

        Raises:
            NotReadyError: If it is not available yet. Without it, a site would use its default dataset.
        """
        if call.method != "get-run":
            return ""
        run_id = fleet.parse(call.method, call.body, fleet.METHODS).run_id
        try:
            study = await store_access.read(self._study_of, run_id, node.site)
        except StorageError as err:
            log.warning("cannot describe run %d: %s", run_id, err.message)
            study = None
        if study is None:
            raise NotReadyError(f"the description of run {run_id} is not available yet")
        return study.to_json()

    def pull(self, node: Node, call: link.FleetCall) -> AsyncIterator[tuple[int, int, bytes]]:
        """Stream an app as tuples of HTTP status, total size in bytes, and chunk.

        Raises:
            RefusedError: If this node has no message of the app's run.
        """
        return self._downloads.pull(node, call, self._check(node, call, fleet.STREAMED))

    def files(self, node: Node) -> Files:
        """Return the file store, after checking that the node may use it.

        Raises:
            RefusedError: If its site is quarantined.
        """
        node.check_not_quarantined()
        return self._files

    def _file_transfer_info(self) -> dict[str, object]:
        """Describe file transfer to ServerApps: the directory, the size limit, and the nodes that get requests."""
        return {
            "directory": str(self._files.directory.resolve()),
            "most_bytes": self._files.most_bytes,
            "usable": [node.node_id for node in self._nodes if node.gets_requests],
        }

    def sweep(self) -> None:
        """Remove the files of abandoned runs."""
        self._files.sweep(self.router.has_run)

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
                # After an unclean exit, the old lease is renewed, so that the node does not go offline for its runs.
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

    async def _pull_messages(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        """Hold a long poll, which replaces the node's earlier one."""
        hold_s = min(max(call.hold_s, SHORTEST_HOLD_S), self._config.hold_s)
        node.end_poll()
        poll = node.poll = asyncio.Event()
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(hold_s):
                    await poll.wait()
        finally:
            if node.poll is poll:
                node.poll = None
        return 200, fleet.NO_MESSAGES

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

    # ---- runs ----

    async def _get_run(self, node: Node, call: link.FleetCall, request: Any) -> tuple[int, bytes]:
        return await self._downloads.run(node, call, request.run_id)
