"""A Flower ``Grid`` that delivers a ServerApp's messages to simulated nodes. ``flower.run`` creates one per run."""

from __future__ import annotations

import collections
import copy
import dataclasses
import datetime
import logging
import math
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Protocol

from flwr.app import Message, Metadata

from fl.flower.apps.grid import AppGrid
from fl.flower.wire import objects
from fl.flower.wire.app_messages import ObjectIds
from fl.flower.wire.messages import set_id
from fl.flower.wire.simulation import SUPERLINK_NODE_ID, NodeInfo, Run, set_source
from fl.protocol.site_names import NumberedSiteNames
from simulations.engine.flower.client import Answer, NodeJob
from simulations.engine.flower.records import copy_message
from simulations.engine.flower.seeding import preserve_global_state
from simulations.engine.flower.site_log import SiteLog

PULL_TIMEOUT_S = 1.0
"""Maximum time that ``pull_messages`` blocks without a reply, so that an app can enforce its own deadline."""

INTERRUPTED_S = 0.02
"""Longest uninterrupted wait. Between waits, replies are yielded, other threads run, and a notebook delivers Ctrl-C."""

log = logging.getLogger("flwr")


class Dispatcher(Protocol):
    """Executes jobs, either in this process (``sequential``) or in workers (``forked``)."""

    def submit(self, job: NodeJob) -> None:
        """Queue a job. The jobs of one node run in submission order."""
        ...

    def advance(self, timeout_s: float | None) -> list[Answer]:
        """Process jobs until there is a result, or for about ``timeout_s``."""
        ...

    def close(self) -> None:
        """Stop all work and release resources."""
        ...


@dataclasses.dataclass(slots=True)
class _Sent:
    """A message whose reply the ServerApp hasn't pulled yet."""

    metadata: Metadata
    reply: Message | None = None
    answered_at: float = math.inf

    def has_expired(self, now: float) -> bool:
        return _expires_at(self.metadata) <= now


