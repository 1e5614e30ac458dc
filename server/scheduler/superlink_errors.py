"""Names a SuperLink that passes its supervisor's probe, but keeps failing the scheduler's calls."""

from __future__ import annotations

import math

from fl.errors import FLError
from fl.flower.wire.control import FailedError
from fl.system.processes.hangs import Hang
from server import hangs
from server.home import Home
from server.scheduler import space

LASTING_S = 60.0
ENDED_AFTER_S = 30.0
"""Not every tick calls SuperLink, so errors with a shorter gap are one failure."""


class SuperLinkErrors:
    """Records a lasting failure once a minute. SuperLink's next start checks its database, the usual cause."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._first_at = -math.inf
        self._last_at = -math.inf
        self._due_at = math.inf

    def note(self, error: FLError, now: float) -> None:
        """Count an error of the scheduler, at a monotonic time."""
        if not isinstance(error, FailedError) or space.is_full(self._home.path):
            return
        if now - self._last_at > ENDED_AFTER_S:
            self._first_at = now
            self._due_at = now + LASTING_S
        self._last_at = now
        if now >= self._due_at:
            self._due_at = now + LASTING_S
            hangs.record(self._home, Hang("superlink", now - self._first_at, is_replaced=False))
