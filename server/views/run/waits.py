"""Determines which sites a run is waiting for, and until when. Used by run views, alerts and metrics."""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sqlalchemy import ColumnElement, case, false, func, select, true
from sqlalchemy.orm import Session

from fl.causes import PENDING, Cause, Reason, stored_cause
from fl.config import load
from fl.config.run_kinds import is_masked
from fl.journal import app_sites, live, reconnecting
from fl.protocol import pod_room
from fl.protocol.activity import State
from fl.report.waiting import Deadline
from fl.system.text import counted
from server.activity import SiteRequest
from server.home import Home
from server.registry.roster import Rosters, describe_unsigned
from server.scheduler import space
from server.scheduler.states import ACTIVE
from server.scheduler.stored_wait import StoredWait, wait_of
from server.store import site_revisions
from server.store.tables import Round, RoundReply, Run, Site
from server.store.tables.runs import OUTSTANDING
from server.views import open_requests
from server.views.run.awaited_sites import absent_sites, final_steps_of, is_online, usable_sites
from server.views.run.delays import Delay, delay_of
from server.views.site.condition import clock, report_of
from server.views.site.fleet import gateway_down_since

if TYPE_CHECKING:
    from fl.runfile.timeouts import Timeouts

ACTIVE_OR_SUSPENDED = Run.state.in_(sorted(ACTIVE)) | ((Run.state == "queued") & (Run.wait != ""))
"""Selects the runs that may be waiting for sites."""

MAX_NAMED_SITES = 3
"""Maximum number of sites named in the status text."""

MAX_SITES_IN_QUERY = 1000

_LOST = "too many sites have failed for this attempt to succeed"

_MAX_HANDOVER_S = 30.0
"""A shorter time in a queue hardly moves a deadline that is shown in minutes."""

_UNAVAILABLE_SINCE_S = case(
    (Site.state != "active", Site.changed_s),
    else_=func.coalesce(Site.disconnected_s, Site.waiting_since_s, Site.seen_s, 0.0),
)

MAX_ROUND_GAP_S = 30.0
"""The longest time without a round that does not count as waiting, if the run may be busy with something else."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Waits:
    """The sites that a run is waiting for."""

    words: str
    """Status text, such as ``waits for berlin until 15:58``."""
    round: int
    answered: int
    asked: int
    """Size of the round's cohort; 0 while the run waits for offline sites."""
    sites: tuple[str, ...]
    """The sites that have not replied yet, at most 100."""
    since_s: float
    until_s: float | None
    """When the run continues without them, or fails; ``None`` if that is not a fixed time."""
    is_held_up: bool
    """Whether none of these sites can currently reply, or too few for the quorum."""
    is_for_hours: bool = False
    """Whether that is because they are outside their training windows."""
    is_for_approval: bool = False
    """Whether that is because their owners have not approved the run."""
    transfer_words: str = ""
    """At which of these sites the owner's limits delay a transfer, and until when; empty if at none."""
    stage: str = ""
    """The open stage of a secure round, such as ``key exchange``. ``answered`` and ``sites`` then refer to it."""
    is_for_space: bool = False
    """Whether the run waits for disk space at the centre, instead of for sites."""
    is_for_roster: bool = False
    """Whether the run is masked, and has sites that are not in the signed roster."""
    queued: int = 0
    """The number of awaited sites that are busy with another run, or wait for room in their clusters."""
    delay: Delay | None = None
    """Set if an attempt of the round was abandoned, or the round takes far longer than usual."""
    at_deadline: Deadline = "fails"
    """What happens at ``until_s``."""


def waits(session: Session, now_s: float, runs: Iterable[Run]) -> Mapping[int, Waits]:
    """Return the waiting state of each running or suspended run that is waiting, by run number."""
    found: dict[int, Waits | None] = {}
    for run in runs:
        if stored := wait_of(run):
            found[run.number] = _suspended(session, now_s, run, stored)
        elif for_space := _for_space(session, now_s, run):
            found[run.number] = for_space
        elif reconnecting := _for_reconnection(session, now_s, run):
            found[run.number] = reconnecting
        elif run.state == "running":
            found[run.number] = _of_running(session, now_s, run)
        if wait := found.get(run.number):
            found[run.number] = _with_unsigned_sites(session, run, _with_outdated_sites(session, run, wait))
    return {number: wait for number, wait in found.items() if wait is not None}


