"""The runner's main loop: takes tasks from both routes, one at a time, and ensures that each gets exactly one reply.

A task (the execution of one message) comes from the inbox (``inbox_source``) or the SuperNode (``supernode_source``).
The loop is single-threaded, and the task's state is recorded in ``task.json``::

    claimed ──► recorded ──► replied ──► logged ──► delivered
               (task.json) (output file) (egress log)

* *recorded*: the app is unpacked, the message's objects are written to the input file, the request is admitted
  (``edge.admission``), and the executor runs the app. Every failure produces an error reply with a reason. If the
  message is cancelled, the task is killed, and nothing is stored or logged. If the owner withdraws access, the task is
  killed too, and the reply is a refusal (``edge._permits``).
* *replied*: a resumable Flower app's state and reply are also committed to disk (``edge.runner.app_state``).
* *logged*: the egress log has the reply. If it cannot be written, the task is abandoned. A run file's slow reply is
  then kept for a resumed run (``edge.runner._kept_reply``).
* *delivered*: the source has the reply and the context.

After a crash, the restarted runner first reads ``task.json``. It delivers the reply of a *logged* task, and an error
reply for any other. Invariants: at most one task at a time; a message's app runs at most once; a reply is never sent
without its files or its log entry; apps unpacked before a restart are never reused.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn, Protocol

from edge.home import PRIVATE_LOG, TASKS_LOG, Home
from edge.runner import _kept_update, clientapp
from edge.runner._idleness import Idleness
from edge.runner._kept_reply import KeptReply
from edge.runner._kept_runs import KeptRuns
from edge.runner._sent_bases import SentBases
from edge.runner._small_changes import ChangeCheck
from edge.runner._task_timer import TaskTimer
from edge.runner._unpacked_apps import UnpackedApps
from edge.runner._withdrawal import Watch, WithdrawnError
from edge.runner.app_state import AppState, without_stored_state
from edge.runner.app_state_store import MIB, Store
from edge.runner.clientapp import App, AppError
from edge.runner.events import TaskEvents
from edge.runner.inbox_source import InboxSource
from edge.runner.notifications import DownloadError, Notifications
from edge.runner.outcome import MessageCancelledError, Outcome
from edge.runner.oversight import MAX_FAILURE_CHARS, Oversight
from edge.runner.record import ClaimedTask, Record
from edge.runner.run_step import RunStep
from edge.runner.site_state import Sweeper
from edge.runner.source import TaskSource
from edge.runner.superlink.supernode_source import SuperNodeSource
from edge.runner.task_state import TaskState
from edge.spool import _kept_replies, datagrams
from edge.status import _round_times
from fl import disclosure
from fl.errors import InputError, StorageError
from fl.flower.records import Job
from fl.flower.wire import messages
from fl.flower.wire.superlink_route.runtime import SuperNodeUnreachableError, Task, TaskGoneError
from fl.link import task_file
from fl.protocol._causes import Cause, with_cause
from fl.protocol.approval import PROBE_MESSAGE_TYPE
from fl.protocol.requirements import REQUIREMENTS_MESSAGE_TYPE, Report
from fl.system._file_errors import lacks_space

RESTARTED = with_cause("the site's runner was restarted while it was handling this message", Cause.RESTARTED)
UNWRITTEN = with_cause("the site cannot write the reply or its egress log entry; see the site's log", Cause.DISK_FULL)
_UNSTORED = "the site cannot store the reply or its egress log entry; see the site's log"


class TaskExecutor(Protocol):
    """Runs the app for a task: in a forked process (``warm.executor``) or a pod (``pods.executor``)."""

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
        on_progress: Callable[[float | None], None] = ...,
    ) -> Outcome:
        """Run the app on one message. An exception from ``beat`` cancels the task and propagates.

        A task pod mounts only ``dataset_path``, or all volumes if it is ``None``. Tasks with the same non-empty
        ``reuse_key`` may run in one process, which stays until ``release``: within a memory bound, or without one if
        the run has asked for ``keep_loaded``. Changes to ``state`` are on disk when this method returns.
        Task pods are measured and sized for the run of ``step``. While the app's code runs, ``on_progress`` is called
        about once a second, with the fraction that the task reports as done.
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


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Admitted:
    """What an admitted task is run with."""

    app: App
    job: Job | None
    mount: Path | None
    step: RunStep
    gpu_left_s: float | None
    state: AppState | None
    stored: clientapp.StoredReply | None
    """A Flower app's earlier reply to the same request."""
    site_state: TaskState | None
    keeper: _kept_update.UpdateKeeper | None


