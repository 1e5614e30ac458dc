"""What the runner requires of an executor."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from edge.runner.clientapp import App
from edge.runner.grant import Grant
from edge.runner.outcome import TaskOutcome
from edge.runner.run_step import RunStep
from edge.runner.task_state import TaskState
from fl.protocol.requirements import Report


class TaskExecutor(Protocol):
    """Runs the app for a task: in a forked process (``warm.executor``) or a pod (``pods.executor``).

    The pod executor also has ``data_version``, because its runner cannot see the dataset's files.
    """

    gpu_s: float
    """How long the last ``run`` held a GPU, also if it was cancelled."""

    @property
    def holds_gpu(self) -> bool:
        """Whether a process or pod holds a GPU between tasks. The runner counts that time."""

    def prepare(self) -> None:
        """Prepare for tasks. Called once, before the first poll."""

    def run(
        self,
        app: App,
        received: Path,
        answered: Path,
        *,
        beat: Callable[[], None],
        gpu_left_s: float | None = None,
        dataset_path: Path | None = None,
        reuse_key: str = "",
        keep_loaded: bool = False,
        state: TaskState | None = None,
        step: RunStep | None = None,
        grant: Grant | None = None,
        on_progress: Callable[[float | None], None] = ...,
    ) -> TaskOutcome:
        """Run the app on one message. An exception from ``beat`` cancels the task and propagates.

        A task pod mounts only ``dataset_path``, or all volumes if it is ``None``. Tasks with the same non-empty
        ``reuse_key`` may run in one process, which stays until ``release``: within a memory bound, or without one if
        the run has asked for ``keep_loaded``. Changes to ``state`` are on disk when this method returns.
        Task pods are measured and sized for the run of ``step``. While the app's code runs, ``on_progress`` is called
        about once a second, with the fraction that the task reports as done. Custom code has a ``grant``.
        """

    def check_requirements(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> Report:
        """Compare the app's declared requirements with the environment of its tasks, without running the app."""

    def settle(self) -> None:
        """Clean up after a task, once its reply has been delivered."""

    def release(self, *, run: str | None = None) -> None:
        """End the process and free the GPU that are kept for a run (``RunStep.run``), if any; by default, for all."""

    def delete_working_copy(self, run: str) -> None:
        """Delete a run's copy of its project. Unlike ``release``, this is safe during another run's task."""

    def idle(self) -> None:
        """Do housekeeping between tasks. Called every few seconds, and when ``fileno`` is readable."""

    def fileno(self) -> int | None:
        """Return a file descriptor that becomes readable on an urgent event, or ``None``."""
