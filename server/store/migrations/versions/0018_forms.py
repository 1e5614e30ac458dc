"""Adds the answers and drafts of forms, and sign-in links. Lists the runs whose summaries lack their caveats."""

import sqlalchemy as sa
from alembic import op

revision = "0018"
down_revision = "0017"
branch_labels = None
depends_on = None

_SEALED_TABLES = ("kept_answers", "form_drafts")
_DUE = """
    INSERT INTO backfills (step, run, awaits_journal)
    SELECT 'summary', number, false FROM runs
    WHERE lines > 0
    AND number NOT IN (SELECT run FROM backfills WHERE step = 'summary')
"""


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
    op.create_table(
        "sign_in_links",
        sa.Column("sha256", sa.String(length=64), nullable=False),
        sa.Column("user", sa.Integer(), nullable=False),
        sa.Column("expires_s", sa.Double(), nullable=False),
        sa.ForeignKeyConstraint(["user"], ["users.number"], name=op.f("fk_sign_in_links_user")),
        sa.PrimaryKeyConstraint("sha256", name=op.f("pk_sign_in_links")),
    )
    op.execute(sa.text(_DUE))


def downgrade() -> None:
    """Revert this migration."""
    for table in (*_SEALED_TABLES, "sign_in_links"):
        op.drop_table(table)
