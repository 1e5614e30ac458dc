"""Divides one task's time, from the runner's clock and from what the task's process reports."""

from __future__ import annotations

import contextlib
import time
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from edge.runner.executors.reuse import Reuse
from edge.runner.task.outcome import TaskOutcome
from edge.runner.task.run_step import RunStep
from edge.status.round_times import Recorder, SiteRound
from fl.protocol import time_parts
from fl.protocol.time_parts import Process

_NOTABLE_TRANSFER_S = 0.1
"""A shorter download is not worth rewriting the reply."""


class TaskTimer:
    """Starts when it is created.

    Attributes:
        parts_s: The seconds of each part so far. ``transfer`` is the wait for downloads.
    """

    def __init__(self) -> None:
        self.parts_s: dict[str, float] = defaultdict(float)
        self._since = time.monotonic()
        self._step: RunStep | None = None
        self._not_kept = ""
        self._process = Process.ENDED

    def lap(self, part: str) -> None:
        """Count the time since the previous call as ``part``."""
        now = time.monotonic()
        self.parts_s[part] += now - self._since
        self._since = now

    @contextlib.contextmanager
    def downloading(self) -> Iterator[None]:
        """Count the block as ``transfer``, and the time before it as ``starting``."""
        self.lap("starting")
        yield
        self.lap("transfer")

    def note_execution(self, outcome: TaskOutcome, step: RunStep, reuse: Reuse) -> None:
        """Divide the time since the previous call. The outcome's times come from the app's process, so check them."""
        measured_s = time.monotonic() - self._since
        for part, seconds in time_parts.checked(outcome.times, time_parts.TASK_PARTS, measured_s).items():
            self.parts_s[part] += seconds
            self._since += seconds
        self.lap("other")
        self._step = None if outcome.failure or outcome.raised else step
        self._process, self._not_kept = _process_after(outcome, reuse)

    def masked_report(self) -> dict[str, Any]:
        """Return the keys for the report of a run file's masked update: only the download, which the centre serves."""
        step = self._step
        return self._download() if step and step.trains and step.is_secure and step.round is not None else {}

    def _download(self) -> dict[str, Any]:
        seconds = self.parts_s.get("transfer", 0.0)
        return {time_parts.TRANSFER_S: round(seconds, 3)} if seconds >= _NOTABLE_TRANSFER_S else {}

    def report(self) -> dict[str, Any]:
        """Return the keys for the report of an update or an evaluation. A masked stored update has no training time."""
        if self._step and self._step.evaluates and (download := self._download()):
            return download
        if not (self._step and self._step.trains and "training" in self.parts_s):
            return {}
        times = {part: round(self.parts_s[part], 3) for part in time_parts.TASK_PARTS if part in self.parts_s}
        return {time_parts.TIMES: times, time_parts.PROCESS: self._process}

    def finish(self, recorder: Recorder) -> dict[str, float]:
        """Add a successful task to its round in the site's status, and return its parts; none for any other task."""
        if (step := self._step) is None:
            return {}
        self.lap("other")
        task = SiteRound(run=step.run, round=step.round, parts_s=self.parts_s, not_kept=self._not_kept)
        recorder.add(task, starts_round=step.starts_round, trains=step.trains)
        return self.parts_s


def _process_after(outcome: TaskOutcome, reuse: Reuse) -> tuple[Process, str]:
    """Return what became of a task's process, and for the owner why it did not stay loaded."""
    if reuse.obstacle or reuse.latent_obstacle:
        return Process.ENDED, reuse.obstacle or reuse.latent_obstacle
    if not reuse.is_allowed:
        return Process.NEEDS_KEEP_LOADED, "the run does not set keep_loaded = true"
    if outcome.needs_idle_s:
        return Process.NEEDS_IDLE_S, "the site's idle_s is unset or 0"
    if not outcome.not_kept:
        return Process.LOADED, ""
    if reuse.is_requested:
        return Process.ENDED, outcome.not_kept
    return Process.NEEDS_KEEP_LOADED, outcome.not_kept
