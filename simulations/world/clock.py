"""The virtual clock of timed simulations. It jumps to the next event, so simulated waiting takes no real time."""

from __future__ import annotations

import datetime
import math
import time

from fl.journal.event_log import Clock

POLL_S = 60.0
"""Polling interval, in simulated seconds, while a simulation is idle."""

START_TIME_S = datetime.datetime(2026, 1, 5, tzinfo=datetime.UTC).timestamp()
"""The simulated start time, a Monday at 00:00 UTC, used for training windows and availability."""

NO_DEADLINE_S = 365 * 86_400.0
"""A deadline that never expires, so that results without simulated time do not depend on this machine's speed."""


class VirtualTime:
    """Simulated seconds since the run began. Only ``advance`` changes them.

    Args:
        now_s: The initial time, for a resumed run.
    """

    def __init__(self, now_s: float = 0.0) -> None:
        self.now_s = now_s

    def advance(self, to_s: float) -> None:
        """Advance to a time, unless it has already passed."""
        assert math.isfinite(to_s)
        self.now_s = max(self.now_s, to_s)

    def clock(self) -> Clock:
        """Return a journal clock that is driven by this time. The journal's timestamps stay real."""
        return Clock(
            monotonic=lambda: self.now_s,
            wall=time.time,
            sleep=lambda seconds: self.advance(self.now_s + seconds),
            poll_s=POLL_S,
            origin_s=0.0,
            hours=lambda: START_TIME_S + self.now_s,
        )
