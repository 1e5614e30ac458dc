"""Decides whether a run proceeds, waits for its sites, or fails. Runs and the scheduler share this pure function."""

from __future__ import annotations

import dataclasses
import enum
import math
from collections.abc import Mapping

from fl.protocol.hours import Spans, first_overlap_s


class Obstacle(enum.StrEnum):
    """What a run waits for. The first three are the causes of ``RunSuspended``."""

    APPROVAL = "approval"
    TRAINING_WINDOW = "training_window"
    SITES = "sites"
    RECONNECTION = "reconnection"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Availability:
    """The state of a run's sites. Most are only counted, because a simulation may have millions."""

    ready: int = 0
    hours: Mapping[str, Spans | None] = dataclasses.field(default_factory=dict)
    """When each further online site accepts work; ``None`` for always."""
    pending: int = 0
    """The sites whose owners have not decided."""
    returning: int = 0
    """The offline sites that are expected to reconnect."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Requirement:
    """What a run needs, and the seconds for which it may still wait for each obstacle."""

    needed: int = 0
    overlap_s: float = 0.0
    """For how long the sites must be available together."""
    approval_left_s: float = 0.0
    window_left_s: float = 0.0
    offline_left_s: float = 0.0
    """Also applies to sites with a full disk."""
    rejoin_left_s: float = 0.0
    fails_early: bool = False
    """Whether to fail at once if the windows open too late, although a further site or a changed window could help."""


@dataclasses.dataclass(frozen=True, slots=True)
class Proceed:
    """Enough sites are available."""


@dataclasses.dataclass(frozen=True, slots=True)
class Wait:
    """Decide again when a site changes, or at the Unix time ``until_s``: when the windows open, or else the timeout."""

    obstacle: Obstacle
    until_s: float


@dataclasses.dataclass(frozen=True, slots=True)
class Fail:
    """The time is used up. ``opens_s`` is when enough training windows would have been open, if that is known."""

    obstacle: Obstacle
    opens_s: float | None = None


Decision = Proceed | Wait | Fail


def decide(sites: Availability, requirement: Requirement, now_s: float) -> Decision:
    """Return what a run does at a Unix time.

    Example:
        >>> night = Availability(ready=1, hours=opening_at({"oslo": 900.0}))
        >>> decide(night, Requirement(needed=1), 0.0)
        Proceed()
        >>> decide(night, Requirement(needed=2, window_left_s=3600.0), 0.0).until_s
        900.0
    """
    shortfall = requirement.needed - sites.ready
    opens_s = first_overlap_s(sites.hours, sites.hours, shortfall, least_s=requirement.overlap_s, now_s=now_s)
    if opens_s is not None and opens_s <= now_s:
        if sites.returning and requirement.rejoin_left_s > 0:
            return Wait(Obstacle.RECONNECTION, now_s + requirement.rejoin_left_s)
        return Proceed()
    if sites.pending and requirement.approval_left_s > 0:
        return Wait(Obstacle.APPROVAL, now_s + requirement.approval_left_s)
    if opens_s is not None:
        is_too_late = requirement.fails_early and opens_s - now_s > requirement.window_left_s
        if requirement.window_left_s > 0 and not is_too_late:
            return Wait(Obstacle.TRAINING_WINDOW, opens_s)
    elif requirement.offline_left_s > 0:
        return Wait(Obstacle.SITES, now_s + requirement.offline_left_s)
    if sites.pending:
        return Fail(Obstacle.APPROVAL, opens_s)
    return Fail(Obstacle.SITES if opens_s is None else Obstacle.TRAINING_WINDOW, opens_s)


def opening_at(opens_s: Mapping[str, float]) -> dict[str, Spans]:
    """Return the hours of sites that accept work from these times, without those whose time is infinite."""
    return {site: ((at_s, math.inf),) for site, at_s in opens_s.items() if at_s < math.inf}
