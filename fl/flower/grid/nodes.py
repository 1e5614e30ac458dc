"""The nodes that a run can reach, cached so that sending a message needs no query."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from flwr.serverapp import Grid

from fl.flower.grid.gateway_client import FileSupport, GatewayClient

MAX_AGE_S = 5.0
"""How long a cached answer is used, because SuperLink can mark a node offline without the gateway's knowledge."""
SETTLE_S = 5.0
"""How long to wait for a gateway that is starting, and for the links to reconnect to it."""


class Nodes:
    """A run's view of the nodes. Not thread-safe, except for ``invalidate``.

    SuperLink lists a node until its lease expires, so a node counts as online only once the gateway has known it too.
    It is not forgotten when the gateway restarts, because its messages then wait for its link.

    Args:
        grid: Flower's Grid.
        gateway: Answers queries.
        run_id: Flower's run id.
    """

    def __init__(self, grid: Grid, gateway: GatewayClient, run_id: int) -> None:
        self._grid, self._gateway, self._run_id = grid, gateway, run_id
        self._online: dict[int, Any] = {}
        self._support: FileSupport | None = None
        self._valid_until = 0.0
        self._known: set[int] = set()
        self._awaited: set[int] = set()

    def invalidate(self) -> None:
        """Query again on the next use."""
        self._valid_until = 0.0

    def online(self) -> dict[int, Any]:
        """Return Flower's ``NodeInfo`` of the nodes that are online, by id."""
        if time.monotonic() >= self._valid_until:
            self._valid_until = time.monotonic() + MAX_AGE_S  # first, so that no invalidation is missed
            try:
                listed = {node.node_id: node for node in self._grid.get_nodes()}
            except BaseException:
                self.invalidate()
                raise
            self._await(set(listed))
            self._online = {node_id: node for node_id, node in listed.items() if node_id in self._known}
        return self._online

    def is_known(self, node_id: int) -> bool:
        """Return whether the gateway takes messages for a node, which may have gone offline since."""
        if node_id not in self._known:
            self.online()
        return node_id in self._known

    @property
    def directory(self) -> Path:
        """The run's directory at the gateway. Use it only once a node is known."""
        assert self._support is not None
        return self._support.directory / str(self._run_id)

    @property
    def max_file_bytes(self) -> int:
        """The gateway's limit on the size of a reply. Use it only once a node is known."""
        assert self._support is not None
        return self._support.max_file_bytes

    def _await(self, listed: set[int]) -> None:
        """Ask the gateway for its nodes. One that it lacks is awaited once, because its link may be reconnecting."""
        deadline = time.monotonic() + SETTLE_S
        while True:
            if support := self._gateway.file_support():
                self._support = support
                self._known |= support.usable
            if listed <= self._known | self._awaited or time.monotonic() >= deadline:
                self._awaited |= listed
                return
            time.sleep(0.1)
