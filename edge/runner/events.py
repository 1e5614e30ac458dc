"""The runner's events for the site's stdout: each task's start, end and failure.

``runner.log`` has everything that tasks print and the full text of their errors, so it can contain records and is never
copied to stdout. These events go to ``tasks.log`` instead, which no task has open. They contain only text that the
centre also receives, the task's times, and the path of ``runner.log``.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from pathlib import Path

from edge.runner.task import clientapp
from fl import disclosure
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.protocol import time_parts
from fl.system.logs.log_records import file_handler


class TaskEvents:
    """Appends to ``tasks.log``. Create it after the last fork, so that tasks do not inherit the file.

    Args:
        path: The file to append to.
        private_log: The file with the full errors.
    """

    def __init__(self, path: Path, private_log: Path) -> None:
        self._private_log = private_log
        self._log = logging.Logger("edge.runner")  # unregistered, so no other code can log to it
        self._log.addHandler(file_handler(path))
        self._pending_runs: set[int] = set()

    def started(self, task: Task) -> None:
        """Log the start of a task."""
        self._write(logging.INFO, task, "started")

    def pending(self, task: Task) -> None:
        """Log that a run waits for the owner's approval, once, however often the centre asks."""
        if not self.is_pending(task):
            self._pending_runs.add(task.run_id)
            self._write(logging.WARNING, task, "waits for the owner's approval: fl site study list")

    def is_pending(self, task: Task) -> bool:
        """Return whether the previous task of the same run waited for approval."""
        return task.run_id in self._pending_runs

    def ended(
        self,
        task: Task,
        reply_file: Path,
        took_s: float,
        *,
        has_raised: bool,
        parts_s: Mapping[str, float] | None = None,
    ) -> None:
        """Log the end of a task. A failure is quoted from the reply, where it is already redacted."""
        self._pending_runs.discard(task.run_id)
        if reason := clientapp.failure_of(reply_file, reads_content=has_raised):
            self._write(logging.ERROR, task, f"failed after {took_s:.2f} s: {reason} (details: {self._private_log})")
        elif parts := time_parts.describe(parts_s or {}):
            self._write(logging.INFO, task, f"finished in {took_s:.2f} s ({parts})")
        else:
            self._write(logging.INFO, task, f"finished in {took_s:.2f} s")

    def abandoned(self, task: Task, reason: str) -> None:
        """Log that a task ended without a reply from its app."""
        self._write(logging.WARNING, task, f"was abandoned: {reason}")

    def cancelled(self, task: Task) -> None:
        """Log that the centre withdrew a task's message, as it does when a round closes without this site."""
        self._write(logging.INFO, task, "was cancelled by the centre")

    def crashed(self, err: BaseException) -> None:
        """Log the error that ends the runner, with its stack but without its message, which may quote a task."""
        self._log.error("the runner failed (details: %s)\n%s", self._private_log, disclosure.public_traceback(err))

    def _write(self, level: int, task: Task, text: str) -> None:
        number = messages.round_of(task.message)
        where = f"run {task.run_id}" + ("" if number is None else f", round {number}")
        fields = {"run_id": task.run_id, "round": number}
        self._log.log(level, "%s: the %s task %s", where, task.kind, text, extra=fields)
