"""The gateway's in-memory state of the messages: a mailbox for each node, and each run's messages.

``router`` changes this state. ``nodes`` reads it to authorise downloads and uploads.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections import deque

from fl.flower.wire.metadata import Head
from fl.link import link_pb2 as link
from fl.protocol.activity import State
from server.gateway.routing.progress import Progress
from server.gateway.routing.turns import Turns

MAX_ENDED_RUNS = 256


@dataclasses.dataclass(slots=True, eq=False)
class DirectMessage:
    """A message, from its submission until the ServerApp has its outcome or cancels it."""

    head: Head
    envelope: link.Envelope
    size_bytes: int
    """The memory that counts against the run's limit."""
    submitted_at: float = dataclasses.field(default_factory=time.monotonic)
    deliveries: int = 0
    """How often it was sent to the node."""
    outcome: link.Envelope | link.Undeliverable | None = None
    """The accepted reply, or the failure."""
    outcome_bytes: int = 0
    uploads: list[str] = dataclasses.field(default_factory=list)
    """Digests of the files that the site has uploaded or is uploading for its reply, oldest first."""
    progress: Progress = dataclasses.field(default_factory=Progress, kw_only=True)

    @property
    def message_type(self) -> str:
        """Flower's type of the message, or ``query`` for a stage of a masked query."""
        return "query" if self.envelope.is_query else self.head.message_type

    @property
    def stage(self) -> str:
        """The stage of secure aggregation of an unanswered message, or empty."""
        return self.envelope.stage

    @property
    def message_id(self) -> str:
        """Flower's ID of the message."""
        return self.head.message_id

    @property
    def run_id(self) -> int:
        """Flower's ID of its run."""
        return self.head.run_id

    @property
    def downloads(self) -> list[str]:
        """Digests of the files that the message names."""
        envelope = self.envelope
        difference = envelope.transfer.difference.file
        named = (self.head.attachment, envelope.object_file.digest, envelope.prefetch.digest, difference.digest)
        return [digest for digest in named if digest]


@dataclasses.dataclass(slots=True, eq=False)
class Connection:
    """The sending side of a site's stream or of a ServerApp's connection."""

    wake: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    """Set when there may be something to send."""
    closed: asyncio.Event = dataclasses.field(default_factory=asyncio.Event)
    """Set when a newer connection replaces this one, or the gateway stops."""


@dataclasses.dataclass(slots=True, eq=False)
class Mailbox:
    """The messages of one node. It exists before the node connects, and across its connections."""

    node_id: int
    stream: Connection | None = None
    queue: dict[str, DirectMessage] = dataclasses.field(default_factory=dict)
    """Unanswered messages, in the order of their submission."""
    in_flight: set[str] = dataclasses.field(default_factory=set)
    """Those of ``queue`` that the site has: one, or several after a restart of the gateway."""
    answered: dict[str, DirectMessage] = dataclasses.field(default_factory=dict)
    """Messages whose replies the ServerApp has not acknowledged yet."""
    unclaimed: set[str] = dataclasses.field(default_factory=set)
    """Messages that the site holds, and that no ServerApp has submitted to this gateway process yet."""
    settlements: dict[str, link.Settlement] = dataclasses.field(default_factory=dict)
    """Settlements that have not been sent yet."""
    ended_runs: deque[int] = dataclasses.field(default_factory=lambda: deque(maxlen=MAX_ENDED_RUNS))
    prefetches: dict[int, list[str]] = dataclasses.field(default_factory=dict)
    """For each run, the digests of the latest ``prefetch`` file that was sent to the node, and of any difference."""
    inline_bytes: int = 0
    """The largest file that the site accepts inside an envelope."""
    last_attachment: str = ""
    """The previous attachment on this stream. The link caches it, so it is not sent inline again."""
    turns: Turns = dataclasses.field(default_factory=Turns, kw_only=True)
    continues_for: int | None = dataclasses.field(default=None, kw_only=True)
    """While the site continues the task of an interrupted run: that run's current Flower ID, or 0 without one."""
    interrupted_at: float = dataclasses.field(default=float("-inf"), kw_only=True)
    """When a ServerApp last left a message at the site."""

    def wake(self) -> None:
        """Make the stream, if there is one, look for something to send."""
        if self.stream:
            self.stream.wake.set()


@dataclasses.dataclass(slots=True, eq=False)
class Run:
    """The messages of one ServerApp."""

    run_id: int
    connection: Connection | None = None
    disconnected_at: float = 0.0
    messages: dict[str, DirectMessage] = dataclasses.field(default_factory=dict)
    unsent: dict[str, DirectMessage] = dataclasses.field(default_factory=dict)
    """Messages whose outcomes have not been written to the connection yet."""
    unconfirmed: set[str] = dataclasses.field(default_factory=set)
    """Messages from an earlier connection that the ServerApp has not submitted again."""
    mailboxes: set[Mailbox] = dataclasses.field(default_factory=set)
    """The nodes that were sent a message, and so have a context."""
    message_bytes: int = 0
    outcome_bytes: int = 0
    nodes_changed: bool = False
    is_closing: bool = dataclasses.field(default=False, kw_only=True)
    """Whether the ServerApp is exiting or gone, so that its messages are interrupted and not withdrawn."""
    states: dict[str, State] = dataclasses.field(default_factory=dict, kw_only=True)
    """The current states of its messages; see ``server.gateway.request_states``."""
    sent_states: dict[str, State] = dataclasses.field(default_factory=dict, kw_only=True)
    """``states`` as of the last frame."""

    def take_changed_states(self) -> dict[str, State]:
        """Return the states that the ServerApp does not have yet."""
        if self.states is self.sent_states:
            return {}
        changed = {key: state for key, state in self.states.items() if self.sent_states.get(key) is not state}
        for key in self.sent_states.keys() - self.states.keys():
            if key in self.messages and self.messages[key].outcome is None:
                changed[key] = State.SILENT
        self.sent_states = self.states
        return changed

    def wake(self) -> None:
        """Make the connection, if there is one, look for something to send."""
        if self.connection:
            self.connection.wake.set()
