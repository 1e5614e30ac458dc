"""What the runner requires of an executor."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from edge.runner.task.clientapp import App
from edge.runner.task.grant import Grant
from edge.runner.task.outcome import TaskOutcome
from edge.runner.task.run_step import RunStep
from edge.runner.task.task_state import TaskState
from fl.protocol.requirements import Report


def ignore_progress(fraction: float | None) -> None:
    """The default ``on_progress``."""


@dataclasses.dataclass(frozen=True, slots=True)
class Execution:
    """One message for an executor to run an app on."""

    app: App
    received: Path
    """The input file, with the message."""
    answered: Path
    """The output file, for the reply."""
    _: dataclasses.KW_ONLY
    beat: Callable[[], None]
    """Called periodically. An exception from it cancels the task and propagates."""
    gpu_left_s: float | None = None
    """How long the task may hold a GPU."""
    dataset_path: Path | None = None
    """The only data that a task pod mounts; ``None`` mounts all volumes."""
    reuse_key: str = ""
    """Tasks with the same non-empty key may run in one process, which stays loaded until ``release``."""
    keep_loaded: bool = False
    """Whether the run has asked for that, so that the default bound on the process's memory does not apply."""
    state: TaskState | None = None
    """The site state that the task may use."""
    step: RunStep | None = None
    """The task's place in its run, which decides how its pod is sized. All tasks without one count as one run."""
    grant: Grant | None = None
    """The rights of its custom code; ``None`` for a built-in task."""
    on_progress: Callable[[float | None], None] = ignore_progress
    """Called about once a second while the app's code runs, with its latest fraction done, if any."""


class TaskExecutor(Protocol):
    """Runs the app for a task: in a forked process (``warm.executor``) or a pod (``pods.executor``)."""

    gpu_s: float
    """How long the last ``run`` held a GPU, also if it was cancelled."""

    @property
    def holds_gpu(self) -> bool:
        """Whether a process or pod holds a GPU between tasks. The runner counts that time."""

    def prepare(self) -> None:
        """Prepare for tasks. Called once, before the first poll."""

    def run(self, execution: Execution) -> TaskOutcome:
        """Run the app on one message. Changes to the site state are on disk when this method returns."""

    def check_requirements(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> Report:
        """Compare the app's declared requirements with the environment of its tasks, without running the app."""

    def data_version(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> str | None:
        """Return ``clientapp.data_version`` as the task would see it, without running the app."""

    def settle(self) -> None:
        """Clean up after a task, once its reply has been delivered."""

    def release(self, *, run: str | None = None) -> None:
        """End a run's loaded process and free its GPU, if any, given ``RunStep.run``; by default, for all."""

    def delete_working_copy(self, run: str) -> None:
        """Delete a run's copy of its project. Unlike ``release``, this is safe during another run's task."""

    def idle(self) -> None:
        """Do housekeeping between tasks. Called every few seconds, and when ``fileno`` is readable."""

    def fileno(self) -> int | None:
        """Return a file descriptor that becomes readable on an urgent event, or ``None``."""
