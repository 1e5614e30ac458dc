"""The list of what earlier releases left incomplete, and the completions that need nothing but the store."""

import json

import sqlalchemy as sa
from alembic import op

revision = "0013"
down_revision = "0012"
branch_labels = None
depends_on = None

_OFFLINE_AFTER_S = 60.0
_LACKS_MISSING_SITES = """summary NOT LIKE '%"missing_sites": %'"""
_DUE = {
    "links": "SELECT DISTINCT 0 AS run FROM runs",
    "logs": "SELECT DISTINCT 0 AS run FROM runs",
    "submissions": "SELECT DISTINCT 0 AS run FROM runs",
    "card": "SELECT DISTINCT run FROM models WHERE provenance = ''",
    "parent": """
        SELECT DISTINCT run FROM models JOIN runs ON runs.number = models.run
        WHERE parent_run IS NULL AND provenance <> '' AND provenance NOT LIKE '%"initial_digest": %'
        AND config LIKE '%"initial_model": "%'
    """,
    "results": """
        SELECT number AS run FROM runs WHERE state = 'completed' AND config LIKE '%"measure": {%'
        AND EXISTS (SELECT 1 FROM models WHERE provenance = '')
    """,
    "summary": f"SELECT number AS run FROM runs WHERE lines > 0 AND {_LACKS_MISSING_SITES}",  # noqa: S608
}
"""By step of ``server.store.migrations.backfills``, the runs that need it."""


def upgrade() -> None:
    """Apply this migration."""
    op.create_table(
        "backfills",
        sa.Column("step", sa.String(length=16), nullable=False),
        sa.Column("run", sa.Integer(), autoincrement=False, nullable=False),
        sa.Column("awaits_journal", sa.Boolean(), nullable=False),
        sa.PrimaryKeyConstraint("step", "run", name=op.f("pk_backfills")),
    )
    complete(op.get_bind())


def downgrade() -> None:
    """Revert this migration."""
    op.drop_table("backfills")


def complete(connection: sa.Connection) -> None:
    """List the backfills that are due, and complete the rows that need no file."""
    for step, runs in _DUE.items():
        rows = f"SELECT '{step}', run, false FROM ({runs}) AS due"  # noqa: S608
        connection.execute(sa.text(f"INSERT INTO backfills (step, run, awaits_journal) {rows}"))
    _add_missing_sites(connection)
    _add_heartbeat(connection)


def _add_missing_sites(connection: sa.Connection) -> None:
    """Until a summary is rebuilt from its journal, the sites that never trained are the known missing ones."""
    outdated = f"SELECT number FROM runs WHERE summary LIKE '{{%' AND {_LACKS_MISSING_SITES}"  # noqa: S608
    for number in connection.scalars(sa.text(outdated)).all():
        key = {"number": number}
        summary = json.loads(connection.scalar(sa.text("SELECT summary FROM runs WHERE number = :number"), key))
        text = json.dumps(summary | {"missing_sites": summary.get("never_trained", [])})
        connection.execute(sa.text("UPDATE runs SET summary = :text WHERE number = :number"), key | {"text": text})


def _add_heartbeat(connection: sa.Connection) -> None:
    """Release 0.1.0 stored no heartbeat, but its gateway ran at least until the latest contact of a site."""
    last_s = connection.scalar(sa.text("SELECT max(seen_s) FROM sites"))
    if last_s is None or connection.scalar(sa.text("SELECT count(*) FROM gateway_heartbeat")):
        return
    for statement in (
        "INSERT INTO gateway_heartbeat (number, started_s, at_s) VALUES (1, :last_s, :last_s)",
        "UPDATE sites SET disconnected_s = seen_s WHERE disconnected_s IS NULL AND seen_s < :silent_s",
        "UPDATE sites SET holds_until_s = 0 WHERE holds_until_s > :last_s",
    ):
        connection.execute(sa.text(statement), {"last_s": last_s, "silent_s": last_s - _OFFLINE_AFTER_S})