def _with_outdated_sites(session: Session, run: Run, wait: Waits) -> Waits:
    """Name those of a held-up run's sites that need an upgrade, because they look online."""
    if not wait.is_held_up or wait.is_for_space or wait.is_for_hours:
        return wait
    selected = run.run_file.get("round", {}).get("sites") or None
    if run.is_app and (journal := _journal(session, run)):
        selected = app_sites.load(journal)
    if not (sites := site_revisions.outdated(session, selected)):
        return wait
    cause = site_revisions.describe(sites)
    return dataclasses.replace(wait, words=f"{wait.words}; {cause}", sites=_with_sites(wait, sites))


def _with_unsigned_sites(session: Session, run: Run, wait: Waits) -> Waits:
    """Name those of a held-up run's sites that the roster lacks, because they look online."""
    if not wait.is_held_up or wait.asked or wait.is_for_space or wait.is_for_hours or wait.is_for_approval:
        return wait
    if not (sites := _unsigned_sites(session, run)):
        return wait
    words = f"{wait.words}; {describe_unsigned(sites)}"
    return dataclasses.replace(wait, words=words, sites=_with_sites(wait, sites), is_for_roster=True)


def _with_sites(wait: Waits, more: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys([*wait.sites, *sorted(more)]))[:100]


def _unsigned_sites(session: Session, run: Run) -> frozenset[str]:
    """Return the sites that a masked run cannot use until the roster is signed."""
    directory: Path | None = session.info.get("directory")
    if directory is None or run.is_app or not is_masked(run.run_file):
        return frozenset()
    unsigned = Rosters(Home(directory).secagg).unsigned()
    return unsigned.intersection(run.run_file.get("round", {}).get("sites") or unsigned)


def _of_running(session: Session, now_s: float, run: Run) -> Waits | None:
    wait = _app_waits(session, now_s, run) if run.is_app else _waits(session, now_s, run)
    newest = open_requests.newest_round(session, run)
    if wait is None and not run.is_app:
        wait = _for_final_steps(session, now_s, run)
    if wait is None or wait.is_for_hours:
        closed_s = (newest.closed_s or 0.0) if newest else 0.0  # a straggler's request is not awaited
        requests = [one for one in open_requests.of_run(session, now_s, run).values() if one.submitted_s >= closed_s]
        if wait:  # the run may have continued without the closed sites
            requests = [one for one in requests if one.submitted_s > wait.since_s and one.state is State.WORKING]
        wait = _for_requests(session, now_s, run, open_requests.by_site(requests)) if requests else wait
    delay = delay_of(session, now_s, run, newest) if newest else None
    if delay and wait is None:
        wait = _held_up(run, "waits for the next attempt", (), delay.since_s, None)
        wait = dataclasses.replace(wait, is_held_up=False)
    return wait and dataclasses.replace(wait, delay=delay)


def _for_requests(session: Session, now_s: float, run: Run, requests: Mapping[str, SiteRequest]) -> Waits:
    """Return the wait for requests that no round records, such as queries and masked evaluations."""
    sites = sorted(requests)
    busy = _busy_sites(requests, sites)
    words = f"waits for {format_site_names(sites)}{_busy_words(requests, sites)}"
    since_s = min(request.submitted_s for request in requests.values())
    wait = dataclasses.replace(_held_up(run, words, sites, since_s, None), is_held_up=False, queued=len(busy))
    if any(request.state is not State.SILENT for request in requests.values()):
        return wait
    absent = absent_sites(session, now_s, sites)
    if len(absent) < len(sites):
        return wait
    return dataclasses.replace(wait, words=f"{words}; {pod_room.describe(absent)}", is_held_up=True)


def _naming(wait: Waits, absent: Mapping[str, Reason]) -> Waits:
    if not absent:
        return wait
    return dataclasses.replace(
        wait, words=f"{wait.words}; {pod_room.describe(absent)}", sites=_with_sites(wait, absent)
    )


