"""The columns that a run file reads, for a site's runner, which must import neither torch nor custom code."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.errors import FLError
from fl.tasks import registry


def columns_of(task_table: Mapping[str, Any]) -> tuple[str, ...] | None:
    """Return the columns that a ``[task]`` table names, without reading data.

    Returns:
        ``None`` for a custom task, which may read any column, and for an invalid table, which the site refuses later.

    Example:
        >>> columns_of({"name": "tabular", "target": "ill", "columns": ["age"], "group": "pid"})
        ('age', 'ill', 'pid')
    """
    name = task_table.get("name")
    if not isinstance(name, str) or name not in registry.BUILT_IN:
        return None
    try:
        return registry.create(name, {key: value for key, value in task_table.items() if key != "name"}).used_columns()
    except (FLError, TypeError, ValueError):
        return None
