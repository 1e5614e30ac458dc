"""The nodes that are online and the route of each, cached so that sending a message needs no query."""

from __future__ import annotations

import time
from collections.abc import Collection
from pathlib import Path
from typing import Any

from flwr.serverapp import Grid

from fl.flower.gateway_client import FileSupport, GatewayClient

MAX_AGE_S = 5.0
"""How long a cached answer is used, because SuperLink can mark a node offline without the gateway's knowledge."""
SETTLE_S = 5.0
"""How long to wait for a gateway that is starting, and for the links to reconnect to it."""


class Routes:
    """A run's view of the nodes. Not thread-safe, except for ``invalidate``.

    A site keeps a separate ``context.state`` for each route, so a node keeps the route of its first message.

    Args:
        grid: Flower's Grid.
        gateway: Answers queries.
        run_id: Flower's run id.
    """

    def __init__(self, grid: Grid, gateway: GatewayClient, run_id: int) -> None:
        self._grid, self._gateway, self._run_id = grid, gateway, run_id
        self._nodes: dict[int, Any] = {}
        self._support: FileSupport | None = None
        self._nodes_valid_until = self._support_valid_until = 0.0
        self._pinned: dict[int, bool] = {}
        self._has_settled = False
        self._awaited: set[int] = set()

    def invalidate(self) -> None:
        """Query again on the next use."""
        self._nodes_valid_until = self._support_valid_until = 0.0

    def online(self) -> dict[int, Any]:
        """Return Flower's ``NodeInfo`` of the nodes that are online, by id."""
        if time.monotonic() >= self._nodes_valid_until:
            self._nodes_valid_until = time.monotonic() + MAX_AGE_S  # first, so that no invalidation is missed
            try:
                self._nodes = {node.node_id: node for node in self._grid.get_nodes()}
            except BaseException:
                self.invalidate()
                raise
        return self._nodes

    @property
    def directory(self) -> Path | None:
        """The run's directory at the gateway, as of the last query."""
        return self._support.directory / str(self._run_id) if self._support else None

    @property
    def max_file_bytes(self) -> int | None:
        """The gateway's limit on the size of a reply, as of the last query."""
        return self._support.max_file_bytes if self._support else None

    def is_direct(self, node_id: int) -> bool:
        """Return whether a node's messages take the direct route.

        A node that is online but unknown to the gateway is awaited once, because its link may be reconnecting. After
        that it is left to SuperLink, which reaches every node, also a SuperNode that is connected to it directly.
        """
        if node_id in self._pinned:
            return self._pinned[node_id]
        support = self._query()
        if support is None and not self._has_settled:
            self._has_settled = True
            support = self._await(())
        if support is None:
            return False
        if node_id not in support.direct and node_id not in self._awaited and node_id in self.online():
            self._awaited |= self.online().keys()
            support = self._await(self.online())
        return bool(support and support.direct.get(node_id))

    def pin(self, node_id: int, *, is_direct: bool) -> None:
        """Fix a node's route for the rest of the run."""
        self._pinned[node_id] = is_direct

    def file_capable_nodes(self, nodes: Collection[int]) -> list[int]:
        """Return those of ``nodes`` that can use the gateway's files, waiting briefly for reconnecting links."""
        support = self._await([node for node in nodes if not self._pinned.get(node)])
        return [node for node in nodes if self._pinned.get(node) or (support and node in support.direct)]

    def _await(self, nodes: Collection[int]) -> FileSupport | None:
        deadline = time.monotonic() + (SETTLE_S if self._gateway.has_gateway else 0.0)
        while True:
            support = self._query()
            if (support and support.direct.keys() >= set(nodes)) or time.monotonic() >= deadline:
                return support
            self._support_valid_until = 0.0
            time.sleep(0.1)

    def _query(self) -> FileSupport | None:
        """Return the gateway's latest answer, which stays valid while the gateway restarts."""
        if time.monotonic() >= self._support_valid_until:
            self._support_valid_until = time.monotonic() + MAX_AGE_S
            self._support = self._gateway.file_support() or self._support
        return self._support
