"""Keeps the site's node online while its SuperNode is stopped, because a site needs the SuperNode for nothing else.

The link then makes the SuperNode's long poll itself, so the gateway detects a dead site just as fast. If the centre no
longer knows the node, the link has the SuperNode started, which activates the node again.
"""

from __future__ import annotations

import asyncio
import contextlib
import time

from edge.connection.channel import LostError
from edge.link.status import Status
from edge.spool import standby
from fl.errors import RefusedError
from fl.flower.wire import fleet

HOLD_S = 23.0
RETRY_S = 1.0
UNKNOWN_NODE = 401


class StandIn:
    """Stands in for the SuperNode. The endpoint reports the SuperNode's calls to it.

    Args:
        status: The link's status, with the state directory and the connection.
    """

    def __init__(self, status: Status) -> None:
        self._status, self._centre, self._home = status, status.centre, status.home
        self._marker = standby.marker(self._home, standby.SUPERNODE)
        self._node_id = 0
        self.polls = 0
        """The number of the SuperNode's own polls in progress."""

    def note_poll(self, body: bytes) -> None:
        """Learn the node's ID from one of the SuperNode's polls."""
        self._node_id = fleet.node_of(fleet.parse("pull-messages", body, fleet.METHODS)) or 0

    async def run(self) -> None:
        """Replace the SuperNode whenever the site has had no message for ``standby_after_s``, until cancelled."""
        self._wake()  # an earlier link may have stopped it, and only it knows the node's ID
        while after_s := self._status.site.standby_after_s:
            await asyncio.sleep(max(RETRY_S, after_s))
            while (left_s := self._status.message_at + after_s - time.monotonic()) > 0:
                await asyncio.sleep(left_s)
            if self._node_id and standby.request(self._home, standby.SUPERNODE):
                await self._poll()
                self._node_id = 0
                self._wake()

    async def deactivate(self) -> None:
        """Take the node offline when the site stops, if the SuperNode is not there to do that."""
        if self._node_id and self._marker.exists():
            with contextlib.suppress(LostError, RefusedError):
                await self._centre.call("deactivate-node", fleet.deactivate(self._node_id), wait_s=0.2, timeout_s=2.0)

    async def _poll(self) -> None:
        """Poll until the SuperNode is needed."""
        while self._marker.exists():
            self._status.node_seen_s = time.time()
            if not (self.polls or self._centre.channel.refused):  # two polls would keep replacing each other
                with contextlib.suppress(LostError, RefusedError):
                    body = fleet.pull_messages(self._node_id)
                    response = await self._centre.call("pull-messages", body, wait_s=HOLD_S, hold_s=HOLD_S)
                    if response.status == UNKNOWN_NODE:
                        return
                    if response.status == 200 and response.body == fleet.NO_MESSAGES:
                        continue
            await asyncio.sleep(RETRY_S)

    def _wake(self) -> None:
        with contextlib.suppress(OSError):
            self._marker.unlink()
            standby.notify(self._home)
