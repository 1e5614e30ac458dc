"""Weekly time windows in which a site's owner allows training or maintenance: ``Sat 01:00-05:00 Europe/Berlin``.

A window has days, a time range and an optional time zone: ``Mon-Fri 18:00–07:00``, ``Sat,Sun 00:00-24:00 UTC``,
``daily 22:00-06:00``. A hyphen and an en dash are equivalent. A range that ends before it starts continues into the
next day, and belongs to the day on which it starts. Times are local wall-clock times, also on the days on which
daylight saving time begins or ends.
"""

from __future__ import annotations

import dataclasses
import datetime
import itertools
import re
import zoneinfo
from collections.abc import Iterable, Iterator, Sequence

from fl.errors import ConfigError

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
MINUTES = 24 * 60
LOOK_AHEAD = datetime.timedelta(days=15)
_FORM = re.compile(
    r"(?P<days>daily|[a-z]{3}(?:\s*[-–,]\s*[a-z]{3})*)\s+"
    r"(?P<start>\d{1,2}:\d\d)\s*[-–]\s*(?P<end>\d{1,2}:\d\d)(?:\s+(?P<zone>\S+))?",
    re.IGNORECASE,
)


@dataclasses.dataclass(frozen=True, slots=True)
class Window:
    """A weekly time window.

    Attributes:
        text: The window as it was written.
        days: The weekdays on which it starts; 0 is Monday.
        start: Minutes after midnight.
        end: Minutes after midnight of the day on which it starts; above 1440 it ends on the next day.
        zone: The time zone of ``start`` and ``end``.
    """

    text: str
    days: frozenset[int]
    start: int
    end: int
    zone: zoneinfo.ZoneInfo

    def is_open(self, now: datetime.datetime) -> bool:
        """Return whether the timezone-aware ``now`` is in the window, whose end is exclusive."""
        local = now.astimezone(self.zone)
        minute = local.hour * 60 + local.minute
        today, yesterday = local.weekday(), (local.weekday() - 1) % 7
        return (today in self.days and self.start <= minute < self.end) or (
            yesterday in self.days and minute + MINUTES < self.end
        )

    def next_start(self, now: datetime.datetime) -> datetime.datetime:
        """Return the first start after ``now``, in the window's time zone."""
        today = now.astimezone(self.zone).date()
        for ahead in range(16):  # a week, or two if a daylight saving change skips the whole window
            day = today + datetime.timedelta(days=ahead)
            for start in self._starts(day) if day.weekday() in self.days else ():
                if start > now:
                    return start.astimezone(self.zone)
        raise AssertionError("a window opens every week")

    def _starts(self, day: datetime.date) -> Iterator[datetime.datetime]:
        """Yield the window's starts on a day: one, except that a daylight saving change can give none or two."""
        start = datetime.datetime.combine(day, datetime.time(*divmod(self.start, 60)), self.zone)
        first, second = (start.replace(fold=fold).astimezone(datetime.UTC) for fold in (0, 1))
        if first <= second:
            yield from {first: None, second: None}
            return
        # The change skips the start time, so the rest of the window begins at the change.
        while second.astimezone(self.zone).replace(tzinfo=None) < start.replace(tzinfo=None):
            second += datetime.timedelta(minutes=1)
        if self.is_open(second):
            yield second


def parse(text: str, zone: str = "UTC") -> Window:
    """Parse a time window.

    Args:
        text: Days, a time range and an optional time zone.
        zone: The default time zone.

    Raises:
        ConfigError: If a part is invalid.

    Example:
        >>> parse("Sat 01:00–05:00 Europe/Berlin").is_open(datetime.datetime(2026, 1, 3, 0, 30, tzinfo=datetime.UTC))
        True
    """
    match = _FORM.fullmatch(text.strip())
    if match is None:
        raise ConfigError(f"{text!r} is not a time window", hint="Sat 01:00-05:00 Europe/Berlin, or daily 22:00-06:00")
    start, end = (_minutes(match[key], text) for key in ("start", "end"))
    if start == end:
        raise ConfigError(f"{text!r} starts when it ends", hint="for all hours, write daily 00:00-24:00")
    if start == MINUTES:
        raise ConfigError(f"{text!r} starts at 24:00", hint="write 00:00 of the next day")
    return Window(
        text, _days(match["days"], text), start, end if end > start else end + MINUTES, find_zone(match["zone"] or zone)
    )


