"""Computes when a transfer can end, given the owner's daily budget, transfer windows and rate limits.

The result is a lower bound: it ignores the speed of the network and the time that the task computes.
"""

from __future__ import annotations

import datetime
import math
from collections.abc import Iterator

from fl.config import time_windows
from fl.policy.loader import Policy
from fl.policy.site_tables import MIB

BYTES_PER_MBIT = 125_000.0
HORIZON_DAYS = 366


def end_s(policy: Policy, start_s: float, *, down_bytes: int, up_bytes: int, left_bytes: int | None = None) -> float:
    """Return the earliest Unix time at which a download and then an upload are complete; infinite after a year.

    Args:
        policy: The owner's policy.
        start_s: The Unix time at which the download starts.
        down_bytes: Size of the download.
        up_bytes: Size of the upload.
        left_bytes: What is left of the first day's budget; by default all of it.
    """
    limits = policy.limits
    per_day = math.inf if limits.mib_per_day is None else int(limits.mib_per_day * MIB)
    rates = [(mbit or math.inf) * BYTES_PER_MBIT for mbit in (limits.download_mbit_per_s, limits.upload_mbit_per_s)]
    missing = [float(down_bytes), float(up_bytes)]
    if not any(missing):
        return start_s
    left = per_day if left_bytes is None else left_bytes
    for spans in _days(policy, start_s):
        for begins_s, closes_s in spans:
            now_s = begins_s
            for direction, rate in enumerate(rates):
                size = min(missing[direction], left, rate * (closes_s - now_s) if closes_s > now_s else 0.0)
                missing[direction], left, now_s = missing[direction] - size, left - size, now_s + size / rate
                if missing[direction]:
                    break
            else:
                return now_s
        left = per_day
    return math.inf


def limiting_settings(policy: Policy, *, down_bytes: int, up_bytes: int, left_bytes: int | None) -> list[str]:
    """Return the policy's settings that slow a transfer down, with their values."""
    limits = policy.limits
    applicable = {
        "mib_per_day": left_bytes is not None and down_bytes + up_bytes > left_bytes,
        "download_mbit_per_s": down_bytes,
        "upload_mbit_per_s": up_bytes,
    }
    values = {name: getattr(limits, name) for name, applies in applicable.items() if applies}
    settings = [f"limits.{name} = {value:g}" for name, value in values.items() if value is not None]
    return [*settings, "hours.transfer"] if policy.hours.transfer else settings


def midnight_s(policy: Policy, after_s: float) -> float:
    """Return the Unix time at which the daily budget is next reset."""
    local = datetime.datetime.fromtimestamp(after_s, time_windows.find_zone(policy.hours.time_zone))
    return datetime.datetime.combine(
        local.date() + datetime.timedelta(days=1), datetime.time(), local.tzinfo
    ).timestamp()


def _days(policy: Policy, start_s: float) -> Iterator[list[tuple[float, float]]]:
    """Yield, for each day, the intervals in which transfers are allowed."""
    windows = policy.hours.windows("transfer")
    for _ in range(HORIZON_DAYS):
        stop_s = midnight_s(policy, start_s)
        spans = time_windows.spans([windows], datetime.datetime.fromtimestamp(start_s, datetime.UTC), days=2)
        if spans is None:
            spans = ((start_s, stop_s),)
        yield [(begins_s, min(ends_s, stop_s)) for begins_s, ends_s in spans if begins_s < stop_s]
        start_s = stop_s
