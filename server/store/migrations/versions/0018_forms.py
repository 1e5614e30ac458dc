"""Adds the answers and drafts of the dashboard's forms, and its sign-in links."""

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
    op.create_table(
        "sign_in_links",
        sa.Column("sha256", sa.String(length=64), nullable=False),
        sa.Column("user", sa.Integer(), nullable=False),
        sa.Column("expires_s", sa.Double(), nullable=False),
        sa.ForeignKeyConstraint(["user"], ["users.number"], name=op.f("fk_sign_in_links_user")),
        sa.PrimaryKeyConstraint("sha256", name=op.f("pk_sign_in_links")),
    )


def downgrade() -> None:
    """Revert this migration."""
    for table in (*_SEALED_TABLES, "sign_in_links"):
        op.drop_table(table)
