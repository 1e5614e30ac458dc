"""The runner's default executor: forks each task from its app's zygote, enforces limits and reports how it ended.

The process of a task with a ``reuse_key`` stays for the next task of its run, until the runner releases it. ``task``
decides after each request whether it can stay, and ``loaded_processes`` watches it while it waits. Several runs can
each keep a process, but only one keeps a GPU.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import functools
import itertools
import math
import os
import select
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from edge.home import Home
from edge.runner.config import Limits
from edge.runner.executors.interface import Execution
from edge.runner.executors.warm import progress
from edge.runner.executors.warm.channel import Channel
from edge.runner.executors.warm.exchange import SandboxFiles, TamperingError
from edge.runner.executors.warm.limits import LimitWatch, pidfd_open
from edge.runner.executors.warm.loaded_processes import Process, Waiting
from edge.runner.executors.warm.place import Place, remove
from edge.runner.executors.warm.sandbox import Needs, Sandbox, script_access_in_pod
from edge.runner.executors.warm.threads import thread_count
from edge.runner.executors.warm.working_copies import WorkingCopies, is_scratch
from edge.runner.executors.warm.zygotes import ZygoteGoneError, Zygotes, expect
from edge.runner.task import clientapp
from edge.runner.task.app_directory import describe_write_error
from edge.runner.task.clientapp import App
from edge.runner.task.grant import Grant
from edge.runner.task.outcome import MessageCancelledError, TaskOutcome
from edge.runner.task.run_step import RunStep
from edge.runner.wheelhouse.supply import Supply
from edge.status.working_copies import suffix_of
from fl import console
from fl.causes import CausedError
from fl.protocol.requirements import Report
from fl.system.confinement.centre_confinement import MIN_LANDLOCK_ABI, landlock_abi
from fl.system.current_task.task_process import ScriptAccess
from fl.system.machine.cgroup import MemoryGuard

POLL_S = 0.1
EXIT_GRACE_S = 5.0
MAX_STARTS = 3
IMPORT_GRACE_S = 60.0
"""How long an app's import continues after its message was cancelled. Otherwise a site whose import takes longer than
a round would start it again in every round, and never take part."""
_NO_LANDLOCK = (
    'the node of the task\'s pod has no Landlock to confine a script; its owner can set apps.confinement = "optional"'
)


class _NoReplyError(CausedError):
    """A task has ended without a reply. The text may leave the site."""


class _TooLargeError(_NoReplyError):
    """A task's files exceed their limit, so they must go."""


