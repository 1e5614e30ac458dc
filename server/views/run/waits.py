"""Determines which sites a run is waiting for, and until when. Used by run views, alerts and metrics."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from sqlalchemy import ColumnElement, func, select, true
from sqlalchemy.orm import Session

from fl.config import load
from fl.protocol.approval import is_pending
from fl.system.text import counted
from server.scheduler.states import ACTIVE
from server.scheduler.stored_wait import StoredWait, wait_of
from server.store.tables import Round, RoundReply, Run, Site
from server.store.tables.runs import OUTSTANDING
from server.views.site.condition import OFFLINE_AFTER_S, clock, report_of

ACTIVE_OR_SUSPENDED = Run.state.in_(sorted(ACTIVE)) | ((Run.state == "queued") & (Run.wait != ""))
"""Selects the runs that may be waiting for sites."""

MAX_NAMED_SITES = 3
"""Maximum number of sites named in the status text."""

MAX_SITES_IN_QUERY = 1000

MAX_ROUND_GAP_S = 30.0
"""The longest gap between two rounds that does not count as waiting for sites."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Waits:
    """The sites that a run is waiting for."""

    words: str
    """Status text, such as ``waits for berlin until 15:58``."""
    round: int
    answered: int
    asked: int
    """Size of the round's cohort; 0 while the run is waiting for sites to come online."""
    sites: tuple[str, ...]
    """The sites that have not replied yet, at most 100."""
    since_s: float
    until_s: float | None
    """When the run continues without them, or fails."""
    is_held_up: bool
    """Whether none of these sites can currently reply."""
    is_for_hours: bool = False
    """Whether that is because they are outside their training windows."""
    is_for_approval: bool = False
    """Whether that is because their owners have not approved the run."""
    transfer_words: str = ""
    """At which of these sites the owner's limits delay a transfer, and until when; empty if at none."""


def waits(session: Session, now_s: float, runs: Iterable[Run]) -> Mapping[int, Waits]:
    """Return the waiting state of each running or suspended run that is waiting, by run number."""
    found: dict[int, Waits | None] = {}
    for run in runs:
        if run.state == "running":
            found[run.number] = _app_waits(session, now_s, run) if run.is_app else _waits(session, now_s, run)
        elif stored := wait_of(run):
            found[run.number] = _suspended(now_s, run, stored)
    return {number: wait for number, wait in found.items() if wait is not None}


def _suspended(now_s: float, run: Run, wait: StoredWait) -> Waits:
    if wait.cause == "approval":
        return _for_approval(run, wait.sites, wait.since_s, wait.until_s, wait.num_sites)
    if wait.cause == "training_window":
        return _for_windows(now_s, run, wait.sites, wait.since_s, wait.until_s, wait.num_sites)
    return _for_offline_sites(now_s, run, wait.since_s, wait.until_s)


def _is_online(now_s: float) -> ColumnElement[bool]:
    return (Site.seen_s > now_s - OFFLINE_AFTER_S) & Site.disconnected_s.is_(None)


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
    now_s: float, run: Run, sites: Sequence[str], since_s: float, until_s: float | None, total: int = 0
) -> Waits:
    words = f"waits for the training window of {format_site_names(sites, total)}{_until(until_s, now_s)}"
    return dataclasses.replace(_held_up(run, words, sites, since_s, until_s), is_for_hours=True)


def _for_approval(run: Run, sites: Sequence[str], since_s: float, until_s: float | None, total: int = 0) -> Waits:
    names = ", ".join(sites) if len(sites) <= MAX_NAMED_SITES else format_site_names(sites, total)
    words = f"waiting for approval by {names}"
    return dataclasses.replace(_held_up(run, words, sites, since_s, until_s), is_for_approval=True)


