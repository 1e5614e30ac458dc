"""In-process publish/subscribe for live updates, served as server-sent events to browsers and ``fl run log -f``.

Publishers add a ``Change`` from any thread. Each watcher awaits the changes after the last one that it has seen. All
watchers share one ring buffer, so a slow watcher uses no extra memory. A watcher that falls behind the buffer, or
that reconnects after this process has restarted, receives an ``again`` event and must reload its state.
"""

from __future__ import annotations

import asyncio
import collections
import contextlib
import dataclasses
import itertools
import json
import secrets
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, Literal

Topic = Literal["run", "round", "reply", "metric", "site", "model", "release", "pipeline", "queue", "audit", "user"]

BUFFER_SIZE = 20_000
"""Size of the ring buffer, and so the number of changes that a reconnecting watcher can catch up on."""

BATCH_WINDOW_S = 0.25
"""Changes within this interval are delivered as one batch, so that a watcher does not wake up for each."""


@dataclasses.dataclass(frozen=True, slots=True)
class Change:
    """One published change."""

    number: int
    """Sequence number, from 1 since this process started."""
    at_s: float
    """Unix time in seconds."""
    topic: Topic
    name: str
    """The subject: a run name for ``run``, ``round``, ``reply`` and ``metric``, or a site ID or model number."""
    project: str
    """The run's project; empty if the subject belongs to no project."""
    text: str
    """The payload as JSON: ``topic``, ``name``, ``at_s`` and the publisher's fields."""


@dataclasses.dataclass(frozen=True, slots=True)
class Batch:
    """The changes delivered to a watcher in one wake-up."""

    id: str
    """ID of the last change examined, from which a watcher can resume (``Last-Event-ID``)."""
    changes: tuple[Change, ...]
    """In order; empty for a heartbeat."""
    again: bool = False
    """Whether changes were missed, so that the watcher must reload its state."""


