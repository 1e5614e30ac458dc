"""Writes out that a pipeline's runs are unmasked where its files said nothing, because runs are now masked then."""

import json
from collections.abc import Callable
from typing import Any

import sqlalchemy as sa
from alembic import op

from fl.errors import ConfigError
from fl.runfile import RunConfig

revision = "0017"
down_revision = "0016"
branch_labels = None
depends_on = None


def upgrade() -> None:
    """Apply this migration."""
    _rewrite(_with_written_protection)


def downgrade() -> None:
    """Revert this migration."""
    _rewrite(_without_written_protection)


def _rewrite(change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    connection = op.get_bind()
    for name, key in (("pipelines", "number"), ("executions", "id")):
        table = sa.table(name, sa.column(key), sa.column("definition"))
        has_runs = table.c.definition.contains('"run"') | table.c.definition.contains('"gate"')
        # One at a time, because a definition may hold megabytes of code.
        for row in connection.scalars(sa.select(table.c[key]).where(has_runs)).all():
            is_row = table.c[key] == row
            definition = json.loads(connection.scalars(sa.select(table.c.definition).where(is_row)).one())
            if (changed := change(definition)) != definition:
                text = json.dumps(changed, sort_keys=True)
                connection.execute(sa.update(table).where(is_row).values(definition=text))


def _with_written_protection(definition: dict[str, Any]) -> dict[str, Any]:
    changed = dict(definition)
    if run := definition.get("run"):
        try:
            config = RunConfig.from_dict(run)
        except ConfigError:  # its executions failed before, and name the cause
            return definition
        if config.secagg is not None:
            return definition
        # All values are written out, by which the pipeline's status knows to compare them with the defaults.
        changed["run"] = config.to_dict() | {"secagg": False}
    if gate := definition.get("gate"):  # it may judge a model whose stored run file lacks the key
        changed["gate"] = {"secagg": "as_trained", **gate}
    return changed


def _without_written_protection(definition: dict[str, Any]) -> dict[str, Any]:
    changed = dict(definition)
    for name in ("run", "gate"):
        table = definition.get(name) or {}
        if table.get("secagg") in (False, "as_trained"):
            changed[name] = {key: value for key, value in table.items() if key != "secagg"}
    return changed
