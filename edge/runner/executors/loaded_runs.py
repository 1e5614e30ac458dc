"""Decides when an executor must release what it keeps for a run, and counts GPU time, also between tasks.

The link removes a run from the inbox when it ends or pauses. A site can miss that event, so the runner also has the
link ask the centre about a run that is quiet.
"""

from __future__ import annotations

import contextlib
import dataclasses
import datetime
import time
from collections.abc import Callable, Iterator
from typing import Protocol

from edge.home import Home
from edge.runner.config import MESSAGE_LIFE_S
from edge.runner.executors.reuse import Reuse
from edge.runner.notifications import Notifications
from edge.runner.task.run_step import RunStep
from edge.spool import datagrams, studies
from edge.spool.inbox import Inbox
from edge.status import loaded_run, working_copies
from edge.status.usage import Usage
from fl.errors import FLError
from fl.flower.wire.task import Task
from fl.policy import reloading, site_checks
from fl.protocol.study import DEFAULT_DATASET

REVIEW_EVERY_S = 1.0
ASK_EVERY_S = 60.0
ASK_POSTPONED_EVERY_S = 15.0
STORE_EVERY_S = 10.0
"""The held GPU time that a crash can lose."""
WITHDRAWN = "its approval or its dataset has changed"


class _Executor(Protocol):
    """The part of ``TaskExecutor`` that concerns what it keeps."""

    gpu_s: float

    @property
    def holds_gpu(self) -> bool: ...

    def release(self, *, run: str | None = None) -> None: ...


class _Permit(Protocol):
    """The part of ``TaskPermit`` that decides whether a task's process may stay loaded."""

    reuse: Reuse

    @property
    def reuse_key(self) -> str: ...

    def is_withdrawn(self) -> bool: ...


@dataclasses.dataclass(slots=True, kw_only=True)
class _Run:
    """A run's last task. Times are monotonic."""

    run_id: int
    permit: _Permit
    used_at: float
    asked_at: float
    has_copy: bool = False
    """Whether it has a working copy of a project."""


@dataclasses.dataclass(slots=True, kw_only=True)
class _Postponed:
    """A run for which a pod is pending. Unlike a process, that pod stays while the run is suspended."""

    run_id: int
    permit: _Permit
    cancel: Callable[[], None]
    ask_at: float = 0.0