class Runner:
    """One site's runner.

    Args:
        home: The state directory, with the sockets, the task record, unpacked apps and the owner's policy.
        runtime_api: Address of the SuperNode's Runtime API, ``host:port``.
        executor: Runs the apps.
        say: Callback for messages in ``runner.log``, which may contain records.
    """

    def __init__(self, home: Home, runtime_api: str, executor: TaskExecutor, say: Callable[[str], None]) -> None:
        self._home, self._site = home, home.site()
        self._work = home.path / "runner"
        self._log_line = say
        self._events = TaskEvents(home.path / TASKS_LOG, home.path / PRIVATE_LOG)
        self._timer = TaskTimer()
        self._round_times = _round_times.Recorder(home)
        self._has_raised = False
        """Whether the current task has logged an error."""
        self._is_state_stored = False
        """Whether the app state store has the current task's state, so that the source need not keep it."""
        self._kept: KeptReply | None = None
        """Where the current task's reply may be kept."""
        self._apps = self._work / "apps"
        self._unpacked_apps = UnpackedApps(self._apps)
        self._app: App | None = None
        """The app of the last task."""
        self._received = self._work / "received.parcel"
        self._answered = self._work / "answered.parcel"
        self._record = Record(self._work / "task.json")
        self._states = Store(home.app_state, self._site.app_state_mib * MIB)
        self._sweeper = Sweeper(home)
        self._executor = executor
        self._notifications = Notifications(home)
        self._heartbeat = self._notifications.heartbeat
        uses_pods = self._site.pods is not None
        self._kept_runs = KeptRuns(home, executor, self._notifications, self._say, uses_pods=uses_pods)
        self._bases = SentBases(home, self._notifications, self._received)
        self._inbox = InboxSource(home, self._site, self._notifications)
        self._supernode = SuperNodeSource(home, runtime_api, self._notifications, self._record, self._say)

    def _say(self, line: str) -> None:
        with contextlib.suppress(OSError):  # a full disk must not crash the runner
            self._log_line(line)

    def run(self, *, prepare: bool) -> NoReturn:
        """Run tasks forever.

        Args:
            prepare: Whether to preload the tasks' imports now, instead of for the first task.

        Raises:
            ZygoteGoneError: If the fork server has exited.
            StorageError: If the state directory cannot be written.
        """
        try:
            self._serve(prepare=prepare)
        except Exception as err:
            self._events.crashed(err)
            raise

    def _serve(self, *, prepare: bool) -> NoReturn:
        self._recover_interrupted_task()
        idleness = Idleness(self._home, self._site)
        if prepare and not idleness.is_housekeeping:
            self._executor.prepare()
        sources: tuple[TaskSource, ...] = self._inbox, self._supernode
        while True:
            self._states.sweep_if_due()
            self._sweeper.sweep_if_due()
            self._bases.sweep_if_due()
            pause_s = 0.0
            for source in sources:  # in turn, so that neither route starves the other
                if (task := source.claim()) is not None:
                    self._handle(source, task)
                    idleness.note_task()
                    other_sources = [other for other in sources if other is not source]
                    sources = (*other_sources, source)
                    break
            else:
                idleness.stop_if_due()
                pause_s = min(source.pause_s() for source in sources)
            self._notifications.wait(pause_s, self._executor.fileno())
            self._review()

    def _review(self) -> None:
        self._executor.idle()
        self._kept_runs.review()

    def _recover_interrupted_task(self) -> None:
        """Reply for the task that a crash interrupted, and clear the work directory."""
        work, claimed = self._work, self._record.read()
        source: TaskSource = self._supernode if claimed and claimed.task.token else self._inbox
        if claimed is not None and (task := source.resume(claimed.task)) is not None:
            claimed = dataclasses.replace(claimed, task=task)
            self._events.abandoned(claimed.task, RESTARTED)
            try:
                if not (claimed.is_logged or claimed.session) or not self._answered.exists():
                    clientapp.write_error(self._answered, claimed.task, messages.CRASHED, RESTARTED)
                    claimed = self._log_reply(claimed, Oversight(self._home, self._site, claimed.task))
                self._deliver(source, claimed)
                self._say(f"run {claimed.task.run_id}: replied for the task that the restart interrupted")
            except (SuperNodeUnreachableError, TaskGoneError, StorageError, ValueError) as err:
                source.abandon(claimed.task, RESTARTED)
                self._say(f"run {claimed.task.run_id}: the interrupted task was abandoned: {err}")
        self._record.clear()
        _kept_update.clear_slots(self._home)
        # Do not reuse unpacked apps, because one app may have modified the files of another.
        shutil.rmtree(work, ignore_errors=True)
        self._apps.mkdir(mode=0o700, parents=True)
        work.chmod(0o700)

    def _handle(self, source: TaskSource, task: Task) -> None:
        """Take a task from its claim to its reply."""
        began = time.monotonic()
        self._timer = TaskTimer()
        self._has_raised = self._is_state_stored = False
        self._kept = None
        try:
            task = source.begin(task)
            self._heartbeat.begin(task.message_id)
            self._record.write(ClaimedTask(task))
            if not self._events.is_pending(task):
                self._events.started(task)
            oversight = Oversight(self._home, self._site, task)
            summary = self._answer_unless_withdrawn(source, task, oversight)
            source.beat()  # the reply to a cancelled message never leaves, so it is not logged
            oversight.pass_permit()
            claimed = self._log_reply(ClaimedTask(task), oversight)
            self._keep_reply(task, oversight)
            self._deliver(source, claimed)
            if oversight.is_pending:
                self._events.pending(task)
            else:
                took_s = time.monotonic() - began
                parts_s = self._timer.finish(self._round_times)
                self._events.ended(task, self._answered, took_s, has_raised=self._has_raised, parts_s=parts_s)
        except MessageCancelledError:
            summary = "cancelled by the centre"
            self._events.cancelled(task)
        except (TaskGoneError, SuperNodeUnreachableError) as err:
            summary = f"abandoned: {err}"
            self._events.abandoned(task, str(err))
        except StorageError as err:
            summary = f"abandoned: {err.message}"
            source.abandon(task, UNWRITTEN if lacks_space(err) else _UNSTORED)
            self._events.abandoned(task, err.message)
        self._heartbeat.begin("")
        took_s = time.monotonic() - began
        self._say(f"run {task.run_id}, {task.kind or 'no message'}: {summary}; {took_s:.2f} s in all")
        self._clean_up_task()

    def _clean_up_task(self) -> None:
        """Delete the finished task's record and files, and let the executor clean up."""
        self._record.clear()
        self._executor.settle()
        self._bases.end_task()
        for path in (self._received, self._answered):
            for file in (path, task_file.attachment_path(path), clientapp.objects_path(path)):
                file.unlink(missing_ok=True)
        self._answered.with_name(f"{self._answered.name}.part").unlink(missing_ok=True)  # a killed task leaves it

    def _answer_unless_withdrawn(self, source: TaskSource, task: Task, oversight: Oversight) -> str:
        def wait() -> None:
            self._executor.settle()  # a finished task needs no GPU
            self._notifications.wait(0.5)
            source.check_waiting(task)
            self._review()

        try:
            return self._answer(source, task, oversight, Watch(oversight.verdict, source.beat, wait, self._say))
        except WithdrawnError as withdrawal:
            summary = self._refuse(task, oversight, withdrawal.refusal)
            oversight.hold_back(withdrawal)
            return summary

    def _answer(self, source: TaskSource, task: Task, oversight: Oversight, watch: Watch) -> str:
        """Write the app's reply, or an error reply, to the output file, and return a summary for the log."""
        try:
            admitted = self._admit(source, task, oversight)
        except AppError as err:
            return self._answer_error(task, messages.INVALID, str(err))
        except DownloadError as err:
            return self._answer_error(task, messages.UNAVAILABLE, f"the message could not be received: {err}")
        except InputError as err:
            return self._refuse(task, oversight, err)
        if task.kind == PROBE_MESSAGE_TYPE:
            clientapp.write_empty(self._answered, task)
            return "answered that the app may run"
        if task.kind == REQUIREMENTS_MESSAGE_TYPE or admitted.step.asks_requirements:
            report = self._executor.check_requirements(
                admitted.app, self._received, beat=watch.beat, dataset_path=admitted.mount
            )
            job = admitted.job if admitted.step.asks_requirements else None
            clientapp.write_requirements(self._answered, task, report, job=job)
            return f"answered that {len(report.unmet)} of the app's requirements are not met"
        if self._repeat_reply(task, oversight, admitted, watch):
            return "answered a repeated request with the stored reply"
        if failure := self._await_files(source, task, oversight, admitted.site_state, watch):
            return failure
        watch.wait_until_allowed("not_started")
        oversight.note_start()
        changes = oversight.change_check()
        outcome = self._execute(task, oversight, admitted, changes, watch)
        source.beat()  # a cancelled message must not change the state
        try:
            outcome = self._check(outcome, oversight, changes, watch)
        except InputError as err:
            return self._refuse(task, oversight, err)
        return self._accept(task, outcome, oversight, admitted.state)

    def _admit(self, source: TaskSource, task: Task, oversight: Oversight) -> _Admitted:
        """Receive and admit a message, and write the input file."""
        gpu_left_s = oversight.check_limits()
        if self._app is None or self._app.digest != task.digest or not self._app.directory.is_dir():
            self._app = self._unpacked_apps.unpack(source.bundle(task), task.digest)
        context = source.context(task, self._app.bundle)
        with contextlib.closing(task_file.Writer(self._received)) as writer:
            with self._timer.downloading():
                configs = source.receive(task, writer, self._received)
            job = clientapp.job_of(task, configs)
            app = self._app.for_job(job)
            context, mount = oversight.admit(app, context, job, configs=configs)
            is_for_app = task.kind not in (PROBE_MESSAGE_TYPE, REQUIREMENTS_MESSAGE_TYPE)
            state = oversight.app_state(self._states, configs) if is_for_app else None
            stored = state.stored_reply() if state else None
            if stored is None:
                context = state.restore(context) if state else context
                clientapp.write_input(writer, task, context, state.folder if state else "")
                writer.finish()
        self._kept = oversight.kept_reply(configs)
        step = oversight.run_step(configs)
        return _Admitted(
            app=app,
            job=job,
            mount=mount,
            step=step,
            gpu_left_s=gpu_left_s,
            state=state,
            stored=stored,
            site_state=oversight.site_state(configs),
            keeper=oversight.update_keeper(configs, step),
        )

    def _execute(
        self, task: Task, oversight: Oversight, admitted: _Admitted, changes: ChangeCheck, watch: Watch
    ) -> Outcome:
        """Have the executor run the app."""

        def beat() -> None:
            watch.beat()
            self._kept_runs.review_copies(admitted.step.run, self._executor.delete_working_copy)

        step = admitted.step
        keeper = admitted.keeper
        site_state = admitted.site_state
        self._heartbeat.shares_progress = oversight.shares_progress
        self._heartbeat.is_resumable = bool(keeper) if step.is_secure else bool(self._kept or admitted.state)
        if admitted.job and admitted.job.request.stage == "unmask":
            _kept_update.erase(self._home, step.run)
        offered = keeper.offered(site_state) if keeper and site_state else contextlib.nullcontext(site_state)
        gpu_left_s = self._kept_runs.gpu_left_s(admitted.gpu_left_s)
        data_version = oversight.data_version() if self._kept else None
        self._timer.lap("starting")
        with (
            self._kept_runs.running(task, step, oversight, is_project=admitted.app.project is not None),
            offered as kept_state,
            changes.offered(kept_state) as task_state,
        ):
            outcome = self._executor.run(
                admitted.app,
                self._received,
                self._answered,
                beat=beat,
                gpu_left_s=gpu_left_s,
                dataset_path=admitted.mount,
                reuse_key=oversight.reuse_key,
                keep_loaded=oversight.reuse.is_requested,
                state=task_state,
                step=step,
                on_progress=self._heartbeat.note_progress,
            )
        if self._kept:
            self._kept.data_version = data_version if self._site.pods is None else outcome.data_version
        if keeper:
            oversight.pass_permit(_kept_replies.path_of(self._home, task.run_id, _kept_update.KIND))
        if outcome.cancel_reservation:
            self._kept_runs.note_postponed(task, step, oversight, outcome.cancel_reservation)
        elif step.needs_data and not step.is_ping:
            self._kept_runs.explain(step.run, oversight.reuse.obstacle or outcome.not_kept)
        self._timer.note_execution(outcome, step, oversight.reuse)
        return outcome

    def _await_files(
        self, source: TaskSource, task: Task, oversight: Oversight, state: TaskState | None, watch: Watch
    ) -> str:
        """Wait for an admitted task's model and base. If one fails, write the error reply and return its summary."""

        def while_downloading() -> None:
            source.check_waiting(task)
            watch.check_if_due("not_started")
            if self._executor.holds_gpu:  # a download can take hours
                self._review()

        if digest := messages.attachment_digest(task.message):
            model = task_file.attachment_path(self._received)
            try:
                with self._timer.downloading():
                    self._notifications.await_file(task.message_id, digest, model, while_downloading)
            except DownloadError as err:
                return self._answer_error(task, messages.UNAVAILABLE, f"the model could not be downloaded: {err}")
        if base := oversight.needed_base():
            try:
                with self._timer.downloading():
                    self._bases.provide(base, task.message_id, state, while_downloading)
            except DownloadError as err:  # not UNAVAILABLE, which would make the centre send it again at once
                return self._answer_error(task, messages.CRASHED, f"the base model could not be received: {err}")
        return ""

    def _repeat_reply(self, task: Task, oversight: Oversight, admitted: _Admitted, watch: Watch) -> bool:
        """Write the stored reply to the output file if the request was answered before, and return whether it was."""

        def data_version() -> str | None:
            if ask_pod := getattr(self._executor, "data_version", None):
                return ask_pod(admitted.app, self._received, beat=watch.beat, dataset_path=admitted.mount)  # type: ignore[no-any-return]
            return oversight.data_version()

        stored = self._kept.reuse(self._answered, data_version) if self._kept else admitted.stored
        if stored is None:
            return False
        clientapp.write_repeated(self._answered, task, stored)
        oversight.is_from_app = oversight.is_repeated = True
        oversight.note_release(stored.release)
        return True

    def _keep_reply(self, task: Task, oversight: Oversight) -> None:
        if self._kept and self._heartbeat.is_worth_keeping:
            self._kept.keep(self._answered, oversight.release)
            oversight.pass_permit(_kept_replies.path_of(self._home, task.run_id, task.kind))

    def _check(self, outcome: Outcome, oversight: Oversight, changes: ChangeCheck, watch: Watch) -> Outcome:
        """Check that the app's reply is valid and may leave; raises ``InputError`` if the site must refuse instead."""
        if outcome.failure:
            return outcome
        try:
            oversight.check_reply(self._answered)
            oversight.add_times(self._answered, self._timer.report())
        except ValueError as err:
            return dataclasses.replace(outcome, failure=f"the app's process wrote an invalid reply: {err}")
        watch.wait_until_allowed("discarded")
        return dataclasses.replace(outcome, failure=changes.judge(oversight.release, beat=watch.beat))

    def _accept(self, task: Task, outcome: Outcome, oversight: Oversight, state: AppState | None) -> str:
        """Commit the app's reply, or replace it with an error reply, and return a summary for the log."""
        if state and not outcome.failure:
            outcome = self._commit(state, oversight, outcome)
            self._is_state_stored = not outcome.failure
        self._has_raised = bool(outcome.raised)
        oversight.is_from_app = not outcome.failure
        full_error = ": ".join(filter(None, (outcome.failure, outcome.detail))) or outcome.raised
        if full_error and not outcome.cancel_reservation:
            notification = {"failed": full_error[:MAX_FAILURE_CHARS], "run": task.run_id}
            datagrams.send(self._home.link_socket, notification)
        if outcome.failure:
            clientapp.write_error(self._answered, task, messages.CRASHED, outcome.failure)
            return f"answered with an error: {full_error}"
        summary = f"answered with {outcome.raised}" if outcome.raised else "answered"
        return f"{summary} by app {task.digest[:8]} after {outcome.passed_s:.2f} s with {outcome.peak_mib} MiB"

    def _commit(self, state: AppState, oversight: Oversight, outcome: Outcome) -> Outcome:
        """Store the app's state with its reply. If that fails, the reply is discarded and the task has failed."""
        try:
            state.commit(self._answered, oversight.release)
        except StorageError as err:
            failure, detail = f"the site cannot store context.state: {disclosure.public(err)}", err.message
        except ValueError:
            failure, detail = "the app's process wrote an invalid context", ""
        else:
            return outcome
        self._answered.unlink()  # frees the space for the error reply
        return dataclasses.replace(outcome, failure=failure, detail=detail)

    def _refuse(self, task: Task, oversight: Oversight, refusal: InputError) -> str:
        self._kept_runs.refuse(task.run_id)
        return self._answer_error(task, messages.REFUSED, oversight.refuse(refusal))

    def _answer_error(self, task: Task, code: int, reason: str) -> str:
        clientapp.write_error(self._answered, task, code, reason)
        return f"answered with an error: {reason}"

    def _log_reply(self, claimed: ClaimedTask, oversight: Oversight) -> ClaimedTask:
        oversight.log(self._answered)
        claimed = dataclasses.replace(claimed, is_logged=True)
        self._record.write(claimed)
        return claimed

    def _deliver(self, source: TaskSource, claimed: ClaimedTask) -> None:
        reply = clientapp.read_reply(self._answered)
        if self._is_state_stored and reply.context:
            reply = dataclasses.replace(reply, context=without_stored_state(reply.context))
        source.deliver(claimed, reply, self._answered)
