"""Measures how a request's time divides into loading, training and evaluation."""

from __future__ import annotations

import contextlib
import dataclasses
import threading
import time
from collections.abc import Iterator
from typing import Literal

Part = Literal["loading", "batches", "training", "evaluation"]
"""``loading`` is reading the data and building the model, and ``batches`` is waiting for the next batch."""


@dataclasses.dataclass(slots=True)
class _Clock:
    seconds: dict[str, float] = dataclasses.field(default_factory=dict)
    part: Part | None = None
    since: float = 0.0

    def switch(self, part: Part | None) -> None:
        now = time.monotonic()
        if self.part is not None:
            self.seconds[self.part] = self.seconds.get(self.part, 0.0) + now - self.since
        self.part = part
        self.since = now


class _Clocks(threading.local):
    """One list per thread, so that a thread that prefetches does not count."""

    def __init__(self) -> None:
        self.running: list[_Clock] = []


_clocks = _Clocks()


@contextlib.contextmanager
def collect() -> Iterator[dict[str, float]]:
    """Yield a dictionary that receives the seconds of each part during the block. Blocks may nest."""
    clock = _Clock()
    _clocks.running.append(clock)
    try:
        yield clock.seconds
    finally:
        _clocks.running.pop()


@contextlib.contextmanager
def timed(part: Part) -> Iterator[None]:
    """Count the block's time as ``part``, except for the time of the blocks inside it."""
    outer_parts = [(clock, clock.part) for clock in _clocks.running]
    for clock, _ in outer_parts:
        clock.switch(part)
    try:
        yield
    finally:
        for clock, outer_part in outer_parts:
            clock.switch(outer_part)
