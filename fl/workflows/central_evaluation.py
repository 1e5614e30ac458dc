"""Centralised evaluation on the task's held-out data, for the round engine. torch is imported on first use."""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import traceback
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from fl import disclosure
from fl.arrays import Arrays
from fl.config.task_specs import spec_of
from fl.data import data_warnings
from fl.errors import ConfigError, FLError, RunError
from fl.metrics import pooled
from fl.metrics.risk_scores import RiskScores
from fl.metrics.thresholds import CORRECTED_LOSS, loss_correction
from fl.runfile import RunConfig, options
from fl.system.files import write_atomic
from fl.tasks import registry
from fl.tasks.base import Task
from fl.tasks.data.loading import loaders
from fl.tasks.interface.trainer import Feature
from fl.tasks.trainer.selection import trainer_of
from fl.workflows.training import CentreEvaluation

log = logging.getLogger(__name__)

PRIVATE_LOG = "centre-data.log"
"""File in a journal with the full text of errors and warnings about the centre's data. The API does not serve it."""


def centre_evaluation(
    config: RunConfig, task: Task | None = None, *, private_log: Path | None = None
) -> CentreEvaluation | None:
    """Return the centralised evaluation function, if the run file enables it; never for a run with ``[measure]``.

    Args:
        config: The run's configuration.
        task: The run's task, if it has already been created.
        private_log: Set it if the run's users must not see the centre's data. Errors and warnings are then redacted
            as at a site (``fl.disclosure``), and their full text is written to this file.

    Raises:
        ConfigError: If the task has no data at the centre.
        RunError: With ``private_log``, instead of any error of the task, here and in each evaluation.
    """
    if not config.evaluation.centre_every or not config.kind.has_rounds:
        return None
    guard = partial(_redacted, private_log, []) if private_log else contextlib.nullcontext
    return _CentralEvaluator(config, task or registry.create(config.task["name"], options(config.task)), guard)


class _CentralEvaluator:
    def __init__(
        self, config: RunConfig, task: Task, guard: Callable[[], contextlib.AbstractContextManager[None]]
    ) -> None:
        self._config = config
        self._redact = guard
        self._has_computed_unit = False
        self._warnings: set[str] = set()
        with self._guard():
            self._read(task)

    @contextlib.contextmanager
    def _guard(self) -> Iterator[None]:
        """Run the task's code, and keep its warnings for the journal."""
        with self._redact():
            with data_warnings.collect() as warnings:
                yield
            for warning in warnings:
                self._warnings.add(f"the centre's data: {warning.public}")
                data_warnings.warn(warning.message, public=warning.public)  # collecting kept it out of the log

    def _read(self, task: Task) -> None:
        trainer_of(task).require(Feature.CENTRAL_DATA)
        data = loaders.centre_data(task)
        if data is None:
            raise ConfigError(
                f"task {self._config.task['name']} has no data at the centre to evaluate on",
                hint="set evaluation.centre_every = 0",
                public=True,
            )
        self._task, self._data = task, data

    def amend(self, agreed: Mapping[str, Any]) -> None:
        """See ``fl.protocol.port.Amendable``."""
        self._has_computed_unit = spec_of(self._config.task).standardises and "target_std" in agreed
        with self._guard():
            self._read(self._task.with_options(agreed))

    def __call__(self, arrays: Arrays) -> tuple[int, dict[str, float]]:
        from fl.tasks.trainer.loop import evaluate

        training, asked = self._config.training, self._config.training.metrics or ()
        if adds_r2 := self._has_computed_unit and "r2" not in asked:
            training = dataclasses.replace(training, metrics=(*asked, "r2"))
        with self._guard():
            result = evaluate(self._task, arrays, self._data, training)
        self.tables = pooled.tables(asked, result.sums)
        metrics = {name: value for name, value in result.metrics.items() if name != "r2" or not adds_r2}
        if self._has_computed_unit and (factor := loss_correction(result.metrics, result.num_examples)) > 1:
            metrics[CORRECTED_LOSS] = metrics["loss"] * factor
        return result.num_examples, metrics

    def risk_scores(self, arrays: Arrays) -> RiskScores | None:
        """See ``fl.workflows.private_evaluation.ScoresRisks``."""
        from fl.tasks.trainer.loop import evaluate

        if ":" not in self._config.task["name"] and len(getattr(self._task, "classes", "")) != 2:
            return None
        training = dataclasses.replace(self._config.training, metrics=("auroc",))
        with self._guard(), contextlib.suppress(Exception):  # a custom task that is no classifier may raise anything
            return RiskScores.from_sums(evaluate(self._task, arrays, self._data, training).sums)
        return None


@contextlib.contextmanager
def _redacted(private_log: Path, entries: list[str]) -> Iterator[None]:
    """Keep values of the centre's data out of the journal and the run's log, which the whole project can read."""

    def record(text: str) -> str:
        entries.append(text)
        write_atomic(private_log, "".join(f"{entry}\n" for entry in entries), mode=0o600)
        return f"details: {private_log.name} in the run's directory at the centre"

    try:
        with data_warnings.collect() as warnings:
            yield
    except Exception as err:  # a library's or a custom task's error may quote data too
        has_public_text = isinstance(err, FLError) and (err.public or err.is_public)
        cause = disclosure.public(err) if has_public_text else type(err).__name__
        details = record(disclosure.private(err) if isinstance(err, FLError) else traceback.format_exc())
        raise RunError(f"evaluation at the centre: {cause} ({details})") from None
    for warning in warnings:
        if warning.message not in entries:
            log.warning("the centre's data: %s (%s)", warning.public, record(warning.message))
