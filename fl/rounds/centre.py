"""Evaluation at the centre, on the task's own held-out data; torch is imported when it first happens."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fl.arrays import Arrays
from fl.errors import ConfigError
from fl.rounds.config import RunConfig, options
from fl.rounds.engine import CentreEvaluation
from fl.tasks import registry
from fl.tasks.base import Task


def centre_evaluation(config: RunConfig, task: Task | None = None) -> CentreEvaluation | None:
    """How the centre evaluates, if the run file asks for it.

    Args:
        config: The run's.
        task: Its task, if that is made already.

    Raises:
        ConfigError: If the task has no data at the centre.
    """
    if not config.evaluation.centre_every:
        return None
    return _AtCentre(config, task or registry.create(config.task["name"], options(config.task)))


class _AtCentre:
    def __init__(self, config: RunConfig, task: Task) -> None:
        self._config = config
        self._read(task)

    def _read(self, task: Task) -> None:
        data = task.centre_data()
        if data is None:
            raise ConfigError(
                f"task {self._config.task['name']} has no data at the centre to evaluate on",
                hint="set evaluation.centre_every = 0",
            )
        self._task, self._data = task, data

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """See ``fl.rounds.port.Amendable``."""
        self._read(self._task.amended(agreed))

    def __call__(self, arrays: Arrays) -> tuple[int, dict[str, float]]:
        from fl.tasks.loop import evaluate

        result = evaluate(self._task, arrays, self._data, self._config.training)
        return result.num_examples, dict(result.metrics)