def _for_final_steps(session: Session, now_s: float, run: Run) -> Waits | None:
    """Return the wait of a run that lacks a site after its last round, and has not been suspended yet."""
    steps = final_steps_of(run)
    absent = absent_sites(session, now_s, steps.sites if steps else ())
    offline = {site: reason for site, reason in absent.items() if reason.cause is not Cause.REVOKED}
    if not offline or any(one.state is not State.SILENT for one in open_requests.of_run(session, now_s, run).values()):
        return None
    query = select(func.min(_UNAVAILABLE_SINCE_S)).where(Site.id.in_(sorted(offline)[:MAX_SITES_IN_QUERY]))
    newest = open_requests.newest_round(session, run)
    since_s = max(run.changed_s, session.scalar(query) or 0.0, (newest.committed_s or 0.0) if newest else 0.0)
    timeouts = _timeouts(run)
    until_s = since_s + (timeouts.offline_s if timeouts.outage_s is None else timeouts.outage_s)
    return _naming(_for_offline_sites(now_s, run, since_s, until_s, set()), offline)


def _timeouts(run: Run) -> Timeouts:
    from fl.runfile import RoundConfig  # imported late: clients do not need the engine
    from fl.runfile.timeouts import Timeouts

    return Timeouts.of(load(RoundConfig, run.run_file.get("round", {}), table="round"))


def _busy_sites(requests: Mapping[str, SiteRequest], sites: Sequence[str]) -> list[str]:
    return [site for site in sites if site in requests and requests[site].state is State.QUEUED]


def _busy_words(requests: Mapping[str, SiteRequest], sites: Sequence[str]) -> str:
    """Say which of the awaited sites are busy. The other run is not named, because all users get the same text."""
    busy = _busy_sites(requests, sites)
    if reasons := {site: pod_room.reason_for(requests[site].waits_for) for site in busy if requests[site].waits_for}:
        return f" ({pod_room.describe(reasons)})"
    if not busy:
        return ""
    if len(busy) == len(sites):
        return " (busy with another run)"
    return f" ({format_site_names(busy)} {'is' if len(busy) == 1 else 'are'} busy with another run)"


def _has_fixed_deadline(session: Session, run: Run, requests: Mapping[str, SiteRequest], online: set[str]) -> bool:
    """Return whether the journaled deadline ends the attempt, given the awaited sites that are online."""
    if not open_requests.is_reported(session):
        return True
    if run.is_app:  # time in a queue extends Flower's default timeout
        started = (one.started_s and one.started_s - one.submitted_s < _MAX_HANDOVER_S for one in requests.values())
        return all(started)
    run_file = run.run_file
    if run_file.get("round", {}).get("deadline_s", "auto") != "auto" and not is_masked(run_file):
        return True
    # An automatic deadline only cuts off silent sites, and each secure stage has its own.
    return all(site in requests and requests[site].state is State.SILENT for site in online)


def _journal(session: Session, run: Run) -> Path | None:
    directory: Path | None = session.info.get("directory")
    return directory / "runs" / run.name if directory else None


def _for_space(session: Session, now_s: float, run: Run) -> Waits | None:
    """Return the wait of a run that cannot write at the centre. Its stored state may be outdated for that reason."""
    is_due = run.state in ("starting", "running", "interrupted") or (run.state == "queued" and run.start_s <= now_s)
    if not is_due or (journal := _journal(session, run)) is None:
        return None
    since_s = None if run.state == "queued" else live.full_since_s(journal)
    until_s = since_s and since_s + space.wait_s(run)
    if since_s is None:
        if not space.is_full(journal.parents[1]):
            return None
        since_s = run.changed_s
        with contextlib.suppress(OSError):  # its last successful write
            since_s = max(since_s, journal.stat().st_mtime)
    words = f"waits for disk space at the centre{_until(until_s, now_s)}"
    return dataclasses.replace(_held_up(run, words, (), since_s, until_s), is_for_space=True)


def _for_reconnection(session: Session, now_s: float, run: Run) -> Waits | None:
    """Return the wait of a run whose start the scheduler holds after a restart."""
    journal = _journal(session, run) if run.state in ("queued", "interrupted") else None
    hold = reconnecting.load(journal) if journal else None
    if hold is None or hold.until_s <= now_s:
        return None
    words = f"waits for {format_site_names(hold.sites)} to reconnect{_until(hold.until_s, now_s)}"
    return dataclasses.replace(_held_up(run, words, hold.sites, hold.since_s, hold.until_s), at_deadline="needs_quorum")


