"""The bottom layer of a deployed app's Grid: limits the app to its sites, and hides the crashes of other processes.

A crash of the gateway or a site can lose a message. ``DirectGrid`` then asks this layer for a copy with the original
creation time, by which the site recognises it and answers from its stored reply.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import dataclasses
import functools
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import httpx
from flwr.app import ArrayRecord, Error, Message, RecordDict
from flwr.serverapp import Grid

from fl.errors import FLError, ProcessError
from fl.flower.apps.client_state import ClientStates
from fl.flower.apps.grid import POLL_S, AppGrid, SecureRound, SecureSum
from fl.flower.grid.direct_grid import DirectGrid
from fl.flower.grid.grid_sites import site_id
from fl.flower.wire import app_messages
from fl.flower.wire.messages import NODE_UNAVAILABLE
from fl.link import link_pb2 as link

UNKNOWN_NODE_TIMEOUT_S = 45.0
"""How long a message waits for a node that has not been online since this process started."""
_FLOWER_TIMEOUT_S = 3600.0
"""The default timeout of Flower's ``Strategy.start``. Time behind other runs does not count towards it."""
MAX_STORED_PER_NODE = 4
"""Number of a node's latest messages that stay in memory for resending while they are unanswered."""


@dataclasses.dataclass(slots=True)
class _Unsent:
    """A message for a node that is not yet known to be permitted."""

    message: Message
    created_s: float = dataclasses.field(default_factory=time.monotonic)


