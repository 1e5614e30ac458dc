"""Detects steps of the wall clock, for periodic work that is timed on the monotonic clock but depends on the date."""

from __future__ import annotations

import time

MIN_JUMP_S = 5.0


class Jumps:
    """Compares the two clocks. A suspension is a forward jump, because Linux's monotonic clock stops meanwhile."""

    def __init__(self) -> None:
        self._difference_s = _difference_s()

    def peek(self) -> float:
        """Return how far the wall clock has jumped since the last ``poll``, negative if back; 0 if it has not."""
        jump_s = _difference_s() - self._difference_s
        return jump_s if abs(jump_s) >= MIN_JUMP_S else 0.0

    def poll(self) -> float:
        """Like ``peek``, but return each jump only once."""
        jump_s = self.peek()
        self._difference_s += jump_s
        return jump_s


def _difference_s() -> float:
    return time.time() - time.monotonic()
