"""Stands for a custom task in the stages of secure aggregation that only handle keys."""

from __future__ import annotations

from typing import NoReturn

from fl.errors import TaskError
from fl.tasks.base import Site, Task


class UnloadedTask(Task):
    """A task that was not imported. The checks that need the real one run in the stage ``mask``, before it computes."""

    def model(self) -> NoReturn:
        raise TaskError("the task is not loaded in this stage of secure aggregation", public=True)

    def train_data(self, site: Site) -> NoReturn:
        self.model()

    def evaluation_data(self, site: Site) -> NoReturn:
        self.model()
