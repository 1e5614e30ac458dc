"""Finds overlaps of sites' training windows, for secure rounds, which need all their sites at the same time."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

Spans = tuple[tuple[float, float], ...]
"""Training windows as (start, end) in Unix time, ascending."""

WINDOW_CHANGED = "its training window has changed and is open now"
"""The reason with which a journal records that a site's refusal no longer applies."""


def first_overlap_s(
    hours: Mapping[str, Spans | None], sites: Iterable[str], needed: int, *, least_s: float, now_s: float
) -> float | None:
    """Return the earliest time from ``now_s`` at which ``needed`` sites are all available for ``least_s`` seconds.

    Args:
        hours: Each site's training windows; a site that is missing or ``None`` is always available.
        sites: The sites to consider.
        needed: The number of sites required.
        least_s: The required duration.
        now_s: The current Unix time.

    Returns:
        A Unix time, or ``None`` if the known windows have no such overlap.
    """
    available, steps = 0, list[tuple[float, int]]()
    for site in sites:
        spans = hours.get(site)
        if spans is None:
            available += 1
            continue
        for begins_s, ends_s in spans:
            first_s, last_s = max(begins_s, now_s), ends_s - least_s
            if first_s <= last_s:
                steps += [(first_s, -1), (last_s, 1)]  # at equal times, starts sort before ends
    if available >= needed:
        return now_s
    for at_s, leaves in sorted(steps):
        available -= leaves
        if available >= needed:
            return at_s
    return None


def next_s(spans: Spans | None, *, least_s: float, now_s: float) -> float:
    """Return the earliest time at which one site is available for ``least_s`` seconds; infinity if unknown."""
    if spans is None:
        return now_s
    starts = (max(begins_s, now_s) for begins_s, ends_s in spans if ends_s - least_s >= max(begins_s, now_s))
    return next(starts, math.inf)
