"""Stores when sites were in contact, and the gateway's own heartbeat. Called by ``Registry.flush``.

Only a running gateway declares a site offline (``Site.disconnected_s``). After the centre itself was down, the sites
get ``RECONNECT_S`` to reconnect, and their state is unknown meanwhile.
"""

from __future__ import annotations

from sqlalchemy import update
from sqlalchemy.orm import Session

from fl.link.identity import describe_clock_skew
from fl.link.report import SiteReport, from_json
from fl.link.waits import Wait
from fl.system.files import disk
from server.store.tables import GatewayHeartbeat, Site

OFFLINE_AFTER_S = 60.0
"""Time without contact after which a site is not online. The gateway records a connected site more often."""
HEARTBEAT_S, STANDBY_HEARTBEAT_S = 10.0, 15.0
GATEWAY_DOWN_AFTER_S = 30.0
"""Age of the heartbeat at which the gateway counts as down."""
RECONNECT_S = 90.0
"""Time for the sites to reconnect after the centre was down: three times a link's default maximum backoff."""


def record_heartbeat(session: Session, now_s: float, *, is_first: bool) -> None:
    """Store the gateway's heartbeat, and mark the sites that were silent while it was running as offline."""
    row = session.get(GatewayHeartbeat, 1)
    if row is None:
        session.add(GatewayHeartbeat(number=1, started_s=now_s, at_s=now_s))
        return
    was_clock_set_back = now_s < row.at_s
    if was_clock_set_back:  # times in the future would keep a silent site online, and its cached condition valid
        options = {"synchronize_session": False}
        session.execute(update(Site).where(Site.seen_s > now_s).values(seen_s=now_s), execution_options=options)
        session.execute(update(Site).values(holds_until_s=0.0), execution_options=options)
    if is_first or was_clock_set_back or now_s - row.at_s > GATEWAY_DOWN_AFTER_S:
        row.started_s = now_s
    row.at_s = now_s
    if now_s - row.started_s > RECONNECT_S:
        _mark_silent_sites(session, now_s)


def _mark_silent_sites(session: Session, now_s: float) -> None:
    silent = update(Site).where(Site.disconnected_s.is_(None), Site.seen_s < now_s - OFFLINE_AFTER_S)
    marked = silent.values(disconnected_s=Site.seen_s, holds_until_s=0.0)
    session.execute(marked.execution_options(synchronize_session=False))


def record_contact(site: Site, at_s: float, text: str) -> None:
    """Update a site's row after a contact, with its report if it sent one."""
    is_back = site.disconnected_s is not None or at_s - (site.seen_s or 0.0) > OFFLINE_AFTER_S
    if is_back or " away " in site.standing:
        site.waiting_since_s, site.holds_until_s = at_s, 0.0
    if site.standing == "active waiting idle":  # it may have been unknown, while the gateway was down
        site.holds_until_s = 0.0
    if text:
        before, report = report_of(site.report), report_of(text)
        if site.waiting_since_s is None or before.wait is not report.wait:
            site.waiting_since_s = at_s
        reasons = report.undelivered()
        if reasons and (site.undelivered_s is None or _has_new_failure(before, report)):
            site.undelivered_s, site.holds_until_s = at_s, 0.0
        if _condition_fields(before) != _condition_fields(report):
            site.holds_until_s = 0.0
        site.report = text
    site.seen_s, site.disconnected_s = at_s, None


def record_upload(site: Site, at_s: float) -> None:
    """Restart the timeout of a site that waits for its replies to arrive, because data has arrived."""
    if report_of(site.report).wait is Wait.UPLOAD:
        site.waiting_since_s, site.holds_until_s = at_s, 0.0


def report_of(text: str) -> SiteReport:
    """Parse a site's last report; empty if it is missing or malformed."""
    if not text:
        return SiteReport()
    try:
        return from_json(text)
    except (ValueError, RecursionError):
        return SiteReport()


def is_disk_low(report: SiteReport) -> bool:
    """Return whether the disk of a site's state directory is nearly full."""
    return report.disk_bytes is not None and disk.level(*report.disk_bytes) != "good"


def _has_new_failure(before: SiteReport, report: SiteReport) -> bool:
    """Return whether a reply was abandoned between two reports, each of which lists only the latest reasons."""
    if report.given_up == before.given_up:
        return False
    old, new = before.given_up, report.given_up
    overlap = next(size for size in range(min(len(old), len(new)), -1, -1) if old[len(old) - size :] == new[:size])
    return bool(report.undelivered(overlap))


def _condition_fields(report: SiteReport) -> tuple[object, ...]:
    """Return the fields of a report that a site's condition depends on."""
    activity = report.waits_for, bool(report.run_id), report.transfer_ends_s, report.duplicate, report.revision
    policy = report.runs_any_code, report.has_lost_policy, report.has_closed_policy
    pods = report.lacks_task_isolation, report.has_refused_image
    skew = describe_clock_skew(report.clock_ahead_s)
    causes = report.wait, report.given_up_causes
    return activity, causes, policy, pods, skew, report.refused, report.given_up, report.crashes, is_disk_low(report)
