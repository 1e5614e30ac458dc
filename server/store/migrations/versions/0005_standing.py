"""Cached site standings for filters and counts, failures since the last success, and round deadlines."""

import sqlalchemy as sa
from alembic import op

revision = "0005"
down_revision = "0004"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply this migration."""
    op.add_column("sites", sa.Column("standing", sa.String(length=48), nullable=False, server_default=""))
    op.add_column("sites", sa.Column("said", sa.Text(), nullable=False, server_default=""))
    op.add_column("sites", sa.Column("holds_until_s", sa.Double(), nullable=False, server_default="0"))
    op.create_index("ix_sites_standing", "sites", ["standing", "id"])
    op.create_index("ix_sites_holds_until_s", "sites", ["holds_until_s"])
    op.create_table(
        "tallies",
        sa.Column("standing", sa.String(length=48), nullable=False),
        sa.Column("sites", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("standing", name=op.f("pk_tallies")),
    )
    op.add_column("rounds", sa.Column("until_s", sa.Double(), nullable=True))
    op.add_column("replies", sa.Column("until_s", sa.Double(), nullable=True))
    asked = sa.text("outcome = 'asked'")
    op.create_index("ix_replies_asked", "replies", ["site"], sqlite_where=asked, postgresql_where=asked)
    op.create_table(
        "failures",
        sa.Column("site", sa.String(length=63), nullable=False),
        sa.Column("phase", sa.String(length=16), nullable=False),
        sa.Column("count", sa.Integer(), nullable=False),
        sa.Column("since_s", sa.Double(), nullable=False),
        sa.Column("run", sa.Integer(), nullable=False),
        sa.Column("round", sa.Integer(), nullable=False),
        sa.Column("code", sa.String(length=32), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.ForeignKeyConstraint(["run"], ["runs.number"], name=op.f("fk_failures_run")),
        sa.PrimaryKeyConstraint("site", "phase", name=op.f("pk_failures")),
    )


def downgrade() -> None:
    """Revert this migration."""
    op.drop_table("failures")
    op.drop_index("ix_replies_asked", "replies")
    op.drop_column("replies", "until_s")
    op.drop_column("rounds", "until_s")
    op.drop_table("tallies")
    op.drop_index("ix_sites_holds_until_s", "sites")
    op.drop_index("ix_sites_standing", "sites")
    for name in ("holds_until_s", "said", "standing"):
        op.drop_column("sites", name)
