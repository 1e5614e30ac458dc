"""The runner's default executor: forks each task from its app's zygote, enforces limits and reports how it ended.

A fork, its page faults and its exit cost more than a stage of secure aggregation or a small model's evaluation. The
process of a task with a ``reuse_key`` therefore waits ``REUSE_WITHIN_S`` for a task with the same key, unless it has
failed, holds a GPU, has children or has grown, or the site limits the memory or CPU time of a task's process.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import select
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from edge.runner.clientapp import App
from edge.runner.config import Limits
from edge.runner.outcome import MessageCancelledError, Outcome
from edge.runner.run_step import RunStep
from edge.runner.task_state import TaskState
from edge.runner.warm import _progress
from edge.runner.warm.channel import Channel
from edge.runner.warm.limits import Watch
from edge.runner.warm.zygotes import ZygoteGoneError, Zygotes, expect
from edge.runner.wheelhouse.supply import Supply
from fl.protocol.requirements import Report
from fl.system._cgroup import MemoryGuard

POLL_S = 0.1
EXIT_GRACE_S = 5.0
MAX_STARTS = 3
REUSE_WITHIN_S = 5.0
IMPORT_GRACE_S = 60.0
"""How long an app's import continues after its message was cancelled. Otherwise a site whose import takes longer than
a round would start it again in every round, and never take part."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Ending:
    """A task process that has replied and is about to exit, or waits for another task."""

    app: App
    zygote: Channel
    pid: int
    modules: list[str]
    channel: Channel
    reuse_key: str
    """The key of the tasks that it waits for; empty if it exits."""
    replied_at: float


class _LimitExceededError(Exception):
    """A task has exceeded a resource limit."""


