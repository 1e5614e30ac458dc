"""Turns a claimed task into a reply in the output file: admit, wait for the files, execute, check and commit."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.owner.egress import site_pause
from edge.runner import reply_texts, task_storage
from edge.runner.egress_record import EgressRecord
from edge.runner.executors.interface import Execution, TaskExecutor
from edge.runner.executors.loaded_runs import LoadedRuns
from edge.runner.holds.small_changes import ChangeCheck
from edge.runner.inbox_source import InboxSource
from edge.runner.notifications import DownloadError, Notifications
from edge.runner.state import stored_update
from edge.runner.state.app_state import AppState
from edge.runner.state.app_state_store import Store
from edge.runner.state.sent_bases import SentBases
from edge.runner.state.stored_reply import RepeatableReply
from edge.runner.task import clientapp, trial_reply
from edge.runner.task.clientapp import App, AppError, UnpackedApps
from edge.runner.task.grant import Grant
from edge.runner.task.outcome import TaskOutcome
from edge.runner.task.run_step import RunStep
from edge.runner.task.task_state import TaskState
from edge.runner.task_permit import TaskPermit
from edge.runner.task_storage import TaskStorage
from edge.runner.task_timer import TaskTimer
from edge.runner.withdrawal import PermitWatch, WithdrawnError
from edge.site_file import SiteFile
from edge.spool import datagrams, stored_replies
from fl import disclosure
from fl.causes import Reason
from fl.errors import InputError, NotNowError, StorageError
from fl.flower.records import RunFileJob
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.link import task_file
from fl.protocol import trial
from fl.protocol.approval import PROBE_MESSAGE_TYPE
from fl.protocol.release import Release
from fl.protocol.requirements import REQUIREMENTS_MESSAGE_TYPE

MAX_FAILURE_CHARS = 600
"""Maximum length of a failure or refusal in the site's status; the log has the full text."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class _Admitted:
    """What an admitted task is run with."""

    task: Task
    permit: TaskPermit
    storage: TaskStorage
    app: App
    job: RunFileJob | None
    step: RunStep
    gpu_left_s: float | None
    app_state: AppState | None
    app_reply: clientapp.StoredReply | None
    """A Flower app's earlier reply to the same request."""
    site_state: TaskState | None
    update_store: stored_update.UpdateKeeper | None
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
        loaded_runs: LoadedRuns,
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
        self._loaded_runs = loaded_runs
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
        self.app_state: AppState | None = None
        """The stored state that belongs to a Flower app's reply."""
        self._reply_store: RepeatableReply | None = None

    def review(self) -> None:
        """Release what the executor may not keep any longer. Call this while no task runs."""
        self._executor.idle()
        self._loaded_runs.review()

    def answer(self, task: Task, permit: TaskPermit, record: EgressRecord) -> str:
        """Write the app's reply, or an error reply, to the output file, and return a summary for the log."""
        watch = PermitWatch(permit.verdict, self._inbox.beat, self._wait_a_moment, self._say)
        try:
            return self._answer(task, permit, record, watch)
        except WithdrawnError as withdrawal:
            summary = self._refuse(task, record, withdrawal.refusal)
            if withdrawal.refusal.code != site_pause.CODE:  # after a pause, the run may continue with its stored work
                task_storage.erase_run(self._home, permit.request)
            record.log_withdrawal(withdrawal)
            return summary

    def _answer(self, task: Task, permit: TaskPermit, record: EgressRecord, watch: PermitWatch) -> str:
        try:
            admitted = self._admit(task, permit)
        except AppError as err:
            return self._answer_error(task, messages.INVALID, Reason(str(err), err.cause))
        except DownloadError as err:
            return self._answer_error(
                task, messages.UNAVAILABLE, Reason(f"the message could not be received: {err}", err.cause)
            )
        except InputError as err:
            return self._refuse(task, record, err)

        if summary := self._answer_without_app(admitted, record, watch):
            return summary

        if failure := self._await_files(admitted, watch):
            return failure
        watch.wait_until_allowed("not_started")  # the owner may have decided otherwise during the download
        permit.bind_current_policy()
        changes = permit.change_check()
        outcome = self._execute(admitted, changes, watch)

        self._inbox.beat()  # raises for a cancelled message, which must not change the state
        if admitted.step.is_trial and not (outcome.refusal or outcome.cancel_reservation):
            return self._conclude_trial(admitted, outcome, record, watch)
        try:
            outcome = self._check_reply(admitted, outcome, record, changes, watch)
        except InputError as err:
            return self._refuse(task, record, err)
        if admitted.app_state and not outcome.failure:
            outcome = self._commit_app_state(admitted.app_state, outcome, record)
        return self._conclude(task, outcome, record)

    def _admit(self, task: Task, permit: TaskPermit) -> _Admitted:
        """Receive and admit a message, and write the input file."""
        gpu_left_s = permit.check_limits()
        app = self._unpacked_app(task)
        context = self._inbox.context(task, app.bundle)
        with contextlib.closing(task_file.Writer(self._received)) as writer:
            with self.timer.downloading():
                configs = self._inbox.receive(task, writer, self._received)
            job = clientapp.job_of(task, configs)
            app = app.for_job(job)
            context = permit.admit(app, context, job, configs)
            storage = TaskStorage(self._home, self._site, task, permit, configs)
            is_for_app = task.kind not in (PROBE_MESSAGE_TYPE, REQUIREMENTS_MESSAGE_TYPE)
            app_state = storage.app_state(self._states) if is_for_app else None
            app_reply = app_state.stored_reply() if app_state else None
            if app_reply is None:  # otherwise the app does not run, and needs no input
                context = app_state.restore(context) if app_state else context
                clientapp.write_input(writer, task, context, app_state.folder if app_state else "")
                writer.finish()
        self._reply_store = storage.reply_store()
        step = RunStep.of(permit.request, task.message_id, configs)
        folder = app_state.folder if app_state else str(task.run_id)
        return _Admitted(
            task=task,
            permit=permit,
            storage=storage,
            app=app,
            job=job,
            step=step,
            gpu_left_s=gpu_left_s,
            app_state=app_state,
            app_reply=app_reply,
            site_state=storage.site_state(),
            update_store=storage.update_store(step),
            grant=permit.grant and dataclasses.replace(permit.grant, folder=folder),
        )

    def _unpacked_app(self, task: Task) -> App:
        if self._app is None or self._app.digest != task.digest or not self._app.directory.is_dir():
            self._app = self._unpacked_apps.unpack(self._inbox.bundle(task), task.digest)
        return self._app

    def _answer_without_app(self, admitted: _Admitted, record: EgressRecord, watch: PermitWatch) -> str:
        """Answer a request for which no code has to run, such as a probe. Return its summary; empty for any other."""
        task = admitted.task
        if task.kind == PROBE_MESSAGE_TYPE:
            clientapp.write_empty(self._answered, task)
            return "answered that the app may run"
        if task.kind == REQUIREMENTS_MESSAGE_TYPE or admitted.step.asks_requirements:
            report = self._executor.check_requirements(
                admitted.app, self._received, beat=watch.beat, dataset_path=admitted.permit.mount
            )
            job = admitted.job if admitted.step.asks_requirements else None
            clientapp.write_requirements(self._answered, task, report, job=job)
            return f"answered that {len(report.unmet)} of the app's requirements are not met"
        if admitted.step.is_trial and admitted.permit.hides_records:
            return self._answer_trial(admitted, record, trial.Finding.SKIPPED)
        if stored := self._earlier_reply(admitted, watch):
            clientapp.write_repeated(self._answered, task, stored)
            record.is_from_app = True
            self.app_state = admitted.app_state
            record.is_repeated = True
            record.release = stored.release
            admitted.permit.bind_rows(stored.release)
            return "answered a repeated request with the stored reply"
        return ""

    def _earlier_reply(self, admitted: _Admitted, watch: PermitWatch) -> clientapp.StoredReply | None:
        """Return the stored reply to the same request, if there is one."""

        def data_version() -> str | None:
            mount = admitted.permit.mount
            return self._executor.data_version(admitted.app, self._received, beat=watch.beat, dataset_path=mount)

        if self._reply_store is None:
            return admitted.app_reply
        return self._reply_store.reuse(self._answered, data_version)

    def _await_files(self, admitted: _Admitted, watch: PermitWatch) -> str:
        """Wait for the task's model and base. If one fails, write the error reply and return its summary."""

        def while_downloading() -> None:
            self._inbox.beat()
            watch.check_if_due("not_started")
            if self._executor.holds_gpu:  # a download can take hours
                self.review()

        task = admitted.task
        if digest := messages.attachment_digest(task.message):
            model = task_file.attachment_path(self._received)
            try:
                with self.timer.downloading():
                    self._notifications.await_file(task.message_id, digest, model, while_downloading)
            except DownloadError as err:
                return self._answer_error(
                    task, messages.UNAVAILABLE, Reason(f"the model could not be downloaded: {err}", err.cause)
                )
        if base := admitted.storage.needed_base():
            try:
                with self.timer.downloading():
                    self._bases.provide(base, task.message_id, admitted.site_state, while_downloading)
            except DownloadError as err:  # not UNAVAILABLE, which would make the centre send it again at once
                return self._answer_error(
                    task, messages.CRASHED, Reason(f"the base model could not be received: {err}", err.cause)
                )
        return ""

    def _execute(self, admitted: _Admitted, changes: ChangeCheck, watch: PermitWatch) -> TaskOutcome:
        """Give the task its stored data, have the executor run the app, and take the data back."""

        def beat() -> None:
            watch.beat()
            if work:
                work.check_if_due()
            self._loaded_runs.review_copies(step.run, self._executor.delete_working_copy)

        permit = admitted.permit
        step = admitted.step
        work = admitted.storage.work_directory(step)
        self._heartbeat.shares_progress = permit.shares_progress and not step.is_trial
        self._heartbeat.is_resumable = self._is_resumable(admitted)
        if admitted.job and admitted.job.request.stage == "unmask":
            # Once the site has revealed its shares, its update must not enter a second sum.
            stored_update.erase(self._home, step.run)
        gpu_left_s = self._loaded_runs.gpu_left_s(admitted.gpu_left_s)
        # Before the task reads the data, so that a change during the task invalidates the stored reply.
        data_version = admitted.storage.data_version() if self._reply_store else None
        has_copy = admitted.app.project is not None or (admitted.grant is not None and self._site.pods is None)
        self.timer.lap("starting")

        with contextlib.ExitStack() as stack:
            if work:
                release_run = functools.partial(self._executor.release, run=step.run)
                stack.enter_context(work.offered(self._received, release_run))
            stack.enter_context(self._loaded_runs.running(admitted.task, step, permit, is_project=has_copy))
            state = None if step.is_trial else admitted.site_state
            if admitted.update_store and state:
                state = stack.enter_context(admitted.update_store.offered(state, on_stored=permit.try_store_in))
            state = stack.enter_context(changes.offered(state))
            execution = Execution(
                admitted.app,
                self._received,
                self._answered,
                beat=beat,
                gpu_left_s=gpu_left_s,
                dataset_path=permit.mount,
                reuse_key=permit.reuse_key,
                keep_loaded=permit.reuse.is_requested,
                state=state,
                step=step,
                grant=admitted.grant,
                on_progress=self._heartbeat.note_progress,
            )
            outcome = self._executor.run(execution)

        if self._reply_store:
            self._reply_store.data_version = data_version if self._site.pods is None else outcome.data_version
        if outcome.cancel_reservation:
            self._loaded_runs.note_postponed(admitted.task, step, permit, outcome.cancel_reservation)
        elif step.needs_data and not (step.is_ping or step.is_trial):
            self._loaded_runs.explain(step.run, permit.reuse.obstacle or outcome.not_kept)
        self.timer.note_execution(outcome, step, permit.reuse)
        return outcome

    def _is_resumable(self, admitted: _Admitted) -> bool:
        """Return whether a resumed run could use the task's result."""
        if admitted.step.is_secure:
            return admitted.update_store is not None
        return self._reply_store is not None or admitted.app_state is not None

    def _check_reply(
        self, admitted: _Admitted, outcome: TaskOutcome, record: EgressRecord, changes: ChangeCheck, watch: PermitWatch
    ) -> TaskOutcome:
        """Check that the app's reply is valid and may leave, and redact it.

        Raises:
            InputError: If the site must refuse instead.
            StorageError: If the reply cannot be rewritten. It must then not be sent.
        """
        if outcome.refusal:
            raise outcome.refusal
        if outcome.failure:
            return outcome
        task = admitted.task
        permit = admitted.permit
        try:
            record.release = clientapp.check_reply(task, self._answered)
            permit.bind_rows(record.release)
            if permit.hides_rows:  # the pipeline does this too, but custom code can bypass it
                reply_texts.redact(self._answered, task)
            times = self.timer.report() if permit.shares_progress else self.timer.masked_report()
            reply_texts.extend_report(self._answered, task, times)
        except ValueError as err:
            return dataclasses.replace(outcome, failure=f"the app's process wrote an invalid reply: {err}")
        watch.wait_until_allowed("discarded")
        permit.hold_for_cohort(record.release)
        failure = changes.judge(record.release, beat=watch.beat)
        return dataclasses.replace(outcome, failure=failure)

    def _commit_app_state(self, state: AppState, outcome: TaskOutcome, record: EgressRecord) -> TaskOutcome:
        """Store the app's state with its reply. If that fails, the reply is discarded and the task has failed."""
        try:
            state.commit(self._answered, record.release)
        except StorageError as err:
            failure, detail = f"the site cannot store context.state: {disclosure.public(err)}", err.message
            cause = disclosure.public_cause(err)
        except ValueError:
            failure, detail = "the app's process wrote an invalid context", ""
            cause = None
        else:
            self.is_state_stored = True
            self.app_state = state
            return outcome
        self._answered.unlink()  # frees the space for the error reply
        return dataclasses.replace(outcome, failure=failure, detail=detail, cause=cause)

    def _conclude(self, task: Task, outcome: TaskOutcome, record: EgressRecord) -> str:
        """Accept the app's reply, or replace it with an error reply, and return a summary for the log."""
        self.has_raised = bool(outcome.raised)
        record.is_from_app = not outcome.failure
        full_error = ": ".join(filter(None, (outcome.failure, outcome.detail))) or outcome.raised
        if full_error and not outcome.cancel_reservation:  # a postponed task has not failed
            notification = {"failed": full_error[:MAX_FAILURE_CHARS], "run": task.run_id}
            datagrams.send(self._home.link_socket, notification)
        if outcome.failure:
            clientapp.write_error(self._answered, task, messages.CRASHED, Reason(outcome.failure, outcome.cause))
            return f"answered with an error: {full_error}"
        summary = f"answered with {outcome.raised}" if outcome.raised else "answered"
        return f"{summary} by app {task.digest[:8]} after {outcome.passed_s:.2f} s with {outcome.peak_mib} MiB"

    def _conclude_trial(
        self, admitted: _Admitted, outcome: TaskOutcome, record: EgressRecord, watch: PermitWatch
    ) -> str:
        """Replace whatever a trial has left with its finding, and return a summary with the details for the log."""
        assert admitted.job
        watch.wait_until_allowed("discarded")
        finding = trial.Finding.STOPPED
        details = ": ".join(filter(None, (outcome.failure, outcome.detail))) or outcome.raised
        if not outcome.failure:
            finding = trial_reply.read_finding(self._answered, admitted.task, admitted.job.request)
        self.has_raised = bool(details)
        if details:
            datagrams.send(self._home.link_socket, {"failed": details[:MAX_FAILURE_CHARS], "run": admitted.task.run_id})
        summary = self._answer_trial(admitted, record, finding)
        return f"{summary} ({details})" if details else summary

    def _answer_trial(self, admitted: _Admitted, record: EgressRecord, finding: trial.Finding) -> str:
        assert admitted.job
        trial_reply.write_finding(self._answered, admitted.task, admitted.job.request, finding)
        record.own_release = Release(request=trial.NAME)
        return f"answered the trial with {finding}"

    def store_slow_reply(self, task: Task, permit: TaskPermit, record: EgressRecord) -> None:
        """Store a slow reply for a resumed run. Call this only after the reply was logged."""
        if self._reply_store and self._heartbeat.is_worth_keeping:
            self._reply_store.keep(self._answered, record.release)
            permit.try_store_in(stored_replies.path_of(self._home, task.run_id, task.kind))

    def _wait_a_moment(self) -> None:
        """Let the task wait while an owner's file is invalid."""
        self._executor.settle()  # a finished task needs no GPU
        self._notifications.wait(0.5)
        self._inbox.beat()
        self.review()

    def _refuse(self, task: Task, record: EgressRecord, err: InputError) -> str:
        """Release the task's run, have the link count the refusal in the site's status, and write the error reply."""
        self._loaded_runs.refuse(task.run_id)
        until_s = err.until_s if isinstance(err, NotNowError) else None
        text = disclosure.public(err) if until_s else disclosure.redact_error(err)
        record.refusal = disclosure.reason_for(err, text)
        news = {"pending": True} if record.is_pending else {"refused": text[:MAX_FAILURE_CHARS]}
        facts = {"run": task.run_id, "until_s": until_s, "cause": record.refusal.cause}
        datagrams.send(self._home.link_socket, {**news, **facts})
        return self._answer_error(task, messages.REFUSED, record.refusal)

    def _answer_error(self, task: Task, code: int, reason: Reason) -> str:
        clientapp.write_error(self._answered, task, code, reason)
        return f"answered with an error: {reason.text}"
