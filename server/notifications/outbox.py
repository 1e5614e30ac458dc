"""The transactional outbox: stores each notification until it is delivered or its retries are used up.

The end of a run and each step of a release or pipeline are recorded in the audit log, in the transaction of the change.
Each recipient has a cursor into the audit log, and new notifications are written in the same transaction that advances
the cursor. A crash therefore neither loses nor duplicates one. An ongoing condition (``conditions``) is notified if
there has been no notification for it since it began.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Callable, Iterable, Sequence

from sqlalchemy import delete, func, select, update
from sqlalchemy.orm import Session

from fl.notify.messages import Message, one_line
from server.notifications import pipelines, releases
from server.notifications.conditions import Condition
from server.settings.notify import Kind, NotifyConfig
from server.store import Store
from server.store.tables import Audit, Notification, Recipient, Run
from server.views.run import run_condition

RUN_END_ACTIONS = ("run.complete", "run.fail", "run.ended", "run.stop")
"""Audit actions that may end a run."""

NOTIFIED_ACTIONS = (*RUN_END_ACTIONS, *releases.KINDS, *pipelines.KINDS)

RUN_END_KINDS: tuple[Kind, ...] = ("run.ended", "run.failed")
"""The notification kinds that ``RUN_END_ACTIONS`` produce."""

SAME_OCCURRENCE_S = 1.0
"""Conditions whose start times differ by less than this are the same occurrence."""

RETRY_DELAYS_S = (5.0, 300.0, 1800.0, 7200.0, 18_000.0, 36_000.0, 50_400.0, 72_000.0, 86_400.0)
"""Retry delays, as Standard Webhooks recommends: ten attempts within four days."""

RETENTION_S = 30 * 86_400.0
"""Retention of delivered or abandoned notifications, unless their condition persists."""

BATCH_SIZE = 500


class Outbox:
    """Notifications in the store.

    Args:
        store: The centre's database.
        recipients: The configured recipients. Stored recipients that are no longer configured are deleted with their
            pending notifications; new ones are notified only of later events.
        now: The clock, for tests.
    """

    def __init__(
        self, store: Store, recipients: Sequence[NotifyConfig], *, now: Callable[[], float] = time.time
    ) -> None:
        self._store, self._now = store, now
        self._subscribed_kinds: dict[str, frozenset[Kind]] = {
            recipient.name: frozenset(recipient.about) for recipient in recipients
        }
        self._min_duration_s: dict[str, dict[str, float]] = {
            recipient.name: {
                "run.waits": recipient.run_waits_minutes * 60,
                "site.away": recipient.site_offline_minutes * 60,
            }
            for recipient in recipients
        }
        with store.read() as session:
            stored = set(session.scalars(select(Recipient.name)))
        if stored == set(self._subscribed_kinds):
            return
        with store.write() as session:
            removed = stored - set(self._subscribed_kinds)
            session.execute(delete(Notification).where(Notification.recipient.in_(removed)))
            session.execute(delete(Recipient).where(Recipient.name.in_(removed)))
            last = session.scalar(select(func.max(Audit.number))) or 0
            session.add_all(Recipient(name=name, audit=last) for name in sorted(set(self._subscribed_kinds) - stored))

    def collect(self) -> int:
        """Create notifications for the audited events since the last call, and return their number."""
        if not self._subscribed_kinds:
            return 0
        with self._store.read() as session:
            cursors = dict(session.execute(select(Recipient.name, Recipient.audit)).all())
            rows = session.scalars(
                select(Audit)
                .where(Audit.number > min(cursors.values()), Audit.action.in_(NOTIFIED_ACTIONS))
                .order_by(Audit.number)
                .limit(BATCH_SIZE)
            ).all()
            described = [(row, *_describe(session, row)) for row in rows]
        if not rows:
            return 0
        created = [
            self._notification(name, kind, subject, row.at_s, summary, action)
            for row, kind, subject, summary, action in described
            for name, cursor in cursors.items()
            if kind and row.number > cursor and kind in self._subscribed_kinds[name]
        ]
        with self._store.write() as session:
            session.add_all(created)
            session.execute(update(Recipient).where(Recipient.audit < rows[-1].number).values(audit=rows[-1].number))
        return len(created)

    def collect_conditions(self, conditions: Iterable[Condition]) -> int:
        """Create notifications for new conditions that have lasted long enough, and return their number.

        Args:
            conditions: All current conditions. Notifications of other conditions are deleted after ``RETENTION_S``.
        """
        current = {(condition.kind, condition.subject): condition for condition in conditions}
        key_columns = (Notification.recipient, Notification.kind, Notification.subject)
        is_old = Notification.next_s < self._now() - RETENTION_S
        with self._store.read() as session:
            last_notified_s = {
                (name, kind, subject): at_s
                for name, kind, subject, at_s in session.execute(
                    select(*key_columns, func.max(Notification.at_s))
                    .where(Notification.kind.not_in(RUN_END_KINDS))
                    .group_by(*key_columns)
                )
            }
            old_rows = session.execute(
                select(Notification.number, Notification.kind, Notification.subject).where(is_old)
            )
            expired = [number for number, *key in old_rows if tuple(key) not in current][:BATCH_SIZE]
        created = [
            self._notification(
                name, condition.kind, condition.subject, condition.since_s, condition.summary, condition.action
            )
            for name, kinds in self._subscribed_kinds.items()
            for key, condition in current.items()
            if condition.kind in kinds
            and self._now() - condition.since_s >= self._min_duration_s[name].get(condition.kind, 0.0)
            and condition.since_s > last_notified_s.get((name, *key), 0.0) + SAME_OCCURRENCE_S
        ]
        if created or expired:
            with self._store.write() as session:
                session.add_all(created)
                session.execute(delete(Notification).where(Notification.number.in_(expired)))
        return len(created)

    def due(self, recipient: str) -> list[Message]:
        """Return a recipient's due notifications, oldest first."""
        with self._store.read() as session:
            rows = session.scalars(
                select(Notification)
                .where(
                    Notification.recipient == recipient,
                    Notification.told_s.is_(None),
                    Notification.tries <= len(RETRY_DELAYS_S),
                    Notification.next_s <= self._now(),
                )
                .order_by(Notification.number)
                .limit(BATCH_SIZE)
            ).all()
        return [
            Message(
                id=row.id, kind=row.kind, subject=row.subject, at_s=row.at_s, summary=row.summary, action=row.action
            )
            for row in rows
        ]

    def record_attempt(self, messages: Iterable[Message]) -> float | None:
        """Record an attempt before making it, and schedule the next one.

        If the attempt were recorded afterwards and that write failed, for example on a full disk, the notification
        would still be due and would be sent again immediately.

        Returns:
            Seconds until the next attempt; ``None`` if this is the last.
        """
        delays_s = []
        with self._store.write() as session:
            for row in _rows(session, messages):
                if row.tries < len(RETRY_DELAYS_S):
                    delays_s.append(RETRY_DELAYS_S[row.tries])
                    row.next_s = self._now() + delays_s[-1]
                row.tries += 1
        return min(delays_s, default=None)

    def record_result(self, messages: Iterable[Message], answer: str, *, is_delivered: bool) -> None:
        """Record the recipient's response to an attempt and, if it succeeded, the delivery time (column ``told_s``)."""
        with self._store.write() as session:
            for row in _rows(session, messages):
                row.answer, row.told_s = answer, self._now() if is_delivered else None

    def _notification(
        self, recipient: str, kind: str, subject: str, at_s: float, summary: str, action: str
    ) -> Notification:
        return Notification(
            id=secrets.token_hex(16),
            recipient=recipient,
            kind=kind,
            subject=subject,
            at_s=at_s,
            summary=one_line(summary),
            action=action,
            next_s=self._now(),
        )


