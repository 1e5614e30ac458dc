"""Finds what expires or is overdue at the centre and needs a person, for the status, notifications and metrics.

``docs/reference/lifetimes.md`` has a row for each source.
"""

from __future__ import annotations

import dataclasses
import functools
import itertools
import shlex
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Literal

from cryptography import x509
from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import FLError
from fl.link.identity import BACKDATED_S
from fl.secagg.roster import CLOCK_TOLERANCE_S, iso, parse_roster
from server.home import Home
from server.registry.ca import TransportCA
from server.registry.presence import report_of
from server.registry.roster import Rosters
from server.settings.control_plane import ControlPlaneConfig
from server.store import backup_log
from server.store.tables import AccessToken, Audit, Site, User
from server.views.site.condition import OVERDUE

DAY_S = 86_400.0
WARNING_S = 14 * DAY_S
"""How long before its expiry a token or certificate is reported, unless that is much of its life."""
ROSTER_WARNING_S = 60 * DAY_S
"""Longer, because the signing key may be with another organisation."""
MIN_TOKEN_LIFE_S = 7 * DAY_S
"""A token with a shorter life is meant to expire."""
EXPIRED_TOKEN_LISTED_S = 7 * DAY_S
MAX_TOKENS = 50
LOGIN_TOKEN_NAME = "flwr login"  # noqa: S105
"""The purpose of the tokens that Flower's CLI replaces by asking its user to log in again."""

MIN_BACKUP_AGE_S = 3 * DAY_S
MIN_BACKUPS = 3
"""The number of backups that shows a schedule."""
RECENT_BACKUPS = 8

API_CERTIFICATE = "control.certificate_file"


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Expiry:
    """Something that a person must renew."""

    kind: Literal["expiring", "backup_overdue", "backup_failed"] = "expiring"
    subject: str
    """A short, unique name. It is a metric's label, so it names no user."""
    due_s: float
    """Unix time from which it is reported."""
    ends_s: float
    cause: str
    """A sentence that is complete without the subject."""
    command: str
    is_critical: bool = False
    """Whether the centre cannot work after ``ends_s``."""


def current(session: Session, now_s: float, home: Home, *, token_owners: Collection[str] | None = None) -> list[Expiry]:
    """Return all that is due, the most urgent first.

    Args:
        session: A read transaction.
        now_s: The current Unix time.
        home: The centre's state directory.
        token_owners: The users whose access tokens may be seen; ``None`` for all.
    """
    expiries = [
        *_tokens(session, now_s, token_owners),
        *_supplied_certificates(home, now_s),
        *_roster(home, now_s),
        *_rotation(home, now_s),
        *_approvals(session, now_s),
        *_backups(session),
        *_backup_alert(session),
    ]
    return sorted((expiry for expiry in expiries if expiry.due_s < now_s), key=lambda expiry: expiry.ends_s)


def warning_time_s(begins_s: float, ends_s: float) -> float:
    """Return when to warn of an expiry: after any automatic renewal was due."""
    return ends_s - min(OVERDUE * (ends_s - begins_s), WARNING_S)


def describe_end(ends_s: float, now_s: float) -> str:
    """Return ``expires on TIME`` or ``expired on TIME``."""
    verb = "expires" if ends_s > now_s else "expired"
    return f"{verb} on {iso(ends_s)}"


def _tokens(session: Session, now_s: float, owners: Collection[str] | None) -> Iterator[Expiry]:
    """Yield the tokens that were ever used. A newer token does not show that every program has received it."""
    was_used_to_the_end = AccessToken.used_s > AccessToken.expires_s - WARNING_S
    query = select(AccessToken, User.name).join(User, User.number == AccessToken.user)
    query = query.where(
        User.disabled_s.is_(None),
        AccessToken.revoked_s.is_(None),
        AccessToken.used_s.is_not(None),
        AccessToken.name != LOGIN_TOKEN_NAME,
        AccessToken.expires_s >= AccessToken.created_s + MIN_TOKEN_LIFE_S,
        AccessToken.expires_s.between(now_s - EXPIRED_TOKEN_LISTED_S, now_s + WARNING_S),
        (AccessToken.expires_s > now_s) | was_used_to_the_end,
    )
    if owners is not None:
        query = query.where(User.name.in_(owners))
    for token, user in session.execute(query.order_by(AccessToken.expires_s).limit(MAX_TOKENS)):
        token_id = token.sha256[:12]
        days = round((token.expires_s - token.created_s) / DAY_S)
        command = f"fl server user token {shlex.quote(user)}"
        revoke = f"fl server user revoke-token {shlex.quote(user)} {token_id}"
        purpose = f" --for {shlex.quote(token.name)}" if token.name and token.name.isprintable() else ""
        yield Expiry(
            subject=f"token {token_id}",
            due_s=warning_time_s(token.created_s, token.expires_s),
            ends_s=token.expires_s,
            cause=f"an access token of {user} {describe_end(token.expires_s, now_s)}",
            command=f"{command}{purpose} --days {days}; once it is in use: {revoke}",
        )


