"""Lifetime totals for Prometheus, summed resource usage, and indexes that keep pages from reading all history."""

import sqlalchemy as sa
from alembic import op

revision = "0012"
down_revision = "0011"
branch_labels = None
depends_on = None

_BUCKETS_S = ("0.1", "0.3", "1", "3", "10", "30", "100", "300", "1000", "3000", "10000")
_DURATIONS = {"wait": "closed_s - opened_s", "fold": "fold_s", "round": "committed_s - opened_s"}
_PARTIAL_INDEXES = (
    ("ix_replies_unsuccessful", "replies", ["site", "number"], "outcome IN ('failed', 'late', 'missing')"),
    ("ix_runs_tagged", "runs", ["category"], "tags <> '[]'"),
    ("ix_runs_directions", "runs", ["category"], """replace(config, '"directions": {', '') <> config"""),
)


def upgrade() -> None:
    """Apply this migration."""
    op.create_index("ix_runs_state_changed_s", "runs", ["state", "changed_s"])
    op.create_table(
        "totals",
        sa.Column("name", sa.String(length=32), nullable=False),
        sa.Column("label", sa.String(length=64), nullable=False),
        sa.Column("value", sa.Double(), nullable=False),
        sa.PrimaryKeyConstraint("name", "label", name=op.f("pk_totals")),
    )
    _fill_totals()
    if op.get_bind().dialect.name == "postgresql":  # SQLite's integers already have 64 bits
        op.alter_column("replies", "num_examples", type_=sa.BigInteger())
    op.create_index("ix_runs_counted", "runs", ["project", "state", "category"])
    for name, table, columns, condition in _PARTIAL_INDEXES:
        op.create_index(name, table, columns, sqlite_where=sa.text(condition), postgresql_where=sa.text(condition))
    op.create_table(
        "usage_sums",
        sa.Column("run", sa.Integer(), nullable=False),
        sa.Column("site", sa.String(length=63), nullable=False),
        sa.Column("energy_j", sa.Double(), nullable=True),
        sa.Column("measured", sa.Integer(), nullable=False),
        sa.Column("trainings", sa.Integer(), nullable=False),
        sa.Column("gpu_s", sa.Double(), nullable=True),
        sa.Column("cpu_s", sa.Double(), nullable=True),
        sa.Column("wall_s", sa.Double(), nullable=True),
        sa.Column("up_bytes", sa.BigInteger(), nullable=False),
        sa.ForeignKeyConstraint(["run"], ["runs.number"], name=op.f("fk_usage_sums_run")),
        sa.PrimaryKeyConstraint("run", "site", name=op.f("pk_usage_sums")),
    )
    op.create_index(op.f("ix_usage_sums_site"), "usage_sums", ["site"])


def downgrade() -> None:
    """Revert this migration."""
    op.drop_table("usage_sums")
    for name, table, _, _ in _PARTIAL_INDEXES:
        op.drop_index(name, table)
    op.drop_index("ix_runs_counted", "runs")
    if op.get_bind().dialect.name == "postgresql":
        op.alter_column("replies", "num_examples", type_=sa.Integer())
    op.drop_table("totals")
    op.drop_index("ix_runs_state_changed_s", "runs")


def _fill_totals() -> None:
    """Continue from the sums of the stored rows, which earlier releases exported."""
    committed = "rounds WHERE committed_s IS NOT NULL"
    _sum("rounds", committed)
    _sum("received_bytes", "rounds", amount="received_bytes")
    _sum("replies", "replies WHERE outcome <> 'asked'", label="phase || ' ' || outcome")
    _sum("reply_errors", "replies WHERE code <> ''", label="code")
    _sum("run_failures", "runs WHERE state = 'failed'")
    _sum("link_bytes", "counters", label="'up'", amount="up_bytes")
    _sum("link_bytes", "counters", label="'down'", amount="down_bytes")
    _sum("link_calls", "counters", amount="calls")
    for step, duration in _DURATIONS.items():
        cases = " ".join(f"WHEN {duration} <= {bound} THEN '{step} {bound}'" for bound in _BUCKETS_S)
        _sum("step_bucket", f"{committed} AND {duration} IS NOT NULL", label=f"CASE {cases} ELSE '{step} +Inf' END")
        _sum("step_seconds", committed, label=f"'{step}'", amount=duration)


def _sum(name: str, rows: str, *, label: str = "''", amount: str = "1") -> None:
    op.execute(
        f"""
        INSERT INTO totals (name, label, value) SELECT '{name}', label, sum(amount)
        FROM (SELECT {label} AS label, {amount} AS amount FROM {rows}) AS amounts WHERE amount > 0 GROUP BY label
        """  # noqa: S608
    )
