"""The origin of each session, access token and ``flwr login``, so that a revocation reaches what a token opened."""

import json

import sqlalchemy as sa
from alembic import op

revision = "0014"
down_revision = "0013"
branch_labels = None
depends_on = None

_OPENED_BY_A_TOKEN = ("web_sessions", "device_logins")


def upgrade() -> None:
    """Apply this migration."""
    op.add_column("access_tokens", sa.Column("parent", sa.String(length=64), nullable=True))
    op.add_column("access_tokens", sa.Column("created_by", sa.String(length=64), nullable=True))
    _add_creators(op.get_bind())
    for table in _OPENED_BY_A_TOKEN:
        op.add_column(table, sa.Column("token", sa.String(length=64), nullable=True))
        # This ends them, because no token has that hash. The token that opened one may have been revoked.
        op.execute(f"UPDATE {table} SET token = 'unknown'")  # noqa: S608


def downgrade() -> None:
    """Revert this migration."""
    for table in _OPENED_BY_A_TOKEN:
        op.execute(f"DELETE FROM {table}")  # noqa: S608
        op.drop_column(table, "token")
    op.drop_column("access_tokens", "created_by")
    op.drop_column("access_tokens", "parent")


def _add_creators(connection: sa.Connection) -> None:
    """The audit log has the user who created each token, but not the token with which they did."""
    additions = sa.text("""SELECT who, "after" FROM audit WHERE action = 'token.add' AND via IN ('api', 'web')""")
    creators = {json.loads(after or "{}").get("id"): who for who, after in connection.execute(additions)}
    update = sa.text("UPDATE access_tokens SET created_by = :who WHERE sha256 = :sha256")
    for sha256 in connection.scalars(sa.text("SELECT sha256 FROM access_tokens")).all():
        if who := creators.get(sha256[:12]):
            connection.execute(update, {"who": who, "sha256": sha256})