class ForkExecutor:
    """Runs one task at a time.

    Args:
        zygotes: The processes that fork tasks.
        base: Channel to the base process.
        limits: Resource limits of each task.
        threads: Compute threads per task.
        supply: Installs the apps' missing requirements.
        folders: Parent of the per-run working directories; if not given, apps use the site's working directory.
        place: Where custom code gets its sandboxes. Without it, the executor is in a pod, which is one.
        private: In a pod, the directories that a script must not read.
        idle_s: How long a loaded process may hold a GPU without a request.
        say: Callback for log messages.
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
        place: Place | None = None,
        private: Sequence[Path] = (),
        idle_s: float = 0.0,
        say: Callable[[str], None] = console.say,
    ) -> None:
        self._supply = supply or Supply()
        self._folders = folders
        self._place = place
        self._private = private
        self._sandboxes: dict[str, Sandbox] = {}
        """By the digest of the working copy."""
        if place:
            place.clear()
        self._zygotes = zygotes
        self._base = base
        self._limits = limits
        self._threads = threads
        self._cores = thread_count({}, None)
        self._idle_s = idle_s
        self._say = say
        self._waiting = Waiting()
        self._copies = WorkingCopies(self._end_processes)
        self._ending: Process | None = None
        """A process that has replied and is about to exit."""
        self._seeds: dict[str, object] = {}
        """The ``import_seeds.evidence`` of each app that needs any."""
        self._offending_apps: set[str] = set()
        self._trial_temporary: Path | None = None
        """The temporary files of a running trial that has no sandbox, as in a pod."""
        self.gpu_s = 0.0
        """How long the last task held a GPU, also if it was cancelled."""

    @property
    def holds_gpu(self) -> bool:
        """Whether a loaded process holds a GPU."""
        return any(process.holds_gpu for process in self._waiting.processes().values())

    def release(self, *, run: str | None = None) -> None:
        """End a run's loaded process, and delete its working copy; by default, those of all runs."""
        self._end_loaded(run)
        self._copies.release(run)

    def delete_working_copy(self, run: str) -> None:
        """Delete a run's copy of its project. Unlike ``release``, this is safe during another run's task."""
        self._copies.delete_files(run)
        for name, sandbox in self._sandboxes.items():
            if name.endswith(suffix_of(run)):
                sandbox.remove()

    def _end_loaded(self, run: str | None) -> None:
        for name in self._waiting.processes():
            if run in (None, name) and (process := self._waiting.take(name)):
                self._retire(process)

    def prepare(self) -> None:
        """Start preloading the tasks' imports in the background."""
        self._zygotes.preload()

    def fileno(self) -> int:
        """Return the base channel's file descriptor, which becomes readable if the base process exits."""
        return self._base.fileno()

    def idle(self) -> None:
        """Clean up after the loaded processes that have been killed.

        Raises:
            ZygoteGoneError: If the base process has exited.
        """
        self._forget_dead()
        if select.select([self._base], [], [], 0)[0] and self._base.receive() is None:
            _exit_with_base(None)

    def check_requirements(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> Report:
        """Compare the app's requirements with this process's environment, which tasks inherit."""
        return self._supply.check(app, beat)

    def data_version(
        self, app: App, received: Path, *, beat: Callable[[], None], dataset_path: Path | None = None
    ) -> str | None:
        """Return the version of the dataset's files, which tasks see as this process does."""
        return clientapp.data_version(clientapp.data_directory(received))

    def run(self, execution: Execution, *, limits: Limits | None = None, may_keep_gpu: bool = False) -> TaskOutcome:
        """Execute a task, and return when the reply is ready or the task has failed.

        Args:
            execution: The task. Its ``dataset_path`` is unused, because a process has the runner's file system. Only
                a task's process reads data, so a zygote never holds a dataset's rows.
            limits: Replaces the executor's limits for this task.
            may_keep_gpu: Whether the process may stay with a GPU for any time, as in a pod, which holds it anyway.

        Raises:
            ZygoteGoneError: If the base process has exited.
            StorageError: If the files of custom code cannot be given to it or taken back.
        """
        step = execution.step or RunStep(run="")
        if not step.is_trial:
            return self._run(execution, step, limits or self._limits, may_keep_gpu=may_keep_gpu)
        # As a run of its own, a trial shares no process, zygote, working copy or sandbox with the real one.
        step = dataclasses.replace(step, run=f"{step.run} (trial)")
        execution = dataclasses.replace(execution, step=step, reuse_key="")
        try:
            return self._run(execution, step, limits or self._limits, may_keep_gpu=False)
        finally:
            self.release(run=step.run)
            if self._trial_temporary:
                remove(self._trial_temporary)
            self._trial_temporary = None

    def _run(self, execution: Execution, step: RunStep, limits: Limits, *, may_keep_gpu: bool) -> TaskOutcome:
        self.gpu_s = 0.0
        gpu_idle_s = math.inf if may_keep_gpu else self._idle_s
        packages = str(self._supply.directory(execution.app, execution.beat) or "")
        reuse_key = self._process_key(execution, packages, limits)
        self._make_room(step, reuse_key)

        try:
            is_custom = bool(execution.grant and self._place) or step.is_trial
            app = self._copies.for_run(execution.app, step.run, in_use=self._apps_in_use(), is_custom=is_custom)
            sandbox, script_access = self._confinement(app, execution.grant, execution.received, packages)
            if step.is_trial and sandbox is None:
                self._trial_temporary = Path(tempfile.mkdtemp(prefix="fl-"))
        except OSError as err:
            failure, cause = describe_write_error(err)
            return TaskOutcome(failure, "", 0.0, 0, used_gpu=False, cause=cause)
        except _NoReplyError as err:
            return TaskOutcome(str(err), "", 0.0, 0, used_gpu=False, cause=err.cause)
        self._zygotes.use_packages(app, packages)

        began = time.monotonic()
        watch = LimitWatch(limits, execution.gpu_left_s, others=self._waiting)
        order = self._order_for(execution, app, packages, limits, script_access, may_keep_gpu=gpu_idle_s > 0)
        files: contextlib.AbstractContextManager[None] = contextlib.nullcontext()
        if sandbox and self._place:  # confined code cannot reach the state directory, so it gets copies
            secagg = Home(self._place.home).secagg
            exchange = SandboxFiles(sandbox, execution.received, execution.answered, execution.state, secagg)
            order |= exchange.order
            files = exchange.offered()
        progress_file = Path(order["progress"])
        report_progress = progress.throttled(lambda: execution.on_progress(progress.read(progress_file)))

        def check_limits(pid: int) -> None:
            if exceeded := watch.check_limits(pid, time.monotonic() - began):
                raise _NoReplyError(exceeded)
            if sandbox and (exceeded := sandbox.exceeded_limit()):
                raise _TooLargeError(exceeded)

        def tick(pid: int) -> None:
            check_limits(pid)  # first, so that the memory guard has the process while a heartbeat is slow
            execution.beat()
            report_progress()

        try:
            with files, MemoryGuard(watch.kill_for_memory):
                fork = functools.partial(self._start, app, order, reuse_key, execution.beat, check_limits)
                process, report = self._await_report(self._waiting.take(step.run), fork, order, watch, tick)
                process.gpu_idle_s = gpu_idle_s
                self._apply_report(step.run, process, report, watch.used_mib)
        except (_NoReplyError, TamperingError) as err:
            return self._failed(err, step.run, watch, began)
        finally:
            with contextlib.suppress(OSError):
                progress_file.unlink()
            self.gpu_s = time.monotonic() - began if watch.used_gpu else 0.0
        return TaskOutcome(
            "",
            str(report["failure"]),
            time.monotonic() - began,
            watch.peak_mib,
            watch.used_gpu,
            times=report["times"] | {"starting": report["began"] - began},
            not_kept=str(report["not_kept"]),
            needs_idle_s=bool(report["gpu"]) and not gpu_idle_s,
        )

    def _process_key(self, execution: Execution, packages: str, limits: Limits) -> str:
        """Extend a ``reuse_key`` by what is fixed when a process starts."""
        if not execution.reuse_key:
            return ""
        # Without time_s, which in a pod is the time that each task has left.
        resources = f"{limits.memory_mib} {limits.cpu_s} {self._threads}"
        return f"{execution.reuse_key} {execution.app.digest} {packages} {resources}"

    def _order_for(
        self,
        execution: Execution,
        app: App,
        packages: str,
        limits: Limits,
        script_access: ScriptAccess | None,
        *,
        may_keep_gpu: bool,
    ) -> dict[str, Any]:
        """Return the message that has a process answer. ``app`` is the run's working copy."""
        return {
            "do": "task",
            "directory": str(app.directory),
            "is_scratch": is_scratch(app),
            "is_trial": bool(execution.step and execution.step.is_trial),
            "asks_work": bool(app.project and app.project.work_directory),
            "reference": app.reference,
            "received": str(execution.received),
            "answered": str(execution.answered),
            "packages": packages,
            "folders": str(self._folders.resolve()) if self._folders else "",
            "state": str(execution.state.store.path) if execution.state else "",
            "secagg": "",
            "progress": str(execution.answered.with_suffix(".progress").absolute()),
            "script_access": script_access,
            "limits": dataclasses.asdict(limits),
            "threads": self._threads,
            "cpus": None if self._threads == self._cores else self._threads,
            "seeds": self._seeds.get(app.digest),
            "keep_loaded": execution.keep_loaded,
            "may_keep_gpu": may_keep_gpu,
        }

    def _failed(self, err: Exception, run: str, watch: LimitWatch, began: float) -> TaskOutcome:
        """Discard what a task without a reply may have spoilt, and return its outcome."""
        if isinstance(err, _TooLargeError | TamperingError):
            self._copies.release(run)
        is_out_of_memory = bool(watch.memory_failure)
        if is_out_of_memory:
            self._zygotes.clear()
        failure = watch.memory_failure or str(err)
        cause = err.cause if isinstance(err, _NoReplyError) and not is_out_of_memory else None
        passed_s = time.monotonic() - began
        return TaskOutcome(
            failure, "", passed_s, watch.peak_mib, watch.used_gpu, is_out_of_memory=is_out_of_memory, cause=cause
        )

    def _confinement(
        self, app: App, grant: Grant | None, received: Path, packages: str
    ) -> tuple[Sandbox | None, ScriptAccess | None]:
        """Return the sandbox of a task's custom code, and the narrower rights of a script."""
        is_script = bool(app.project and app.project.script)
        if grant is None or not (self._place or (is_script and grant.is_confined)):
            return None, None
        needs = Needs.of(app, grant, received, packages, self._folders)
        if self._place is None:
            if landlock_abi() >= MIN_LANDLOCK_ABI:
                return None, script_access_in_pod(app, needs, self._private)
            if grant.may_be_unconfined:
                return None, None
            raise _NoReplyError(_NO_LANDLOCK)
        sandbox = self._sandboxes.get(app.digest)
        needs = sandbox.widened(needs) if sandbox else needs
        if not (sandbox and sandbox.serves(grant, needs)):
            self._end_processes(app, "its code needs other files or rights")
            sandbox = self._sandboxes[app.digest] = Sandbox(self._place, app, grant, needs)
        return sandbox, sandbox.script_access if is_script else None

    def _make_room(self, step: RunStep, reuse_key: str) -> None:
        """End the processes that cannot serve a task of their run, or are in the way of another run's task."""
        self.settle()
        self._forget_dead()
        for run, process in self._waiting.processes().items():
            if run == step.run:
                if process.reuse_key != reuse_key:
                    self._end_loaded(run)
            elif process.holds_gpu and step.needs_data and not (step.is_ping or step.is_cpu_only):
                self._say(f"run {run} is released: run {step.run} may need the GPU")
                self._end_loaded(run)
        others = [run for run in self._waiting.processes() if run != step.run]
        if len(others) > self._zygotes.max_apps:
            self._say(f"run {others[0]} is released: more than warm_apps other runs have a process")
            self._end_loaded(others[0])

    def _apps_in_use(self) -> set[str]:
        return {process.app.digest for process in self._waiting.processes().values()}

    def _end_processes(self, app: App, reason: str) -> None:
        for run, process in self._waiting.processes().items():
            if process.app.digest == app.digest:
                self._end_loaded(run)
        self.settle()
        self._zygotes.forget(app, reason)
        if sandbox := self._sandboxes.pop(app.digest, None):
            sandbox.remove()

    def _forget_dead(self) -> None:
        for run, process in self._waiting.processes().items():
            if process.zygote.fileno() < 0:
                process.kill("its app's zygote was discarded")
            if process.killed_because or process.has_exited():
                self._say(f"the kept process of run {run} has ended: {process.killed_because or 'it was killed'}")
                self._end_loaded(run)

    def _apply_report(self, run: str, process: Process, report: dict[str, Any], used_mib: int) -> None:
        """Apply the report of a process that has replied."""
        digest = process.app.digest
        process.modules += report["modules"]
        process.holds_gpu = bool(report["gpu"])
        if report["seeds"]:
            self._seeds.setdefault(digest, report["seeds"])
        if report["stays"] and process.reuse_key:  # the app's process wrote the report
            self._waiting.add(run, process, used_mib)
            return
        self._ending = process
        if report["offence"] and digest not in self._offending_apps:
            self._offending_apps.add(digest)
            self._say(f"app {digest[:8]}: {report['offence']}")

    def _await_report(
        self,
        loaded: Process | None,
        start: Callable[[], Process],
        order: dict[str, Any],
        watch: LimitWatch,
        tick: Callable[[int], None],
    ) -> tuple[Process, dict[str, Any]]:
        """Have the loaded process or a new one answer, and return it with its report."""
        try:
            process = loaded or start()
        except (ZygoteGoneError, OSError) as err:
            _exit_with_base(err)
        try:
            if process.reuse_key:
                watch.limit_cpu_from_now(process.pid)
            if loaded:
                self._zygotes.touch(loaded.app)
                with contextlib.suppress(OSError):  # it has just been killed
                    loaded.channel.send(order | {"may_stay": True})
            beginning = _receive(process, tick)
            if beginning and (report := _receive(process, tick, is_checked=True)):
                watch.used_gpu = watch.used_gpu or bool(report["gpu"])
                return process, beginning | report
            if beginning or not loaded:
                raise _NoReplyError(self._describe_exit(process, watch, tick))
        except BaseException:
            _end(process, 0.0)
            raise
        _end(process, 0.0)  # it died before it read the order, so the app has not seen the message
        return self._await_report(None, start, order, watch, tick)

    def _describe_exit(self, process: Process, watch: LimitWatch, tick: Callable[[int], None]) -> str:
        try:
            return watch.describe(self._zygotes.exit_status(process.zygote, process.pid, lambda: tick(process.pid)))
        except (ZygoteGoneError, OSError) as err:
            self._zygotes.drop(process.zygote)
            if process.zygote is self._base:
                _exit_with_base(err)
            return "the app's process and its parent process were killed at the site"

    def _start(
        self,
        app: App,
        order: dict[str, Any],
        reuse_key: str,
        beat: Callable[[], None],
        check_limits: Callable[[int], None],
    ) -> Process:
        """Fork a task."""
        self._copies.reset(app)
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

        sandbox = self._sandboxes.get(app.digest)
        entry = sandbox.entry() if sandbox else None
        for attempt in itertools.count(1):
            zygote = self._zygotes.zygote(app, tick, in_use=self._apps_in_use(), sandbox=entry)
            beat()
            temporary = str(self._trial_temporary or _temporary_of(sandbox))
            start = {"sandbox": entry if zygote is self._base else None, "temporary": temporary}
            parent_end, child_end = Channel.pair()
            key = "" if zygote is self._base else reuse_key
            try:
                zygote.send(order | start | {"may_stay": bool(key)}, [child_end])
                pid = int(expect(zygote, "started", beat_until_forked)["started"])
            except (ZygoteGoneError, OSError):
                # The zygote has exited since its last task. This task has not started, so retry with a new zygote.
                parent_end.close()
                self._zygotes.drop(zygote)
                if zygote is self._base or attempt == MAX_STARTS:
                    raise
            else:
                pidfd = _pidfd(pid)
                limits = Limits(**order["limits"])
                process = Process(
                    app=app, zygote=zygote, pid=pid, channel=parent_end, pidfd=pidfd, limits=limits, reuse_key=key
                )
                if sandbox:
                    process.on_end = sandbox.end_process
                    if not (self._zygotes.has_forked(zygote, pid) or process.has_exited()):
                        process.close()
                        self._zygotes.drop(zygote)
                        raise _NoReplyError("the app's process did not start")
                return process
            finally:
                child_end.close()
        raise AssertionError

    def settle(self) -> None:
        """Wait for the last task's process to exit and free its GPU memory, unless it stays loaded."""
        ending = self._ending
        self._ending = None
        if ending:
            self._retire(ending)

    def _retire(self, process: Process) -> None:
        """Let a process exit, then preload the modules that it imported."""
        _end(process, EXIT_GRACE_S)
        self._zygotes.learn(process.app, process.modules)


def _temporary_of(sandbox: Sandbox | None) -> str:
    try:
        return sandbox.begin_process() if sandbox else ""
    except OSError as err:
        raise _NoReplyError(*describe_write_error(err)) from err


def _receive(process: Process, tick: Callable[[int], None], *, is_checked: bool = False) -> dict[str, Any] | None:
    """Wait for a process's next message; ``None`` if it exits. ``is_checked`` omits the first tick."""
    if not is_checked:
        tick(process.pid)
    channel_fd = process.channel.fileno()
    # A child may keep the channel open after the process has died.
    while not select.select([channel_fd, process.pidfd], [], [], POLL_S)[0]:
        tick(process.pid)
    message = process.channel.receive() if select.select([channel_fd], [], [], 0)[0] else None
    return message[0] if message else None


def _end(process: Process, grace_s: float) -> None:
    """Wait for a process to exit, and kill it if it takes too long. Its zygote kills the children that it leaves."""
    if grace_s:
        process.channel.close()
    if not process.has_exited(grace_s):
        process.kill()
        select.select([process.pidfd], [], [])
    process.close()


def _pidfd(pid: int) -> int:
    """Return a descriptor that is readable once a process has exited."""
    try:
        return pidfd_open(pid)
    except OSError as err:
        if err.errno not in (errno.ESRCH, errno.EINVAL, errno.ENOENT):
            raise
        return os.open(os.devnull, os.O_RDONLY)  # it has been reaped already


def _exit_with_base(cause: Exception | None) -> NoReturn:
    """Wait for the kernel to kill this process together with the base process, and raise if it does not.

    The base's channel closes a moment before that signal. Raising at once would log an orderly stop as a failure.
    """
    time.sleep(EXIT_GRACE_S)
    raise ZygoteGoneError("the fork server ended") from cause
