"""Tells the transport how long the run waits for a reply, so that a site can plan a slow transfer."""

from __future__ import annotations

import dataclasses
import math

from fl.aggregation.waiting import time_limits
from fl.journal.event_log import Journal
from fl.protocol.port import Request
from fl.runfile import RunConfig


@dataclasses.dataclass(frozen=True, slots=True)
class Deadline:
    """The time in which a reply is due.

    Attributes:
        seconds: Counted from now.
        is_final: Whether a later reply is useless, which is not so if late updates count.
        longest_s: If time in a site's queue does not count, the longest wait including it; otherwise 0.
    """

    seconds: float
    is_final: bool = True
    longest_s: float = dataclasses.field(default=0.0, kw_only=True)


def deadline_for(config: RunConfig, journal: Journal, request: Request) -> Deadline:
    """Return the deadline of a request that is sent now. An automatic one allows for a site without history."""
    table = config.round
    entry = journal.state.rounds.get(request.round)
    seconds = time_limits.untimed_deadline_s(table)
    is_final = True
    if entry and request.phase in ("train", "secagg") and (opened := entry.current):
        seconds += max(0.0, opened.open_until_s - journal.clock.unix_time())
        is_final = not table.count_late
    is_flexible = math.isinf(time_limits.written_limit_s(table))
    longest_s = time_limits.MAX_QUEUE_S + table.deadline_max_s if is_flexible else 0.0
    return Deadline(seconds, is_final, longest_s=longest_s)