class InProcessGrid(AppGrid):
    """Carries messages between a ServerApp and the nodes of this process.

    Args:
        run: The run.
        node_ids: All nodes, in the order of their partitions.
        dispatcher: Executes the messages.
        site_log: Receives the exceptions of ClientApps.
        has_names: Whether ``get_nodes`` gives the sites' names, by which secure aggregation finds them in the roster.

    Guarantees:
        Apps share no mutable state through messages. ``send_and_receive`` returns replies in message order, for any
        number of workers. Any thread may call it.
    """

    def __init__(
        self,
        run: Run,
        node_ids: range,
        dispatcher: Dispatcher,
        site_log: SiteLog | None = None,
        *,
        has_names: bool = False,
    ) -> None:
        self._run = run
        self._node_ids = node_ids
        self._dispatcher = dispatcher
        self._sent: dict[str, _Sent] = {}
        self._serial = 0
        self._object_ids = ObjectIds()
        self._answered = 0
        self._site_log = site_log or SiteLog()
        self._site_names = NumberedSiteNames(len(node_ids))
        self._has_names = has_names
        self._lock = threading.Lock()
        self._main_thread = threading.get_ident()
        self._other_threads: set[int] = set()
        self._pushed_by_main_thread = 0
        self._pushed_by_other_threads: collections.Counter[int] = collections.Counter()
        self._errors: dict[int, list[str]] = {}

    @property
    def answered(self) -> int:
        """How many messages have been answered."""
        return self._answered

    @property
    def errors(self) -> Mapping[int, list[str]]:
        """Reasons of error replies by partition, in order of arrival."""
        return self._errors

    def set_run(self, run: Run) -> None:
        """Set the run, as Flower's grids let an app do."""
        if not isinstance(run, Run):
            raise TypeError(f"`run` must be an instance of Run, got {type(run).__name__}")
        self._run = run

    @property
    def run(self) -> Run:
        """The run, as a copy."""
        return copy.copy(self._run)

    def site_of(self, node_id: int) -> str:
        """Return the name that the node's site has in a simulated run file."""
        if node_id not in self._node_ids:
            return super().site_of(node_id)
        return self._site_names[node_id - self._node_ids.start]

    def get_node_ids(self) -> list[int]:
        """All nodes, in the order of their partitions."""
        return list(self._node_ids)

    def get_nodes(self) -> Iterator[NodeInfo]:
        """Return a ``NodeInfo`` for each node, with an empty location."""
        return (NodeInfo(node_id=node, name=self.site_of(node) if self._has_names else "") for node in self._node_ids)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send copies of the messages.

        Returns:
            Message IDs for ``pull_messages``. A message that Flower would reject is logged and gets an empty ID.

        Raises:
            ValueError: If a message is a reply, was delivered, or has no time to live.
        """
        pushed = []
        for message in messages:  # outside the lock, because a generator may call the Grid
            with self._lock:
                pushed.append(self._push(message))
        with self._lock:
            self._object_ids.release()
        return pushed

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the available replies in message order, with an error reply for each expired or unknown message.

        In-process nodes run only during a pull, so this call processes the requested messages for up to a second.
        """
        position = {message_id: number for number, message_id in enumerate(dict.fromkeys(message_ids))}
        replies = self._replies(position, time.time() + PULL_TIMEOUT_S, math.inf)
        return sorted(replies, key=lambda reply: position[reply.metadata.reply_to_message_id])

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """Yield replies as they arrive.

        Args:
            message_ids: The messages to wait for.
            timeout: Seconds after which missing replies are omitted; they can be pulled later. A client that is
                running in this process finishes first.
        """
        deadline = math.inf if timeout is None else time.time() + timeout
        return self._replies(message_ids, deadline, deadline)

    def peek(self, message_ids: Collection[str], timeout_s: float) -> Iterator[tuple[str, Message]]:
        with self._lock:
            sent = {key: self._sent[key] for key in message_ids if key in self._sent}
            if timeout_s:
                due = {key for key, each in sent.items() if each.reply is None and not each.has_expired(time.time())}
                self._run_nodes(due, time.time() + timeout_s)
        return ((key, each.reply) for key, each in sent.items() if each.reply)

    def _replies(self, message_ids: Iterable[str], deadline: float, cutoff: float) -> Iterator[Message]:
        """Run nodes until the deadline, and yield the replies that arrive before the cutoff.

        All waiting messages are checked only at the start, when one expires, and when another call has run nodes, so
        the cost of a reply does not depend on the size of the cohort.
        """
        waiting = dict.fromkeys(message_ids)
        first_expiry, answered = 0.0, -1
        while waiting:
            with self._lock:
                is_checking_all = answered != self._answered or time.time() >= first_expiry
                if is_checking_all:
                    candidates = list(waiting)
                elif time.time() >= deadline:
                    return
                else:
                    candidates = self._run_nodes(waiting, min(deadline, first_expiry, time.time() + INTERRUPTED_S))
                replies = [reply for key in candidates if (reply := self._reply(key, cutoff)) is not None]
                for reply in replies:
                    del waiting[reply.metadata.reply_to_message_id]
                if is_checking_all:
                    first_expiry = min((_expires_at(self._sent[key].metadata) for key in waiting), default=0.0)
                answered = self._answered
            yield from replies
            if is_checking_all and time.time() >= deadline:
                return

    def _push(self, message: Message) -> str:
        _check(message)
        if self._other_threads or threading.get_ident() != self._main_thread:
            self._correct_source(message)
        copied = copy_message(message)
        message_id = self._object_ids.of(copied)
        set_id(message, message_id)
        set_id(copied, message_id)
        if (problem := self._problem(message.metadata)) is not None:
            log.error(problem)
            return ""
        if message_id in self._sent:
            return message_id
        self._sent[message_id] = _Sent(copy.copy(message.metadata))
        job = NodeJob(self._serial, copied, self._next_seed_key(message.metadata.dst_node_id))
        job.message.metadata.delivered_at = _now()
        self._serial += 1
        self._dispatcher.submit(job)
        return message_id

    def _correct_source(self, message: Message) -> None:
        """Fix a message that one thread created while another ran a client, because Flower's identity is global."""
        if message.metadata.src_node_id in self._node_ids:
            set_source(message, SUPERLINK_NODE_ID)

    def _next_seed_key(self, node_id: int) -> tuple[int, ...]:
        """Number the main thread's messages in order, and the others by node, because threads run in any order."""
        thread = threading.get_ident()
        if thread == self._main_thread:
            self._pushed_by_main_thread += 1
            return (self._pushed_by_main_thread - 1,)
        if len(self._other_threads) == 1 and thread not in self._other_threads:
            log.warning(
                "the ServerApp sends messages from several threads: the result is reproducible only if it sorts the "
                "replies, and its threads draw no random numbers"
            )
        self._other_threads.add(thread)
        self._pushed_by_other_threads[node_id] += 1
        return (node_id - self._node_ids.start, self._pushed_by_other_threads[node_id])

    def _problem(self, metadata: Metadata) -> str | None:
        """Return the reason why Flower would reject the message, if any."""
        if metadata.dst_node_id not in self._node_ids:
            return f"Invalid destination node ID for Message: {metadata.dst_node_id}"
        if metadata.src_node_id != SUPERLINK_NODE_ID:
            return f"Invalid source node ID for Message: {metadata.src_node_id}"
        if metadata.run_id != self._run.run_id:
            return f"Invalid run ID for Message: {metadata.run_id}"
        return "Message TTL has expired" if _expires_at(metadata) <= time.time() else None

    def _run_nodes(self, waiting: Collection[str], until: float) -> list[str]:
        """Run nodes until all these messages are answered or the time is up; return those that were answered."""
        answered: list[str] = []
        with preserve_global_state():
            while len(answered) < len(waiting):
                for answer in self._dispatcher.advance(max(0.0, until - time.time())):
                    self._store_answer(answer)
                    if (message_id := answer.reply.metadata.reply_to_message_id) in waiting:
                        answered.append(message_id)
                if time.time() >= until:
                    break
        return answered

    def _store_answer(self, answer: Answer) -> None:
        """Store a reply until it is pulled, and log its exception, if any."""
        self._answered += 1
        message_id = answer.reply.metadata.reply_to_message_id
        set_id(answer.reply, f"{answer.serial:064x}")  # its object id would cost a hash of every update
        sent = self._sent.get(message_id)
        if sent is None:  # already reported to the ServerApp as expired
            return
        sent.reply, sent.answered_at = answer.reply, time.time()
        if answer.failure:
            partition = self._record_error(sent, answer.reply.error.reason or "")
            self._site_log.add(self.site_of(sent.metadata.dst_node_id), partition, answer.failure)

    def _reply(self, message_id: str, until: float = math.inf) -> Message | None:
        """Return a message's reply, ``None`` if it is pending, or SuperLink's error reply if it cannot arrive.

        Args:
            message_id: The message's ID.
            until: Messages that were answered or expired only after this time count as pending.
        """
        now = time.time()
        sent = self._sent.get(message_id)
        if sent is None:
            return objects.message_unavailable(message_id, self._run.run_id)
        if min(sent.answered_at, _expires_at(sent.metadata)) > min(until, now):
            return None
        del self._sent[message_id]
        if sent.has_expired(now):
            self._record_error(sent, "no reply within the message's time to live")
            return objects.message_unavailable(message_id, self._run.run_id)
        assert sent.reply is not None
        if _expires_at(sent.reply.metadata) < now:
            self._record_error(sent, "the reply's time to live expired before it was pulled")
            return objects.reply_expired(sent.metadata)
        sent.reply.metadata.delivered_at = _now()
        return sent.reply

    def _record_error(self, sent: _Sent, reason: str) -> int:
        partition = sent.metadata.dst_node_id - self._node_ids.start
        self._errors.setdefault(partition, []).append(reason)
        return partition


def _expires_at(metadata: Metadata) -> float:
    return metadata.created_at + metadata.ttl


def _now() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat()


def _check(message: Message) -> None:
    metadata = message.metadata
    if metadata.reply_to_message_id or metadata.delivered_at or metadata.ttl <= 0:
        raise ValueError(f"Invalid message: {message}")
