"""Creates a task for the policy's checks, outside the task's own process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.tasks import registry
from fl.tasks.base import Task
from fl.tasks.builtin.tabular_data import TableOptions
from fl.tasks.registry.unloaded import UnloadedTask


def checkable_task(settings: Mapping[str, Any]) -> Task:
    """Return a built-in task on a table, or else a placeholder. Other tasks check paths that only their pods may have.

    Raises:
        FLError: If the settings are invalid.
    """
    options = dict(settings)
    name = str(options.pop("name", ""))
    if name not in registry.BUILT_IN:
        return UnloadedTask()
    task = registry.create(name, options)
    return task if isinstance(task, TableOptions) else UnloadedTask()
