"""Decides at a site whether the model that a task builds can depend on the site's data."""

from __future__ import annotations

from pathlib import Path

from fl.data.access import is_inside
from fl.tasks.base import Site, Task


def is_custom(task: Task) -> bool:
    """Return whether a task has code of its own, which can read the data whenever it runs."""
    return not type(task).__module__.startswith(("fl.tasks.builtin.", "fl.analyses."))


def may_depend_on_data(task: Task, site: Site) -> bool:
    """Return whether the task is custom, or takes its base model from inside the site's dataset."""
    if is_custom(task):
        return True
    base = getattr(task, "base", None)
    return bool(base and site.data_dir and is_inside(site.data_dir, Path(str(base))))
