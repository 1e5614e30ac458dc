"""Turns a claimed task into a reply in the output file: admit, wait for the files, execute, check and commit."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path

from edge.home import Home, SiteFile
from edge.runner import _kept_update, clientapp
from edge.runner._kept_reply import KeptReply
from edge.runner._kept_runs import KeptRuns
from edge.runner._sent_bases import SentBases
from edge.runner._small_changes import ChangeCheck
from edge.runner._task_executor import TaskExecutor
from edge.runner._task_timer import TaskTimer
from edge.runner._unpacked_apps import UnpackedApps
from edge.runner._withdrawal import Watch, WithdrawnError
from edge.runner.app_state import AppState
from edge.runner.app_state_store import Store
from edge.runner.clientapp import App, AppError
from edge.runner.grant import Grant
from edge.runner.inbox_source import InboxSource
from edge.runner.notifications import DownloadError, Notifications
from edge.runner.outcome import TaskOutcome
from edge.runner.oversight import MAX_FAILURE_CHARS, Oversight
from edge.runner.run_step import RunStep
from edge.runner.task_state import TaskState
from edge.spool import _kept_replies, datagrams
from fl import disclosure
from fl.errors import InputError, StorageError
from fl.flower.records import RunFileJob
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.link import task_file
from fl.protocol.approval import PROBE_MESSAGE_TYPE
from fl.protocol.requirements import REQUIREMENTS_MESSAGE_TYPE


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Admitted:
    """What an admitted task is run with."""

    app: App
    job: RunFileJob | None
    mount: Path | None
    step: RunStep
    gpu_left_s: float | None
    state: AppState | None
    stored: clientapp.StoredReply | None
    """A Flower app's earlier reply to the same request."""
    site_state: TaskState | None
    keeper: _kept_update.UpdateKeeper | None
    grant: Grant | None


