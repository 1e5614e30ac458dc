"""The time limits that a run's ``[round]`` table implies."""

from __future__ import annotations

import math

from fl.runfile.marked_defaults import is_written
from fl.runfile.sections import RoundConfig

MAX_SILENCE_S = 3600.0
"""The longest automatic deadline for a site that does not report that it is working."""
MAX_QUEUE_S = 8 * 86_400.0
"""The longest wait for a site that other runs keep busy."""


def longest_automatic_s(config: RoundConfig) -> float:
    """Return the automatic deadline of a silent site before any round has been timed."""
    if is_written(config.deadline_max_s):
        return config.deadline_max_s
    return max(MAX_SILENCE_S, config.deadline_min_s)


def untimed_deadline_s(config: RoundConfig) -> float:
    """Return the deadline of a request whose duration is unknown."""
    return longest_automatic_s(config) if config.deadline_s == "auto" else config.deadline_s


def written_limit_s(config: RoundConfig) -> float:
    """Return the run file's own bound on a request, which includes the time in a queue; infinite if it has none."""
    if config.deadline_s != "auto":
        return config.deadline_s
    return config.deadline_max_s if is_written(config.deadline_max_s) else math.inf