def _suspended(session: Session, now_s: float, run: Run, wait: StoredWait) -> Waits:
    if wait.cause == "approval":
        causes = [reason.cause for reason in _latest_waits(session, run, wait.sites).values()]
        return _for_approval(run, wait.sites, wait.since_s, wait.until_s, wait.num_sites, causes=causes)
    if wait.cause == "training_window":
        return _for_windows(session, now_s, run, wait.sites, wait.since_s, wait.until_s, wait.num_sites)
    full = _without_space(session, now_s, run)
    for_sites = _for_offline_sites(now_s, run, wait.since_s, wait.until_s, full)
    if not wait.outage:
        return _naming(for_sites, absent_sites(session, now_s, usable_sites(session, run)))
    if full.issuperset(wait.sites):
        return for_sites
    return dataclasses.replace(for_sites, words=f"{for_sites.words}; {wait.outage}", sites=wait.sites)


def _is_available(session: Session, now_s: float) -> ColumnElement[bool]:
    """Select the sites that can work for a run."""
    if gateway_down_since(session, now_s) is not None:
        return false()
    return (Site.state == "active") & is_online(now_s) & ~space.is_site_full() & ~site_revisions.is_incompatible()


def _without_space(session: Session, now_s: float, run: Run) -> set[str]:
    """Return those of a run's sites that report a full disk."""
    full = set(session.scalars(select(Site.id).where(Site.state == "active", is_online(now_s), space.is_site_full())))
    return full.intersection(run.run_file.get("round", {}).get("sites") or full)


def _held_up(run: Run, words: str, sites: Sequence[str], since_s: float, until_s: float | None) -> Waits:
    """Return the wait of a run that has no outstanding request. The last evaluation belongs to the last round."""
    return Waits(
        words=words,
        round=min(run.rounds_done + 1, run.rounds_wanted or run.rounds_done + 1),
        answered=0,
        asked=0,
        sites=tuple(sites[:100]),
        since_s=since_s,
        until_s=until_s,
        is_held_up=True,
    )


def _for_windows(
    session: Session,
    now_s: float,
    run: Run,
    sites: Sequence[str],
    since_s: float,
    until_s: float | None,
    total: int = 0,
) -> Waits:
    if reasons := _awaited_owners(session, run, sites):
        names = sorted(reasons)
        words = f"waits for the owner of {format_site_names(names)}: {reasons[names[0]]}"
        return _held_up(run, words, names, since_s, None)
    words = f"waits for the training window of {format_site_names(sites, total)}{_until(until_s, now_s)}"
    return dataclasses.replace(_held_up(run, words, sites, since_s, until_s), is_for_hours=True, at_deadline="opens")


def _awaited_owners(session: Session, run: Run, sites: Sequence[str]) -> dict[str, str]:
    """Return the reason of each of these sites whose latest wait only its owner can end."""
    waits = _latest_waits(session, run, sites)
    return {site: wait.text for site, wait in waits.items() if wait.cause is Cause.OWNER}


def _latest_waits(session: Session, run: Run, sites: Sequence[str]) -> dict[str, Reason]:
    latest = (
        select(func.max(RoundReply.number))
        .where(RoundReply.run == run.number, RoundReply.outcome == "waits")
        .group_by(RoundReply.site)
    )
    waits = session.execute(
        select(RoundReply.site, RoundReply.reason, RoundReply.cause).where(RoundReply.number.in_(latest))
    )
    return {site: Reason(text, stored_cause(cause)) for site, text, cause in waits if site in sites}


def _for_approval(
    run: Run,
    sites: Sequence[str],
    since_s: float,
    until_s: float | None,
    total: int = 0,
    *,
    causes: Collection[str | None] = (),
) -> Waits:
    names = ", ".join(sites) if len(sites) <= MAX_NAMED_SITES else format_site_names(sites, total)
    words = f"waiting for approval by {names}"
    if Cause.UNMASKED in causes:
        words += "; the run is not masked"
    wait = _held_up(run, words, sites, since_s, until_s)
    return dataclasses.replace(wait, is_for_approval=True, at_deadline="needs_quorum")


