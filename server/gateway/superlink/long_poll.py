"""Long polling for ``calls``: hold a site's ``pull-messages`` call open until a message is pending.

SuperLink cannot block; it only reports whether one node has a message now. The gateway therefore reads from
SuperLink's database which nodes have pending messages, several times a second and whenever a ServerApp reports that it
has sent one (``notices``). It polls SuperLink for exactly those nodes, so an idle site puts no load on SuperLink.

If the database cannot be read, the gateway falls back to rate-limited round-robin polling (``RoundRobin``).

Each node has at most one open long poll; a newer one replaces it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import time
from collections.abc import Awaitable, Callable, Collection, Iterable

from fl.errors import RefusedError, StorageError
from server.gateway.limits import TokenBucket
from server.gateway.nodes import Node
from server.settings.gateway import GatewayConfig

log = logging.getLogger(__name__)

MAX_CONCURRENT_POLLS = 8
"""Maximum number of concurrent polls of SuperLink, which handles them one at a time anyway."""

CHECK_INTERVAL_S = 0.1
"""Interval between checks for pending messages."""

BUSY_S, IDLE_S, BUSY_FOR_S = 0.25, 2.0, 60.0
"""Round-robin fallback: poll intervals for busy and idle nodes, and how long a node stays busy after a message."""


@dataclasses.dataclass(frozen=True, slots=True)
class Polled:
    """The result of one poll of SuperLink."""

    status: int
    body: bytes
    has_message: bool = False
    is_noticed: bool = False
    """Whether the ServerApp of the message's run notifies the gateway of each message that it sends."""


class LongPolls:
    """The open long polls of all nodes.

    Args:
        config: Provides the poll rates of the fallback.
        poll: Pulls a node's message from SuperLink and records it in the ledger. Must not raise.
        undelivered: Returns the IDs of nodes with pending messages at SuperLink, or raises ``StorageError``.
    """

    def __init__(
        self,
        config: GatewayConfig,
        poll: Callable[[Node], Awaitable[Polled]],
        undelivered: Callable[[], set[int]],
    ) -> None:
        self._poll, self._undelivered = poll, undelivered
        self._waiting: dict[int, tuple[Node, asyncio.Future[Polled]]] = {}
        self._pending: set[int] = set()
        self._polling: set[int] = set()
        self._next_check_at = 0.0
        self._interval_s: Callable[[float], float] = lambda active_s: active_s
        self._round_robin = RoundRobin(config)
        self._last_error = ""
        self._wake = asyncio.Event()
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def waiting(self) -> int:
        """Number of open long polls."""
        return len(self._waiting)

    async def wait(self, node: Node, hold_s: float) -> Polled:
        """Wait for a node's next message; return an empty response after ``hold_s``.

        Raises:
            RefusedError: If the site loses admission while waiting.
        """
        before = self._waiting.pop(node.node_id, None)
        if before is not None and not before[1].done():
            before[1].set_result(Polled(200, b""))  # a new poll from the same node replaces the earlier one
        answer: asyncio.Future[Polled] = asyncio.get_running_loop().create_future()
        self._waiting[node.node_id] = (node, answer)
        if node.node_id in self._pending:
            self._wake.set()
        try:
            async with asyncio.timeout(hold_s):
                return await answer
        except TimeoutError:
            return Polled(200, b"")
        finally:
            if self._waiting.get(node.node_id, (None, None))[1] is answer:
                del self._waiting[node.node_id]

    def notice(self, node_ids: Iterable[int]) -> None:
        """Record that these nodes have a pending message, or are about to."""
        self._pending.update(node_ids)
        self._next_check_at = 0.0
        self._wake.set()

    def expect_message(self, node: Node) -> None:
        """Poll a node more often after it replied to an app that sends no notifications."""
        self._round_robin.expect(node.node_id)

    def recheck(self, check: Callable[[Node], None]) -> None:
        """Fail the long polls of nodes that ``check`` now refuses."""
        for node, answer in list(self._waiting.values()):
            try:
                check(node)
            except RefusedError as err:
                if not answer.done():
                    answer.set_exception(err)

    async def run(self) -> None:
        """Poll SuperLink for nodes with pending messages until cancelled."""
        while True:
            self._wake.clear()
            if time.monotonic() >= self._next_check_at:
                self._next_check_at = time.monotonic() + self._interval_s(CHECK_INTERVAL_S)
                self._check_pending()
            due = [node_id for node_id in self._pending if node_id in self._waiting and node_id not in self._polling]
            for node_id in due:
                if len(self._polling) < MAX_CONCURRENT_POLLS:  # otherwise woken when a poll finishes
                    self._start(node_id)
            try:
                async with asyncio.timeout(max(0.0, self._next_check_at - time.monotonic())):
                    await self._wake.wait()
            except TimeoutError:
                continue

    def _check_pending(self) -> None:
        error = ""
        try:
            self._pending = self._undelivered()
        except StorageError as err:
            error = err.message
            self._pending |= self._round_robin.pop_due(self._waiting)
        if error and error != self._last_error:
            log.warning("cannot check for pending messages; polling sites round-robin: %s", error)
        self._last_error = error

    def _start(self, node_id: int) -> None:
        self._polling.add(node_id)
        task = asyncio.get_running_loop().create_task(self._poll_node(node_id))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _poll_node(self, node_id: int) -> None:
        try:
            node, answer = self._waiting[node_id]
            polled = await self._poll(node)
            if polled.status != 200 or (polled.has_message and not polled.is_noticed):
                self._round_robin.expect(node_id)  # a notification may have been lost
            # The waiting call may have been replaced or may have ended by now. The message is already recorded as
            # delivered, so the node's next call receives it.
            _, answer = self._waiting.get(node_id, (node, answer))
            if (polled.has_message or polled.status not in (200, 503)) and not answer.done():
                answer.set_result(polled)
        finally:
            self._pending.discard(node_id)
            self._polling.discard(node_id)
            self._wake.set()


