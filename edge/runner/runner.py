"""The runner's main loop: takes tasks from the inbox, one at a time, and ensures that each gets exactly one reply.

A task is the execution of one message. The loop is single-threaded, and the task's state is recorded in ``task.json``::

    claimed ──► recorded ──► replied ──► logged ──► delivered
               (task.json) (output file) (egress log)

* *recorded*: the app is unpacked, the message's objects are written to the input file, the request is admitted
  (``edge.runner.task_permit``), and the executor runs the app. Every failure produces an error reply with a reason. If
  the message is cancelled, the task is killed, and nothing is stored or logged. If the owner withdraws access, the task
  is killed too, and the reply is a refusal (``edge.owner.permits``).
* *replied*: a resumable Flower app's state and reply are also committed to disk (``edge.runner.state.app_state``).
* *logged*: the reply has its permit and its entry in the egress log (``edge.runner.egress_record``), or else the task
  is abandoned. A run file's slow reply is then stored for a resumed run (``edge.runner.state.stored_reply``).
* *delivered*: the reply is in the outbox, and the context is stored.

After a crash, the restarted runner first reads ``task.json``. It delivers the reply of a *logged* task, and an error
reply for any other. Invariants: at most one task at a time; a message's app runs at most once; a reply is never sent
without its files, its permit or its log entry; apps unpacked before a restart are never reused.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import time
from collections.abc import Callable
from typing import NoReturn

from edge.home import PRIVATE_LOG, TASKS_LOG, Home
from edge.runner.answering import Answerer
from edge.runner.egress_record import EgressRecord
from edge.runner.events import TaskEvents
from edge.runner.executors.interface import TaskExecutor as TaskExecutor
from edge.runner.executors.loaded_runs import LoadedRuns
from edge.runner.idleness import Idleness
from edge.runner.inbox_source import POLL_S, InboxSource
from edge.runner.notifications import Notifications
from edge.runner.state import stored_update
from edge.runner.state.app_state import without_stored_state
from edge.runner.state.app_state_store import MIB, Store
from edge.runner.state.record import ClaimedTask, ClaimFile
from edge.runner.state.sent_bases import SentBases
from edge.runner.state.site_state import Sweeper
from edge.runner.task import clientapp
from edge.runner.task.outcome import MessageCancelledError
from edge.runner.task_permit import TaskPermit
from edge.status import round_times
from fl.causes import Cause, Reason
from fl.errors import StorageError
from fl.flower.wire import messages
from fl.flower.wire.task import Task
from fl.link import task_file
from fl.system.files.file_errors import lacks_space

RESTARTED = Reason("the site's runner was restarted while it was handling this message", Cause.RESTARTED)
UNWRITTEN = Reason("the site cannot write the reply or its egress log entry; see the site's log", Cause.DISK_FULL)
_UNSTORED = "the site cannot store the reply or its egress log entry; see the site's log"


class Runner:
    """One site's runner.

    Args:
        home: The state directory, with the sockets, the task record, unpacked apps and the owner's policy.
        executor: Runs the apps.
        say: Callback for messages in ``runner.log``, which may contain records.
    """

    def __init__(self, home: Home, executor: TaskExecutor, say: Callable[[str], None]) -> None:
        self._home = home
        self._site = home.site()
        self._work = home.path / "runner"
        self._log_line = say
        self._events = TaskEvents(home.path / TASKS_LOG, home.path / PRIVATE_LOG)
        self._round_times = round_times.Recorder(home)
        self._apps = self._work / "apps"
        self._received = self._work / "received.parcel"
        self._answered = self._work / "answered.parcel"
        self._claim_file = ClaimFile(self._work / "task.json")
        self._states = Store(home.app_state, self._site.app_state_mib * MIB)
        self._sweeper = Sweeper(home)
        self._executor = executor
        self._notifications = Notifications(home)
        self._heartbeat = self._notifications.heartbeat
        uses_pods = self._site.pods is not None
        loaded_runs = LoadedRuns(home, executor, self._notifications, self._say, uses_pods=uses_pods)
        self._bases = SentBases(home, self._notifications, self._received)
        self._inbox = InboxSource(home, self._site, self._notifications)
        self._answerer = Answerer(
            home,
            self._site,
            executor,
            inbox=self._inbox,
            apps=self._apps,
            received=self._received,
            answered=self._answered,
            notifications=self._notifications,
            loaded_runs=loaded_runs,
            bases=self._bases,
            states=self._states,
            say=self._say,
        )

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
        while True:
            self._states.sweep_if_due()
            self._sweeper.sweep_if_due()
            self._bases.sweep_if_due()
            if (task := self._inbox.claim()) is not None:
                self._handle(task)
                idleness.note_task()
                pause_s = 0.0
            else:
                idleness.stop_if_due()
                pause_s = POLL_S
            self._notifications.wait(pause_s, self._executor.fileno())
            self._answerer.review()

    def _recover_interrupted_task(self) -> None:
        """Reply for the task that a crash interrupted, and clear the work directory."""
        work = self._work
        claimed = self._claim_file.read()
        if claimed is not None and self._inbox.resume(claimed.task):
            self._events.abandoned(claimed.task, RESTARTED.text)
            try:
                if not claimed.is_logged or not self._answered.exists():
                    clientapp.write_error(self._answered, claimed.task, messages.CRASHED, RESTARTED)
                    permit = TaskPermit(self._home, self._site, claimed.task)
                    self._log_reply(claimed.task, permit, EgressRecord(self._home, self._site, permit))
                self._deliver(claimed.task)
                self._say(f"run {claimed.task.run_id}: replied for the task that the restart interrupted")
            except (StorageError, ValueError) as err:
                self._inbox.abandon(claimed.task, RESTARTED)
                self._say(f"run {claimed.task.run_id}: the interrupted task was abandoned: {err}")
        self._claim_file.clear()
        stored_update.clear_slots(self._home)
        # Do not reuse unpacked apps, because one app may have modified the files of another.
        shutil.rmtree(work, ignore_errors=True)
        self._apps.mkdir(mode=0o700, parents=True)
        work.chmod(0o700)

    def _handle(self, task: Task) -> None:
        """Take a task from its claim to its reply, unless it is cancelled or must be abandoned, and clean up."""
        began = time.monotonic()
        self._answerer.begin()
        try:
            summary = self._reply_to(task, began)
        except MessageCancelledError:
            summary = "cancelled by the centre"
            self._events.cancelled(task)
        except StorageError as err:
            summary = f"abandoned: {err.message}"
            self._inbox.abandon(task, UNWRITTEN if lacks_space(err) else Reason(_UNSTORED))
            self._events.abandoned(task, err.message)
        self._heartbeat.begin("")
        took_s = time.monotonic() - began
        self._say(f"run {task.run_id}, {task.kind}: {summary}; {took_s:.2f} s in all")
        self._clean_up_task()

    def _reply_to(self, task: Task, began: float) -> str:
        """Take a task through the states in the module's docstring, and return a summary for the log."""
        self._heartbeat.begin(task.message_id)
        self._claim_file.write(ClaimedTask(task))
        if not self._events.is_pending(task):  # a request that waits for approval is repeated often
            self._events.started(task)
        permit = TaskPermit(self._home, self._site, task)
        record = EgressRecord(self._home, self._site, permit)

        summary = self._answerer.answer(task, permit, record)
        self._inbox.beat()  # raises for a cancelled message, whose reply never leaves and so is not logged
        self._log_reply(task, permit, record)
        self._answerer.store_slow_reply(task, permit, record)
        self._deliver(task)

        if record.is_pending:
            self._events.pending(task)
        else:
            took_s = time.monotonic() - began
            parts_s = self._answerer.timer.finish(self._round_times)
            self._events.ended(task, self._answered, took_s, has_raised=self._answerer.has_raised, parts_s=parts_s)
        return summary

    def _clean_up_task(self) -> None:
        """Delete the finished task's claim and files, and let the executor clean up."""
        self._claim_file.clear()
        self._executor.settle()
        self._bases.end_task()
        for path in (self._received, self._answered):
            for file in (path, task_file.attachment_path(path), clientapp.objects_path(path)):
                file.unlink(missing_ok=True)
        self._answered.with_name(f"{self._answered.name}.part").unlink(missing_ok=True)  # a killed task leaves it

    def _log_reply(self, task: Task, permit: TaskPermit, record: EgressRecord) -> None:
        """Store the permit and the egress log's entry, without which the reply must not leave."""
        permit.store_for_reply(self._answered, is_from_app=record.is_from_app)
        record.log_reply(self._answered)
        self._claim_file.write(ClaimedTask(task, is_logged=True))

    def _deliver(self, task: Task) -> None:
        """Put the logged reply into the outbox."""
        reply = clientapp.read_reply(self._answered)
        if self._answerer.is_state_stored and reply.context:
            reply = dataclasses.replace(reply, context=without_stored_state(reply.context))
        state = self._answerer.app_state
        self._inbox.deliver(task, reply, self._answered, state.stated if state else None)
