"""Writes out the values of each pipeline whose defaults have changed, so that its runs stay the same."""

import dataclasses
import json
from typing import Any

import sqlalchemy as sa
from alembic import op

from fl.errors import ConfigError
from fl.journal.upgrade import with_first_defaults
from fl.runfile import RunConfig

revision = "0015"
down_revision = "0014"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply this migration."""
    connection = op.get_bind()
    for name, key in (("pipelines", "number"), ("executions", "id")):
        table = sa.table(name, sa.column(key), sa.column("definition"))
        with_run = sa.select(table.c[key]).where(table.c.definition.contains('"run"'))
        for row in connection.scalars(with_run).all():  # a definition may hold megabytes of code
            is_row = table.c[key] == row
            definition = json.loads(connection.scalars(sa.select(table.c.definition).where(is_row)).one())
            if run := _written_out(definition.get("run")):
                text = json.dumps({**definition, "run": run}, sort_keys=True)
                connection.execute(sa.update(table).where(is_row).values(definition=text))


def downgrade() -> None:
    """Revert this migration. The written values mean the same to the earlier revision."""


def _written_out(run: dict[str, Any] | None) -> dict[str, Any] | None:
    """Return a run file with all its values; ``None`` if it needs no change."""
    if run is None:
        return None
    try:
        before = _as_before(run)
    except ConfigError:  # its executions failed before, and name the cause
        return None
    try:
        return None if RunConfig.from_dict(run) == before else before.to_dict()
    except ConfigError:
        return before.to_dict()


def _as_before(run: dict[str, Any]) -> RunConfig:
    if run.get("version") != 2:
        return RunConfig.from_tables(with_first_defaults(run), is_stored=True)
    config = RunConfig.from_dict(run)
    if config.privacy:
        limits = with_first_defaults(run)["privacy"]["metric_limits"]
        config = dataclasses.replace(config, privacy=dataclasses.replace(config.privacy, metric_limits=dict(limits)))
    return dataclasses.replace(config, training=dataclasses.replace(config.training, own_rate=None))