class RoundRobin:
    """Chooses the nodes to poll when SuperLink's database cannot be read.

    Nodes that recently had a message come first. While messages arrive without a notification, the higher poll rate
    applies to all nodes, because a ServerApp that writes to one node often writes to others.

    Args:
        config: Provides the two poll rates.
    """

    def __init__(self, config: GatewayConfig) -> None:
        self._idle = TokenBucket(config.polls_per_s, max(1.0, config.polls_per_s))
        self._busy = TokenBucket(config.busy_polls_per_s, max(1.0, config.busy_polls_per_s / 2))
        self._polled_at: dict[int, float] = {}
        self._busy_until: dict[int, float] = {}

    def expect(self, node_id: int) -> None:
        """Mark a node as busy: it received or answered a message, so another may follow without a notification."""
        self._busy_until[node_id] = time.monotonic() + BUSY_FOR_S

    def pop_due(self, waiting: Collection[int]) -> set[int]:
        """Return the waiting nodes that are due to be polled now."""
        now, due = time.monotonic(), set[int]()
        self._busy_until = {node_id: end for node_id, end in self._busy_until.items() if end > now}
        bucket = self._busy if self._busy_until else self._idle
        busy = [node_id for node_id in waiting if node_id in self._busy_until]
        others = [node_id for node_id in waiting if node_id not in self._busy_until]
        for group, pause_s in ((busy, BUSY_S), (others, IDLE_S)):
            for node_id in sorted(group, key=self._last_poll_at):  # least recently polled first
                if now - self._last_poll_at(node_id) < pause_s or bucket.delay_s() > 0:
                    break
                bucket.reserve()
                self._polled_at[node_id] = now
                due.add(node_id)
        return due

    def _last_poll_at(self, node_id: int) -> float:
        return self._polled_at.get(node_id, float("-inf"))