class Delivery(AppGrid):
    """Flower's Grid, restricted to some sites.

    Args:
        grid: Flower's Grid.
        sites: Returns the sites that are permitted now; ``None`` for all.
        states: Checks that no site has lost its ``context.state``.
    """

    def __init__(
        self, grid: Grid, sites: Callable[[], Collection[str] | None] = lambda: None, states: ClientStates | None = None
    ) -> None:
        self._grid, self._sites = DirectGrid.of(grid), sites
        if states:
            self._grid.check_app_state = functools.partial(self._check_state, states)
        self._permitted = sites()
        self._names: dict[int, str] = {}
        self._unsent: dict[str, _Unsent] = {}
        self._unanswered: dict[str, Message | None] = {}
        """The messages that were sent, each with its copy for resending, if that is still stored."""
        self._latest: dict[int, collections.deque[str]] = collections.defaultdict(collections.deque)
        self._is_in_secure_round = False
        self._failure: FLError | None = None
        self._lock = threading.RLock()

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

    def push_messages(self, messages: Iterable[Message], *, prefetch: link.FileRef | None = None) -> Iterable[str]:
        """See ``DirectGrid``. As for a node that does not exist, the id is empty for a site that is not permitted."""
        messages = list(_snapshots(messages))
        with self._calling_superlink():
            if any(message.metadata.dst_node_id not in self._names for message in messages):
                self.get_nodes()
            ids = self._send(messages, prefetch)
            for number, message in enumerate(messages):
                if message.metadata.dst_node_id not in self._names and self._has_unseen_sites():
                    ids[number] = message.object_id
                    self._unsent[ids[number]] = _Unsent(message)
        return ids

    def prefetch_file(self, models: Mapping[int, ArrayRecord]) -> link.FileRef | None:
        """See ``DirectGrid``."""
        with self._calling_superlink():
            return self._grid.prefetch_file(models)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        ids = list(message_ids)
        with self._calling_superlink():
            replies = self._resolve_unknown_nodes(ids)
            unsent = {*self._unsent, *(reply.metadata.reply_to_message_id for reply in replies)}
            replies += self._grid.pull_messages([key for key in ids if key not in unsent])
            for reply in replies:
                self._unanswered.pop(reply.metadata.reply_to_message_id, None)
        return replies

    def wait(
        self, message_ids: Collection[str], timeout: float | None, *, excuses_queue: bool = False
    ) -> Iterator[Message]:
        """See ``AppGrid`` and ``DirectGrid``. It polls only while the node of a message is unknown."""
        excuses_queue |= timeout == _FLOWER_TIMEOUT_S
        waiting = set(message_ids)
        deadline = float("inf") if timeout is None else time.monotonic() + timeout
        while not waiting.isdisjoint(self._unsent):
            for reply in self.pull_messages(sorted(waiting)):
                waiting.discard(reply.metadata.reply_to_message_id)
                yield reply
            if time.monotonic() >= deadline:
                return
            time.sleep(POLL_S)
        replies = self._grid.wait(waiting, deadline - time.monotonic(), excuses_queue=excuses_queue)
        while True:
            with self._reporting_failure():
                arrived = next(replies, None)
            if arrived is None:
                return
            self._unanswered.pop(arrived.metadata.reply_to_message_id, None)
            yield arrived

    def peek(self, message_ids: Collection[str], timeout_s: float) -> Iterator[tuple[str, Message]]:
        with self._reporting_failure():
            yield from self._grid.peek(message_ids, timeout_s)

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """See ``AppGrid``. The protocol handles dropouts itself, and its stages must not be repeated."""
        previous, self._is_in_secure_round = self._is_in_secure_round, True
        try:
            return run(self, messages)
        finally:
            self._is_in_secure_round = previous

    def check(self) -> None:
        """Raise the error of a failed call to SuperLink or of a lost state again. The app may have caught it."""
        if self._failure:
            raise self._failure

    def _check_state(self, states: ClientStates, node_id: int, stated: link.AppState) -> None:
        try:
            states.check(self._names[node_id], stated)
        except FLError as err:
            self._failure = self._failure or err
            raise

    @contextlib.contextmanager
    def _calling_superlink(self) -> Iterator[None]:
        """Serialise the app's threads."""
        with self._lock, self._reporting_failure():
            self._permitted = self._sites()
            yield

    @contextlib.contextmanager
    def _reporting_failure(self) -> Iterator[None]:
        """Report a failure of SuperLink as a crash, after which the run resumes."""
        self.check()
        try:
            yield
        except Exception as err:
            if not _is_superlink_failure(err):
                raise
            self._failure = ProcessError(f"a call to SuperLink failed: {type(err).__name__}")
            raise self._failure from err

    def _has_unseen_sites(self) -> bool:
        """Return whether an unknown node may be that of a permitted site, which reconnects after a restart."""
        return not set(self._names.values()).issuperset(self._permitted or ())

    def _is_permitted(self, node_id: int) -> bool:
        return self._permitted is None or self._names.get(node_id) in self._permitted

    def _send(self, messages: Sequence[Message], prefetch: link.FileRef | None = None) -> list[str]:
        """Push the messages for permitted nodes, and return an id for each message; empty if it was not sent."""
        ids = [""] * len(messages)
        permitted = {n: each for n, each in enumerate(messages) if self._is_permitted(each.metadata.dst_node_id)}
        resend = None if self._is_in_secure_round else self._copy_for_resending
        accepted = self._grid.push_messages(permitted.values(), prefetch=prefetch, resend=resend)
        for (number, message), key in zip(permitted.items(), accepted, strict=True):
            if key:
                ids[number], self._unanswered[key] = key, message
                latest = self._latest[message.metadata.dst_node_id]
                latest.append(key)
                if len(latest) > MAX_STORED_PER_NODE and (oldest := latest.popleft()) in self._unanswered:
                    self._unanswered[oldest] = None  # frees the model of a straggler
        return ids

    def _copy_for_resending(self, key: str, error: Error) -> Message | None:
        """See ``Resend``. It takes no lock, because the lock's holder may be waiting for ``DirectGrid``."""
        del error
        message, self._permitted = self._unanswered.get(key), self._sites()
        if message is None or not self._is_permitted(message.metadata.dst_node_id):
            return None
        if time.time() >= message.metadata.created_at + message.metadata.ttl:
            return None
        return app_messages.resend_copy(message, message.metadata.created_at)

    def _resolve_unknown_nodes(self, ids: Iterable[str]) -> list[Message]:
        """Send the messages whose nodes have come online, and return error replies for those that waited in vain."""
        unsent = {key: self._unsent[key] for key in ids if key in self._unsent}
        if not unsent:
            return []
        self.get_nodes()
        sent_ids = self._send([each.message for each in unsent.values()])
        replies = []
        for (key, each), sent_id in zip(unsent.items(), sent_ids, strict=True):
            has_waited = time.monotonic() - each.created_s >= UNKNOWN_NODE_TIMEOUT_S
            if sent_id or has_waited or each.message.metadata.dst_node_id in self._names:
                del self._unsent[key]
                if not sent_id:
                    replies.append(
                        app_messages.error_for(each.message, key, NODE_UNAVAILABLE, "the node is not online")
                    )
        return replies


def _snapshots(messages: Iterable[Message]) -> Iterator[Message]:
    """Copy messages without their arrays' data, because strategies change their records after sending them.

    The copies share the records that have the same values, so that Flower hashes a model once for all sites.
    """
    shared: dict[object, app_messages.Record] = {}
    for message in messages:
        copied = copy.copy(message)
        copied.content = RecordDict()
        for name, record in message.content.items():
            owned = app_messages.copy_record(record)
            copied.content[name] = shared.setdefault(app_messages.identity(owned), owned)
        yield copied


def _is_superlink_failure(err: Exception) -> bool:
    """Return whether a Grid call failed because SuperLink crashed or ended the task, and not because it was invalid."""
    if isinstance(err, httpx.HTTPStatusError):
        return err.response.is_server_error or err.response.status_code in (401, 403)
    return isinstance(err, httpx.HTTPError)
