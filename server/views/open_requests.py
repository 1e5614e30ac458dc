"""Describes the unanswered requests in the gateway's file (``server.activity``), for the views of runs and sites."""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import statistics
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.journal.live import STAGE_NAMES
from fl.protocol.activity import State
from fl.protocol.pod_room import AWAITED
from fl.report.formatting import seconds
from server import activity
from server.activity import SiteRequest
from server.scheduler.states import ACTIVE
from server.scheduler.timing import Timing
from server.store.tables import Round, RoundReply, Run
from server.views.page import Visible, restrict
from server.views.site.condition import clock

HISTORY_ROUNDS = 5
"""Usual times come from this many rounds."""
ESTIMATE_AFTER_S = 5.0
"""A younger request gets no estimate, so that short rounds cost no query."""
OVERRUN_FACTOR = 1.2
"""After this multiple of a site's usual time, an estimate would be wrong."""

IN_FLIGHT = (State.WORKING, State.STARTING)
_PRECEDENCE = (*IN_FLIGHT, State.SILENT, State.BEHIND, State.QUEUED)


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class SiteActivity:
    """What a site is doing for a run. Times are Unix times."""

    site: str
    state: str
    """``queued``, ``behind``, ``starting``, ``working``, ``delivered`` or ``silent``; without an unanswered request
    ``answered``, ``failed``, ``postponed`` or ``unknown``."""
    words: str
    """Status text, such as ``training round 7 since 14:02, 40 % done``."""
    since_s: float | None = None
    fraction: float | None = None
    """The fraction done, in tenths; ``None`` if it is unknown."""
    is_estimate: bool = False
    """Whether the centre has estimated ``fraction`` from earlier rounds."""
    busy_with: str = ""
    """The run behind which the request is queued; empty if the user may not see it."""
    submitted_s: float | None = None
    started_s: float | None = None
    """When the request left the queue."""
    working_s: float | None = None
    """When its task began."""


def is_reported(session: Session) -> bool:
    """Return whether this centre's gateway has ever listed a request."""
    directory: Path | None = session.info.get("directory")
    return directory is not None and (directory / activity.FILE).exists()


def load(session: Session, now_s: float) -> Sequence[SiteRequest]:
    """Return the requests of all runs; none if the gateway does not report them."""
    directory: Path | None = session.info.get("directory")
    if directory is None:
        return ()
    try:
        stat = (directory / activity.FILE).stat()
    except OSError:
        return ()
    return _load_cached(directory, int(now_s), (stat.st_ino, stat.st_mtime_ns, stat.st_size))


@functools.lru_cache(maxsize=1)
def _load_cached(directory: Path, now_s: int, _version: tuple[int, ...]) -> Sequence[SiteRequest]:
    """Parse the file once for all views of a page."""
    return activity.load(directory, now_s)


def by_site(requests: Iterable[SiteRequest]) -> dict[str, SiteRequest]:
    """Return each site's request in flight, or else its oldest."""
    chosen: dict[str, SiteRequest] = {}
    for request in sorted(requests, key=lambda request: (_PRECEDENCE.index(request.state), request.submitted_s)):
        chosen.setdefault(request.site, request)
    return chosen


def of_run(session: Session, now_s: float, run: Run) -> dict[str, SiteRequest]:
    """Return a run's current request at each site that has one."""
    if run.state not in ACTIVE:
        return {}
    return by_site(request for request in load(session, now_s) if str(request.run_id) == run.flower_run)


def active_runs(session: Session, ids: Collection[int], visible: Visible = None) -> dict[int, Run]:
    """Return the visible, active runs with these Flower run IDs."""
    if not ids:
        return {}
    query = select(Run).where(Run.state.in_(sorted(ACTIVE)), Run.flower_run.in_([str(run_id) for run_id in ids]))
    return {int(run.flower_run or 0): run for run in session.scalars(restrict(query, visible))}


def newest_round(session: Session, run: Run) -> Round | None:
    """Return the round that a run opened last."""
    return session.scalar(select(Round).where(Round.run == run.number).order_by(Round.number.desc()).limit(1))


