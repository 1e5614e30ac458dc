"""What the audit log says about backups: whether a restore awaits confirmation, and the scheduled backups' alert."""

from __future__ import annotations

import json

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store import audit
from server.store.audit import Actor
from server.store.database import Store
from server.store.tables import Audit

BACKUP = "server.backup"
ALERT = "server.backup_alert"
RESTORE = "server.restore"
CONFIRM = "server.confirm"

SCHEDULED = "fedfleet-*.backup"
"""The names of scheduled backups."""

UNCONFIRMED = "the centre was restored from a backup; its operator must run fl server confirm"
"""Why a credential is refused, or a site or run is suspended."""


def unconfirmed_restore(session: Session) -> Audit | None:
    """Return the record of the latest restore, unless it is confirmed. One that suspended nothing records no facts."""
    row = _latest(session, RESTORE, CONFIRM)
    return row if row and row.action == RESTORE and row.after else None


def awaits_confirmation(session: Session) -> bool:
    """Return whether the credentials from a backup must still be refused."""
    return unconfirmed_restore(session) is not None


def alert(session: Session) -> tuple[str, float] | None:
    """Return the cause of the current alert, and the Unix time at which it was raised."""
    row = _latest(session, ALERT)
    cause = json.loads(row.after)["cause"] if row else ""
    return (cause, row.at_s) if row and cause else None


def set_alert(store: Store, actor: Actor, cause: str) -> None:
    """Raise the alert, or end it with an empty cause. Only a change is recorded."""
    with store.write() as session:
        current = alert(session)
        if cause != (current[0] if current else ""):
            audit.append(session, actor, ALERT, "backup", after={"cause": cause})


def _latest(session: Session, *actions: str) -> Audit | None:
    return session.scalar(select(Audit).where(Audit.action.in_(actions)).order_by(Audit.number.desc()).limit(1))
