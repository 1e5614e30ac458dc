"""Tracks a site's daily traffic and GPU time against the owner's budgets, in ``usage.json``.

A day ends at midnight in the policy's time zone. The link and the runner both write the file, under a file lock.
"""

from __future__ import annotations

import dataclasses
import datetime
import json
import os
from pathlib import Path

from fl.config import time_windows
from fl.errors import NotNowError
from fl.policy.loader import Policy
from fl.policy.site_checks import allows_work_s
from fl.policy.site_tables import MIB
from fl.system.files import write_atomic
from fl.system.handles import open_descriptor

FILE = "usage.json"


@dataclasses.dataclass(frozen=True, slots=True)
class Day:
    """One day's usage."""

    day: str
    """The date, such as ``2026-01-31``."""
    up_bytes: int = 0
    """Bytes of updates uploaded."""
    down_bytes: int = 0
    """Bytes of models and apps downloaded."""
    gpu_s: float = 0.0
    """Seconds for which tasks held the GPU, also between the requests of a run."""


class Usage:
    """Today's usage and the remaining budgets.

    Args:
        path: Path of ``usage.json``; created on first use.
        policy: Provides the budgets and the time zone.
    """

    def __init__(self, path: Path, policy: Policy) -> None:
        self.path = path
        self.policy = policy

    def today(self, now: datetime.datetime | None = None) -> Day:
        """Return the usage since midnight, which is zero if the file is from another day or unreadable."""
        date = self._local(now).date().isoformat()
        try:
            day = Day(**json.loads(self.path.read_text(encoding="utf-8")))
        except (OSError, ValueError, TypeError):
            return Day(date)
        return day if day.day == date else Day(date)

    def add(
        self, *, up_bytes: int = 0, down_bytes: int = 0, gpu_s: float = 0.0, now: datetime.datetime | None = None
    ) -> Day:
        """Add to today's usage.

        Raises:
            StorageError: If the file cannot be written.
        """
        with open_descriptor(self.path.with_name(self.path.name + ".lock"), os.O_RDWR | os.O_CREAT, lock=True):
            day = self.today(now)
            day = Day(day.day, day.up_bytes + up_bytes, day.down_bytes + down_bytes, day.gpu_s + gpu_s)
            write_atomic(self.path, json.dumps(dataclasses.asdict(day)), mode=0o600)
        return day

    def bytes_left(self, now: datetime.datetime | None = None) -> int | None:
        """Return today's remaining traffic budget in bytes, or ``None`` without a budget."""
        if self.policy.limits.mib_per_day is None:
            return None
        day = self.today(now)
        return max(0, int(self.policy.limits.mib_per_day * MIB) - day.up_bytes - day.down_bytes)

    def gpu_left_s(self, policy: Policy | None = None, now: datetime.datetime | None = None) -> float | None:
        """Return today's remaining GPU time in seconds, or ``None`` without a budget."""
        minutes = (policy or self.policy).limits.gpu_minutes_per_day
        return None if minutes is None else max(0.0, minutes * 60 - self.today(now).gpu_s)

    def check(self, now: datetime.datetime | None = None) -> None:
        """Refuse new work when a budget is spent.

        Raises:
            NotNowError: Naming the budget and when it resets.
        """
        limits, reset_hint = self.policy.limits, f"the budget resets at midnight, {self.policy.hours.time_zone}"
        if self.bytes_left(now) == 0:
            key, budget, unit = "limits.mib_per_day", limits.mib_per_day, "MiB"
        elif self.gpu_left_s(now=now) == 0:
            key, budget, unit = "limits.gpu_minutes_per_day", limits.gpu_minutes_per_day, "minutes"
        else:
            return
        # A budget of zero never allows work, so there is no time to wait for.
        until_s = allows_work_s(self.policy, self._midnight(now)) if budget else None
        raise NotNowError(f"the {budget:g} {unit} of {key} are spent; {reset_hint}", until_s=until_s, key=key)

    def check_bytes(self, size_bytes: int, now: datetime.datetime | None = None) -> None:
        """Refuse work whose model and update exceed today's remaining traffic budget.

        Raises:
            NotNowError: With the time at which to retry, or without one if the size exceeds the whole daily budget.
        """
        left, budget = self.bytes_left(now), self.policy.limits.mib_per_day
        if left is None or budget is None or size_bytes <= left:
            return
        needs = f"{size_bytes / MIB:.1f} MiB would have to be transferred"
        if size_bytes > budget * MIB:
            raise NotNowError(f"{needs}, and limits.mib_per_day is {budget:g}", until_s=None, key="limits.mib_per_day")
        raise NotNowError(
            f"{needs}, and {left / MIB:.1f} are left of limits.mib_per_day; "
            f"the budget resets at midnight, {self.policy.hours.time_zone}",
            until_s=allows_work_s(self.policy, self._midnight(now)),
            key="limits.mib_per_day",
        )

    def _midnight(self, now: datetime.datetime | None) -> datetime.datetime:
        """Return the end of today."""
        local = self._local(now)
        return datetime.datetime.combine(local.date() + datetime.timedelta(days=1), datetime.time(), local.tzinfo)

    def _local(self, now: datetime.datetime | None) -> datetime.datetime:
        return (now or datetime.datetime.now(datetime.UTC)).astimezone(
            time_windows.find_zone(self.policy.hours.time_zone)
        )