class LoadedRuns:
    """The runs for which the executor may keep a process, a pod, a GPU or a working copy.

    Args:
        home: The state directory.
        executor: Keeps them.
        notifications: Has the centre's answers.
        say: Callback for log messages.
        uses_pods: Whether tasks run in pods. Every run then keeps its pod until it is released.
    """

    def __init__(
        self,
        home: Home,
        executor: _Executor,
        notifications: Notifications,
        say: Callable[[str], None],
        *,
        uses_pods: bool = False,
    ) -> None:
        self._uses_pods = uses_pods
        self._home = home
        self._inbox = Inbox(home)
        self._executor = executor
        self._notifications = notifications
        self._say = say
        self._runs: dict[str, _Run] = {}
        self._postponed: dict[str, _Postponed] = {}
        self._not_loaded: dict[str, str] = {}
        self._gpu_run = ""
        self._shown: tuple[str, dict[str, str]] = "", {}
        self._review_at = 0.0
        self._held_since: float | None = None
        self._unstored_gpu_s = 0.0

    @contextlib.contextmanager
    def running(self, task: Task, step: RunStep, permit: _Permit, *, is_project: bool = False) -> Iterator[None]:
        """Enclose the executor's ``run``."""
        if is_project:
            self._note_copy(task, step.run)
        self._count_held_time()
        is_cancelled = True
        try:
            yield
            is_cancelled = False
        finally:
            now = time.monotonic()
            holds_gpu = self._executor.holds_gpu
            if not holds_gpu or self._executor.gpu_s or self._held_since is None:
                self._gpu_run = step.run
            if self._held_since is None or not holds_gpu:  # otherwise it was held all the time
                self._held_since = None
                self._unstored_gpu_s += self._executor.gpu_s
            self._count_held_time()
            # A GPU site keeps a CPU pod for the stages of a secure run. A cancelled task's pod may get its GPU later.
            may_keep = self._uses_pods or permit.reuse_key or holds_gpu or step.is_secure or is_cancelled
            if may_keep or is_project or permit.reuse.obstacle:
                self._runs[step.run] = _Run(
                    run_id=task.run_id,
                    permit=permit,
                    used_at=now,
                    asked_at=now,
                    has_copy=is_project,
                )

    def _note_copy(self, task: Task, name: str) -> None:
        previous = self._runs.get(name)
        if previous and previous.has_copy and previous.permit.is_withdrawn():  # no review has seen the change yet
            self._release(name, WITHDRAWN)
        dataset = ""
        with contextlib.suppress(FLError):
            dataset = studies.load(self._home, task.run_id).dataset or DEFAULT_DATASET
        working_copies.record(self._home, name, dataset, is_in_pod=self._uses_pods)

    def review_copies(self, current_run: str, delete: Callable[[str], None]) -> None:
        """Delete the other runs' working copies that may not be kept. Call often while a task runs."""
        others = {name: run for name, run in self._runs.items() if run.has_copy and name != current_run}
        if not others or time.monotonic() < self._review_at:
            return
        self._review_at = time.monotonic() + REVIEW_EVERY_S
        self._notifications.wait(0.0)
        for name, run in others.items():
            if reason := self._run_reason(run):
                run.has_copy = False
                delete(name)
                working_copies.forget(self._home, name)
                self._say(f"the working copy of run {name} is deleted: {reason}")

    def note_postponed(self, task: Task, step: RunStep, permit: _Permit, cancel: Callable[[], None]) -> None:
        """Have ``cancel`` called when the run of a postponed task ends, or may no longer use the site."""
        self._postponed[step.run] = _Postponed(run_id=task.run_id, permit=permit, cancel=cancel)

    def gpu_left_s(self, at_admission_s: float | None) -> float | None:
        """Return a task's GPU budget, of which a GPU that was held during its download has used a part."""
        if at_admission_s is None:
            return None
        self._count_held_time()
        try:
            left_s = Usage(self._home.usage, reloading.current(self._home.policy)).gpu_left_s()
        except FLError:
            return at_admission_s
        return None if left_s is None else max(0.0, left_s - self._unstored_gpu_s)

    def explain(self, run: str, reason: str) -> None:
        """Show the owner why a run's process did not stay loaded; an empty reason if it did."""
        if not reason or run not in self._runs:
            self._not_loaded.pop(run, None)
        elif self._not_loaded.get(run) != reason:
            self._not_loaded[run] = reason
            self._say(f"the process of run {run} is not kept: {reason}")

    def refuse(self, run_id: int) -> None:
        """Release a run whose request the site has refused."""
        for name, run in list(self._runs.items()):
            if run.run_id == run_id:
                self._release(name, "the site has refused its request")

    def review(self) -> None:
        """Release what may not be kept any longer. Call often, but not while a task runs."""
        self._count_held_time()
        if (self._runs or self._postponed) and time.monotonic() >= self._review_at:
            self._review_at = time.monotonic() + REVIEW_EVERY_S
            site_reason = self._site_reason()
            for name, run in list(self._runs.items()):
                if reason := site_reason or self._run_reason(run):
                    self._release(name, reason)
            self._review_postponed(is_closed=bool(site_reason))
            self._notifications.continuing_runs.clear()
            self._notifications.ended_runs.clear()
        shown = "" if self._held_since is None else self._gpu_run, dict(self._not_loaded)
        if shown != self._shown:
            self._shown = shown
            loaded_run.write(self._home, *shown)

    def _review_postponed(self, *, is_closed: bool) -> None:
        for name, run in list(self._postponed.items()):
            if is_closed or run.run_id in self._notifications.ended_runs or run.permit.is_withdrawn():
                del self._postponed[name]
                run.cancel()
            elif time.monotonic() >= run.ask_at:
                run.ask_at = time.monotonic() + ASK_POSTPONED_EVERY_S
                datagrams.send(self._home.link_socket, {"quiet_run": run.run_id})

    def _site_reason(self) -> str:
        """Return why the site does no work now, or an empty string."""
        try:
            policy = reloading.current(self._home.policy)
            site_checks.check_work_hours(policy, datetime.datetime.now(datetime.UTC))
            usage = Usage(self._home.usage, policy)
            gpu_left_s = usage.gpu_left_s()
            if gpu_left_s is not None and self._unstored_gpu_s >= gpu_left_s:
                self._store_gpu_time()
            usage.check()
        except FLError as err:
            return err.message
        return ""

    def _run_reason(self, run: _Run) -> str:
        """Return why a run must be released, or an empty string."""
        now = time.monotonic()
        continues = self._notifications.continuing_runs.get(run.run_id)
        if continues is False or self._inbox.run(run.run_id) is None:
            return "it has ended or paused"
        if now - run.used_at > MESSAGE_LIFE_S:
            return "it has sent no further request"
        if now - run.asked_at >= ASK_EVERY_S:
            run.asked_at = now
            datagrams.send(self._home.link_socket, {"quiet_run": run.run_id})
        if now - run.used_at >= REVIEW_EVERY_S and run.permit.is_withdrawn():
            return WITHDRAWN
        return ""

    def _release(self, name: str, reason: str) -> None:
        del self._runs[name]
        self._not_loaded.pop(name, None)
        self._executor.release(run=name)
        working_copies.forget(self._home, name)
        self._count_held_time()
        self._say(f"run {name} is released: {reason}")

    def _count_held_time(self) -> None:
        now = time.monotonic()
        if self._held_since is not None:
            self._unstored_gpu_s += now - self._held_since
        self._held_since = now if self._executor.holds_gpu else None
        if self._held_since is None or self._unstored_gpu_s >= STORE_EVERY_S:
            self._store_gpu_time()

    def _store_gpu_time(self) -> None:
        if self._unstored_gpu_s:
            with contextlib.suppress(FLError):
                Usage(self._home.usage, reloading.current(self._home.policy)).add(gpu_s=self._unstored_gpu_s)
                self._unstored_gpu_s = 0.0
