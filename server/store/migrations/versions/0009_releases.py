"""Signed model releases, and what each site serves."""

import sqlalchemy as sa
from alembic import op

revision = "0009"
down_revision = "0008"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply this migration."""
    op.create_table(
        "releases",
        sa.Column("id", sa.Integer(), nullable=False),
        sa.Column("project", sa.String(length=63), nullable=False),
        sa.Column("alias", sa.String(length=63), nullable=False),
        sa.Column("number", sa.Integer(), nullable=False),
        sa.Column("model", sa.Integer(), nullable=False),
        sa.Column("digest", sa.String(length=64), nullable=False),
        sa.Column("document", sa.Text(), nullable=False),
        sa.Column("key", sa.String(length=64), nullable=False),
        sa.Column("signature", sa.String(length=128), nullable=False),
        sa.Column("sites", sa.Text(), nullable=False),
        sa.Column("canary_labels", sa.Text(), nullable=False),
        sa.Column("canaries", sa.Text(), nullable=False),
        sa.Column("soak_s", sa.Double(), nullable=False),
        sa.Column("soak_ends_s", sa.Double(), nullable=True),
        sa.Column("state", sa.String(length=16), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("by", sa.String(length=64), nullable=False),
        sa.Column("created_s", sa.Double(), nullable=False),
        sa.Column("changed_s", sa.Double(), nullable=False),
        sa.ForeignKeyConstraint(["model"], ["models.number"], name=op.f("fk_releases_model")),
        sa.PrimaryKeyConstraint("id", name=op.f("pk_releases")),
        sa.UniqueConstraint("project", "alias", "number", name=op.f("uq_releases_project")),
    )
    op.create_table(
        "served",
        sa.Column("site", sa.Integer(), nullable=False),
        sa.Column("project", sa.String(length=63), nullable=False),
        sa.Column("alias", sa.String(length=63), nullable=False),
        sa.Column("active", sa.Integer(), nullable=False),
        sa.Column("previous", sa.Integer(), nullable=False),
        sa.Column("latest", sa.Integer(), nullable=False),
        sa.Column("state", sa.String(length=16), nullable=False),
        sa.Column("reason", sa.Text(), nullable=False),
        sa.Column("since_s", sa.Double(), nullable=False),
        sa.Column("has_traffic", sa.Boolean(), nullable=False),
        sa.Column("requests", sa.BigInteger(), nullable=True),
        sa.Column("errors", sa.BigInteger(), nullable=True),
        sa.Column("p95_ms", sa.Double(), nullable=True),
        sa.Column("drift", sa.Text(), nullable=True),
        sa.Column("drift_since_s", sa.Double(), nullable=True),
        sa.ForeignKeyConstraint(["site"], ["sites.number"], name=op.f("fk_served_site")),
        sa.PrimaryKeyConstraint("site", "project", "alias", name=op.f("pk_served")),
    )
    op.create_index("ix_served_project", "served", ["project", "alias"])
    op.create_table(
        "release_floor",
        sa.Column("number", sa.Integer(), nullable=False),
        sa.Column("value", sa.Integer(), nullable=False),
        sa.PrimaryKeyConstraint("number", name=op.f("pk_release_floor")),
    )


def downgrade() -> None:
    """Revert this migration."""
    op.drop_table("release_floor")
    op.drop_table("served")
    op.drop_table("releases")
