"""A cheap snapshot of the variables that a task's code can change."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch

from fl.tasks.base import Task
from fl.tasks.user_code.snapshots.walk import Snapshot
from simulations.world.attacks import PoisonedTask
from simulations.world.pooled import PooledTask

MAX_ARRAY_ITEMS = 4096


class Variables(Snapshot):
    """A small snapshot of a task. It imports nothing, so that taking it cannot change a result."""

    _max_parts = 1000
    _max_items = 16

    def __init__(self, task: Task) -> None:
        own_task = task.inner if isinstance(task, PoisonedTask | PooledTask) else task
        super().__init__(own_task, "task", copies_bytes=0)

    def _visit(self, name: str, value: Any) -> Iterable[tuple[str, object]]:
        is_array = isinstance(value, np.ndarray | torch.Tensor)
        if is_array and (torch.nn.parameter.is_lazy(value) or math.prod(value.shape) > MAX_ARRAY_ITEMS):
            return ()  # probably data, whose checksums would slow the run down
        return super()._visit(name, value)

    def _import_module(self, name: str, names: frozenset[str]) -> object:
        return sys.modules.get(name)