def _app_waits(session: Session, now_s: float, run: Run) -> Waits | None:
    """Return what a Flower app waits for: approvals, the end of its replay, more sites, or replies."""
    reports = session.execute(
        select(Site.id, Site.report)
        .where(_is_online(now_s), Site.report.contains(json.dumps(run.name), autoescape=True))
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
    # The engine journals each change of a wait for approval as attempt 0 of round 0; see fl.aggregation.approvals.
    changes = session.scalars(
        select(RoundReply)
        .where(RoundReply.run == run.number, RoundReply.round == 0, RoundReply.attempt == 0)
        .order_by(RoundReply.site, RoundReply.at_s, RoundReply.number)
    )
    latest = {change.site: change for change in changes}.values()
    if held := [change for change in latest if is_pending(change.reason) and (change.until_s or 0.0) > now_s]:
        since_s, until_s = min(change.at_s for change in held), max(change.until_s or 0.0 for change in held)
        return _for_approval(run, [change.site for change in held], since_s, until_s)
    return _for_replies(session, now_s, run, max((change.at_s for change in latest), default=0.0))


def _for_replies(session: Session, now_s: float, run: Run, released_s: float) -> Waits | None:
    """Return the waiting state of a run whose last wait for approval, if any, ended at ``released_s``."""
    newest = session.scalar(select(Round).where(Round.run == run.number).order_by(Round.number.desc()).limit(1))
    if newest is None:
        return _for_closed_sites(session, now_s, run, None) or _for_sites(session, now_s, run, None, released_s)
    of_round = (RoundReply.run == run.number, RoundReply.round == newest.number)
    outcomes = dict(
        session.execute(select(RoundReply.outcome, func.count()).where(*of_round).group_by(RoundReply.outcome)).all()
    )
    common: dict[str, Any] = {"round": newest.number, "answered": outcomes.get("landed", 0), "since_s": newest.opened_s}
    if outcomes.get("asked"):
        asked = session.execute(
            select(RoundReply.site, RoundReply.phase, _is_online(now_s))
            .join(Site, Site.id == RoundReply.site, isouter=True)
            .where(*of_round, OUTSTANDING)
            .order_by(RoundReply.site)
        ).all()
        sites = tuple(site for site, _, _ in asked)
        is_evaluating = asked[0].phase == "evaluate"
        until_s = None if is_evaluating else newest.until_s
        transfers = _slow_transfers(session, now_s, sites)
        return Waits(
            words=f"waits for {format_site_names(sites)}{_until(until_s, now_s)}{'; ' * bool(transfers)}{transfers}",
            transfer_words=transfers,
            asked=0 if is_evaluating else newest.cohort,
            sites=sites[:100],
            until_s=until_s,
            is_held_up=not any(is_online for _, _, is_online in asked),
            **common,
        )
    if newest.state == "open" and (closed := _for_closed_sites(session, now_s, run, newest)):
        return dataclasses.replace(closed, asked=newest.cohort, **common)
    if newest.state not in ("committed", "abandoned"):
        return None
    return _for_closed_sites(session, now_s, run, newest) or _for_sites(session, now_s, run, newest, released_s)


def _for_closed_sites(session: Session, now_s: float, run: Run, newest: Round | None) -> Waits | None:
    """Return the wait of a run that has no outstanding request, if sites are outside their training windows.

    This covers the seconds before a run is suspended, and the waits that are too short for that.
    """
    refusals = session.execute(
        select(RoundReply.site, RoundReply.reason, RoundReply.until_s, RoundReply.at_s)
        .where(RoundReply.run == run.number, RoundReply.outcome == "waits")
        .where(RoundReply.round >= (newest.number if newest else 0))
        .order_by(RoundReply.at_s, RoundReply.number)
    )
    latest = {refusal.site: refusal for refusal in refusals}.values()
    closed = [refusal for refusal in latest if (refusal.until_s or 0.0) > now_s and not is_pending(refusal.reason)]
    if not closed:
        return None
    committed_s = (newest.committed_s or 0.0) if newest else 0.0
    if max(refusal.at_s for refusal in closed) < committed_s and now_s - committed_s < MAX_ROUND_GAP_S:
        return None  # the other sites were enough for that round
    since_s, until_s = min(refusal.at_s for refusal in closed), min(refusal.until_s or 0.0 for refusal in closed)
    return _for_windows(now_s, run, sorted(refusal.site for refusal in closed), since_s, until_s)


def _slow_transfers(session: Session, now_s: float, sites: Sequence[str]) -> str:
    """Describe the transfers that those of ``sites`` which are online report as delayed by their owners' limits."""
    key = json.dumps("transfer_ends_s")
    reports = session.execute(
        select(Site.id, Site.report).where(
            _is_online(now_s),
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
    since_s = max(run.changed_s, released_s, (newest.committed_s or newest.until_s or 0.0) if newest else 0.0)
    if now_s - since_s < MAX_ROUND_GAP_S or run.is_app:  # an app may compute for any time between rounds
        return None
    from fl.aggregation.cohort import min_sites_online  # imported late: clients do not need the engine
    from fl.runfile import RoundConfig

    config = load(RoundConfig, run.run_file.get("round", {}), table="round")
    available = select(Site.id).where(Site.state == "active", _is_online(now_s))
    online = set(session.scalars(available))
    count = len(online & set(config.sites) if config.sites else online)
    if count >= min_sites_online(config, count):  # it is busy outside a round: with a query, say, or an evaluation
        return None
    return _for_offline_sites(now_s, run, since_s, since_s + config.wait_s)


def _for_offline_sites(now_s: float, run: Run, since_s: float, until_s: float | None) -> Waits:
    words = f"waits for enough sites since {clock(since_s, now_s)}{_until(until_s, now_s)}"
    return dataclasses.replace(_held_up(run, words, (), since_s, until_s), round=run.rounds_done + 1)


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
