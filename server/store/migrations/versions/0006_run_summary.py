"""The summary of each run: its best round, sites that never trained, undefined metrics and data warnings."""

import sqlalchemy as sa
from alembic import op

revision = "0006"
down_revision = "0005"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply this migration."""
    op.add_column("runs", sa.Column("summary", sa.Text(), nullable=False, server_default=""))


def downgrade() -> None:
    """Revert this migration."""
    op.drop_column("runs", "summary")
