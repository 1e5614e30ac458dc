"""Token-bucket rate limiting for sign-ins and changes, per user or client address."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from server.api.errors import RateLimitError

MAX_BUCKETS = 10_000
"""Maximum number of buckets; the least recently used is evicted first."""


class Limit:
    """A rate limit with one token bucket per key.

    Args:
        per_minute: Sustained rate, and also the burst size.
        now: The clock, for tests.
    """

    def __init__(self, per_minute: float, *, now: Callable[[], float] = time.monotonic) -> None:
        self._burst, self._per_s, self._now = max(1.0, per_minute), per_minute / 60, now
        self._buckets: dict[str, tuple[float, float]] = {}
        self._lock = threading.RLock()

    def check(self, who: str, *, what: str) -> None:
        """Consume one token, or reject the request.

        Raises:
            RateLimitError: If the bucket is empty.
        """
        with self._lock:
            self.check_only(who, what=what)
            self.count(who)

    def check_only(self, who: str, *, what: str) -> None:
        """Reject the request if the bucket is empty, without consuming a token.

        Raises:
            RateLimitError: If the bucket is empty.
        """
        with self._lock:
            left = self._left(who)
        if left < 1:
            raise RateLimitError(f"too many {what}", again_after_s=(1 - left) / self._per_s)

    def count(self, who: str) -> None:
        """Consume one token without rejecting the request."""
        with self._lock:
            self._put(who, max(0.0, self._left(who) - 1))

    def _left(self, who: str) -> float:
        left, at_s = self._buckets.get(who, (self._burst, self._now()))
        return min(self._burst, left + (self._now() - at_s) * self._per_s)

    def _put(self, who: str, left: float) -> None:
        self._buckets.pop(who, None)
        self._buckets[who] = (left, self._now())
        while len(self._buckets) > MAX_BUCKETS:
            del self._buckets[next(iter(self._buckets))]
