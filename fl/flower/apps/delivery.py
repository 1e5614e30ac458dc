"""The bottom layer of a deployed app's Grid: limits the app to its sites, and hides the crashes of other processes.

Flower delivers a message at most once, and turns a crash of SuperLink or a site into an error reply. This layer sends
such a message again with its original creation time, by which the site recognises it and answers from its stored reply.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import logging
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

from flwr.app import Message, RecordDict
from flwr.serverapp import Grid

from fl.errors import ProcessError
from fl.flower.apps.grid import POLL_S, AppGrid, SecureRound, SecureSum
from fl.flower.gateway_client import GatewayClient
from fl.flower.grid import MAX_SENDS, NOTIFIED_POLL_S, site_id
from fl.flower.wire import app_messages
from fl.flower.wire import grid as wire
from fl.flower.wire.messages import CRASHED, NODE_UNAVAILABLE, REPLY_UNAVAILABLE, UNAVAILABLE

log = logging.getLogger(__name__)

RESTARTED = "restarted while it was"
"""Part of the reason with which the gateway and the runner report a message that a site's restart interrupted."""
UNKNOWN_NODE_TIMEOUT_S = 45.0
"""How long a message waits for a node that has not been online since this process started."""
MAX_KEPT_PER_NODE = 4
"""Number of unanswered messages per node that stay in memory for resending."""


@dataclasses.dataclass(slots=True)
class _Request:
    """An unanswered message of the app."""

    message: Message | None
    node: int
    current_id: str = ""
    """The id of the latest copy in SuperLink; empty until the node is known to be permitted."""
    sends: int = 0
    created_s: float = dataclasses.field(default_factory=time.monotonic)