def _app_waits(session: Session, now_s: float, run: Run) -> Waits | None:
    """Return what a Flower app waits for: approvals, the end of its replay, more sites, or replies."""
    reports = session.execute(
        select(Site.id, Site.report)
        .where(is_online(now_s), Site.report.contains(json.dumps(run.name), autoescape=True))
        .order_by(Site.id)
    )
    sites = [site for site, report in reports if run.name in report_of(report).pending]
    if sites:
        return _for_approval(run, sites, run.changed_s, None)
    if not (wait := run.app_summary.get("waiting")):
        return _for_replies(session, now_s, run, 0.0)
    if wait["cause"] == "replay":
        replaying = _held_up(run, "replaying its recorded rounds", (), wait["since_s"], None)
        return dataclasses.replace(replaying, is_held_up=False)
    needs = f"needs {counted(wait['needed'], 'site')}" if wait["needed"] else "keeps listing its nodes"
    return _held_up(run, f"waits for more sites: the app {needs} and sees {wait['online']}", (), wait["since_s"], None)


def _waits(session: Session, now_s: float, run: Run) -> Waits | None:
    # The engine journals each change of a wait for approval as attempt 0 of round 0; see
    # fl.aggregation.waiting.approvals.
    changes = session.scalars(
        select(RoundReply)
        .where(RoundReply.run == run.number, RoundReply.round == 0, RoundReply.attempt == 0)
        .order_by(RoundReply.site, RoundReply.at_s, RoundReply.number)
    )
    latest = {change.site: change for change in changes}.values()
    if held := [change for change in latest if change.cause in PENDING and (change.until_s or 0.0) > now_s]:
        since_s, until_s = min(change.at_s for change in held), max(change.until_s or 0.0 for change in held)
        return _for_approval(run, [it.site for it in held], since_s, until_s, causes=[it.cause for it in held])
    return _for_replies(session, now_s, run, max((change.at_s for change in latest), default=0.0))


def _for_replies(session: Session, now_s: float, run: Run, released_s: float) -> Waits | None:
    """Return the waiting state of a run whose last wait for approval, if any, ended at ``released_s``."""
    newest = open_requests.newest_round(session, run)
    if newest is None:
        return _for_closed_sites(session, now_s, run, None) or _for_sites(session, now_s, run, None, released_s)
    of_round = (RoundReply.run == run.number, RoundReply.round == newest.number)
    outcomes = dict(
        session.execute(select(RoundReply.outcome, func.count()).where(*of_round).group_by(RoundReply.outcome)).all()
    )
    common: dict[str, Any] = {"round": newest.number, "answered": outcomes.get("landed", 0), "since_s": newest.opened_s}
    if outcomes.get("asked"):
        asked = session.execute(
            select(
                RoundReply.site, RoundReply.phase, _is_available(session, now_s), _UNAVAILABLE_SINCE_S.label("lost_s")
            )
            .join(Site, Site.id == RoundReply.site, isouter=True)
            .where(*of_round, OUTSTANDING)
            .order_by(RoundReply.site)
        ).all()
        phase, available = asked[0].phase, {site for site, _, is_available, _ in asked if is_available}
        sites, size = tuple(site for site, *_ in asked), newest.cohort
        if phase == "secagg":
            common["stage"], common["answered"], sites = _open_stage(session, run, newest, sites)
            size = 0 if run.is_app else size  # an app's replies are not recorded
        possible = common["answered"] + len(available.intersection(sites))
        lacks_quorum = phase != "evaluate" and not run.is_app and possible < newest.quorum
        # The later stages of a secure round need only a threshold of the sites.
        lacks_quorum &= newest.stage not in ("mask", "agree", "unmask")
        if is_lost := lacks_quorum and available.issuperset(sites):  # others have failed
            if for_sites := _for_sites(session, now_s, run, newest, released_s):
                return for_sites
            lacks_quorum = False
        is_held_up = lacks_quorum or available.isdisjoint(sites)
        if is_held_up:  # the hours for which the sites trained were no wait
            common["since_s"] = max([newest.opened_s, *(row.lost_s for row in asked if row.site not in available)])
        requests = open_requests.of_run(session, now_s, run)
        busy = _busy_sites(requests, sites)
        is_fixed = phase != "evaluate" and _has_fixed_deadline(session, run, requests, available.intersection(sites))
        until_s = newest.until_s if is_fixed else None
        transfers = _slow_transfers(session, now_s, sites)
        awaited = f"waits for {format_site_names(sites)}{_busy_words(requests, sites)}{_until(until_s, now_s)}"
        parts = awaited, transfers, _LOST * is_lost
        return Waits(
            words="; ".join(filter(None, parts)),
            transfer_words=transfers,
            asked=0 if phase == "evaluate" else size,
            sites=sites[:100],
            until_s=until_s,
            is_held_up=is_held_up,
            queued=len(busy),
            at_deadline="attempt_ends",
            **common,
        )
    if newest.state == "open" and (closed := _for_closed_sites(session, now_s, run, newest)):
        return dataclasses.replace(closed, asked=newest.cohort, **common)
    if newest.state not in ("committed", "abandoned"):
        return None
    return _for_closed_sites(session, now_s, run, newest) or _for_sites(session, now_s, run, newest, released_s)


