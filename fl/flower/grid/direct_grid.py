"""``DirectGrid``: Flower's Grid, whose messages go through the gateway instead of SuperLink.

A message is *unanswered* from its push until its reply or an error arrives, and then *ready* until the app takes it.
The gateway keeps messages only in memory. This Grid therefore keeps each unanswered envelope, and submits all of them
again whenever its connection is reopened. It also enforces what SuperLink would: validation and TTLs. SuperLink lists
the nodes, and a slow poll of it is how a waiting ServerApp notices that its run was stopped or that SuperLink failed.

``_changed`` guards the messages and is never held during I/O with SuperLink, so the connection's thread is not blocked.
``_calls`` serialises the app's threads, and is not held while waiting.
"""

from __future__ import annotations

import copy
import dataclasses
import heapq
import logging
import threading
import time
import weakref
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from flwr.app import ArrayRecord, Error, Message, Metadata, RecordDict
from flwr.serverapp import Grid

from fl.causes import Cause
from fl.errors import RunError
from fl.flower.grid.connection import Connection
from fl.flower.grid.gateway_client import GatewayClient
from fl.flower.grid.nodes import Nodes
from fl.flower.grid.object_files import ObjectFiles, SharedFile
from fl.flower.grid.replies import Reply, SiteReply
from fl.flower.grid.stages import stage_of
from fl.flower.wire import objects
from fl.flower.wire.messages import CRASHED, REPLY_UNAVAILABLE, UNAVAILABLE, cached_object_ids, reason_of, set_id
from fl.link import link_pb2 as link
from fl.link.envelope import INLINE_FILE_BYTES
from fl.protocol.activity import State
from fl.system.machine.memory import physical_bytes

log = logging.getLogger(__name__)

MAX_SENDS = 3
"""Maximum number of times that one message is sent."""
POLL_S = 2.0
"""The interval between polls of SuperLink."""
_PEEK_POLL_S = 0.1
_STATES_POLL_S = 1.0
MESSAGES_PER_FRAME = 16

Resend = Callable[[str, Error], Message | None]
"""Takes the id of a lost message and the error, and returns a message to send instead, or ``None`` to give up."""


@dataclasses.dataclass(slots=True, eq=False)
class _Sent:
    """One transmission of a message."""

    key: str
    """The id by which the app knows the message, which is that of its first transmission."""
    metadata: Metadata
    resend: Resend | None
    sends: int
    transfer: link.Transfer | None
    envelope: link.Envelope | None = None
    """Set while the message is unanswered."""
    file: SharedFile | None = None
    state: State | None = None
    """What the gateway last reported."""

    @property
    def expires_s(self) -> float:
        return self.metadata.created_at + self.metadata.ttl


