"""Sums the counters of a site's model servers, and compares the most recent requests with a release's limits."""

from __future__ import annotations

import dataclasses
import itertools

from edge.serving.rollout import Reason
from fl.serving.release import Limits
from fl.serving.status import LATENCY_BOUNDS_MS, Counters

SLOW_SHARE = 0.05
"""The 95th percentile exceeds a limit if more than this share of the requests does."""
MIN_SAMPLES = 20
"""Fewer observations than this say too little about latency or disagreement."""
CURSORS_RETAINED = 64


@dataclasses.dataclass(slots=True)
class Window:
    """The most recent observations, as blocks of ``[count, bad]``, oldest first. Each poll of a server adds one."""

    blocks: list[list[float]] = dataclasses.field(default_factory=list)

    @property
    def count(self) -> float:
        """The number of observations."""
        return sum(count for count, _ in self.blocks)

    @property
    def bad(self) -> float:
        """The number of bad ones."""
        return sum(bad for _, bad in self.blocks)

    def add(self, count: int, bad: int, size: int) -> None:
        """Add a block, and keep the last ``size`` observations. A block that is cut keeps its share of bad ones."""
        if count <= 0:
            return
        if self.blocks and not bad and not self.blocks[-1][1]:
            self.blocks[-1][0] += count
        else:
            self.blocks.append([count, bad])
        excess = self.count - size
        while excess >= self.blocks[0][0]:
            excess -= self.blocks.pop(0)[0]
        if excess > 0:
            oldest, oldest_bad = self.blocks[0]
            self.blocks[0] = [oldest - excess, oldest_bad * (oldest - excess) / oldest]

    def exceeds(self, limit: float, min_count: int) -> bool:
        """Return whether the bad share is over the limit, even if good observations fill up to ``min_count``."""
        return self.bad > limit * max(self.count, min_count) + 1e-9

    def percent(self) -> str:
        """Format the share of bad observations."""
        return _percent(self.bad / self.count)


@dataclasses.dataclass(slots=True, kw_only=True)
class Health:
    """The work of one version in all servers. It has only JSON values, so that it can be stored.

    Attributes:
        requests: Requests that it answered or failed on.
        errors: Those with a server error or a non-finite output.
        latency_buckets: As in ``Counters``.
        shadow_elapsed_s: Time that it has spent in shadow mode while the link was running.
        cursors: The counters that are already included, by server instance. They are stored with the sums, so that
            nothing is counted twice after a restart.
    """

    requests: int = 0
    errors: int = 0
    latency_buckets: list[int] = dataclasses.field(default_factory=lambda: Counters().latency_buckets)
    shadow_elapsed_s: float = 0.0
    recent_errors: Window = dataclasses.field(default_factory=Window)
    recent_slow: Window = dataclasses.field(default_factory=Window)
    recent_shadow_errors: Window = dataclasses.field(default_factory=Window)
    recent_disagreed: Window = dataclasses.field(default_factory=Window)
    cursors: dict[str, list[int]] = dataclasses.field(default_factory=dict)

    def update(self, instance: str, counters: Counters, limits: Limits) -> None:
        """Add what one server has counted since it was last polled."""
        now = [
            counters.requests,
            counters.server_errors + counters.non_finite,
            counters.shadow_requests,
            counters.shadow_errors,
            counters.shadow_rows,
            counters.shadow_disagreed,
            *counters.latency_buckets,
        ]
        before = self.cursors.pop(instance, [])
        self.cursors[instance] = now
        if len(self.cursors) > CURSORS_RETAINED:
            del self.cursors[next(iter(self.cursors))]
        added = [new - old for new, old in itertools.zip_longest(now, before, fillvalue=0)]
        if min(added) < 0:  # the server dropped the version and loaded it again
            added = now
        requests, errors, copies, failed_copies, rows, disagreed, *buckets = added
        self.requests += requests
        self.errors += errors
        self.latency_buckets = [sum(pair) for pair in itertools.zip_longest(self.latency_buckets, buckets, fillvalue=0)]
        self.recent_errors.add(requests, errors, limits.window)
        self.recent_shadow_errors.add(copies, failed_copies, limits.window)
        self.recent_disagreed.add(rows, disagreed, limits.window)
        if limits.max_p95_ms is not None:
            # Only buckets that lie wholly above the limit count, so that no fast request is taken for a slow one.
            limit_ms = min(limits.max_p95_ms, LATENCY_BOUNDS_MS[-1])
            slow = sum(count for low, count in zip(LATENCY_BOUNDS_MS, buckets[1:], strict=False) if low >= limit_ms)
            self.recent_slow.add(sum(buckets), slow, limits.window)

    def p95_ms(self) -> float | None:
        """Return the upper bound of the bucket with the 95th percentile; ``None`` without requests."""
        total = sum(self.latency_buckets)
        if not total:
            return None
        below = zip(LATENCY_BOUNDS_MS, itertools.accumulate(self.latency_buckets), strict=False)
        return float(next((ms for ms, count in below if count >= (1 - SLOW_SHARE) * total), LATENCY_BOUNDS_MS[-1]))

    def breach(self, limits: Limits) -> Reason | None:
        """Return the limit that the active version exceeds, if any."""
        return _errors(self.recent_errors, limits, limits.window, "") or self._latency(limits, limits.window)

    def shadow_breach(self, limits: Limits, *, is_over: bool) -> Reason | None:
        """Return the limit that a candidate exceeds. When its shadow period is over, an incomplete window counts."""
        min_count = min(limits.window, MIN_SAMPLES) if is_over else limits.window
        if found := _errors(self.recent_shadow_errors, limits, 1 if is_over else limits.window, " in shadow mode"):
            return found
        if limits.max_disagreement is not None and self.recent_disagreed.exceeds(limits.max_disagreement, min_count):
            limit = _percent(limits.max_disagreement)
            return Reason(
                f"{self.recent_disagreed.percent()} disagreement in shadow mode, limit {limit}",
                f"disagreement in shadow mode over the limit of {limit}",
            )
        return self._latency(limits, min_count)

    def _latency(self, limits: Limits, min_count: int) -> Reason | None:
        if limits.max_p95_ms is None or not self.recent_slow.exceeds(SLOW_SHARE, min_count):
            return None
        text = f"p95 latency over the limit of {limits.max_p95_ms:g} ms"
        return Reason(f"{text}: {self.recent_slow.percent()} of requests were slower", text)


def _errors(window: Window, limits: Limits, min_count: int, where: str) -> Reason | None:
    if not window.exceeds(limits.max_error_rate, min_count):
        return None
    limit = _percent(limits.max_error_rate)
    return Reason(f"{window.percent()} errors{where}, limit {limit}", f"error rate{where} over the limit of {limit}")


def _percent(share: float) -> str:
    return f"{100 * share:.3g} %"