def is_open(windows: Sequence[Window], now: datetime.datetime) -> bool:
    """Return whether any of the windows is open. An empty list allows all hours."""
    return not windows or any(window.is_open(now) for window in windows)


def opens_next(windows: Sequence[Window], now: datetime.datetime) -> str:
    """Format the next start of any of the windows: ``Sat 2026-01-03 01:00 Europe/Berlin``."""
    first = min((window.next_start(now) for window in windows), key=lambda start: start.timestamp())
    return f"{DAYS[first.weekday()]} {first:%Y-%m-%d %H:%M} {first.tzinfo}"


def all_open(groups: Iterable[Sequence[Window]], after: datetime.datetime) -> datetime.datetime | None:
    """Return the first time from ``after`` at which each group has an open window, or ``None``."""
    groups = [group for group in groups if group]
    moment = after
    while moment - after <= LOOK_AHEAD:
        closed = [group for group in groups if not is_open(group, moment)]
        if not closed:
            return moment
        # Each of them is closed at least until its next start.
        starts = (min(window.next_start(moment).timestamp() for window in group) for group in closed)
        moment = datetime.datetime.fromtimestamp(max(starts), datetime.UTC)
    return None


def spans(
    groups: Sequence[Sequence[Window]], now: datetime.datetime, *, days: int = 8
) -> tuple[tuple[float, float], ...] | None:
    """Return the intervals of the next ``days`` in which each group has an open window, as Unix times.

    Returns:
        ``None`` if no group has a window, so that any hour is allowed.
    """
    groups = [group for group in groups if group]
    if not groups:
        return None
    begins_s, ends_s = now.timestamp(), now.timestamp() + days * 86_400
    marks = {begins_s, ends_s, *(float(mark) for mark in range(int(begins_s) // 900 * 900 + 900, int(ends_s), 900))}
    for window in set(itertools.chain(*groups)):  # daylight saving changes fall on the quarter hours above
        for ahead in range(-1, days + 2):
            midnight = datetime.datetime.combine(now.astimezone(window.zone).date(), datetime.time(), window.zone)
            for minute in (window.start, window.end):
                mark = midnight + datetime.timedelta(days=ahead, minutes=minute)
                marks |= {mark.replace(fold=fold).timestamp() for fold in (0, 1)}
    found: list[tuple[float, float]] = []
    ordered = sorted(mark for mark in marks if begins_s <= mark <= ends_s)
    for start, end in itertools.pairwise(ordered):
        moment = datetime.datetime.fromtimestamp(start, datetime.UTC)
        if all(is_open(group, moment) for group in groups):
            begun = found.pop()[0] if found and found[-1][1] == start else start
            found.append((begun, end))
    return tuple(found)


def find_zone(name: str) -> zoneinfo.ZoneInfo:
    """Look up a time zone by its IANA name.

    Raises:
        ConfigError: If the name is unknown.
    """
    try:
        return zoneinfo.ZoneInfo(name)
    except (zoneinfo.ZoneInfoNotFoundError, ValueError, OSError) as err:
        raise ConfigError(
            f"unknown time zone {name!r}", hint="Europe/Berlin, America/New_York, UTC", code="unknown_name"
        ) from err


def _minutes(text: str, window: str) -> int:
    hours, minutes = map(int, text.split(":"))
    if minutes > 59 or hours * 60 + minutes > MINUTES:
        raise ConfigError(f"{window!r}: {text} is not a valid time")
    return hours * 60 + minutes


def _days(text: str, window: str) -> frozenset[int]:
    if text.lower() == "daily":
        return frozenset(range(7))
    found: set[int] = set()
    for part in text.replace("–", "-").split(","):
        first_and_last = [_day(name.strip(), window) for name in part.split("-")]
        if len(first_and_last) > 2:
            raise ConfigError(f"{window!r}: {part.strip()!r} is not a range of two days")
        found.update((first_and_last[0] + step) % 7 for step in range((first_and_last[-1] - first_and_last[0]) % 7 + 1))
    return frozenset(found)


def _day(name: str, window: str) -> int:
    for number, day in enumerate(DAYS):
        if day.lower() == name.lower():
            return number
    raise ConfigError(f"{window!r}: {name!r} is not a weekday", hint=", ".join(DAYS))