class EventHub:
    """Distributes published changes to asynchronous watchers.

    Args:
        buffer_size: Size of the ring buffer.
    """

    def __init__(self, *, buffer_size: int = BUFFER_SIZE) -> None:
        self._instance_id = secrets.token_hex(4)
        self._ring: collections.deque[Change] = collections.deque(maxlen=buffer_size)
        self._lock = threading.Lock()
        self._newest = 0
        self._wakers: dict[asyncio.AbstractEventLoop, asyncio.Event] = {}
        self._wake_pending: set[asyncio.AbstractEventLoop] = set()
        self._closed = False
        self.watching = 0
        """Current number of watchers."""
        self.on_publish: Callable[[Change], None] = lambda change: None
        """Called with each change that this process published; see ``server.events.relay``."""

    def publish(self, topic: Topic, name: str, *, project: str = "", **facts: Any) -> None:
        """Publish a change from any thread. This takes microseconds, and no watcher can make it block or fail."""
        now_s = time.time()
        text = json.dumps({"topic": topic, "name": name, "at_s": round(now_s, 3), **facts}, separators=(",", ":"))
        self.on_publish(self.append_change(topic, name, project, now_s, text))

    def append_change(self, topic: Topic, name: str, project: str, at_s: float, text: str) -> Change:
        """Deliver a change to local watchers only, for example one that another process published."""
        with self._lock:
            self._newest += 1
            change = Change(self._newest, at_s, topic, name, project, text)
            self._ring.append(change)
            loops = self._loops_to_wake()
        self._wake(loops)
        return change

    def missed(self) -> None:
        """Make all watchers reload their state, because changes from another process were missed."""
        with self._lock:
            self._newest += 1
            self._ring.clear()
            loops = self._loops_to_wake()
        self._wake(loops)

    @property
    def now(self) -> str:
        """The current position, for a watcher that needs only future changes."""
        return self._id(self._newest)

    def close(self) -> None:
        """End all watches."""
        self._closed = True
        self._wake(list(self._wakers))

    async def watch(
        self, wants: Callable[[Change], bool], *, since: str = "", heartbeat_s: float = 15.0
    ) -> AsyncIterator[Batch]:
        """Yield batches of changes within ``BATCH_WINDOW_S`` of their publication, and empty batches as heartbeats.

        Args:
            wants: Selects the changes to deliver.
            since: ID of the last batch received. By default, only future changes are delivered.
            heartbeat_s: Idle time after which an empty batch is yielded.
        """
        seen, must_reload = self._start(since)
        event = self._join(asyncio.get_running_loop())
        again_at = 0.0
        self.watching += 1
        try:
            yield Batch(self._id(seen), (), must_reload)
            heartbeat_at = time.monotonic() + heartbeat_s  # changes that are filtered out do not postpone it
            while not self._closed:
                fresh, seen, must_reload = self._changes_after(seen)
                matching = tuple(filter(wants, fresh))
                if matching or must_reload or time.monotonic() >= heartbeat_at:
                    yield Batch(self._id(seen), matching, must_reload)
                    heartbeat_at = time.monotonic() + heartbeat_s
                    continue
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(heartbeat_at - time.monotonic()):
                        await event.wait()
                    await asyncio.sleep(max(0.0, again_at - time.monotonic()))  # no delay after an idle period
                    again_at = time.monotonic() + BATCH_WINDOW_S
                    event = self._join(asyncio.get_running_loop())
        finally:
            self.watching -= 1

    def _start(self, since: str) -> tuple[int, bool]:
        instance_id, _, number = since.partition("-")
        if not since:
            return self._newest, False
        if instance_id != self._instance_id or not number.isdigit() or int(number) > self._newest:
            return self._newest, True
        return int(number), False

    def _changes_after(self, seen: int) -> tuple[Sequence[Change], int, bool]:
        """Return the changes after ``seen``, the latest sequence number, and whether any were already evicted."""
        with self._lock:
            if seen == self._newest:
                return (), seen, False
            missing = self._newest - seen
            if missing > len(self._ring):
                return (), self._newest, True
            fresh = list(itertools.islice(reversed(self._ring), missing))
            return fresh[::-1], self._newest, False

    def _id(self, number: int) -> str:
        return f"{self._instance_id}-{number}"

    def _join(self, loop: asyncio.AbstractEventLoop) -> asyncio.Event:
        with self._lock:
            return self._wakers.setdefault(loop, asyncio.Event())

    def _loops_to_wake(self) -> Sequence[asyncio.AbstractEventLoop]:
        """Return the event loops that have no wake-up pending, and mark them as having one."""
        loops = [loop for loop in self._wakers if loop not in self._wake_pending]
        self._wake_pending.update(loops)
        return loops

    def _wake(self, loops: Sequence[asyncio.AbstractEventLoop]) -> None:
        for loop in loops:
            with contextlib.suppress(RuntimeError):  # a loop that has ended has no watchers
                loop.call_soon_threadsafe(self._wake_watchers, loop)

    def _wake_watchers(self, loop: asyncio.AbstractEventLoop) -> None:
        """Wake all watchers of an event loop. The next change uses a new ``asyncio.Event``."""
        with self._lock:
            self._wake_pending.discard(loop)
            event = self._wakers.pop(loop, None)
        if event is not None:
            event.set()


def as_event(batch: Batch) -> bytes:
    """Encode a batch as server-sent events. Only the last has the ID, so a partly received batch is sent again."""
    if batch.again:
        return f"id: {batch.id}\nevent: again\ndata: {{}}\n\n".encode()
    if not batch.changes:
        return f"id: {batch.id}\n: alive\n\n".encode()
    lines = [f"event: {change.topic}\ndata: {change.text}\n\n" for change in batch.changes]
    lines[-1] = f"id: {batch.id}\n{lines[-1]}"
    return "".join(lines).encode()
