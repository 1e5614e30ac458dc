"""The Grid that a Flower app receives: a stack of layers, each of which wraps the next.

From the app down, the layers are the journal (``recorder``), replay (``replay``) and Flower's own Grid (``delivery``).
Besides Flower's calls, they pass on what only the app's process can observe (``hooks``).
"""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal

from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
from flwr.serverapp import Grid

POLL_S = 0.1


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    """Something that the app computed, which its messages do not show.

    Attributes:
        kind: ``planned``: a strategy starts, with the initial model. ``trained`` and ``evaluated``: it aggregated a
            round's replies. ``evaluated_centrally``: it evaluated the model itself. ``finished``: it returned a model.
            ``masked``: the app uses secure aggregation, so nothing about one site's data may be recorded.
            ``compared``: a strategy that needs more than the example-weighted mean gets a single reply.
            ``waiting``: a strategy waits until there are ``round`` nodes; 0 if it has stopped waiting.
        round: The strategy's own round number; for ``planned``, its number of rounds.
        metrics: The aggregated or computed metrics, if any.
        arrays: The model, if any.
    """

    kind: Literal["planned", "trained", "evaluated", "evaluated_centrally", "finished", "masked", "compared", "waiting"]
    round: int = 0
    metrics: MetricRecord | None = None
    arrays: ArrayRecord | None = None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SecureSum:
    """The result of one round of secure aggregation. Nothing in it is specific to one site's data.

    Attributes:
        content: The mean model and the pooled ``metrics``; ``None`` if the privacy budget is spent.
        survivors: The sites in the sum.
        dropped: The sites that were asked but are not in the sum.
        size_bytes: The size of one masked vector.
        receipt: The round's receipt, as JSON.
        epsilon: The privacy loss so far, if the round is private.
        state: The workflow's counters after the round, as JSON, from which it continues after a replay.
        clipped: The number of values that the sites clipped.
        warnings: How the sum differs from an unmasked one, for causes that earlier rounds did not have.
    """

    content: RecordDict | None
    survivors: tuple[str, ...] = ()
    dropped: tuple[str, ...] = ()
    size_bytes: int = 0
    receipt: str = ""
    epsilon: float | None = None
    state: str = ""
    clipped: int = 0
    warnings: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Charge:
    """The privacy cost of an attempt at a private secure round.

    Attributes:
        attempt: Its number within the round.
        rho: Its zCDP cost; 0 if the sites have already given all the answers that the budget allows.
        delta: The δ that the app has set.
        epsilon: The privacy loss of its ``SecureGrid`` so far, including this attempt. An app may have several.
    """

    attempt: int
    rho: float
    delta: float
    epsilon: float


SecureRound = Callable[[Grid, Sequence[Message]], SecureSum]
"""Runs the protocol for the app's train messages on a Grid that records nothing."""


class AppGrid(Grid):
    """The bottom of the stack. A subclass provides the nodes, ``push_messages`` and ``pull_messages``."""

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """Yield the replies to messages as they arrive, until all have or the timeout has expired."""
        waiting = set(message_ids)
        deadline = float("inf") if timeout is None else time.monotonic() + timeout
        while waiting:
            for reply in self.pull_messages(sorted(waiting)):
                waiting.discard(reply.metadata.reply_to_message_id)
                yield reply
            left_s = deadline - time.monotonic()
            if not waiting or left_s <= 0:
                return
            self.sleep(min(POLL_S, left_s))

    def peek(self, message_ids: Collection[str], timeout_s: float) -> Iterator[tuple[str, Message]]:
        """Yield the ids and replies of the messages that are answered in time. The app can still pull them."""
        return iter(())

    def sleep(self, seconds: float) -> None:
        """Pause between two polls of ``wait``."""
        time.sleep(seconds)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> Iterable[Message]:
        """See ``Grid``. Replies are in the order of their messages, so sums do not depend on the order of arrival."""
        ids = [message_id for message_id in self.push_messages(list(messages)) if message_id]
        position = {message_id: number for number, message_id in enumerate(ids)}
        return sorted(self.wait(ids, timeout), key=lambda reply: position[reply.metadata.reply_to_message_id])

    def get_node_ids(self) -> Iterable[int]:
        """See ``Grid``."""
        return [node.node_id for node in self.get_nodes()]

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """See ``Grid``."""
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def site_of(self, node_id: int) -> str:
        """Return the name of a node's site. Unlike ``get_nodes``, this is not a call that replay records."""
        return f"node-{node_id}"

    def observe(self, observation: Observation) -> None:
        """Report something that the app computed."""

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """Run a round of secure aggregation as one call, so that no layer sees or stores the protocol's messages."""
        return run(self, messages)

    def charge(self, charge: Charge) -> None:
        """Record the cost of an attempt during ``secure_round``, before any site is asked to train."""

    def secure_directory(self) -> Path | None:
        """Return an existing directory for the counters of an unfinished secure round, if the run can resume."""
        return None

    def wants_snapshot(self) -> bool:
        """Return whether the recorded replies have grown enough to replace them with a snapshot."""
        return False

    def save_snapshot(self, state: bytes) -> None:
        """Store the state of a strategy between two rounds, which replaces the calls since its start."""

    def load_snapshot(self) -> bytes | None:
        """Return the snapshot of the strategy that is starting, if any, and skip the calls that it replaced."""
        return None


class GridLayer(AppGrid):
    """A layer that passes every call to the next one.

    Args:
        inner: The next layer.
    """

    def __init__(self, inner: AppGrid) -> None:
        self.inner = inner

    def set_run(self, run: Any) -> None:
        """See ``Grid``."""
        self.inner.set_run(run)

    @property
    def run(self) -> Any:
        """See ``Grid``."""
        return self.inner.run

    def get_nodes(self) -> Iterable[Any]:
        """See ``Grid``."""
        return self.inner.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """See ``Grid``."""
        return self.inner.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """See ``Grid``."""
        return self.inner.pull_messages(message_ids)

    def wait(self, message_ids: Collection[str], timeout: float | None) -> Iterator[Message]:
        """See ``AppGrid``."""
        return self.inner.wait(message_ids, timeout)

    def peek(self, message_ids: Collection[str], timeout_s: float) -> Iterator[tuple[str, Message]]:
        return self.inner.peek(message_ids, timeout_s)

    def site_of(self, node_id: int) -> str:
        """See ``AppGrid``."""
        return self.inner.site_of(node_id)

    def observe(self, observation: Observation) -> None:
        """See ``AppGrid``."""
        self.inner.observe(observation)

    def secure_round(self, messages: Sequence[Message], run: SecureRound) -> SecureSum:
        """See ``AppGrid``."""
        return self.inner.secure_round(messages, run)

    def charge(self, charge: Charge) -> None:
        """See ``AppGrid``."""
        self.inner.charge(charge)

    def secure_directory(self) -> Path | None:
        """See ``AppGrid``."""
        return self.inner.secure_directory()

    def wants_snapshot(self) -> bool:
        """See ``AppGrid``."""
        return self.inner.wants_snapshot()

    def save_snapshot(self, state: bytes) -> None:
        """See ``AppGrid``."""
        self.inner.save_snapshot(state)

    def load_snapshot(self) -> bytes | None:
        """See ``AppGrid``."""
        return self.inner.load_snapshot()
