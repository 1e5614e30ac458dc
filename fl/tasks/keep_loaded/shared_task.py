"""Decides whether a site's loaded data is still valid, where several sites share one task object and its modules.

A site with its own process repairs what a reader has done to the task's variables, or starts with a new task. Here
other sites and the simulator change these variables too, and the result must not depend on which sites had room for
their data. So data is valid only while a new call of its reader would find the same variables, and leave them so.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import TYPE_CHECKING

from fl.tasks.base import Task
from fl.tasks.user_code import code

if TYPE_CHECKING:
    from fl.tasks.user_code.snapshots.first_state import TaskSnapshot

log = logging.getLogger(__name__)


class SharedTask:
    """One site's view of the variables that a task's code can reach.

    Args:
        task: The user's task, without the simulator's wrappers.
    """

    def __init__(self, task: Task) -> None:
        self.is_custom = not code.is_built_in(type(task))
        self.task = task
        self._snapshot: TaskSnapshot | None = None

    def is_unchanged(self) -> bool:
        """Return whether the variables and ``functools`` caches are as at the last call of ``remember``."""
        if not self.has_same_variables():
            return False
        return self._snapshot is None or not self._snapshot.has_changed_cache()

    def has_same_variables(self) -> bool:
        """As ``is_unchanged``, but a ``functools`` cache may have been filled."""
        if not self.is_custom:
            return True
        if self._snapshot is None or self._snapshot.iterator:  # whose position cannot be compared
            return False
        try:
            return not self._snapshot.has_changed()
        except Exception:  # a task's objects may raise anything when they are inspected
            log.debug("cannot inspect the task's objects", exc_info=True)
            return False

    def objects(self) -> Mapping[int, object]:
        """Return the task's own objects by id, such as a cached dataset of which each site has a subset.

        A new call of a reader would get these objects with all their changes, so a site need not hash them.
        """
        return self._snapshot.visited if self._snapshot else {}

    def remember(self) -> None:
        """Take the present values as those that the loaded data depends on."""
        from fl.tasks.user_code.snapshots.first_state import TaskSnapshot  # imports torch

        self._snapshot = None
        try:
            self._snapshot = TaskSnapshot(self.task)
        except Exception:
            log.debug("cannot inspect the task's objects", exc_info=True)