def describe(
    session: Session, now_s: float, run: Run, requests: Sequence[SiteRequest], visible: Visible, *, suffix: str = ""
) -> list[SiteActivity]:
    """Describe some requests of one run. In the texts, ``suffix`` follows the name of the work.

    No time is later than ``now_s``, although the gateway may have rewritten its file since then.
    """
    newest = newest_round(session, run)
    others = active_runs(session, {request.busy_with for request in requests} - {0}, visible)
    to_estimate: dict[str, list[str]] = defaultdict(list)
    for request in requests:
        is_unreported = request.state is State.WORKING and request.fraction is None
        if is_unreported and _elapsed_s(request, now_s) >= ESTIMATE_AFTER_S and (phase := _phase(request, newest)):
            to_estimate[phase].append(request.site)
    usual_s: dict[str, float] = {}
    for phase, sites in to_estimate.items():
        usual_s.update(_usual_times_s(session, run, phase, sites))
    described = []
    for request in requests:
        other = others.get(request.busy_with) if request.state is State.QUEUED else None
        busy_with = other.name if other else ""
        fraction, progress = _progress(request, now_s, usual_s.get(request.site))
        doing = _doing(request, newest, busy_with, suffix)
        described.append(
            SiteActivity(
                site=request.site,
                state=request.state.value,
                words=f"{doing} since {clock(request.since_s, now_s)}{progress}",
                since_s=min(request.since_s, now_s),
                fraction=fraction,
                is_estimate=fraction is not None and request.fraction is None,
                busy_with=busy_with,
                submitted_s=min(request.submitted_s, now_s),
                started_s=request.started_s and min(request.started_s, now_s),
                working_s=request.working_s and min(request.working_s, now_s),
            )
        )
    return described


def _phase(request: SiteRequest, newest: Round | None) -> str:
    """Return the phase of the stored replies that took as long as this request will; empty if there is none."""
    kind = request.message_type.partition(".")[0]
    if not request.stage:
        return kind if kind in ("train", "evaluate") else ""
    is_in_round = newest is not None and newest.state == "open"  # a masked sum between rounds does not train
    return "secagg" if kind == "train" and request.stage == "mask" and is_in_round else ""


def _doing(request: SiteRequest, newest: Round | None, busy_with: str, suffix: str) -> str:
    number = request.round or (newest.number if newest else 0)
    phase = _phase(request, newest)
    if phase:
        verb = "evaluating" if phase == "evaluate" else "training"
        work = f"round {number:,}" if number else "the model"
    elif request.stage in STAGE_NAMES and request.stage != "mask":
        verb = "working on"
        work = f"the {STAGE_NAMES[request.stage]}"
    else:
        verb = "computing" if request.stage == "mask" else "answering"
        work = "a masked sum" if request.stage == "mask" else "a request"
    work += suffix
    match request.state:
        case State.QUEUED if request.waits_for:
            return f"waiting for {AWAITED[request.waits_for]}{suffix}, queued"
        case State.QUEUED:
            return f"busy with run {busy_with}, queued" if busy_with else "busy with another run, queued"
        case State.BEHIND:
            return f"busy with an earlier request{suffix}, queued"
        case State.STARTING:
            return f"starting {work}"
        case State.WORKING:
            return f"{verb} {work}"
        case State.SILENT:
            return f"no report on {work}"


def _elapsed_s(request: SiteRequest, now_s: float) -> float:
    return now_s - (request.started_s or request.since_s)


def _progress(request: SiteRequest, now_s: float, usual_s: float | None) -> tuple[float | None, str]:
    """Return the fraction done, and the end of the status text."""
    if request.fraction is not None and request.state is State.WORKING:
        return request.fraction, f", {100 * request.fraction:.0f} % done"
    if not usual_s:
        return None, ""
    ratio = _elapsed_s(request, now_s) / usual_s
    if ratio > OVERRUN_FACTOR:
        return None, f", longer than its usual {seconds(usual_s)}"
    tenths = min(math.floor(10 * ratio), 9)
    return tenths / 10, f", {10 * tenths} % done (estimate)"


def _usual_times_s(session: Session, run: Run, phase: str, sites: Sequence[str]) -> Mapping[str, float]:
    """Return how long a phase usually takes at each of these sites, without the time in its queue."""
    if phase == "secagg" and (masked_s := Timing.of(run.summary).masked_s):
        return {site: masked_s[site] for site in sites if site in masked_s}
    replies = session.execute(
        select(RoundReply.site, RoundReply.waited_s, RoundReply.report)
        .where(RoundReply.run == run.number, RoundReply.round > run.rounds_done - HISTORY_ROUNDS)
        .where(RoundReply.phase == phase, RoundReply.outcome == "landed", RoundReply.site.in_(sites))
    )
    times_s: dict[str, list[float]] = defaultdict(list)
    for site, waited_s, stored in replies:
        report = json.loads(stored or "{}")
        if waited_s and not report.get("is_resumed"):
            times_s[site].append(max(0.0, waited_s - queued_s(report)))
    if phase == "train" and not run.is_app:
        return {site: statistics.median(values) for site, values in times_s.items()}
    # These replies do not record their time in the queue, and the fastest one includes the least of it.
    return {site: min(values) for site, values in times_s.items()}


def queued_s(report: Mapping[str, object]) -> float:
    """Return for how long the request of a stored reply was queued behind other runs."""
    value = report.get("queued_s")
    return value if isinstance(value, int | float) and value > 0 else 0.0
