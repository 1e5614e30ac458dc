"""Adds the causes of runs, rounds and replies, and derives those of the stored rows from their texts."""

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


def upgrade() -> None:
    """Apply this migration."""
    for table in _TABLES:
        op.add_column(table, sa.Column("cause", sa.String(length=32), nullable=False, server_default=""))
    _derive("runs", "reason", journal_upgrade.failure_cause, "state = 'failed'")
    _derive("rounds", "because", journal_upgrade.attempt_cause, "because <> ''")
    _derive("replies", "reason", lambda text: journal_upgrade.reply_reason(text).cause, "reason <> ''")


def downgrade() -> None:
    """Revert this migration."""
    for table in _TABLES:
        op.drop_column(table, "cause")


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
