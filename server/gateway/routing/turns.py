"""Decides which run's message a free site gets next. It has no clock and does no I/O.

* A run's own messages keep their order.
* Of several runs, the one that has gone longest without a turn is next.
* A message that does not train goes before those that do.
* After a stage of secure aggregation, training waits briefly for that round's next stage, while its run is alive.

The last two rules delay training for at most ``MAX_DELAY_S`` and one message. A site is never reserved for longer, so
no run starves, and runs on overlapping sites cannot block each other.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Protocol, TypeVar

MAX_HOLD_S = 30.0
"""The longest wait for the next stage of a secure round."""
HOLD_FRACTION = 0.1
"""The wait is also at most this fraction of the time that the delayed run's last training took."""
MAX_DELAY_S = 120.0
"""For how long other messages may go before training that is due."""
STAGES_WITH_SUCCESSOR = ("advertise", "share", "mask", "agree")


class Queued(Protocol):
    """A message in a site's queue."""

    @property
    def run_id(self) -> int:
        """Its run."""

    @property
    def message_type(self) -> str:
        """Flower's message type, such as ``train`` or ``query.name``."""

    @property
    def stage(self) -> str:
        """Its stage of secure aggregation, or empty."""


M = TypeVar("M", bound=Queued)


def trains(message: Queued) -> bool:
    """Return whether a message starts training."""
    return message.message_type.partition(".")[0] == "train" and message.stage in ("", "mask")


class Turns:
    """The turns of the runs at one site. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.held_until_s = -math.inf
        """When to call ``choose`` again after it has held back a message."""
        self.held_for = 0
        """The run whose next stage it then waits for."""
        self._served_s: dict[int, float] = {}
        self._trained_s: dict[int, float] = {}
        self._training_length_s: dict[int, float] = {}
        self._stage_ended_s: dict[int, float] = {}
        self._due_since_s: float | None = None

    def choose(
        self, queue: Iterable[M], now_s: float, *, is_alive: Callable[[int], bool] = lambda _run_id: True
    ) -> M | None:
        """Return the message to deliver now, given the queue in the order of submission."""
        oldest: dict[int, M] = {}
        for message in queue:
            oldest.setdefault(message.run_id, message)
        training = _longest_unserved(filter(trains, oldest.values()), self._trained_s)
        other = _longest_unserved((message for message in oldest.values() if not trains(message)), self._served_s)
        self.held_until_s = -math.inf
        if training is None:
            self._due_since_s = None
            return other
        if self._due_since_s is None:
            self._due_since_s = now_s
        latest_s = self._due_since_s + MAX_DELAY_S
        if now_s >= latest_s:
            return training
        if other is not None:
            return other
        awaited = {
            run_id: ended_s
            for run_id, ended_s in self._stage_ended_s.items()
            if run_id not in oldest and is_alive(run_id)
        }
        if not awaited:
            return training
        hold_s = min(MAX_HOLD_S, HOLD_FRACTION * self._training_length_s.get(training.run_id, math.inf))
        self.held_for = max(awaited, key=awaited.__getitem__)
        self.held_until_s = min(latest_s, awaited[self.held_for] + hold_s)
        return training if now_s >= self.held_until_s else None

    def start(self, message: Queued, now_s: float) -> None:
        """Record that a message was delivered."""
        self._served_s[message.run_id] = now_s
        self._stage_ended_s.pop(message.run_id, None)
        if trains(message):
            self._trained_s[message.run_id] = now_s
            self._due_since_s = None

    def finish(self, message: Queued, now_s: float) -> None:
        """Record that a delivered message was answered."""
        if trains(message) and message.run_id in self._trained_s:
            self._training_length_s[message.run_id] = now_s - self._trained_s[message.run_id]
        if message.stage in STAGES_WITH_SUCCESSOR:
            self._stage_ended_s[message.run_id] = now_s

    def forget(self, run_id: int) -> None:
        """Drop a run that has ended."""
        for by_run in (self._served_s, self._trained_s, self._training_length_s, self._stage_ended_s):
            by_run.pop(run_id, None)


def _longest_unserved(messages: Iterable[M], served_s: dict[int, float]) -> M | None:
    return min(messages, key=lambda message: served_s.get(message.run_id, -math.inf), default=None)