def _open_stage(session: Session, run: Run, newest: Round, sites: tuple[str, ...]) -> tuple[str, int, tuple[str, ...]]:
    """Return the name of a secure round's open stage, its replies, and those of ``sites`` that it waits for."""
    if run.is_app:
        return "secure aggregation", 0, sites
    stages = list(live.STAGE_NAMES)
    stage = stages[min(stages.index(newest.stage) + 1, len(stages) - 1) if newest.stage in stages else 0]
    saved = live.load_stage(journal) if (journal := _journal(session, run)) else None
    if saved and saved.waiting and (saved.round, saved.attempt, saved.stage) == (newest.number, newest.attempts, stage):
        return live.STAGE_NAMES[stage], saved.answered, tuple(saved.waiting)
    return live.STAGE_NAMES[stage], 0, sites


def _for_closed_sites(session: Session, now_s: float, run: Run, newest: Round | None) -> Waits | None:
    """Return the wait of a run that has no outstanding request, if sites are outside their training windows.

    This covers the seconds before a run is suspended, and the waits that are too short for that.
    """
    refusals = session.execute(
        select(RoundReply.site, RoundReply.cause, RoundReply.until_s, RoundReply.at_s)
        .where(RoundReply.run == run.number, RoundReply.outcome == "waits")
        .where(RoundReply.round >= (newest.number if newest else 0))
        .order_by(RoundReply.at_s, RoundReply.number)
    )
    latest = {refusal.site: refusal for refusal in refusals}.values()
    closed = [refusal for refusal in latest if (refusal.until_s or 0.0) > now_s and refusal.cause not in PENDING]
    if not closed:
        return None
    committed_s = (newest.committed_s or 0.0) if newest else 0.0
    if max(refusal.at_s for refusal in closed) < committed_s and now_s - committed_s < MAX_ROUND_GAP_S:
        return None  # the other sites were enough for that round
    since_s, until_s = min(refusal.at_s for refusal in closed), min(refusal.until_s or 0.0 for refusal in closed)
    return _for_windows(session, now_s, run, sorted(refusal.site for refusal in closed), since_s, until_s)


def _slow_transfers(session: Session, now_s: float, sites: Sequence[str]) -> str:
    """Describe the transfers that those of ``sites`` which are online report as delayed by their owners' limits."""
    key = json.dumps("transfer_ends_s")
    reports = session.execute(
        select(Site.id, Site.report).where(
            is_online(now_s),
            Site.id.in_(sites) if len(sites) <= MAX_SITES_IN_QUERY else true(),
            Site.report.contains(key, autoescape=True),
            ~Site.report.contains(f"{key}:null", autoescape=True),
        )
    )
    ends_s = {site: report_of(report).transfer_ends_s or 0.0 for site, report in reports if site in sites}
    if not (slow := sorted(site for site, end_s in ends_s.items() if end_s > now_s)):
        return ""
    until = clock(max(ends_s.values()), now_s)
    return f"the owner's limits at {format_site_names(slow)} delay the transfer until at least {until} UTC"


