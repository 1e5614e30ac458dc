"""The parts of a round's time, as a site measures and reports them and as the centre and the owner see them."""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping

from fl.console import human_seconds

TIMES = "times"
"""In an update's report: the seconds of each of ``TASK_PARTS``."""
PROCESS = "process"
"""In an update's report: a ``Process``."""
IS_RESUMED = "is_resumed"
"""In an update's report: the site may have begun its work for an earlier request, so the latency may be too short."""
QUEUED_S = "queued_s"
"""In an update's report, from the centre: the part of ``waited_s`` before the site was free for the request."""
TRANSFER_S = "transfer_s"
"""In the report of an evaluation or a masked update: the wait for the model's download."""

LABELS = {
    "waiting": "waiting",
    "starting": "starting",
    "transfer": "transfer",
    "loading": "loading",
    "batches": "loading batches",
    "training": "training",
    "undivided": "at the sites",
    "secure_stages": "secure stages",
    "aggregation": "aggregation",
    "evaluation": "evaluation",
    "other": "other",
}
"""Every part, in the order in which they are shown."""
TASK_PARTS = ("starting", "loading", "batches", "training", "evaluation", "other")

LONG_ROUND_S = 20.0
"""A shorter round gets no advice."""
NOTABLE_SHARE = 0.15
"""A smaller part of a round is not named as a cause, unless it is the largest."""

_CLOCK_FACTOR = 1.01
_ROUNDING_S = 0.01


class Process(enum.StrEnum):
    """Whether a task's process stays for the run's next request, or else which setting would keep it."""

    LOADED = "kept"
    NEEDS_KEEP_LOADED = "needs_keep_loaded"
    NEEDS_IDLE_S = "needs_idle_s"
    ENDED = "ended"


def checked(reported: object, names: Iterable[str], within_s: float) -> dict[str, float]:
    """Return untrusted seconds by name; empty unless all are numbers that fit into a measured time."""
    if not isinstance(reported, Mapping):
        return {}
    limit_s = _CLOCK_FACTOR * within_s + _ROUNDING_S
    parts_s = {name: reported[name] for name in names if name in reported}
    if not all(type(value) in (int, float) and 0 <= value <= limit_s for value in parts_s.values()):
        return {}
    total_s = sum(parts_s.values())
    if total_s > limit_s:
        return {}
    scale = within_s / total_s if total_s > within_s else 1.0
    return {name: scale * value for name, value in parts_s.items()}


def is_mostly_overhead(parts_s: Mapping[str, float]) -> bool:
    """Return whether a round is long, and training is less than half of it even if all undivided time was training."""
    total_s = sum(parts_s.values())
    return total_s >= LONG_ROUND_S and parts_s.get("training", 0.0) + parts_s.get("undivided", 0.0) < total_s / 2


def describe(parts_s: Mapping[str, float]) -> str:
    """List the parts that do not round to zero.

    Example:
        >>> describe({"training": 30.0, "starting": 0.25, "loading": 0.01})
        'starting 0.2 s, training 30.0 s'
    """
    shown = [name for name in LABELS if parts_s.get(name, 0.0) >= 0.05]
    return ", ".join(f"{LABELS[name]} {human_seconds(parts_s[name])}" for name in shown)