class Executor:
    """Runs one task at a time.

    Args:
        zygotes: The processes that fork tasks.
        base: Channel to the base process.
        limits: Resource limits of each task.
        threads: Compute threads per task.
        supply: Installs the apps' missing requirements.
        folders: Parent of the per-run working directories; if not given, apps use the site's working directory.
    """

    def __init__(
        self,
        zygotes: Zygotes,
        base: Channel,
        limits: Limits,
        threads: int,
        *,
        supply: Supply | None = None,
        folders: Path | None = None,
    ) -> None:
        self._supply = supply or Supply()
        self._folders = folders
        self._zygotes = zygotes
        self._base = base
        self._limits = limits
        self._threads = threads
        self._ending: _Ending | None = None
        self.gpu_s = 0.0
        """How long the last task held a GPU, also if it was cancelled."""

    @property
    def holds_gpu(self) -> bool:
        """Whether a kept process holds a GPU."""
        return False

    def release(self, *, run: str | None = None) -> None:
        """End the process that is kept for a run, if any; by default, those of all runs."""
        if self._ending:
            self._retire()

    def prepare(self) -> None:
        """Start preloading the tasks' imports in the background."""
        self._zygotes.preload()

    def fileno(self) -> int:
        """Return the base channel's file descriptor, which becomes readable if the base process exits."""
        return self._base.fileno()

    def idle(self) -> None:
        """End a task process that has waited long enough.

        Raises:
            ZygoteGoneError: If the base process has exited.
        """
        if self._ending and time.monotonic() > self._ending.replied_at + REUSE_WITHIN_S:
            self._retire()
        if select.select([self._base], [], [], 0)[0] and self._base.receive() is None:
            _exit_with_base(None)

    def check_requirements(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> Report:
        """Compare the app's requirements with this process's environment, which tasks inherit."""
        return self._supply.check(app, beat)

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
        on_progress: Callable[[float | None], None] = _progress.ignore,
        limits: Limits | None = None,
        threads: int | None = None,
        may_keep_gpu: bool = False,
    ) -> Outcome:
        """Execute a task, and return when the reply is ready or the task has failed.

        Args:
            app: The app.
            received: Input file with the message.
            answered: Output file for the reply.
            beat: Called periodically; an exception from it cancels the task and propagates.
            gpu_left_s: How long the task may hold a GPU.
            dataset_path: Unused, because a process has the runner's file system. Only a task's process reads data,
                so a zygote never holds a dataset's rows.
            reuse_key: If not empty, the task may share its process with other tasks that have this key.
            keep_loaded: Whether the run has asked for that, so that the default memory bound does not apply.
            state: The site state that the task may use.
            step: The task's place in its run. Each run has at most one kept process; without it, all are one run.
            on_progress: Called about once a second while the app's code runs, with its latest fraction done, if any.
            limits: Replaces the executor's limits for this task.
            threads: Replaces the executor's number of threads for this task.
            may_keep_gpu: Whether the process may stay with a GPU for any time, as in a pod, which holds it anyway.

        Raises:
            ZygoteGoneError: If the base process has exited.
        """
        self.gpu_s = 0.0
        self._limits = limits or self._limits
        self._threads = threads or self._threads
        packages = str(self._supply.directory(app, beat) or "")
        if self._limits.memory_mib is not None or self._limits.cpu_s is not None:
            reuse_key = ""
        reuse_key = reuse_key and f"{reuse_key} {app.digest} {packages}"
        if self._ending and not (reuse_key and self._ending.reuse_key == reuse_key and self._is_waiting(self._ending)):
            self._retire()
        self._zygotes.use_packages(app, packages)
        began = time.monotonic()
        watch = Watch(self._limits, gpu_left_s)

        def check_limits(pid: int) -> None:
            if exceeded := watch.check_limits(pid, time.monotonic() - began):
                raise _LimitExceededError(exceeded)

        order: dict[str, Any] = {"do": "task", "directory": str(app.directory), "reference": app.reference}
        order |= {"received": str(received), "answered": str(answered), "packages": packages}
        order |= {"folders": str(self._folders.resolve()) if self._folders else ""}
        order |= {"state": str(state.store.path) if state else ""}
        order |= {"limits": dataclasses.asdict(self._limits), "threads": self._threads}
        progress_file = answered.with_suffix(".progress").absolute()
        order["progress"] = str(progress_file)
        report = _progress.throttled(lambda: on_progress(_progress.read(progress_file)))
        try:
            with MemoryGuard(watch.kill_for_memory):
                failure, raised = self._run(app, order, reuse_key, beat, check_limits, watch, report)
        finally:
            progress_file.unlink(missing_ok=True)
            self.gpu_s = time.monotonic() - began if watch.used_gpu else 0.0
        is_out_of_memory = bool(failure and watch.memory_failure)
        if is_out_of_memory:
            failure = watch.memory_failure
            self._zygotes.clear()
        passed_s = time.monotonic() - began
        return Outcome(failure, raised, passed_s, watch.peak_mib, watch.used_gpu, is_out_of_memory=is_out_of_memory)

    def _run(
        self,
        app: App,
        order: dict[str, Any],
        reuse_key: str,
        beat: Callable[[], None],
        check_limits: Callable[[int], None],
        watch: Watch,
        report_progress: Callable[[], None],
    ) -> tuple[str, str]:
        """Return why there is no reply, and what the app raised. Either may be empty."""

        def tick(pid: int) -> None:
            check_limits(pid)  # first, so that the memory guard has the process while a heartbeat is slow
            beat()
            report_progress()

        waiting, self._ending = self._ending, None
        zygote, pid, modules = (waiting.zygote, waiting.pid, waiting.modules) if waiting else (self._base, 0, [])
        channel = waiting.channel if waiting else None
        try:
            if channel is None:
                zygote, pid, channel = self._start(app, order, bool(reuse_key), beat, check_limits)
            else:
                with contextlib.suppress(OSError):  # it has just been killed, which its zygote reports
                    channel.send(order | {"may_stay": True})
            message = self._wait_for_result(channel, zygote, pid, tick)
            if "ended" in message:
                return watch.describe(message["status"]), ""
            watch.used_gpu = watch.used_gpu or bool(message["gpu"])
            key = reuse_key if message["stays"] else ""
            self._ending = _Ending(app, zygote, pid, modules + message["modules"], channel, key, time.monotonic())
            return "", str(message["failure"])
        except _LimitExceededError as err:
            self._kill(zygote, pid)
            return str(err), ""
        except (ZygoteGoneError, OSError) as err:
            self._zygotes.drop(zygote)
            if zygote is self._base:
                _exit_with_base(err)
            return "the app's process and its parent process were killed at the site", ""
        except BaseException:
            self._kill(zygote, pid)
            raise
        finally:
            if channel is not None and self._ending is None:
                channel.close()

    def _start(
        self,
        app: App,
        order: dict[str, Any],
        may_stay: bool,
        beat: Callable[[], None],
        check_limits: Callable[[int], None],
    ) -> tuple[Channel, int, Channel]:
        """Fork a task, and return its zygote, its process id and the channel to it."""
        began = time.monotonic()

        def tick(pid: int) -> None:
            check_limits(pid)
            try:
                beat()
            except MessageCancelledError:
                if time.monotonic() > began + IMPORT_GRACE_S:
                    raise

        def beat_until_forked() -> None:
            # The base may still be importing. A cancellation recurs once there is a process id to kill.
            with contextlib.suppress(Exception):
                beat()

        for attempt in itertools.count(1):
            zygote = self._zygotes.zygote(app, tick)
            beat()
            parent_end, child_end = Channel.pair()
            try:
                zygote.send(order | {"may_stay": may_stay and zygote is not self._base}, [child_end])
                return zygote, int(expect(zygote, "started", beat_until_forked)["started"]), parent_end
            except (ZygoteGoneError, OSError):
                # The zygote has exited since its last task. This task has not started, so retry with a new zygote.
                parent_end.close()
                self._zygotes.drop(zygote)
                if zygote is self._base or attempt == MAX_STARTS:
                    raise
            finally:
                child_end.close()
        raise AssertionError

    @staticmethod
    def _is_waiting(ending: _Ending) -> bool:
        return not select.select([ending.channel], [], [], 0)[0]

    def _wait_for_result(
        self, parent_end: Channel, zygote: Channel, pid: int, tick: Callable[[int], None]
    ) -> dict[str, Any]:
        """Wait until the task reports its reply, or its zygote reports that the task has exited."""
        waiting = [parent_end, zygote]
        while True:
            tick(pid)
            ready, _, _ = select.select(waiting, [], [], POLL_S)
            for channel in ready:
                message = channel.receive()
                if message is None and channel is zygote:
                    raise ZygoteGoneError("a zygote ended")
                if message is None:
                    waiting = [zygote]  # the task is exiting without a reply; wait for its status
                elif channel is parent_end or message[0].get("ended") == pid:
                    return message[0]

    def settle(self) -> None:
        """Wait for the last task's process to exit and free its GPU memory, unless it waits for another task.

        Raises:
            ZygoteGoneError: If the base process has exited.
        """
        if self._ending and not self._ending.reuse_key:
            self._retire()

    def _retire(self) -> None:
        """Let the last task's process exit, then preload the modules that it imported."""
        assert self._ending
        ending, self._ending = self._ending, None
        ending.channel.close()
        try:
            self._wait_for_end(ending.zygote, ending.pid, EXIT_GRACE_S)
        except (ZygoteGoneError, OSError) as err:
            self._zygotes.drop(ending.zygote)
            if ending.zygote is self._base:
                _exit_with_base(err)
        self._zygotes.learn(ending.app, ending.modules)

    def _kill(self, zygote: Channel, pid: int) -> None:
        try:
            if pid:
                self._wait_for_end(zygote, pid, 0.0)
        except (ZygoteGoneError, OSError):
            self._zygotes.drop(zygote)

    def _wait_for_end(self, zygote: Channel, pid: int, grace_s: float) -> None:
        deadline = time.monotonic() + grace_s

        def kill_late() -> None:
            if time.monotonic() >= deadline:
                zygote.send({"do": "kill", "pid": pid})

        while int(expect(zygote, "ended", kill_late)["ended"]) != pid:
            pass


def _exit_with_base(cause: Exception | None) -> NoReturn:
    """Wait for the kernel to kill this process together with the base process, and raise if it does not.

    The base's channel closes a moment before that signal. Raising at once would log an orderly stop as a failure.
    """
    time.sleep(EXIT_GRACE_S)
    raise ZygoteGoneError("the fork server ended") from cause
