"""A Flower ``Grid`` that delivers a ServerApp's messages to simulated nodes. ``flower.run`` creates one per run."""

from __future__ import annotations

import copy
import dataclasses
import datetime
import logging
import math
import time
from collections.abc import Iterable, Iterator, Mapping
from typing import Protocol

from flwr.app import Message, Metadata, RecordDict
from flwr.serverapp import Grid

from fl.flower.wire.messages import REPLY_UNAVAILABLE, UNAVAILABLE, set_id
from fl.flower.wire.simulation import SUPERLINK_NODE_ID, NodeInfo, Run, no_reply
from simulations.engine.flower.client import Answer, Job
from simulations.engine.flower.records import copy_message
from simulations.engine.flower.seeding import preserve_global_state

PULL_TIMEOUT_S = 1.0
"""Maximum time that ``pull_messages`` blocks without a reply, so that an app can enforce its own deadline."""

INTERRUPTED_S = 0.5
"""Longest uninterrupted wait for workers. In a notebook, Ctrl-C is delivered only between waits."""

log = logging.getLogger("flwr")


class Dispatcher(Protocol):
    """Executes jobs, either in this process (``sequential``) or in workers (``forked``)."""

    def submit(self, job: Job) -> None:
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


class InProcessGrid(Grid):
    """Carries messages between a ServerApp and the nodes of this process.

    Args:
        run: The run.
        node_ids: All nodes, in the order of their partitions.
        carrier: The dispatcher that executes the messages.

    Guarantees:
        Apps share no mutable state through messages. ``send_and_receive`` returns replies in message order, for any
        number of workers.
    """

    def __init__(self, run: Run, node_ids: range, dispatcher: Dispatcher) -> None:
        self._run = run
        self._node_ids = node_ids
        self._dispatcher = dispatcher
        self._sent: dict[str, _Sent] = {}
        self._serial = 0
        self._answered = 0
        self._logged_errors: set[tuple[str, ...]] = set()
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

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Make a message (deprecated in Flower, where ``Message(…)`` does it)."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """All nodes, in the order of their partitions."""
        return list(self._node_ids)

    def get_nodes(self) -> Iterator[NodeInfo]:
        """Return a ``NodeInfo`` for each node, with an empty name and location."""
        return (NodeInfo(node_id=node_id) for node_id in self._node_ids)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Send copies of the messages.

        Returns:
            Message IDs for ``pull_messages``. A message that Flower would reject is logged and gets no ID.

        Raises:
            ValueError: If a message is a reply, was delivered, or has no time to live.
        """
        pushed = []
        for message in messages:
            message_id = _message_id(self._serial)
            set_id(message, message_id)
            _check(message)
            if (problem := self._problem(message.metadata)) is not None:
                log.error(problem)
                continue
            self._sent[message_id] = _Sent(copy.copy(message.metadata))
            job = Job(self._serial, copy_message(message))
            job.message.metadata.delivered_at = _now()
            self._serial += 1
            pushed.append(message_id)
            self._dispatcher.submit(job)
        return pushed

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        """Return the available replies in message order, with an error reply for each expired or unknown message.

        In-process nodes run only during a pull, so this call processes the requested messages for up to a second.
        """
        wanted = list(dict.fromkeys(message_ids))
        self._run_nodes(wanted, time.time() + PULL_TIMEOUT_S)
        return [reply for message_id in wanted if (reply := self._reply(message_id)) is not None]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Send messages and wait for their replies.

        Args:
            messages: The messages to send.
            timeout: Seconds after which missing replies are omitted; they can be pulled later. A client that is
                running in this process finishes first.
        """
        message_ids = self.push_messages(messages)
        until = math.inf if timeout is None else time.time() + timeout
        self._run_nodes(message_ids, until)
        return [reply for message_id in message_ids if (reply := self._reply(message_id, until)) is not None]

    def _problem(self, metadata: Metadata) -> str | None:
        """Return the reason why Flower would reject the message, if any."""
        if metadata.dst_node_id not in self._node_ids:
            return f"Invalid destination node ID for Message: {metadata.dst_node_id}"
        if metadata.src_node_id != SUPERLINK_NODE_ID:
            return f"Invalid source node ID for Message: {metadata.src_node_id}"
        if metadata.run_id != self._run.run_id:
            return f"Invalid run ID for Message: {metadata.run_id}"
        return "Message TTL has expired" if _expires_at(metadata) <= time.time() else None

    def _run_nodes(self, message_ids: Iterable[str], until: float) -> None:
        """Run nodes until these messages are answered or expired, or until the deadline."""
        waiting = {key for key in message_ids if (sent := self._sent.get(key)) and sent.reply is None}
        first_expiry = 0.0
        with preserve_global_state():
            while waiting and (now := time.time()) < until:
                if now >= first_expiry:
                    waiting = {key for key in waiting if not self._sent[key].has_expired(now)}
                    first_expiry = min((_expires_at(self._sent[key].metadata) for key in waiting), default=0.0)
                    continue
                for answer in self._dispatcher.advance(min(first_expiry - now, until - now, INTERRUPTED_S)):
                    self._store_answer(answer)
                    waiting.discard(_message_id(answer.serial))

    def _store_answer(self, answer: Answer) -> None:
        """Store a reply until it is pulled, and log each distinct error once."""
        self._answered += 1
        message_id = _message_id(answer.serial)
        set_id(answer.reply, f"{message_id}-reply")
        sent = self._sent.get(message_id)
        if sent is None:  # already reported to the ServerApp as expired
            return
        sent.reply, sent.answered_at = answer.reply, time.time()
        if answer.failure:
            partition = self._record_error(sent, answer.reply.error.reason or "")
            if answer.failure.where not in self._logged_errors:
                self._logged_errors.add(answer.failure.where)
                log.error("partition %d raised (the same error of other partitions isn't shown):", partition)
                log.error(answer.failure.text)

    def _reply(self, message_id: str, until: float = math.inf) -> Message | None:
        """Return a message's reply, ``None`` if it is pending, or SuperLink's error reply if it cannot arrive.

        Args:
            message_id: The message's ID.
            until: Replies that arrived after this time count as pending.
        """
        now = time.time()
        sent = self._sent.get(message_id)
        if sent is None:
            return self._unavailable(message_id)
        if sent.answered_at > until or (sent.reply is None and not sent.has_expired(now)):
            return None
        del self._sent[message_id]
        if sent.has_expired(now):
            self._record_error(sent, "no reply within the message's time to live")
            return self._unavailable(message_id, to=sent.metadata)
        assert sent.reply is not None
        if _expires_at(sent.reply.metadata) < now:
            self._record_error(sent, "the reply's time to live expired before it was pulled")
            return self._unavailable(message_id, REPLY_UNAVAILABLE, to=sent.metadata)
        sent.reply.metadata.delivered_at = _now()
        return sent.reply

    def _unavailable(self, message_id: str, code: int = UNAVAILABLE, *, to: Metadata | None = None) -> Message:
        reason = "the message or its reply has expired, was already pulled, or never existed"
        return no_reply(self._run.run_id, message_id, code, reason, to=to)

    def _record_error(self, sent: _Sent, reason: str) -> int:
        partition = sent.metadata.dst_node_id - self._node_ids.start
        self._errors.setdefault(partition, []).append(reason)
        return partition


def _message_id(serial: int) -> str:
    return f"{serial:064x}"


def _expires_at(metadata: Metadata) -> float:
    return metadata.created_at + metadata.ttl


def _now() -> str:
    return datetime.datetime.now(datetime.UTC).isoformat()


def _check(message: Message) -> None:
    metadata = message.metadata
    if metadata.reply_to_message_id or metadata.delivered_at or metadata.ttl <= 0:
        raise ValueError(f"Invalid message: {message}")
