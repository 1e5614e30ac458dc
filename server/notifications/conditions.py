"""Finds what to notify about: some problems of ``fl server status``, expiring certificates and low budgets."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator, Sequence
from pathlib import Path

from cryptography import x509
from sqlalchemy import func, or_, select
from sqlalchemy.orm import Session

from fl.console import human_bytes, human_seconds
from fl.serving.release import DEFAULT_PROJECT
from server.home import Home
from server.registry.ca import DAY_S
from server.settings.notify import Kind
from server.store.tables import Certificate, RoundReply, Site
from server.views import expiring, health
from server.views.disk import disk_space
from server.views.site.condition import OVERDUE, clock

BUDGETS = ("bytes_left", "gpu_left_s")

MAX_SUBJECTS = 1000
"""Maximum number of sites, and of runs, per check."""

KINDS: dict[str, Kind] = {
    "away": "site.away",
    "gateway_down": "site.away",
    "failing": "site.fails",
    "waiting": "site.fails",  # only a full disk and a refused release are bad enough
    "run_waits": "run.waits",
    "release_warning": "model.warning",
    "release_stranded": "model.warning",
}
"""Notification kind by problem kind. The ends of runs and release events come from the audit log (``outbox``)."""

_KIND_OF_EXPIRY: dict[str, Kind] = {
    "expiring": "certificate.ends",
    "backup_overdue": "centre.backup_overdue",
    "backup_failed": "centre.backup_failed",
}


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """An ongoing condition, which is notified once per occurrence."""

    kind: Kind
    subject: str
    since_s: float
    summary: str
    action: str


def current_conditions(
    session: Session, now_s: float, certificates: Sequence[tuple[str, Path]] = (), home: Home | None = None
) -> Iterator[Condition]:
    """Yield all current conditions.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        certificates: Name and path of each of the centre's own certificates.
        home: The centre's state directory, if its disk space, credentials and backups are to be checked.
    """
    for problem in health.status(session, now_s, most=MAX_SUBJECTS).troubles:
        kind = KINDS.get(problem.kind)
        # Waiting for a training window, or a single failure, needs no attention yet.
        if kind and problem.since_s and problem.level != "idle" and (kind != "site.fails" or problem.level == "bad"):
            summary = f"run {problem.subject} {problem.cause}"
            subject = problem.subject
            if problem.is_of_release:
                summary = f"model {subject} {problem.cause}"
                subject = subject if "/" in subject else f"{DEFAULT_PROJECT}/{subject}"
            elif problem.is_of_centre:
                summary = f"the {subject} is {problem.cause}"
            elif not problem.is_of_run:
                summary = f"site {problem.subject}: {problem.cause}"
            yield Condition(
                kind=kind,
                subject=subject,
                since_s=problem.since_s,
                summary=summary,
                action=problem.command,
            )
    yield from _low_disks(session, now_s, home) if home else ()
    yield from _expiries(session, now_s, home) if home else ()
    yield from _certificates_of_sites(session, now_s)
    yield from budgets(session, now_s)
    yield from _certificates_of_the_centre(certificates, now_s)


def _expiries(session: Session, now_s: float, home: Home) -> Iterator[Condition]:
    """Yield a condition for all that needs renewal: when it is due, and again when it has expired."""
    for expiry in expiring.current(session, now_s, home):
        if expiry.subject == expiring.API_CERTIFICATE:  # one of the centre's own certificates
            continue
        yield Condition(
            kind=_KIND_OF_EXPIRY[expiry.kind],
            subject=expiry.subject,
            since_s=expiry.due_s if now_s < expiry.ends_s else expiry.ends_s,
            summary=expiry.cause,
            action=expiry.command,
        )


def _low_disks(session: Session, now_s: float, home: Home) -> Iterator[Condition]:
    """Yield a condition for each volume that is low on space: once a day, and again if it becomes critical."""
    for volume in disk_space(session, home):
        if volume.level != "good":
            yield Condition(
                kind="disk.low",
                subject=volume.name + (" (critical)" if volume.level == "bad" else ""),
                since_s=now_s - now_s % DAY_S,
                summary=volume.words,
                action=volume.advice,
            )


def _certificates_of_sites(session: Session, now_s: float) -> Iterator[Condition]:
    """Yield a condition for each site whose certificate renewal is overdue."""
    expiries = (
        select(
            Site.id, func.max(Certificate.expires_s).label("ends_s"), func.max(Certificate.issued_s).label("since_s")
        )
        .join(Site, Site.number == Certificate.site)
        .where(Certificate.ended_s.is_(None), Site.state == "active")
        .group_by(Site.id)
        .subquery()
    )
    due_s = expiries.c.ends_s - OVERDUE * (expiries.c.ends_s - expiries.c.since_s)
    for site, ends_s, is_due_s in session.execute(select(expiries.c.id, expiries.c.ends_s, due_s).where(due_s < now_s)):
        verb = "expires" if ends_s > now_s else "expired"
        yield Condition(
            kind="certificate.ends",
            subject=site,
            since_s=is_due_s,
            summary=f"site {site}: its certificate {verb} at {clock(ends_s, now_s)} and was not renewed",
            action="at the site: fl site status" if ends_s > now_s else f"fl server site rejoin {site}",
        )


def budgets(session: Session, now_s: float) -> Iterator[Condition]:
    """Yield a condition for each site with less daily budget left than its last round used."""
    has_budget = or_(*(Site.report.contains(f'"{key}":') & ~Site.report.contains(f'"{key}":null') for key in BUDGETS))
    last = (
        select(RoundReply.number)
        .where(RoundReply.site == Site.id, RoundReply.outcome == "landed", RoundReply.phase.in_(("train", "secagg")))
        .order_by(RoundReply.number.desc())
        .limit(1)
        .correlate(Site)
        .scalar_subquery()
    )
    rows = session.execute(
        select(Site.id, Site.report, RoundReply.report, RoundReply.size_bytes)
        .join(RoundReply, RoundReply.number == last)
        .where(Site.state == "active", has_budget)
    )
    for site, text, reply_report, size_bytes in rows:
        left = json.loads(text)  # parsing into a SiteReport would take twice as long
        gpu_left_s, bytes_left = left.get("gpu_left_s"), left.get("bytes_left")
        traffic_bytes = 2 * size_bytes  # model download plus update upload
        summary = ""
        if gpu_left_s is not None and gpu_left_s < (took_s := _gpu_seconds(reply_report)):
            summary = f"{human_seconds(gpu_left_s)} of GPU time left today, its last round took {human_seconds(took_s)}"
        elif bytes_left is not None and bytes_left < traffic_bytes:
            summary = (
                f"{human_bytes(bytes_left)} of traffic left today, its last round took {human_bytes(traffic_bytes)}"
            )
        if summary:
            yield Condition(
                kind="budget.ends",
                subject=site,
                since_s=now_s - now_s % DAY_S,  # budgets are daily, so notify once per day
                summary=f"site {site}: {summary}",
                action=f"fl server site show {site}",
            )


def _gpu_seconds(report: str) -> float:
    """Return the GPU time in a reply's resource report."""
    cost = json.loads(report or "{}")
    return 0.0 if cost.get("device", "cpu") == "cpu" else float(cost.get("wall_s") or 0.0)


def _certificates_of_the_centre(files: Sequence[tuple[str, Path]], now_s: float) -> Iterator[Condition]:
    for name, path in files:
        try:
            found = x509.load_pem_x509_certificate(path.read_bytes())
        except (OSError, ValueError):  # the server that uses the certificate reports this error
            continue
        ends_s, begins_s = found.not_valid_after_utc.timestamp(), found.not_valid_before_utc.timestamp()
        due_s = expiring.warning_time_s(begins_s, ends_s)
        if due_s < now_s:
            owner = "control plane" if name == "control room" else name  # the stored subject is a fixed value
            verb = "expires" if ends_s > now_s else "expired"
            yield Condition(
                kind="certificate.ends",
                subject=name,
                since_s=due_s,
                summary=f"the {owner}'s certificate {verb} at {clock(ends_s, now_s)}",
                action=f"renew {path}, or restart fl server up if the centre issued it",
            )
