"""Cron schedules in an IANA time zone, with the daylight-saving rules of Debian's cron.

An expression with a fixed hour and minute fires once on the day of a change: at the first minute after the gap if its
time is skipped, and at the first occurrence if its time is repeated. If the hour or minute starts with ``*``, the
expression follows the clock, so an hourly schedule fires 23 or 25 times on those days. All times are Unix times.
"""

from __future__ import annotations

import dataclasses
import datetime
import math

from cronsim import CronSim, CronSimError

from fl.config.time_windows import find_zone
from fl.errors import ConfigError

MAX_LENGTH = 200
MACROS = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_HINT = 'write minute, hour, day of month, month and day of week, such as "0 20 * * FRI"'
_VALIDATION_START = datetime.datetime(2001, 1, 1, tzinfo=datetime.UTC)
"""cronsim searches 50 years, which include every combination of date and weekday, so the start does not matter."""


@dataclasses.dataclass(frozen=True, slots=True)
class Schedule:
    """A cron expression and the time zone in which it is read.

    Raises:
        ConfigError: If the expression is invalid or never fires, or the time zone is unknown.
    """

    expression: str
    time_zone: str = "UTC"

    def __post_init__(self) -> None:
        check_time_zone(self.time_zone)
        subject, fields = f"schedule is {self.expression[:80]!r}", self._fields()
        if len(self.expression) > MAX_LENGTH:
            raise ConfigError(f"schedule has {len(self.expression)} characters, must have at most {MAX_LENGTH}")
        if self.expression.lstrip().startswith(("TZ=", "CRON_TZ=")):
            raise ConfigError(f"{subject}, which contains a time zone", hint="set the key time_zone instead")
        if fields and fields[0].startswith("@"):
            raise ConfigError(f"{subject}, which is not a supported macro", hint=f"known: {', '.join(MACROS)}")
        if len(fields) != 5:
            raise ConfigError(f"{subject}, must have 5 fields, not {len(fields)}", hint=_HINT)
        try:
            first = next(CronSim(" ".join(fields), _VALIDATION_START), None)
        except CronSimError as err:
            raise ConfigError(f"{subject}, which has a {str(err).lower()}", hint=_HINT) from None
        if first is None:
            raise ConfigError(f"{subject}, which never fires", hint="no date has this day, month and day of week")

    def next_after(self, after_s: float) -> float | None:
        """The first scheduled time that is later than ``after_s``; ``None`` if there is none in the next 50 years."""
        start = datetime.datetime.fromtimestamp(math.floor(after_s), find_zone(self.time_zone))
        # During a repeated hour, cronsim also returns times of the hour's first occurrence, which are in the past.
        times_s = (moment.timestamp() for moment in CronSim(" ".join(self._fields()), start))
        return next((time_s for time_s in times_s if time_s > after_s), None)

    def latest_due(self, due_s: float, now_s: float) -> float:
        """The latest scheduled time up to ``now_s``, given that ``due_s`` is a scheduled time up to ``now_s``.

        It bisects on ``next_after``, so a long outage is cheap and both methods agree on daylight-saving changes.
        """
        upper_s = now_s  # invariant: there is no scheduled time in (upper_s, now_s]
        while (following_s := self.next_after(due_s)) is not None and following_s <= upper_s:
            middle_s = (following_s + upper_s) / 2
            later_s = self.next_after(middle_s)
            if later_s is not None and later_s <= upper_s:
                due_s = later_s
            else:
                due_s, upper_s = following_s, middle_s
        return due_s

    def day_warning(self) -> str:
        """Warn if a step such as ``*/2`` makes a date match both day fields, although two lists need only one."""
        days, weekdays = self._fields()[2::2]
        if {days, weekdays} & {"*", "*/1"} or not (days.startswith("*") or weekdays.startswith("*")):
            return ""
        either = [*self._fields()[:2], days.replace("*", "1-31"), self._fields()[3], weekdays.replace("*", "0-6")]
        return (
            f"schedule: {self.expression!r} fires only on dates that match both day fields, because one of them starts "
            f"with *; to fire on dates that match either, write {' '.join(either)!r}"
        )

    def _fields(self) -> list[str]:
        """The fields in cronsim's syntax, which has no macros and no ``?``."""
        fields = MACROS.get(self.expression.strip().lower(), self.expression).split()
        return ["*" if field == "?" else field for field in fields]


def check_time_zone(name: str) -> None:
    """Refuse a name that is not an IANA time zone, or whose meaning depends on the computer."""
    try:
        if name not in ("localtime", "posixrules"):
            find_zone(name)
            return
    except ConfigError:
        pass
    raise ConfigError(
        f"time_zone is {name[:80]!r}, which is not an IANA time zone", hint="such as Europe/Berlin, or UTC"
    )
