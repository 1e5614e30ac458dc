"""Lists the private runs whose models state only the ε of their own run, for the backfill ``privacy``."""

import sqlalchemy as sa
from alembic import op

revision = "0016"
down_revision = "0015"
branch_labels = None
depends_on = None

_DUE = """
    INSERT INTO backfills (step, run, awaits_journal)
    SELECT 'privacy', number, false FROM runs
    WHERE number IN (SELECT run FROM models)
    AND (config LIKE '%"privacy": {%' OR (summary LIKE '%"epsilon": %' AND summary NOT LIKE '%"epsilon": null%'))
"""


def upgrade() -> None:
    """Apply this migration."""
    op.execute(sa.text(_DUE))


def downgrade() -> None:
    """Revert this migration."""
    op.execute(sa.text("DELETE FROM backfills WHERE step = 'privacy'"))
