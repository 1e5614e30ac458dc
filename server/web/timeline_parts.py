"""The parts of a run's timeline that stored replies lack: the states of open requests, attempts and secure stages."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Iterable, Iterator

from fl.journal.live import STAGE_NAMES
from fl.report.formatting import seconds
from fl.report.render.timeline import Axis
from server.scheduler.timing import Attempt
from server.views.open_requests import SiteActivity
from server.views.run.activity import Activity
from server.views.run.rounds import SiteSpans, Timeline

Period = tuple[str, float, float]
"""A colour key, and the start and end as Unix times."""
Bars = tuple[tuple[str, float, float], ...]
"""Each bar's colour key, position and width."""

_KEYS = {"behind": "queued"}
"""The colour keys that differ from their state."""


def bars(shown: Timeline, periods: Iterable[Period]) -> Bars:
    """Place periods on a timeline's axis. Later ones cover earlier ones."""
    axis = Axis(shown.from_s, shown.to_s)
    placed = (axis.bar(*period) for period in periods)
    return tuple((bar.key, bar.at, bar.width) for bar in placed)


def with_requests(shown: Timeline, activity: Activity, now_s: float) -> Timeline:
    """Extend a timeline to the open requests, including those that no round records."""
    stored = {site.site for site in shown.sites}
    added = [SiteSpans(site.site, ()) for site in activity.sites if site.site not in stored]
    submitted_s = min(site.submitted_s or now_s for site in activity.sites)
    from_s = shown.from_s if stored else submitted_s
    return dataclasses.replace(shown, from_s=from_s, to_s=now_s, sites=(*shown.sites, *added))


def request_periods(site: SiteActivity, now_s: float) -> Iterator[Period]:
    """Yield the states that an open request has passed through."""
    if site.submitted_s is None or site.since_s is None:
        return
    earlier = (("queued", site.submitted_s), ("starting", site.started_s), ("working", site.working_s))
    starts = [(key, at_s) for key, at_s in earlier if at_s is not None and at_s < site.since_s]
    starts += [(_KEYS.get(site.state, site.state), site.since_s), ("", now_s)]
    for (key, from_s), (_, to_s) in itertools.pairwise(starts):
        yield key, from_s, to_s


def attempt_lane(shown: Timeline, attempt: Attempt, *, has_stages: bool) -> tuple[int, Bars, str]:
    """Return the number, bars and description of an attempt."""
    periods: list[Period] = []
    parts = []
    from_s = attempt.opened_s
    for stage, closed_s in attempt.stages.items():
        periods.append((_stage_key(stage), from_s, closed_s))
        parts.append(f"{STAGE_NAMES.get(stage, stage)} {seconds(closed_s - from_s)}")
        from_s = closed_s
    to_s = attempt.ended_s or max(from_s, shown.to_s)
    stage = next((stage for stage in STAGE_NAMES if has_stages and stage not in attempt.stages), "")
    if stage or not attempt.stages:
        periods.append(("failed" if attempt.abandoned else _stage_key(stage), from_s, to_s))
        parts.append(f"{STAGE_NAMES.get(stage, 'open for')} {seconds(to_s - from_s)}")
    words = ", ".join(parts)
    if attempt.abandoned:
        words += f"; abandoned: {attempt.abandoned}"
    elif attempt.ended_s is None:
        words += " so far"
    return attempt.number, bars(shown, periods), words


def _stage_key(stage: str) -> str:
    return "working" if stage in ("", "mask") else "folding"
