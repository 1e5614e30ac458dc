"""Keep SuperLink's view of online nodes current, with a bounded heartbeat rate and fast detection of lost sites.

SuperNodes send a heartbeat every 30 s. The gateway acknowledges these itself and sends its own to SuperLink, at an
interval that grows with the number of nodes. A node whose site stops calling is deactivated with the latest signature
that it sent, so that its messages fail at once instead of when the lease expires. ``calls`` creates the ``Leases``.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

from server.gateway.limits import TokenBucket
from server.gateway.nodes import Node, Nodes
from server.settings.gateway import GatewayConfig

SHORTEST_S, LONGEST_S = 30.0, 900.0
"""Range of the heartbeat interval. Flower accepts 10 to 1800 s, and marks a node offline after two intervals."""

LEASE_INTERVALS = 2
SIGNATURE_REUSE_S = 290.0
"""How long a signature is reused; Flower accepts it for 300 s."""

TICK_S = 1.0
RETRY_S = 3.0


class Leases:
    """Renews and ends the nodes' leases at SuperLink.

    Args:
        config: Provides the heartbeat rate and the timeout.
        nodes: All nodes.
        beat: Sends a node's heartbeat with an interval in seconds, and returns whether SuperLink accepted it.
        end: Deactivates a node.
        changed: Called when a heartbeat has brought a node online, or a node has gone offline.
    """

    def __init__(
        self,
        config: GatewayConfig,
        nodes: Nodes,
        beat: Callable[[Node, float], Awaitable[bool]],
        end: Callable[[Node], Awaitable[None]],
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        self._config, self._nodes, self._beat, self._end, self._changed = config, nodes, beat, end, changed
        self.is_standby: Callable[[], bool] = lambda: False
        """Returns whether SuperLink is stopped. The leases then do not expire, and a heartbeat would start it."""
        self._bucket = TokenBucket(config.heartbeats_per_s, 4 * config.heartbeats_per_s)

    @property
    def interval_s(self) -> float:
        """Seconds between two heartbeats of one node."""
        return min(LONGEST_S, max(SHORTEST_S, len(self._nodes) / self._config.heartbeats_per_s))

    def activated(self, node: Node, interval_s: float | None = None) -> None:
        """Record that SuperLink accepted a node's activation or heartbeat.

        Args:
            node: The node.
            interval_s: The interval that was sent, which is shorter than the current one while many nodes connect.
        """
        now, interval_s = time.monotonic(), interval_s or self.interval_s
        node.has_left = False
        node.online_until = now + LEASE_INTERVALS * interval_s
        node.renew_at = now + interval_s

    async def run(self) -> None:
        """Maintain the leases until cancelled."""
        while True:
            await asyncio.sleep(TICK_S)
            await self.tick()

    async def tick(self) -> None:
        """Check each node's lease once. Heartbeats are limited, so the leases that expire first are renewed first."""
        now, calls = time.monotonic(), []
        for node in sorted(self._nodes, key=lambda node: (node.online_until <= now, node.online_until)):
            is_present = node.calls > 0 or now - node.contact_at < self._config.lost_after_s
            is_online = node.online_until > now
            if not is_online and node.online_until > float("-inf"):  # the lease has expired
                node.online_until = float("-inf")
                self._changed()
            if now - node.signed_at >= SIGNATURE_REUSE_S:
                continue
            if not is_present or not node.gets_requests or node.is_disk_full:
                if is_online:
                    calls.append(self._take_offline(node))
            elif not node.has_left and node.renew_at <= now and self._bucket.delay_s() == 0:
                self._bucket.reserve()
                calls.append(self._renew(node, is_online=is_online))
        await asyncio.gather(*calls)  # one after another, a slow SuperLink would let leases expire

    async def _take_offline(self, node: Node) -> None:
        await self._end(node)
        node.online_until, node.renew_at = float("-inf"), 0.0
        self._changed()

    async def _renew(self, node: Node, *, is_online: bool) -> None:
        interval_s = self.interval_s
        if not ((is_online and self.is_standby()) or await self._beat(node, interval_s)):
            node.renew_at = time.monotonic() + RETRY_S
        else:
            self.activated(node, interval_s)
            if not is_online:
                self._changed()
