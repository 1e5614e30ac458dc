"""Parses the time range of a history query, and chooses its resolution."""

from __future__ import annotations

import dataclasses
import datetime
import math
import re

from fl.errors import InputError
from server.store import buckets
from server.store.buckets import DAY_S, HOUR_S, MINUTE_S

PRESETS_S = {
    "1h": HOUR_S,
    "6h": 6 * HOUR_S,
    "24h": DAY_S,
    "7d": 7 * DAY_S,
    "30d": 30 * DAY_S,
    "90d": 90 * DAY_S,
    "1y": 365 * DAY_S,
}
DEFAULT_PRESET = "24h"

MAX_DAYS = 731
MAX_POINTS = 125
STEPS_S = (
    *(minutes * MINUTE_S for minutes in (1, 5, 15, 30)),
    *(hours * HOUR_S for hours in (1, 2, 6, 12)),
    *(days * DAY_S for days in (1, 3, 7)),
)
"""The possible intervals between points."""


@dataclasses.dataclass(frozen=True, slots=True)
class TimeRange:
    """A range of Unix times, rounded outwards to whole stored buckets.

    Attributes:
        from_s: The start, inclusive.
        to_s: The end, exclusive.
        step_s: The interval between points; a multiple of ``bucket_s``.
        bucket_s: The stored resolution to read.
    """

    from_s: int
    to_s: int
    step_s: int
    bucket_s: int

    @property
    def starts_s(self) -> range:
        """The start of each point."""
        return range(self.from_s, self.to_s, self.step_s)

    def index_of(self, start_s: int) -> int:
        """Return the index of the point that contains a bucket."""
        return (start_s - self.from_s) // self.step_s


def parse(now_s: float, preset: str = "", start: str = "", end: str = "") -> TimeRange:
    """Parse the query parameters ``range``, ``from`` and ``to``.

    Args:
        now_s: The current Unix time.
        preset: A key of ``PRESETS_S``: the length of the range, unless there is a ``start``.
        start: An ISO 8601 time, in UTC unless it has an offset, or a Unix time.
        end: Likewise; the default and the maximum is the current time.

    Raises:
        InputError: If a value is invalid, or the range is empty or longer than ``MAX_DAYS``.
    """
    if preset and preset not in PRESETS_S:
        raise InputError(f"range is {preset[:40]!r}", hint=f"use {', '.join(PRESETS_S)}, or from and to")
    if preset and start:
        raise InputError("range and from are both set", hint="omit one of them")
    to_s = min(_parse_time(end, "to"), now_s) if end else now_s
    from_s = _parse_time(start, "from") if start else max(0.0, to_s - PRESETS_S[preset or DEFAULT_PRESET])
    if from_s >= to_s:
        problem = "is in the future" if from_s >= now_s else "is not before to"
        raise InputError(f"from {problem}", hint="choose an earlier start; times are in UTC")
    if to_s - from_s > MAX_DAYS * DAY_S:
        raise InputError(f"the range is longer than {MAX_DAYS} days", hint="choose a later from or an earlier to")
    retained_s = [size for size in buckets.RETENTION_S if from_s >= buckets.oldest_start(size, now_s)] or [DAY_S]
    step_s = next(step for step in STEPS_S if step >= retained_s[0] and to_s - from_s <= (MAX_POINTS - 1) * step)
    bucket_s = max(size for size in retained_s if step_s % size == 0)
    return TimeRange(buckets.start_of(from_s, bucket_s), math.ceil(to_s / bucket_s) * bucket_s, step_s, bucket_s)


def _parse_time(text: str, name: str) -> float:
    if re.fullmatch(r"[0-9]{9,11}(\.[0-9]+)?", text):  # eight digits are an ISO date
        return float(text)
    try:
        moment = datetime.datetime.fromisoformat(text.strip())
    except ValueError as err:
        raise InputError(f"{name} is {text[:40]!r}", hint="write 2026-11-26T14:30 (UTC), or a Unix time") from err
    if moment.year <= 1970:
        raise InputError(f"{name} is in the year {moment.year}", hint="choose a later time")
    return moment.replace(tzinfo=moment.tzinfo or datetime.UTC).timestamp()