class Delivery(AppGrid):
    """Flower's Grid, restricted to some sites.

    Args:
        grid: Flower's Grid.
        sites: Returns the sites that are permitted now; ``None`` for all.
    """

    def __init__(self, grid: Grid, sites: Callable[[], Collection[str] | None] = lambda: None) -> None:
        self._grid, self._sites, self._max_sends = grid, sites, MAX_SENDS
        self._permitted = sites()
        self._names: dict[int, str] = {}
        self._requests: dict[str, _Request] = {}
        self._failure: ProcessError | None = None
        self._lock, self._gateway_lock = threading.RLock(), threading.Lock()
        self._gateway = GatewayClient.from_environment(grid.run.run_id if wire.can_stream(grid) else 0)

    def set_run(self, run: Any) -> None:
        """See ``Grid``."""
        self._grid.set_run(run)

    @property
    def run(self) -> Any:
        """See ``Grid``."""
        return self._grid.run

    def get_nodes(self) -> Iterable[Any]:
        """Return the permitted nodes that are online, sorted by site name, so that a seed determines a sample."""
        with self._calling_superlink():
            nodes = list(self._grid.get_nodes())
            self._names.update({node.node_id: site_id(node.name, node.node_id) for node in nodes})
        permitted = [node for node in nodes if self._is_permitted(node.node_id)]
        return sorted(permitted, key=lambda node: self._names[node.node_id])

    def site_of(self, node_id: int) -> str:
        """See ``AppGrid``. A site that the app may not use is not named."""
        if node_id not in self._names:
            self.get_nodes()
        is_named = node_id in self._names and self._is_permitted(node_id)
        return self._names[node_id] if is_named else super().site_of(node_id)

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """See ``Grid``. As for a node that does not exist, the id is empty for a site that the app may not use."""
        messages = list(messages)
        with self._calling_superlink():
            if any(message.metadata.dst_node_id not in self._names for message in messages):
                self.get_nodes()
            requests = [_Request(_snapshot(message), message.metadata.dst_node_id) for message in messages]
            self._send([request for request in requests if self._is_permitted(request.node)])
            ids = []
            for request in requests:
                is_waiting = self._permitted is not None and request.node not in self._names
                assert request.message is not None
                ids.append(request.message.object_id if is_waiting else request.current_id)
                if ids[-1]:
                    self._requests[ids[-1]] = request
            self._release_old_messages()
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        with self._calling_superlink():
            asked = {key: self._requests[key] for key in message_ids if key in self._requests}
            replies = self._resolve_unknown_nodes(asked)
            original_of = {request.current_id: key for key, request in asked.items() if request.current_id}
            for reply in self._grid.pull_messages(list(original_of)) if original_of else ():
                key = original_of[reply.metadata.reply_to_message_id]
                self._gateway.complete_replies.discard(asked[key].current_id)
                if not self._resend_if_lost(asked[key], reply):
                    del self._requests[key]
                    app_messages.set_reply_to(reply, key)
                    replies.append(reply)
        return replies

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """See ``AppGrid``. Between polls, only the replies that the gateway has reported as complete are pulled."""
        waiting = set(message_ids)
        deadline = float("inf") if timeout is None else time.monotonic() + timeout
        poll_at = time.monotonic() + NOTIFIED_POLL_S
        while waiting:
            is_last = time.monotonic() >= deadline
            if is_last or not self._gateway.is_open or time.monotonic() >= poll_at:
                due, poll_at = sorted(waiting), time.monotonic() + NOTIFIED_POLL_S
            else:
                due = sorted(key for key in waiting if self._is_complete(key))
            for reply in self.pull_messages(due) if due else ():
                waiting.discard(reply.metadata.reply_to_message_id)
                yield reply
            if is_last or not waiting:
                return
            with self._gateway_lock:
                self._gateway.wait(max(0.0, min(POLL_S, deadline - time.monotonic())))

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """See ``AppGrid``. The protocol handles dropouts itself, and its stages must not be repeated."""
        max_sends, self._max_sends = self._max_sends, 1
        try:
            return run(self, messages)
        finally:
            self._max_sends = max_sends

    def check(self) -> None:
        """Raise the ``ProcessError`` of a failed call to SuperLink again, because the app may have caught it."""
        if self._failure:
            raise self._failure

    @contextlib.contextmanager
    def _calling_superlink(self) -> Iterator[None]:
        """Serialise the app's threads, and report a failure of SuperLink as a crash, after which the run resumes."""
        with self._lock:
            self.check()
            self._permitted = self._sites()
            try:
                yield
            except Exception as err:
                if not wire.is_superlink_failure(err):
                    raise
                self._failure = ProcessError(f"a call to SuperLink failed: {type(err).__name__}")
                raise self._failure from err

    def _is_permitted(self, node_id: int) -> bool:
        return self._permitted is None or self._names.get(node_id) in self._permitted

    def _is_complete(self, key: str) -> bool:
        request = self._requests.get(key)
        return request is not None and request.current_id in self._gateway.complete_replies

    def _send(self, requests: Sequence[_Request]) -> None:
        """Push the requests' messages. A copy has another TTL, and therefore another id."""
        messages = [
            app_messages.resend_copy(request.message, request.message.metadata.created_at)
            if request.sends
            else request.message
            for request in requests
            if request.message is not None
        ]
        if not messages:
            return
        ids = wire.push(self._grid, messages) if wire.can_stream(self._grid) else self._grid.push_messages(messages)
        for request, message_id in zip(requests, ids, strict=True):
            request.current_id, request.sends = message_id or "", request.sends + 1
        with self._gateway_lock:
            self._gateway.notify_pending(request.node for request in requests)

    def _resend_if_lost(self, request: _Request, reply: Message) -> bool:
        message = request.message
        if not reply.has_error() or message is None or request.sends >= self._max_sends:
            return False
        if not self._is_permitted(request.node):
            return False
        is_interrupted = reply.error.code == CRASHED and RESTARTED in (reply.error.reason or "")
        has_expired = time.time() >= message.metadata.created_at + message.metadata.ttl
        if has_expired or not (is_interrupted or reply.error.code in (UNAVAILABLE, REPLY_UNAVAILABLE)):
            return False
        log.warning("resending a message to %s, because it or its reply was lost", self.site_of(request.node))
        self._send([request])
        return bool(request.current_id)

    def _resolve_unknown_nodes(self, asked: dict[str, _Request]) -> list[Message]:
        """Send the messages whose nodes have come online, and return error replies for those that waited in vain."""
        unsent = {key: request for key, request in asked.items() if not request.current_id}
        if not unsent:
            return []
        self.get_nodes()
        self._send([request for request in unsent.values() if self._is_permitted(request.node)])
        replies = []
        for key, request in unsent.items():
            has_waited = time.monotonic() - request.created_s >= UNKNOWN_NODE_TIMEOUT_S
            if not request.current_id and (has_waited or request.node in self._names):
                assert request.message is not None
                replies.append(app_messages.error_for(request.message, key, NODE_UNAVAILABLE, "the node is not online"))
                del self._requests[key]
        return replies

    def _release_old_messages(self) -> None:
        """Free the models of stragglers that the app no longer waits for."""
        kept: dict[int, int] = {}
        for request in reversed(self._requests.values()):
            kept[request.node] = kept.get(request.node, 0) + 1
            if request.current_id and kept[request.node] > MAX_KEPT_PER_NODE:
                request.message = None


def _snapshot(message: Message) -> Message:
    """Copy a message without its arrays' data, because strategies change their records after sending them."""
    records = {name: type(record)(dict(record)) for name, record in message.content.items()}  # type: ignore[arg-type]
    copied = copy.copy(message)
    copied.content = RecordDict(records)
    return copied