class Answerer:
    """Answers one task at a time with the runner's parts. The public attributes describe the latest task."""

    def __init__(
        self,
        home: Home,
        site: SiteFile,
        executor: TaskExecutor,
        *,
        inbox: InboxSource,
        apps: Path,
        received: Path,
        answered: Path,
        notifications: Notifications,
        kept_runs: KeptRuns,
        bases: SentBases,
        states: Store,
        say: Callable[[str], None],
    ) -> None:
        self._home = home
        self._site = site
        self._executor = executor
        self._inbox = inbox
        self._received = received
        self._answered = answered
        self._notifications = notifications
        self._kept_runs = kept_runs
        self._bases = bases
        self._states = states
        self._say = say
        self._heartbeat = notifications.heartbeat
        self._unpacked_apps = UnpackedApps(apps)
        self._app: App | None = None
        """The app of the last task."""
        self.begin()

    def begin(self) -> None:
        """Forget the previous task."""
        self.timer = TaskTimer()
        self.has_raised = False
        """Whether the task has logged an error."""
        self.is_state_stored = False
        """Whether the app state store has the task's state, so that the inbox need not keep it."""
        self._kept: KeptReply | None = None

    def review(self) -> None:
        """Release what the executor may not keep any longer. Call this while no task runs."""
        self._executor.idle()
        self._kept_runs.review()

    def answer(self, task: Task, oversight: Oversight) -> str:
        """Write the app's reply, or an error reply, to the output file, and return a summary for the log."""

        def wait() -> None:
            self._executor.settle()  # a finished task needs no GPU
            self._notifications.wait(0.5)
            self._inbox.beat()
            self.review()

        try:
            return self._answer(task, oversight, Watch(oversight.verdict, self._inbox.beat, wait, self._say))
        except WithdrawnError as withdrawal:
            summary = self._refuse(task, oversight, withdrawal.refusal)
            oversight.hold_back(withdrawal)
            return summary

    def _answer(self, task: Task, oversight: Oversight, watch: Watch) -> str:
        try:
            admitted = self._admit(task, oversight)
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
        if failure := self._await_files(task, oversight, admitted.site_state, watch):
            return failure
        watch.wait_until_allowed("not_started")
        oversight.note_start()
        changes = oversight.change_check()
        outcome = self._execute(task, oversight, admitted, changes, watch)
        self._inbox.beat()  # a cancelled message must not change the state
        try:
            outcome = self._check(outcome, oversight, changes, watch)
        except InputError as err:
            return self._refuse(task, oversight, err)
        return self._accept(task, outcome, oversight, admitted.state)

    def _admit(self, task: Task, oversight: Oversight) -> _Admitted:
        """Receive and admit a message, and write the input file."""
        gpu_left_s = oversight.check_limits()
        if self._app is None or self._app.digest != task.digest or not self._app.directory.is_dir():
            self._app = self._unpacked_apps.unpack(self._inbox.bundle(task), task.digest)
        context = self._inbox.context(task, self._app.bundle)
        with contextlib.closing(task_file.Writer(self._received)) as writer:
            with self.timer.downloading():
                configs = self._inbox.receive(task, writer, self._received)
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
        folder = state.folder if state else str(task.run_id)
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
            grant=oversight.grant and dataclasses.replace(oversight.grant, folder=folder),
        )

    def _execute(
        self, task: Task, oversight: Oversight, admitted: _Admitted, changes: ChangeCheck, watch: Watch
    ) -> TaskOutcome:
        """Have the executor run the app."""

        def beat() -> None:
            watch.beat()
            if work:
                work.check_if_due()
            self._kept_runs.review_copies(admitted.step.run, self._executor.delete_working_copy)

        step = admitted.step
        work = oversight.work_directory(step)
        release = functools.partial(self._executor.release, run=step.run)
        keeper = admitted.keeper
        site_state = admitted.site_state
        self._heartbeat.shares_progress = oversight.shares_progress
        self._heartbeat.is_resumable = bool(keeper) if step.is_secure else bool(self._kept or admitted.state)
        if admitted.job and admitted.job.request.stage == "unmask":
            _kept_update.erase(self._home, step.run)
        offered = (
            keeper.offered(site_state, on_kept=oversight.pass_permit)
            if keeper and site_state
            else contextlib.nullcontext(site_state)
        )
        gpu_left_s = self._kept_runs.gpu_left_s(admitted.gpu_left_s)
        data_version = oversight.data_version() if self._kept else None
        has_copy = admitted.app.project is not None or (admitted.grant is not None and self._site.pods is None)
        self.timer.lap("starting")
        with (
            work.offered(self._received, release) if work else contextlib.nullcontext(),
            self._kept_runs.running(task, step, oversight, is_project=has_copy),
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
                grant=admitted.grant,
                on_progress=self._heartbeat.note_progress,
            )
        if self._kept:
            self._kept.data_version = data_version if self._site.pods is None else outcome.data_version
        if outcome.cancel_reservation:
            self._kept_runs.note_postponed(task, step, oversight, outcome.cancel_reservation)
        elif step.needs_data and not step.is_ping:
            self._kept_runs.explain(step.run, oversight.reuse.obstacle or outcome.not_kept)
        self.timer.note_execution(outcome, step, oversight.reuse)
        return outcome

    def _await_files(self, task: Task, oversight: Oversight, state: TaskState | None, watch: Watch) -> str:
        """Wait for an admitted task's model and base. If one fails, write the error reply and return its summary."""

        def while_downloading() -> None:
            self._inbox.beat()
            watch.check_if_due("not_started")
            if self._executor.holds_gpu:  # a download can take hours
                self.review()

        if digest := messages.attachment_digest(task.message):
            model = task_file.attachment_path(self._received)
            try:
                with self.timer.downloading():
                    self._notifications.await_file(task.message_id, digest, model, while_downloading)
            except DownloadError as err:
                return self._answer_error(task, messages.UNAVAILABLE, f"the model could not be downloaded: {err}")
        if base := oversight.needed_base():
            try:
                with self.timer.downloading():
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

    def keep_reply(self, task: Task, oversight: Oversight) -> None:
        """Keep a slow reply for a resumed run, after it was logged."""
        if self._kept and self._heartbeat.is_worth_keeping:
            self._kept.keep(self._answered, oversight.release)
            oversight.pass_permit(_kept_replies.path_of(self._home, task.run_id, task.kind))

    def _check(self, outcome: TaskOutcome, oversight: Oversight, changes: ChangeCheck, watch: Watch) -> TaskOutcome:
        """Check that the app's reply is valid and may leave; raises ``InputError`` if the site must refuse instead."""
        if outcome.refusal:
            raise outcome.refusal
        if outcome.failure:
            return outcome
        try:
            oversight.check_reply(self._answered)
            oversight.add_times(self._answered, self.timer.report())
        except ValueError as err:
            return dataclasses.replace(outcome, failure=f"the app's process wrote an invalid reply: {err}")
        watch.wait_until_allowed("discarded")
        oversight.hold_for_cohort()
        return dataclasses.replace(outcome, failure=changes.judge(oversight.release, beat=watch.beat))

    def _accept(self, task: Task, outcome: TaskOutcome, oversight: Oversight, state: AppState | None) -> str:
        """Commit the app's reply, or replace it with an error reply, and return a summary for the log."""
        if state and not outcome.failure:
            outcome = self._commit(state, oversight, outcome)
            self.is_state_stored = not outcome.failure
        self.has_raised = bool(outcome.raised)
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

    def _commit(self, state: AppState, oversight: Oversight, outcome: TaskOutcome) -> TaskOutcome:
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
