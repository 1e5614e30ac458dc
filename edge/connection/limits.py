"""Enforces the owner's rate limits, time windows and daily traffic budget on the link's transfers.

Small calls (heartbeats, polls, reports, refusals) are always allowed. A new message is refused, with a reason, if
transfers are not allowed now, or if its own cannot end before its deadline. A transfer in progress waits for the next
window or the next day.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import functools
import math
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from edge.connection import schedule
from edge.connection.schedule import BYTES_PER_MBIT
from edge.status.usage import Usage
from fl.config import time_windows
from fl.console import human_bytes, human_seconds
from fl.errors import FLError, NotNowError, RefusedError
from fl.link.envelope import INLINE_FILE_BYTES
from fl.link.windows import MAX_WINDOW_BYTES
from fl.policy import site_checks
from fl.policy.reloading import PolicyFile
from fl.policy.site_tables import MIB, HoursPolicy

POLL_S = 1.0
WRITE_EVERY_BYTES, WRITE_EVERY_S = 16 * 1024 * 1024, 5.0
QUARTER_S = 900
BURST_S = 0.25
BUSY_FOR_S = 2.0
"""How long a run's transfer counts as being in progress after its latest chunk."""
ESTIMATE_S = 60
"""The precision of a transfer's estimated end, and the shortest transfer for which it is reported."""


class Bucket:
    """A token bucket rate limiter with a burst size of a quarter of a second.

    Args:
        rate: Returns the current limit in bytes per second, or ``None`` for no limit. Called on each use.
    """

    def __init__(self, rate: Callable[[], float | None]) -> None:
        self.rate = rate
        self._tokens = 0.0
        self._at = time.monotonic()

    async def acquire(self, size_bytes: int) -> None:
        """Wait until ``size_bytes`` may be transferred. Callers are served in order of arrival."""
        rate = self.rate()
        if rate is None:
            return
        now = time.monotonic()
        self._tokens = min(self._tokens + (now - self._at) * rate, rate * BURST_S) - size_bytes
        self._at = now
        # A negative balance makes later callers wait for the earlier ones too.
        if self._tokens < 0:
            await asyncio.sleep(-self._tokens / rate)

    def piece_bytes(self, most: int) -> int:
        """Return a chunk size, at most ``most``, that gives a smooth transfer at the current rate."""
        rate = self.rate()
        return most if rate is None else max(4096, min(most, int(rate * BURST_S)))