class DirectGrid(Grid):
    """Wraps the Grid of a ServerApp at the centre.

    Args:
        grid: Flower's Grid.
        gateway: The gateway; by default that of the environment.

    Raises:
        RunError: If there is no gateway.
    """

    def __init__(self, grid: Grid, gateway: GatewayClient | None = None) -> None:
        self.gateway = gateway or GatewayClient.from_environment()
        if self.gateway.path is None:
            raise RunError("this ServerApp was not started by a fedfleet centre", hint="start it with fl run start")
        self._grid = grid
        self.check_app_state: Callable[[int, link.AppState], None] = lambda node_id, stated: None
        """Called before a whole reply is returned, with its node and what that says about its state. It may raise."""
        self._run_id: int = grid.run.run_id
        self._nodes, self._files = Nodes(grid, self.gateway, self._run_id), ObjectFiles()
        self._calls, self._changed = threading.RLock(), threading.Condition()
        self._pending: dict[str, _Sent] = {}
        """All messages whose replies the app has not taken, by key."""
        self._unanswered: dict[str, _Sent] = {}
        """The unanswered ones, by the id of their latest transmission."""
        self._ready: dict[str, Reply] = {}
        self._taken: weakref.WeakKeyDictionary[Reply, _Sent] = weakref.WeakKeyDictionary()
        self._expiries: list[tuple[float, str]] = []
        self._unused_files: list[SharedFile] = []
        self._prefetched: SharedFile | None = None
        self._polled_at, self._memory_bytes = time.monotonic(), physical_bytes()
        self._connection = Connection(self.gateway.path, self._run_id, self._changed, self._on_connect, self._on_frame)
        self._connection.start()

    @classmethod
    def of(cls, grid: Grid) -> DirectGrid:
        """Return a Grid as it is if it is a ``DirectGrid``, and else wrapped in one."""
        return grid if isinstance(grid, cls) else cls(grid)

    def set_run(self, run: Any) -> None:
        """See ``Grid``."""
        self._grid.set_run(run)

    @property
    def run(self) -> Any:
        """See ``Grid``."""
        return self._grid.run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """See ``Grid``."""
        return self._grid.create_message(content, message_type, dst_node_id, group_id, ttl)

    def get_nodes(self) -> list[Any]:
        """See ``Grid``. The list is cached while the gateway would report a change."""
        with self._calls:
            if not self._connection.is_open:
                self._nodes.invalidate()
            return list(self._nodes.online().values())

    def get_node_ids(self) -> list[int]:
        """See ``Grid``."""
        return [node.node_id for node in self.get_nodes()]

    @property
    def directory(self) -> Path:
        """See ``Nodes``."""
        return self._nodes.directory

    @property
    def max_file_bytes(self) -> int:
        """See ``Nodes``."""
        return self._nodes.max_file_bytes

    def push_messages(
        self,
        messages: Iterable[Message],
        *,
        prefetch: link.FileRef | None = None,
        resend: Resend | None = None,
        transfer: link.Transfer | None = None,
    ) -> list[str]:
        """See ``Grid``. The id of a message that was refused is empty.

        Args:
            messages: The messages.
            prefetch: A file in ``directory`` that a later message will name, and that sites may download now.
            resend: Called when one of the messages or its reply is lost. Without it, the app gets Flower's error.
            transfer: What the sites must know about the messages' files. A resent message keeps it.

        Raises:
            StorageError: If an object file cannot be written.
        """
        with self._calls:
            return self._push(list(messages), prefetch, resend, transfer)

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """See ``Grid``. As in Flower, an unknown id, or one whose reply was already pulled, gets an error reply."""
        ids = dict.fromkeys(message_ids)
        with self._calls:
            unknown = [objects.message_unavailable(key, self._run_id) for key in ids if key not in self._pending]
        return unknown + list(self.receive_messages(ids, 0.0))

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """See ``Grid``. Replies are in the order of their messages."""
        position = {key: number for number, key in enumerate(self.push_messages(messages)) if key}
        return sorted(self.wait(position, timeout), key=lambda reply: position[reply.metadata.reply_to_message_id])

    def wait(
        self, message_ids: Iterable[str], timeout: float | None, *, excuses_queue: bool = False
    ) -> Iterator[Message]:
        """Yield the replies to messages as they arrive, until all have or the timeout has expired.

        With ``excuses_queue``, the timeout begins when the last site has finished its work for other runs.
        """
        waiting, is_last = set(message_ids), False
        deadline = float("inf") if timeout is None else time.monotonic() + timeout
        while waiting and not is_last:
            if excuses_queue and timeout is not None and any(self.state_of(key) is State.QUEUED for key in waiting):
                deadline = time.monotonic() + timeout
            is_last = time.monotonic() >= deadline  # the replies that have arrived by now still count
            left_s = deadline - time.monotonic()
            for reply in self.receive_messages(waiting, min(left_s, _STATES_POLL_S) if excuses_queue else left_s):
                waiting.discard(reply.metadata.reply_to_message_id)
                yield reply

    def receive(self, message_ids: Container[str], timeout_s: float) -> Iterator[Reply]:
        """Wait until some of these messages have replies or the timeout expires, and yield those replies one by one.

        The cost depends on the number of ready replies, not on the number of ids. The caller confirms each reply.
        """
        deadline = time.monotonic() + timeout_s
        has_yielded = False
        while True:
            self._maintain()
            with self._changed:
                keys = [key for key in self._ready if key in message_ids]
                if not keys:
                    if (left_s := deadline - time.monotonic()) <= 0:
                        return
                    self._changed.wait(min(left_s, self._idle_s()))
            for key in keys:
                if (reply := self._pop_reply(key)) is not None:
                    has_yielded = True
                    yield reply
            if has_yielded:
                return

    def receive_messages(self, message_ids: Container[str], timeout_s: float) -> Iterator[Message]:
        """Like ``receive``, but yield whole messages."""
        for reply in self.receive(message_ids, timeout_s):
            message = reply.message()
            is_lost = reply.error is None and message.has_error() and message.error.code == UNAVAILABLE
            if not (is_lost and self.resend(reply, message.error)):
                if reply.app_state is not None:
                    self.check_app_state(reply.node_id, reply.app_state)
                yield message

    def peek(self, message_ids: Collection[str], timeout_s: float) -> Iterator[tuple[str, Message]]:
        """See ``AppGrid``. A lost message is left out, because pulling its reply would resend it."""
        keys, deadline = [key for key in message_ids if key in self._pending], time.monotonic() + timeout_s
        while time.monotonic() < deadline and not all(key in self._ready for key in keys):
            time.sleep(_PEEK_POLL_S)
            self._maintain()
        for key in keys:
            reply = self._ready.get(key)
            if reply and not (reply.error and _is_lost(reply.error)) and (message := reply.peek()):
                yield key, message

    def resend(self, reply: Reply, error: Error | None = None) -> bool:
        """Send a message again because its reply could not be read, if that is allowed, and return whether it was."""
        error = error or Error(REPLY_UNAVAILABLE, "the reply could not be read")
        with self._calls:
            sent = self._taken.pop(reply, None)
            if sent is None or sent.resend is None or sent.sends >= MAX_SENDS or time.time() >= sent.expires_s:
                return False
            if (message := sent.resend(sent.key, error)) is None:
                return False
            node = self._nodes.online().get(sent.metadata.dst_node_id)
            name = getattr(node, "name", "") or f"node-{sent.metadata.dst_node_id}"
            log.warning("resending the request to %s, because it or its reply was lost", name)
            return bool(self._push([message], None, sent.resend, sent.transfer, sent)[0])

    def cancel(self, message_ids: Iterable[str]) -> None:
        """Forget messages whose replies are not needed. Their sites stop working on them."""
        with self._calls:
            with self._changed:
                for key in message_ids:
                    if (sent := self._pending.pop(key, None)) is not None:
                        self._withdraw(sent)
            self._delete_unused_files()

    def state_of(self, message_id: str) -> State:
        """Return what a site is doing with a message."""
        sent = self._pending.get(message_id)
        return sent.state if sent and sent.state and self._connection.is_open else State.SILENT

    def prefetch_file(self, models: Mapping[int, ArrayRecord]) -> link.FileRef | None:
        """Write the object file of later messages whose only large record is a model, for use as ``prefetch``.

        Args:
            models: The model that each node will be sent. Unless they are equal and large, nothing is written.
        """
        with self._calls, cached_object_ids():
            record = next((model for node, model in models.items() if self._nodes.is_known(node)), None)
            if record is None or objects.estimated_bytes(record) <= INLINE_FILE_BYTES:
                return None
            if any(model.object_id != record.object_id for model in models.values()):
                return None
            if self._prefetched is not None:
                self._files.release(self._prefetched)
                self._prefetched = None
            self._prefetched = self._files.acquire({record.object_id: record}, self.directory)
            return self._prefetched.file.reference

    def close(self) -> None:
        """Cancel all messages, disconnect from the gateway and delete the object files."""
        with self._changed:  # not ``_calls``, which a thread of the app may hold while SuperLink is down
            if self._unanswered:  # the run may be resumed, so its sites may keep working
                self._connection.send(link.GridFrame(is_closing=True))
            while self._pending:
                self._withdraw(self._pending.popitem()[1])
        self._connection.close()
        self._files.close()

    def _push(
        self,
        messages: Sequence[Message],
        prefetch: link.FileRef | None,
        resend: Resend | None,
        transfer: link.Transfer | None,
        previous: _Sent | None = None,
    ) -> list[str]:
        self._delete_unused_files()
        ids: list[str] = []
        sizes: dict[str, int] = {}
        with cached_object_ids():
            for message in messages:
                if not (self._is_valid(message) and self._nodes.is_known(message.metadata.dst_node_id)):
                    ids.append("")
                    continue
                message_id = message.metadata.message_id
                ids.append(message_id)
                if message_id not in self._pending:
                    key, sends = (previous.key, previous.sends + 1) if previous else (message_id, 1)
                    sent = _Sent(key, copy.copy(message.metadata), resend, sends, transfer)
                    self._submit(message, sent, prefetch, sizes)
        return ids

    def _is_valid(self, message: Message) -> bool:
        """Give a message its id, and check it as Flower's Grid and SuperLink do."""
        set_id(message, message.object_id)
        if not message.metadata.ttl > 0:
            raise ValueError(f"Invalid message: its TTL is {message.metadata.ttl}")
        errors = objects.instruction_errors(message)
        if message.metadata.run_id != self._run_id:
            errors.append("`metadata.run_id` is not that of this run")
        if errors:
            log.error("a message to node %d was refused: %s", message.metadata.dst_node_id, "; ".join(errors))
        return not errors

    def _submit(self, message: Message, sent: _Sent, prefetch: link.FileRef | None, sizes: dict[str, int]) -> None:
        envelope, sent.file = self._files.pack(message, self.directory, sizes)
        if prefetch is not None:
            envelope.prefetch.CopyFrom(prefetch)
        if sent.transfer is not None:
            envelope.transfer.CopyFrom(sent.transfer)
        envelope.stage, envelope.is_query = stage_of(message)
        sent.envelope = envelope
        with self._changed:
            self._pending[sent.key] = self._unanswered[sent.metadata.message_id] = sent
            heapq.heappush(self._expiries, (sent.expires_s, sent.key))
            self._connection.send(link.GridFrame(messages=[envelope]))

    def _on_connect(self) -> None:
        self._nodes.invalidate()
        with self._changed:
            for sent in self._pending.values():
                sent.state = None
            envelopes = [sent.envelope for sent in self._unanswered.values() if sent.envelope is not None]
            for start in range(0, len(envelopes), MESSAGES_PER_FRAME):
                self._connection.send(link.GridFrame(messages=envelopes[start : start + MESSAGES_PER_FRAME]))
            self._connection.send(link.GridFrame(is_synced=True))

    def _on_frame(self, frame: link.GatewayFrame) -> None:
        if frame.nodes_changed:
            self._nodes.invalidate()
        received = []
        with self._changed:
            for envelope in frame.replies:
                message_id = objects.replied_to(envelope.head)
                received.append(message_id)
                if (sent := self._unanswered.get(message_id)) is not None:
                    self._finish(sent, self._read(envelope, sent))
            for failure in frame.undeliverable:
                received.append(failure.message_id)
                if (sent := self._unanswered.get(failure.message_id)) is not None:
                    self._fail(sent, objects.undeliverable(sent.metadata, Error(failure.code, failure.reason)))
            for key, state in frame.states.items():
                if sent := self._unanswered.get(key):
                    sent.state = State(state)
            if received:
                self._connection.send(link.GridFrame(received=received))
            self._changed.notify_all()

    def _read(self, envelope: link.Envelope, sent: _Sent) -> Reply:
        try:
            max_bytes = min(self.max_file_bytes, self._memory_bytes // 4)
            return SiteReply(envelope, sent.metadata, self.directory, max_bytes)
        except objects.InvalidObjectError as err:
            error = Error(CRASHED, f"the site's reply is invalid: {err}")
            return Reply(objects.undeliverable(sent.metadata, error), sent.metadata)

    def _finish(self, sent: _Sent, reply: Reply) -> None:
        """Make a reply ready. Call with ``_changed``."""
        self._stop_tracking(sent)
        reply.reply_to = sent.key
        self._ready[sent.key] = reply
        self._changed.notify_all()

    def _fail(self, sent: _Sent, error_reply: Message) -> None:
        self._finish(sent, Reply(error_reply, sent.metadata))

    def _withdraw(self, sent: _Sent) -> None:
        """Cancel a message at the gateway, or discard its reply. Call with ``_changed``."""
        if sent.metadata.message_id in self._unanswered:
            self._connection.send(link.GridFrame(cancelled=[sent.metadata.message_id]))
        if (reply := self._ready.pop(sent.key, None)) is not None:
            reply.discard()
        self._stop_tracking(sent)

    def _stop_tracking(self, sent: _Sent) -> None:
        self._unanswered.pop(sent.metadata.message_id, None)
        if sent.file is not None:
            self._unused_files.append(sent.file)
        sent.envelope = sent.file = None

    def _delete_unused_files(self) -> None:
        while self._unused_files:
            self._files.release(self._unused_files.pop())

    def _pop_reply(self, key: str) -> Reply | None:
        """Remove a ready reply and return it, unless its message is sent again or another thread took it."""
        with self._calls:
            with self._changed:
                if (reply := self._ready.pop(key, None)) is None:
                    return None
                sent = self._pending.pop(key)
            self._delete_unused_files()
            if reply.has_expired:
                reply.discard()
                reply = Reply(objects.reply_expired(sent.metadata), sent.metadata)
                reply.reply_to = key
            self._taken[reply] = sent
            if reply.error is not None and _is_lost(reply.error) and self.resend(reply, reply.error):
                return None
            return reply

    def _idle_s(self) -> float:
        """Return the time until ``_maintain`` has something to do, unless the gateway sends a frame."""
        idle_s = self._polled_at + POLL_S - time.monotonic()
        return max(0.0, min(idle_s, self._expiries[0][0] - time.time()) if self._expiries else idle_s)

    def _maintain(self) -> None:
        """Do what is due: expire messages, and poll SuperLink."""
        with self._calls:
            self._expire()
            if time.monotonic() < self._polled_at + POLL_S:
                return
            self._grid.pull_messages([])  # fails if the run was stopped
            if self._unanswered and not self._connection.is_open:
                self._fail_offline_nodes()
            self._polled_at = time.monotonic()

    def _expire(self) -> None:
        with self._changed:
            if len(self._expiries) > 2 * len(self._pending) + 1000:
                self._expiries = sorted(entry for entry in self._expiries if entry[1] in self._pending)
            while self._expiries and self._expiries[0][0] <= time.time():
                sent = self._pending.get(heapq.heappop(self._expiries)[1])
                if sent is not None and sent.expires_s <= time.time():
                    self._withdraw(sent)
                    self._fail(sent, objects.message_unavailable(sent.key, self._run_id))

    def _fail_offline_nodes(self) -> None:
        """Report the nodes that SuperLink has lost while the gateway, which would report them, is down."""
        self._nodes.invalidate()
        online = self._nodes.online()
        with self._changed:
            for sent in [sent for sent in self._unanswered.values() if sent.metadata.dst_node_id not in online]:
                self._withdraw(sent)
                self._fail(sent, objects.undeliverable(sent.metadata))


def _is_lost(error: Error) -> bool:
    """Return whether an error means that a crash lost the message or its reply, through no fault of the ClientApp."""
    is_restart = error.code == CRASHED and reason_of(error).cause is Cause.RESTARTED
    return is_restart or error.code in (UNAVAILABLE, REPLY_UNAVAILABLE)
