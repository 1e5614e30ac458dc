"""Adds the answers and drafts of the dashboard's forms."""

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None

_SEALED_TABLES = ("kept_answers", "form_drafts")


def upgrade() -> None:
    """Apply this migration."""
    for table in _SEALED_TABLES:
        op.create_table(
            table,
            sa.Column("name", sa.String(length=64), nullable=False),
            sa.Column("sealed", sa.Text(), nullable=False),
            sa.Column("expires_s", sa.Double(), nullable=False),
            sa.PrimaryKeyConstraint("name", name=op.f(f"pk_{table}")),
        )
    op.create_index(op.f("ix_kept_answers_expires_s"), "kept_answers", ["expires_s"])


def downgrade() -> None:
    """Revert this migration."""
    for table in _SEALED_TABLES:
        op.drop_table(table)
