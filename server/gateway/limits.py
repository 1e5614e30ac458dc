"""Rate limits for the gateway: a token bucket, and the per-site call limits that ``admission`` enforces."""

from __future__ import annotations

import dataclasses
import time

from fl.errors import RefusedError
from server.settings.gateway import GatewayConfig

LONGEST_DELAY_S = 5.0
"""A call that would have to wait longer than this is refused."""


@dataclasses.dataclass(slots=True)
class TokenBucket:
    """A token bucket that refills at ``rate_per_s`` up to ``burst`` tokens.

    Example:
        >>> bucket = TokenBucket(rate_per_s=2.0, burst=1.0, now=0.0)
        >>> bucket.reserve(now=0.0), bucket.reserve(now=0.0), bucket.reserve(now=5.0)
        (0.0, 0.5, 0.0)
    """

    rate_per_s: float
    burst: float
    now: dataclasses.InitVar[float | None] = None
    _level: float = 0.0
    _at: float = 0.0

    def __post_init__(self, now: float | None) -> None:
        self._level, self._at = self.burst, time.monotonic() if now is None else now

    def delay_s(self, *, now: float | None = None) -> float:
        """Return the seconds until a token is available; 0 if one is available now."""
        now = time.monotonic() if now is None else now
        self._level = min(self.burst, self._level + (now - self._at) * self.rate_per_s)
        self._at = now
        return max(0.0, 1.0 - self._level) / self.rate_per_s

    def reserve(self, *, now: float | None = None) -> float:
        """Take a token, reserving a future one if the bucket is empty.

        Returns:
            Seconds until the token is available.
        """
        delay_s = self.delay_s(now=now)
        self._level -= 1.0
        return delay_s

    def refund(self) -> None:
        """Return an unused token."""
        self._level += 1.0


class SiteLimits:
    """The call rate and concurrency limits of one site. An idle instance needs no maintenance.

    Args:
        config: Provides the limits.
    """

    def __init__(self, config: GatewayConfig) -> None:
        self._config = config
        self._calls = TokenBucket(config.calls_per_s, config.calls_burst)
        self._at_once = 0

    def enter(self) -> float:
        """Begin a call; every successful ``enter`` is followed by one ``leave``.

        Returns:
            Seconds by which the call must be delayed.

        Raises:
            RefusedError: If the site has too many calls open, or far exceeds its call rate.
        """
        if self._at_once >= self._config.max_concurrent_calls:
            raise RefusedError(f"this site has {self._at_once} calls open, which is the limit")
        delay_s = self._calls.reserve()
        if delay_s > LONGEST_DELAY_S:
            self._calls.refund()
            raise RefusedError(f"this site makes more than {self._config.calls_per_s:g} calls per second")
        self._at_once += 1
        return delay_s

    def count_frame(self) -> float:
        """Count a frame of an open stream, and return the seconds by which it must be delayed."""
        return self._calls.reserve()

    def leave(self) -> None:
        """End a call."""
        self._at_once -= 1
