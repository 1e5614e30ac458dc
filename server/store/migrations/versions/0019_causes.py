"""Adds the causes of runs, rounds, replies and certificates, and derives those of the stored rows from their texts."""

import re
from collections.abc import Callable

import sqlalchemy as sa
from alembic import op

from fl.causes import Cause
from fl.journal import upgrade as journal_upgrade

revision = "0019"
down_revision = "0018"
branch_labels = None
depends_on = None

_TABLES = ("runs", "rounds", "replies")
_BATCH = 10_000
_REVOKED = re.compile(r"\S+ was revoked at \d")


def upgrade() -> None:
    """Apply this migration."""
    for table in _TABLES:
        op.add_column(table, sa.Column("cause", sa.String(length=32), nullable=False, server_default=""))
    _derive("runs", "reason", journal_upgrade.failure_cause, "state = 'failed'")
    _derive("rounds", "because", journal_upgrade.attempt_cause, "because <> ''")
    _derive("replies", "reason", lambda text: journal_upgrade.reply_reason(text).cause, "reason <> ''")
    op.add_column("certificates", sa.Column("is_site_revoked", sa.Boolean(), nullable=False, server_default=sa.false()))
    _mark_revoked()


def downgrade() -> None:
    """Revert this migration."""
    for table in _TABLES:
        op.drop_column(table, "cause")
    op.drop_column("certificates", "is_site_revoked")


def _mark_revoked() -> None:
    rows = sa.table("certificates", sa.column("sha256"), sa.column("ended_why"), sa.column("is_site_revoked"))
    connection = op.get_bind()
    candidates = sa.select(rows.c.sha256, rows.c.ended_why).where(rows.c.ended_why.contains(" was revoked at "))
    for digest, text in connection.execute(candidates).all():
        if _REVOKED.match(text):
            connection.execute(rows.update().where(rows.c.sha256 == digest).values(is_site_revoked=sa.true()))


def _derive(table: str, column: str, cause_of: Callable[[str], Cause | None], condition: str) -> None:
    """Update by batches of texts, because the column has no index, so that each statement reads the whole table."""
    rows = sa.table(table, sa.column(column), sa.column("cause"))
    connection = op.get_bind()
    texts: dict[Cause, list[str]] = {}
    for text in connection.scalars(sa.select(rows.c[column]).where(sa.text(condition)).distinct()).all():
        if cause := cause_of(text):
            texts.setdefault(cause, []).append(text)
    for cause, found in texts.items():
        for start in range(0, len(found), _BATCH):
            is_selected = rows.c[column].in_(found[start : start + _BATCH])
            connection.execute(rows.update().where(sa.text(condition), is_selected).values(cause=cause.value))
