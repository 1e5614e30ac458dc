"""Tells the registry which sites are connected, and which have lost their connection.

A site is connected while it has an open call, or while the TCP connection of its last call exists.
``fl.link.keepalive`` closes a connection whose peer has vanished.
This only affects the status. Messages wait for their site until ``gateway.lost_after_s`` has passed.
"""

from __future__ import annotations

import asyncio
import time

from fl.link import keepalive
from fl.system.machine.clock import Jumps
from server.gateway.admission import Admission
from server.gateway.nodes import Nodes
from server.registry.presence import RECONNECT_S

TICK_S = 1.0
RECORD_EVERY_S = 40.0
"""How often a connected site is recorded; well within ``server.registry.presence.OFFLINE_AFTER_S``."""
GRACE_S = 5.0
"""Time without a connection after which a site is offline. A link's first three attempts to reconnect fit into it."""


class Presence:
    """Watches the connections of all nodes.

    Args:
        nodes: All nodes.
        admission: Provides the registry, and the time of the last call that the centre could not authenticate.
    """

    def __init__(self, nodes: Nodes, admission: Admission) -> None:
        self._nodes, self._admission, self._registry = nodes, admission, admission.registry
        self._jumps = Jumps()

    async def run(self) -> None:
        """Check the connections until cancelled."""
        while True:
            await self.tick()
            await asyncio.sleep(TICK_S)

    async def tick(self) -> None:
        """Check each node once."""
        self._registry.heartbeat()
        if self._jumps.poll():  # the stored contacts are on the wall clock
            for node in self._nodes:
                node.recorded_at = float("-inf")
        quiet = {node.site: node.peer for node in self._nodes if not node.open_calls and not node.is_offline}
        peers = await asyncio.to_thread(keepalive.connected_peers) if quiet else set()
        now = time.monotonic()
        is_centre_failing = now - self._admission.failed_at < RECONNECT_S
        for node in self._nodes:
            has_closed = quiet.get(node.site) == node.peer and keepalive.parse_peer(node.peer) not in peers
            if node.open_calls or not (has_closed or node.is_offline):
                node.connected_at = now
                if now - node.recorded_at >= RECORD_EVERY_S:
                    node.recorded_at = now
                    self._registry.seen(node.site, "")
            elif not node.is_offline and now - node.connected_at >= GRACE_S and not is_centre_failing:
                node.is_offline, node.recorded_at = True, float("-inf")
                self._registry.disconnected(node.site, now - node.connected_at)
