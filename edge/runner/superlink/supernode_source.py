"""The SuperLink route's task source: claims tasks from the SuperNode's Runtime API, and pushes their replies.

The SuperNode holds the context in memory. A task's message may arrive a moment after the task, and the task needs a
heartbeat every minute. Once a reply is announced, the SuperNode waits for its objects without a timeout, so the
announcement is recorded for a restarted runner.
"""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.runner import clientapp
from edge.runner.notifications import Notifications
from edge.runner.record import ClaimedTask, Record
from edge.runner.source import queue_attachment
from edge.spool import _standby
from fl.flower.wire import messages, metadata
from fl.flower.wire.superlink_route.runtime import RuntimeApi, SuperNodeUnreachableError, Task, TaskGoneError
from fl.link import task_file
from fl.system._backoff import backoff_s

FAST_POLL_S = 0.05
"""Poll interval while a task is expected."""
POLL_S = 0.25
"""Poll interval without a link."""
NOTIFIED_POLL_S = 5.0
"""Poll interval with a link, which sends a notification for each message."""
AFTER_MESSAGE_S = 60.0
"""How long a task is expected after a notification."""
RETRY_S = 0.5
HEARTBEAT_S = 5.0
MESSAGE_WITHIN_S = 30.0


class SuperNodeSource:
    """The ``TaskSource`` of the SuperLink route.

    Args:
        home: The state directory.
        address: The SuperNode's Runtime API, ``host:port``.
        notifications: The link's notifications.
        record: The runner's task record.
        say: Callback for log messages.
    """

    def __init__(
        self, home: Home, address: str, notifications: Notifications, record: Record, say: Callable[[str], None]
    ) -> None:
        self._home, self._notifications, self._record, self._say = home, notifications, record, say
        self._api = RuntimeApi(address, home.executor_secret.read_bytes(), home.local_ca.read_bytes())
        self._polled_at: float | None = None
        """When a poll last found no task; ``None`` if the last poll found one."""
        self._last_error = ""
        self._context = self._bundle = b""
        self._beat_at = 0.0

    def claim(self) -> Task | None:
        """Poll the SuperNode if that is due."""
        if self.pause_s() > 0:
            return None
        if _standby.marker(self._home, _standby.SUPERNODE).exists():
            self._polled_at, self._last_error = time.monotonic(), ""
            return None
        try:
            task, self._last_error = self._api.acquire(), ""
        except (SuperNodeUnreachableError, TaskGoneError) as err:
            if self._last_error != str(err):
                self._say(f"no tasks: {err}")
            task, self._last_error = None, str(err)
        self._polled_at = None if task else time.monotonic()
        return task

    def pause_s(self) -> float:
        """Return the time until the next poll."""
        if self._polled_at is None:
            return 0.0
        now, delivered_at = time.monotonic(), self._notifications.delivered_at
        if self._last_error:
            interval_s = RETRY_S
        elif delivered_at is not None and now < delivered_at + AFTER_MESSAGE_S:
            interval_s = FAST_POLL_S
        else:
            interval_s = NOTIFIED_POLL_S if self._home.link_socket.exists() else POLL_S
        return self._polled_at + interval_s - now

    def begin(self, task: Task) -> Task:
        """Pull the task's input, and wait for its message, which the SuperNode stores a moment after the task."""
        self._beat_at = time.monotonic() + HEARTBEAT_S
        self._record.write(ClaimedTask(task))  # only the token lets a restarted runner reply
        task, self._context, self._bundle = self._api.begin(task)
        deadline = time.monotonic() + MESSAGE_WITHIN_S
        while (found := self._api.head(task)) is None:
            if time.monotonic() > deadline:
                self._api.finish(None, "its message never arrived")
                raise TaskGoneError("its message never arrived")
            self._notifications.wait(0.02)
            self.check_waiting(task)
        return found

    def resume(self, task: Task) -> Task | None:
        """Use the task's token again, and pull its message if the previous runner was killed before it did."""
        self._api.use(task)
        if task.message:
            return task
        try:
            with contextlib.suppress(TaskGoneError):  # the SuperNode gives a task's input only once
                self._api.begin(task)
            if (found := self._api.head(task)) is None:
                return None
        except (SuperNodeUnreachableError, TaskGoneError):
            return None
        return self.resume(dataclasses.replace(found, node_id=metadata.parse(found.message).dst_node_id))

    def bundle(self, task: Task) -> bytes:
        """Return the bundle that ``begin`` pulled."""
        return self._bundle

    def context(self, task: Task, bundle: bytes) -> bytes:
        """Return the context that ``begin`` pulled, and release it."""
        context, self._context = self._context, b""
        return context

    def receive(self, task: Task, writer: task_file.Writer, received: Path) -> dict[str, bytes]:
        """Write the message's objects to the input file as they arrive."""
        configs = {}
        for object_id in self._api.pieces(task):
            polls = 0
            while (piece := self._api.pull(task, object_id)) is None:
                self._notifications.wait(backoff_s(polls, 0.01, 0.5, factor=1.2))  # a fifth of the time so far
                self.check_waiting(task)
                polls += 1
            writer.add(clientapp.OBJECT + object_id, piece)
            if messages.holds_config(piece):
                configs[object_id] = piece
            self.beat()
        self._api.confirm(task)
        return configs

    def beat(self) -> None:
        """Send a heartbeat for the task if one is due."""
        self._notifications.heartbeat.send_if_due()
        if time.monotonic() > self._beat_at:
            self._api.heartbeat()
            self._beat_at = time.monotonic() + HEARTBEAT_S

    def check_waiting(self, task: Task) -> None:
        """Also detect that the SuperNode has dropped the task's message, because it polls again or has another run's.

        If a run finishes while its message is being received, the SuperNode silently drops the message, and its
        objects never arrive. It may also have received the message several times, and created a task for each.

        Such a task must be finished. If it expired, the SuperNode would send its error reply in place of the reply to
        the current message, which would then stay unsent until another message arrived (Flower 1.42).
        """
        self.beat()
        if self._notifications.last_run not in (None, task.run_id):
            self._api.finish(None, "its run has ended")
            raise TaskGoneError("the SuperNode has dropped its message: the run has ended")

    def deliver(self, claimed: ClaimedTask, reply: clientapp.SerialisedReply, answered: Path) -> None:
        """Announce the reply unless that is recorded, push its objects, and finish the task."""
        self._notifications.wait(0)
        self._notifications.delivered_at = None  # the link delivers the next message only after this reply
        if not claimed.session:
            queue_attachment(self._home, reply, answered)
            session, objects_to_push = self._api.announce(reply.head, reply.tree)
            claimed = dataclasses.replace(claimed, session=session, wanted=tuple(objects_to_push))
            self._record.write(claimed)
        wanted_ids = set(claimed.wanted)
        for object_id, piece in reply.pieces:
            if object_id in wanted_ids:
                self._api.push(claimed.task, claimed.session, object_id, piece)
                self.beat()
        self._api.finish(reply.context, reply.failure)

    def abandon(self, task: Task, reason: str) -> None:
        """Do nothing: without heartbeats, the SuperNode sends an error reply for the task within a minute."""