def pending_by_recipient(store: Store) -> dict[str, tuple[int, str]]:
    """Return each recipient's number of pending notifications and its last response."""
    query = select(Notification.recipient, Notification.told_s, Notification.tries, Notification.answer)
    with store.read() as session:
        rows = session.execute(query.order_by(Notification.number)).all()
    by_recipient: dict[str, tuple[int, str]] = {}
    for name, delivered_s, tries, answer in rows:
        pending, last_response = by_recipient.get(name, (0, ""))
        by_recipient[name] = pending + (delivered_s is None and tries <= len(RETRY_DELAYS_S)), answer or last_response
    return by_recipient


def _describe(session: Session, row: Audit) -> tuple[Kind | None, str, str, str]:
    """Return an audit row's notification kind, subject, summary and suggested command."""
    if row.action in pipelines.KINDS:
        return pipelines.describe(row)
    if row.action in releases.KINDS:
        kind, summary, action = releases.describe(session, row)
        return kind, row.subject, summary, action
    kind, summary = _describe_run_end(session, row)
    return kind, row.subject, summary, f"fl run show {row.subject}"


def _describe_run_end(session: Session, row: Audit) -> tuple[Kind | None, str]:
    """Return the notification kind and summary for an audit row; the kind is ``None`` if the run has not ended."""
    after = json.loads(row.after or "{}")
    state, reason_suffix = after.get("state"), f": {after['reason']}" if after.get("reason") else ""
    if state == "failed":
        return "run.failed", f"run {row.subject} failed{reason_suffix}"
    if state == "stopped":
        return "run.ended", f"run {row.subject} was stopped{reason_suffix or f' by {row.who}'}"
    if state != "completed":
        return None, ""
    # Unlike the other ends, completion is final, so the stored run is still as the audit row describes it.
    run = session.scalar(select(Run).where(Run.name == row.subject, Run.state == "completed"))
    found = run_condition.of(run, row.at_s) if run else None
    if found is None or found.level == "good":
        return "run.ended", f"run {row.subject} is complete"
    return "run.ended", f"run {row.subject} {found.label}" + "".join(f"; {line}" for line in found.reasons[:3])


def _rows(session: Session, messages: Iterable[Message]) -> Sequence[Notification]:
    return session.scalars(select(Notification).where(Notification.id.in_([message.id for message in messages]))).all()