class Limits:
    """The owner's limits on transfers and new work.

    Args:
        policy: The owner's policy.
        usage: Path of ``usage.json``, in which today's traffic is counted.
        clock: Returns the Unix time.
    """

    def __init__(self, policy: PolicyFile, usage: Path, clock: Callable[[], float] = time.time) -> None:
        self.policy, self.clock = policy, clock
        self.remaining: dict[str, tuple[int, int]] = {}
        """The bytes that each unfinished transfer still has to download and to upload."""
        self._estimate: tuple[object, float | None] = None, None
        self._budget_lock = asyncio.Lock()
        self._usage = usage
        self._up = self._down = 0
        self._wrote_at = time.monotonic()
        self._run_transferred_at = float("-inf")
        self.up = Bucket(lambda: _rate(policy.now().limits.upload_mbit_per_s))
        self.down = Bucket(lambda: _rate(policy.now().limits.download_mbit_per_s))

    @property
    def usage(self) -> Usage:
        """Today's usage."""
        return Usage(self._usage, self.policy.now())

    def check_new_work(self, now: datetime.datetime | None = None) -> None:
        """Refuse new work outside the owner's windows, over budget, or while the policy is invalid.

        Raises:
            RefusedError: With the reason. A ``NotNowError`` also has the time at which work is allowed again.
        """
        now = now or self._now()
        self.policy.check()
        policy = self.policy.now()
        site_checks.check_work_hours(policy, now)
        site_checks.check_transfer_hours(policy, now)
        if policy.limits.mib_per_day is not None:
            self.flush()
        self.usage.check(now)

    def check_transfer(self, down_bytes: int, up_bytes: int, due_s: float) -> None:
        """Refuse a download and an upload that the owner's limits would not allow to end by the Unix time ``due_s``.

        Raises:
            NotNowError: With the time that they would take, and a later start from which they would be fast enough.
        """
        policy, now_s, left = self.policy.now(), self.clock(), self.bytes_left()
        sizes = {"down_bytes": down_bytes, "up_bytes": up_bytes}
        if not (settings := schedule.limiting_settings(policy, **sizes, left_bytes=left)):
            return
        needs_s, allowed_s = schedule.end_s(policy, now_s, **sizes, left_bytes=left) - now_s, max(0.0, due_s - now_s)
        if needs_s <= allowed_s:
            return
        if down_bytes + up_bytes <= (policy.limits.mib_per_day or 0) * MIB:
            self.usage.check_bytes(down_bytes + up_bytes, self._now())
        starts = [window.next_start(self._now()).timestamp() for window in policy.hours.windows("transfer")]
        starts += [] if left is None else [schedule.midnight_s(policy, now_s)]
        opening = (
            site_checks.allows_work_s(policy, datetime.datetime.fromtimestamp(at_s, datetime.UTC)) for at_s in starts
        )
        in_time = [at_s for at_s in opening if at_s and schedule.end_s(policy, at_s, **sizes) - at_s <= allowed_s]
        raise NotNowError(
            f"transferring {human_bytes(down_bytes + up_bytes)} would take "
            f"{human_seconds(needs_s) if needs_s < math.inf else 'over a year'} with {' and '.join(settings)}, "
            f"but the reply is due in {human_seconds(allowed_s)}; "
            "raise the limit, or round.deadline_s (a Flower app's ttl)",
            until_s=min(in_time, default=None),
        )

    def transfer_ends_s(self) -> float | None:
        """Return the earliest Unix time at which the unfinished transfers end, if the limits delay them by a minute.

        The value changes only when it has become inaccurate, because each change is reported to the centre.
        """
        if not self.remaining:
            self._estimate = None, None
            return None
        policy, now_s = self.policy.now(), self.clock()
        inputs, previous_s = (policy, tuple(self.remaining), now_s // ESTIMATE_S), self._estimate[1]
        if inputs != self._estimate[0]:
            down_bytes, up_bytes = map(sum, zip(*self.remaining.values(), strict=True))
            ends_s = schedule.end_s(
                policy, now_s, down_bytes=down_bytes, up_bytes=up_bytes, left_bytes=self.bytes_left()
            )
            if not ESTIMATE_S <= ends_s - now_s < math.inf:
                self._estimate = inputs, None
            elif previous_s and abs(ends_s - previous_s) <= max(ESTIMATE_S, (ends_s - now_s) / 50):
                self._estimate = inputs, previous_s
            else:
                self._estimate = inputs, float(math.ceil(ends_s / ESTIMATE_S) * ESTIMATE_S)
        return self._estimate[1]

    def bytes_left(self, now: datetime.datetime | None = None) -> int | None:
        """Return today's remaining traffic budget, or ``None`` without a budget."""
        if self.policy.now().limits.mib_per_day is None:
            return None
        left = self.usage.bytes_left(now or self._now())
        return None if left is None else max(0, left - self._up - self._down)

    def hours(self, now_s: float | None = None) -> tuple[tuple[float, float], ...] | None:
        """Return the training windows of the next days as Unix times, or ``None`` if work is always allowed."""
        hours = self.policy.now().hours
        return _hours(hours, int((now_s or time.time()) // QUARTER_S))

    def inline_bytes(self) -> int:
        """Return the size of the largest file that may be sent inside an envelope, where no limit could pause it."""
        policy = self.policy.now()
        limits = policy.limits
        settings = (limits.upload_mbit_per_s, limits.download_mbit_per_s, limits.mib_per_day)
        is_limited = any(value is not None for value in settings) or policy.hours.windows("transfer")
        return 0 if is_limited or self.policy.error else INLINE_FILE_BYTES

    def download_window_bytes(self) -> int:
        """Return how far the gateway may send ahead of a download. The rate limit applies only after these bytes."""
        return 2 * self.down.piece_bytes(MAX_WINDOW_BYTES // 2)

    def closed(self, now: datetime.datetime | None = None) -> str:
        """Return why transfers are not allowed now, or an empty string if they are."""
        policy = self.policy.now()
        try:
            site_checks.check_transfer_hours(policy, now or self._now())
            if policy.limits.mib_per_day is not None and self.bytes_left(now) == 0:
                return "today's limits.mib_per_day is spent"
        except RefusedError as err:
            return err.message
        return ""

    def closed_for_release(self, needed_bytes: int) -> str:
        """As ``closed``, for a release of which ``needed_bytes`` are missing.

        A large release leaves half of each day's budget to runs. A remainder may always use half of what is left.
        """
        if reason := self.closed():
            return reason
        left, per_day = self.bytes_left(), self.policy.now().limits.mib_per_day
        if left is None or per_day is None or left > per_day * MIB / 2 or needed_bytes <= left / 2:
            return ""
        return "the rest of today's limits.mib_per_day is reserved for runs"

    @property
    def is_run_transferring(self) -> bool:
        """Whether a run's model or reply is being transferred."""
        return time.monotonic() - self._run_transferred_at < BUSY_FOR_S

    async def wait_until_allowed(self) -> None:
        """Wait until transfers are allowed."""
        while self.closed():
            await asyncio.sleep(POLL_S)

    @contextlib.asynccontextmanager
    async def transferring(self) -> AsyncIterator[int | None]:
        """Wait until transfers are allowed, and yield how many bytes the caller may transfer; ``None`` for any number.

        Under a daily budget, transfers take turns, so that two of them cannot both spend the rest of it.
        """
        has_budget = self.policy.now().limits.mib_per_day is not None
        async with self._budget_lock if has_budget else contextlib.nullcontext():
            await self.wait_until_allowed()
            yield self.bytes_left()

    def count(self, *, up: int = 0, down: int = 0, is_release: bool = False) -> None:
        """Count transferred bytes."""
        if not is_release:
            self._run_transferred_at = time.monotonic()
        self._up += up
        self._down += down
        late = time.monotonic() - self._wrote_at > WRITE_EVERY_S
        if late or (self._up + self._down > WRITE_EVERY_BYTES and self.policy.now().limits.mib_per_day is not None):
            self.flush()

    def flush(self) -> None:
        """Write the counts to disk. A full disk loses the counts but does not fail the transfer."""
        if self._up or self._down:
            with contextlib.suppress(FLError, OSError):
                self.usage.add(up_bytes=self._up, down_bytes=self._down, now=self._now())
            self._up = self._down = 0
        self._wrote_at = time.monotonic()

    def _now(self) -> datetime.datetime:
        return datetime.datetime.fromtimestamp(self.clock(), datetime.UTC)


@functools.lru_cache(maxsize=4)
def _hours(hours: HoursPolicy, quarter: int) -> tuple[tuple[float, float], ...] | None:
    now = datetime.datetime.fromtimestamp(quarter * QUARTER_S, datetime.UTC)
    return time_windows.spans((hours.windows("work"), hours.windows("transfer")), now)


def _rate(mbit_per_s: float | None) -> float | None:
    return None if mbit_per_s is None else mbit_per_s * BYTES_PER_MBIT