def _until(until_s: float | None, now_s: float) -> str:
    return f" until {clock(until_s, now_s)}" if until_s and until_s > now_s else ""


def _for_sites(session: Session, now_s: float, run: Run, newest: Round | None, released_s: float) -> Waits | None:
    """Return the waiting state of a run that has no open round because too few sites are online."""
    if run.is_app:  # it may compute for any time between rounds
        return None
    if 0 < run.rounds_wanted <= run.rounds_done or final_steps_of(run):
        return None
    since_s, full = max(run.changed_s, released_s), set[str]()
    if newest:
        rows = (RoundReply.run == run.number, RoundReply.round == newest.number)
        last_s = session.scalar(select(func.max(RoundReply.at_s)).where(*rows))
        if newest.state == "abandoned":  # a site may lack the space for this round without having a full disk
            failed = (*rows, RoundReply.code == "disk_full")
            full.update(session.scalars(select(RoundReply.site).where(*failed, RoundReply.attempt == newest.attempts)))
            if full:  # the engine's timeout runs from the first of these failures
                last_s = session.scalar(select(func.min(RoundReply.at_s)).where(*failed))
        since_s = max(since_s, newest.committed_s or last_s or 0.0)
    if now_s - since_s < MAX_ROUND_GAP_S and not run.run_kind.has_rounds and run.run_kind.step != "sum":
        return None  # a query may need fewer sites than a round
    from fl.aggregation.cohort import min_sites_online  # imported late: clients do not need the engine
    from fl.runfile import RoundConfig
    from fl.secagg.parameters import MIN_SITES

    config = load(RoundConfig, run.run_file.get("round", {}), table="round")
    online = set(session.scalars(select(Site.id).where(_is_available(session, now_s))))
    summary = json.loads(run.summary or "{}")
    cohort = summary.get("cohort", ())  # of an analysis
    online.intersection_update(cohort or config.sites or online)
    online -= _unsigned_sites(session, run)
    count = len(online - full)
    needed = min_sites_online(config, count, minimum=MIN_SITES if is_masked(run.run_file) else 1)
    needed = len(cohort) or max(needed, newest.quorum if newest and full else 0)
    if count >= needed:  # it is busy outside a round: with a query, say, or an evaluation
        return None
    if len(online | full) < needed:  # no request is sent, so an earlier failure says nothing about the disks now
        full.clear()
    if cohort:  # it waits from its last sum, or from the loss of a site during the next one
        missing = sorted(set(cohort) - online)[:MAX_SITES_IN_QUERY]
        lost_s = session.scalar(select(func.min(_UNAVAILABLE_SINCE_S)).where(Site.id.in_(missing)))
        since_s = max(since_s, summary.get("summed_s", 0.0), min(lost_s or 0.0, now_s))
    limit_s = _timeouts(run).outage_s
    if limit_s is None or full or not (newest or cohort):
        limit_s = config.wait_s
    wait = _for_offline_sites(now_s, run, since_s, since_s + limit_s, full | _without_space(session, now_s, run))
    return _naming(wait, absent_sites(session, now_s, usable_sites(session, run)))


def _for_offline_sites(now_s: float, run: Run, since_s: float, until_s: float | None, full: set[str]) -> Waits:
    words = f"waits for enough sites since {clock(since_s, now_s)}{_until(until_s, now_s)}"
    words += f"; no disk space at {format_site_names(sorted(full))}" if full else ""
    wait = dataclasses.replace(_held_up(run, words, sorted(full), since_s, until_s), round=run.rounds_done + 1)
    steps = final_steps_of(run)
    return dataclasses.replace(wait, at_deadline="completes") if steps and not steps.is_binding else wait


def format_site_names(sites: Sequence[str], total: int = 0) -> str:
    """List the first few sites by name, and count the rest, out of ``total`` if the list is incomplete.

    Example:
        >>> format_site_names(["a", "b"]), format_site_names(["a", "b", "c", "d", "e"])
        ('a and b', 'a, b, c and 2 more')
    """
    shown = list(sites[:MAX_NAMED_SITES])
    more = max(total, len(sites)) - len(shown)
    last = f"{more} more" if more else shown.pop() if shown else "nobody"
    return f"{', '.join(shown)} and {last}" if shown else last