def _supplied_certificates(home: Home, now_s: float) -> Iterator[Expiry]:
    try:
        config = ControlPlaneConfig.of(home.config())
    except FLError:  # the file is being edited, and the next start reports any error
        return
    for key, path in _certificate_files(config):
        try:
            certificates = x509.load_pem_x509_certificates(path.read_bytes())
        except (OSError, ValueError):  # the file's user reports this error
            continue
        if key == API_CERTIFICATE:
            certificate = certificates[0]
            command = f"replace the files of {key} and control.key_file"
        else:  # a bundle may keep a CA that has been replaced
            certificate = max(certificates, key=lambda authority: authority.not_valid_after_utc)
            command = f"replace the file of {key}, and restart fl server up"
        ends_s = certificate.not_valid_after_utc.timestamp()
        yield Expiry(
            subject=key,
            due_s=warning_time_s(certificate.not_valid_before_utc.timestamp(), ends_s),
            ends_s=ends_s,
            cause=f"the certificate in {key} {describe_end(ends_s, now_s)}",
            command=command,
            is_critical=key == API_CERTIFICATE,
        )


def _certificate_files(config: ControlPlaneConfig) -> Iterator[tuple[str, Path]]:
    if config.control.certificate_file and not config.control.insecure_http:
        yield API_CERTIFICATE, config.control.certificate_file
    if config.oidc and config.oidc.ca_file:
        yield "oidc.ca_file", config.oidc.ca_file
    for recipient in config.notify:
        channel = recipient.webhook or recipient.email
        if channel and channel.ca_file:
            yield f"notify.ca_file ({recipient.name})", channel.ca_file


def _roster(home: Home, now_s: float) -> Iterator[Expiry]:
    rosters = Rosters(home.secagg)
    try:
        issued_s, ends_s = _roster_validity(rosters.signed())
    except (FLError, OSError):  # there is none yet, or the gateway reports the error
        return
    due_s = ends_s - min(OVERDUE * (ends_s - issued_s), ROSTER_WARNING_S)
    cause = f"the roster, which secure runs need, {describe_end(ends_s, now_s)}"
    if now_s < issued_s - CLOCK_TOLERANCE_S:
        due_s = ends_s = now_s - now_s % DAY_S
        cause = f"the roster, which secure runs need, is dated {iso(issued_s)}, in the future by the centre's clock"
    command = "where the signing key is: fl server roster sign"
    if rosters.signs_here:
        command = "check the log of fl server up, which should have renewed it"
    yield Expiry(subject="roster", due_s=due_s, ends_s=ends_s, cause=cause, command=command, is_critical=True)


@functools.lru_cache(maxsize=1)
def _roster_validity(data: bytes) -> tuple[float, float]:
    roster = parse_roster(data)
    return roster.issued_s, roster.expires_s


def _rotation(home: Home, now_s: float) -> Iterator[Expiry]:
    """Yield a rotation for its whole overlap, because the centre cannot see which clients have the new CA."""
    try:
        newest, *older = TransportCA(home.ca).trusted(now_s)
    except (FLError, OSError, ValueError):  # the gateway is erasing the old CA, or reports the error
        return
    if older:
        yield Expiry(
            subject="CA",
            due_s=newest.certificate.not_valid_before_utc.timestamp() + BACKDATED_S,
            ends_s=newest.serves_from_s,
            cause=f"CA {newest.number} takes over on {iso(newest.serves_from_s)}; sites receive it automatically",
            command="users run fl server login; replace other copies of control/authorities.pem; fl server backup FILE",
        )


def _approvals(session: Session, now_s: float) -> Iterator[Expiry]:
    """Yield each site's next expiring approval, because its owner may not read the site's own warning."""
    may_have_one = ~Site.report.contains('"approval_ends_s":0.0')  # saves parsing the reports of a large fleet
    for site, report in session.execute(select(Site.id, Site.report).where(Site.state == "active", may_have_one)):
        ends_s = report_of(report).approval_ends_s
        if ends_s > now_s:
            yield Expiry(
                subject=f"approval at {site}",
                due_s=ends_s - WARNING_S,
                ends_s=ends_s,
                cause=f"the approval of a study at {site} {describe_end(ends_s, now_s)}",
                command="if it is still needed, ask the owner to extend it; at the site: fl site status",
            )


def _backups(session: Session) -> Iterator[Expiry]:
    """Yield the next scheduled backup. The centre sees neither the schedule nor the volume, only the audit records."""
    is_backup = Audit.action == backup_log.BACKUP
    backups = select(Audit.at_s, Audit.subject).where(is_backup).order_by(Audit.number.desc())
    recent = session.execute(backups.limit(RECENT_BACKUPS)).all()
    times_s = sorted(at_s for at_s, file in recent if Path(file).match(backup_log.SCHEDULED))
    if len(times_s) < MIN_BACKUPS:
        return
    # A later backup by hand lengthens the interval, so that a schedule can be given up.
    latest_s = max(at_s for at_s, _ in recent)
    interval_s = max(later - earlier for earlier, later in itertools.pairwise([*times_s, latest_s]))
    due_s = latest_s + max(MIN_BACKUP_AGE_S, 2 * interval_s)
    yield Expiry(
        kind="backup_overdue",
        subject="backup",
        due_s=due_s,
        ends_s=due_s,
        cause=f"the scheduled backups have stopped; the last backup is from {iso(latest_s)}",
        command="check the backup job's log and the space on its volume; fl server backup FILE",
    )


def _backup_alert(session: Session) -> Iterator[Expiry]:
    """Yield why the latest scheduled backup failed, or could not keep its bound or apply an erasure."""
    if alert := backup_log.alert(session):
        cause, since_s = alert
        yield Expiry(
            kind="backup_failed",
            subject="complete backup",
            due_s=since_s - 1,  # the audit log rounds its times
            ends_s=since_s,
            cause=cause,
            command="make room on the backups' volume, and repeat the scheduled backup with --journals all",
        )
