"""The run controller: a reconciliation loop that drives each run to its desired state.

It runs in one thread of the control plane. The API, the dashboard and commands never call it; they change a run's state
in the store (``server.actions.runs``) and wake it up. Both sides follow the state machine in ``states``.

Several times a second, ``tick`` does three things:

1. For each active run, it copies new journal lines into the store (``ingest``), which shows whether the run has
   started, ended or failed.
2. It checks the run's ServerApp. It stops the ServerApp if the run is being paused or stopped, and marks the run
   ``interrupted`` if the ServerApp has died, which the journal's lock shows at once and SuperLink after a minute.
3. It resubmits interrupted runs to SuperLink, then fills the free run slots from the queue (``queue``). A ServerApp
   resumes from the end of its journal.

A run that waits for training windows or approvals returns to the queue, without a ServerApp (``suspended_runs``).
After a restart, no run starts before its sites have had the time to reconnect (``reconnection``).

Run files and Flower apps differ only in how they are submitted (``submissions``). ``flower_apps`` tracks the apps that
have no journal. The same loop advances the rollouts of model releases (``rollouts``), and calls the pipeline
executor (``server.pipelines``).

Invariants:

* At most one ServerApp writes a journal, because a run is started only while its journal's lock is free.
* No run state exists only in memory. It is all in the store and the journals, so the controller can be killed at any
  time.
* A crash fails a run only if it happens ``MAX_CRASHES`` times without progress, such as a round or a sum. A
  submission that fails with a server error or a failed write counts as a crash, and so does a failed launch.
* A full disk is not a crash. The run is restarted when there is space, and fails after ``round.wait_s`` without any.
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Literal

from sqlalchemy import exists, select
from sqlalchemy.orm import Session

from fl.causes import Cause
from fl.errors import BusyError, FLError, InputError, JournalError, StorageError, UnreachableError
from fl.flower.wire.control import Control, FailedError, FlowerRun
from fl.flower.wire.retries import is_refused_start
from fl.journal import events, live
from fl.journal.app_run import AppRun, discard_replay
from fl.journal.event_log import Journal
from fl.protocol.tags import Tag, has_tag
from fl.system.backoff import backoff_s
from fl.system.processes.hangs import Hang
from fl.workflows.analytics import RESULT
from server import hangs
from server.events.hub import EventHub
from server.home import Home
from server.scheduler import journal_lock, models, queue, space
from server.scheduler.flower_apps import Apps
from server.scheduler.ingest import Ingest
from server.scheduler.launches import Launches
from server.scheduler.publishers import AuditWatch, publish_records
from server.scheduler.reconnection import Reconnection
from server.scheduler.rollouts import Rollouts
from server.scheduler.states import ACTIVE
from server.scheduler.submissions import FLOWER_EXCEPTION, Submissions
from server.scheduler.superlink_errors import SuperLinkErrors
from server.scheduler.suspended_runs import SuspendedRuns
from server.scheduler.traces import Traces
from server.scheduler.transitions import Transitions
from server.scheduler.wake_up import WakeUp
from server.store import Store
from server.store.tables import Run, Use

log = logging.getLogger(__name__)

TICK_S, RESULT_POLL_S = 0.3, 0.02
CHECK_INTERVAL_S = 1.0
KILL_AFTER_S = 30.0
"""How long a ServerApp that should exit may keep the journal's lock before it is killed."""
MAX_CRASHES = 6
"""A run fails after this many crashes without progress in between."""
FIRST_DELAY_S, LONGEST_DELAY_S = 1.0, 60.0
_SUPERLINK_ERRORS = (UnreachableError, FailedError)

# Building a statement takes longer than executing it, and every tick needs these.
_ACTIVE_RUNS = select(Run).where(Run.state.in_(ACTIVE)).order_by(Run.number)
_QUEUED_RUNS = select(Run).where(Run.state == "queued")
_HAS_WORK = select(
    exists().where(Run.state.in_(ACTIVE)),
    exists().where(Run.state == "queued"),
    exists().where(Run.wait != ""),
    exists().where(Use.to_s.is_(None)),
)


@dataclasses.dataclass(slots=True)
class _Watched:
    """The controller's in-memory state for an active run."""

    ingest: Ingest
    answer: Path | None = None
    """Path of the result file, if the run is a federated analytics query."""
    app: AppRun | None = None
    checked_s: float = 0.0
    busy_since_s: float | None = None
    """Since when the journal has been locked by a ServerApp that should have exited."""
    asked_to_end: str | None = None
    crashes: int = 0
    progress_line: int = -1
    """The journal's ``progress_line`` at the last crash."""
    restart_at_s: float = 0.0
    """Earliest time of the next restart (crash backoff)."""
    inherited: str | None = None
    """The Flower run from before this controller, until it is seen alive. A centre stops such runs when it starts."""
    full: tuple[int, float] | None = None
    """The journal's ``progress_line`` when the run last lacked disk space, and since when it did at that line."""


class Controller:
    """Starts, monitors, resumes and stops runs.

    Args:
        store: The database of runs.
        home: The centre's state directory.
        live: The hub to publish live events to.
        max_concurrent_runs: Number of run slots, which limits the concurrent runs.
        weights: Fair-share weight of each project.
        connect: Creates a client for SuperLink. Defaults to ``home.connect``.
        traces: The OpenTelemetry exporter, if tracing is enabled.
        now: The clock, for tests.
    """

    def __init__(
        self,
        store: Store,
        home: Home,
        live: EventHub,
        *,
        max_concurrent_runs: int = 4,
        weights: Mapping[str, float] | None = None,
        connect: Callable[[], Control] | None = None,
        traces: Traces | None = None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self.store, self.home, self.live, self.now = store, home, live, now
        self.transitions = Transitions(store, live, now=now)
        self._audit_watch = AuditWatch(store, live)
        self._rollouts = Rollouts(store, home, now=lambda: self.now())
        self._submissions = Submissions(store, home, connect or home.connect)
        self._superlink = self._submissions.superlink
        runs = home.path.resolve() / "runs"
        self._launches = Launches(home.superlink, self._superlink)
        self._apps = Apps(
            self.transitions, runs, home.run_folders, self._superlink, self._launches, now=lambda: self.now()
        )
        self._suspended = SuspendedRuns(self.transitions, runs, now=lambda: self.now())
        self._reconnection = Reconnection(store, home, self._submissions, now=lambda: self.now())
        self._wake_up = WakeUp(home, self._submissions)
        self._max_concurrent_runs, self._weights = max_concurrent_runs, weights or {}
        self._traces = traces
        self._watched: dict[int, _Watched] = {}
        self._held: set[int] = set()
        self._poked = threading.Event()
        self._last_warning = ""

    def poke(self) -> None:
        """Wake the loop immediately, because something has changed. Thread-safe."""
        self._poked.set()

    def record_stop(self) -> None:
        """Record an orderly stop, so that the next start expects the sites that were stopped with it. Thread-safe."""
        self._reconnection.record_stop()

    def run(self, ended: threading.Event, *extra_steps: Callable[[], object]) -> None:
        """Reconcile until ``ended`` is set. Errors are logged, and the next tick retries.

        Args:
            ended: Ends the loop.
            extra_steps: Called after each tick, even a failed one; the tick of the pipeline executor.
        """
        self._reconnection.begin()
        superlink_errors = SuperLinkErrors(self.home)
        while not ended.is_set():
            self._sleep()
            self._poked.clear()
            warning = ""
            for step in (self.tick, *extra_steps):
                try:
                    step()
                except FLError as err:  # for example, SuperLink is restarting or the disk is full
                    warning = warning or err.message
                    superlink_errors.note(err, time.monotonic())
                except Exception:
                    log.exception("unexpected error in the run controller; continuing")
                    time.sleep(1.0)
            self._warn_once(warning)
        self._submissions.disconnect()

    def _sleep(self) -> None:
        """Sleep until the next tick, a ``poke``, or the result of a query, for which a user is waiting."""
        answers = (watched.answer for watched in self._watched.values())
        awaited = [path for path in answers if path and not os.path.exists(path)]
        tick_s = self.home.interval_s(TICK_S)
        until = time.monotonic() + tick_s
        while not self._poked.wait(RESULT_POLL_S if awaited else tick_s) and time.monotonic() < until:
            if any(map(os.path.exists, awaited)):
                self._poked.wait(RESULT_POLL_S)  # the journal's last lines are written just after the result
                return

    def tick(self) -> None:
        """Reconcile all runs once.

        Raises:
            UnreachableError: If SuperLink does not respond. Journals are still ingested.
            FLError: Likewise, if SuperLink responds with a server error.
            StorageError: If the store cannot be written.
        """
        self._rollouts.tick()  # first, because rollouts do not need SuperLink
        self._audit_watch.poll()
        with self.store.read() as session:
            has_active, has_queued, has_suspended, has_open_uses = session.execute(_HAS_WORK).one()
            active = session.scalars(_ACTIVE_RUNS).all() if has_active else []
        for number in self._watched.keys() - {run.number for run in active}:
            del self._watched[number]
        superlink_error: FLError | None = None
        try:
            self._submissions.apps.stop_orphans()
        except _SUPERLINK_ERRORS as err:
            self._submissions.disconnect()
            superlink_error = err
        for run in active:
            try:
                self._step(run)
            except JournalError as err:
                self.transitions.move(run, "fail", err.message, cause=err.cause)
            except _SUPERLINK_ERRORS as err:
                self._submissions.disconnect()
                superlink_error = err
        if active or has_open_uses:
            self.transitions.tidy_uses()
        may_start = has_queued or any(run.state != "running" for run in active)
        if may_start or has_suspended:
            self._suspended.poll()
        if superlink_error:
            raise superlink_error
        if may_start:
            self._start_next()

    # ---- one run ----

    def _step(self, run: Run) -> None:
        if not run.has_journal:
            self._apps.step(run)
            return
        watched = self._watch(run)
        self._ingest(run, watched)
        seen = watched.ingest.seen
        end_event = seen.ended if seen.ended_line >= run.from_line else None
        if end_event and end_event.status == "completed":
            self._complete(run, watched)
        elif run.state in ("pausing", "stopping"):
            self._end(run, watched)
        elif not end_event and seen.suspended_line >= run.from_line:
            self._suspended.suspend(run)
        elif run.state == "interrupted":
            return
        elif end_event and end_event.status == "stopped":
            self.transitions.stop(run, end_event.reason)
        elif end_event:
            self._abort(run, watched, "fail", end_event.reason, end_event.cause)
        else:
            has_begun = seen.started_line >= run.from_line
            if has_begun and run.state == "starting":
                self.transitions.move(run, "began")
            if abs(self.now() - watched.checked_s) >= CHECK_INTERVAL_S:  # the clock may be set back
                watched.checked_s = self.now()
                self._check_alive(run, watched, has_begun)
                if watched.app:
                    self._submissions.permit_sites(run, watched.app)

    def _check_alive(self, run: Run, watched: _Watched, has_begun: bool) -> None:
        """Check that a run's ServerApp is alive."""
        if run.flower_run is None:  # the controller crashed during submission
            if unfinished := self._submissions.unfinished(run):
                self.transitions.set(run, flower_run=str(unfinished[0]))
            else:
                self._handle_crash(run, watched, "the controller was restarted")
            return
        if not has_begun and (reason := self._launches.stop_if_failed(run)):
            self._handle_crash(run, watched, reason)
            return
        found = None
        if has_begun and not journal_lock.is_held(self._journal(run)):
            reason = "its ServerApp exited unexpectedly"
            with contextlib.suppress(UnreachableError):
                found = self._submissions.latest(run) if watched.app else None
        elif (found := self._submissions.latest(run)) is None:
            reason = "SuperLink no longer has this run"
        elif found.is_finished:
            reason = f"its ServerApp {found.details.removeprefix('ServerApp ') or found.state}"
        else:
            watched.inherited = None
            return
        # The ServerApp may have recorded a regular end since the last read, which takes precedence.
        self._ingest(run, watched)
        if max(watched.ingest.seen.ended_line, watched.ingest.seen.suspended_line) >= run.from_line:
            return
        if not (watched.app and found and self._end_app(run, watched, found)):
            self._handle_crash(run, watched, reason)

    def _end_app(self, run: Run, watched: _Watched, found: FlowerRun) -> bool:
        """End a Flower app's run if SuperLink shows that it did not crash, and return whether it does."""
        has_begun = watched.ingest.seen.started_line >= run.from_line
        is_transient = has_tag(found.details, Tag.UNWRITABLE) or is_refused_start(found.details)
        if found.state == "stopped" and run.flower_run not in (watched.asked_to_end, watched.inherited):
            self.transitions.move(run, "stop", "it was stopped in SuperLink")
        elif not has_begun and found.details.startswith(FLOWER_EXCEPTION) and not is_transient:
            self.transitions.move(run, "fail", found.details)  # the same bundle would fail in the same way again
        elif not has_begun and found.state == "completed":
            self.transitions.move(run, "fail", "its ServerApp ran without its journal, so no result was recorded")
        else:
            return False
        return True

    def _handle_crash(self, run: Run, watched: _Watched, reason: str) -> None:
        if disabled := watched.ingest.seen.resume_disabled:
            self._abort(run, watched, "fail", f"{reason}, and the run cannot be resumed: {disabled}")
            return
        if live.full_since_s(self._journal(run)) is not None or space.is_full(self.home.path):
            self.transitions.move(run, "died", space.DISK_FULL)  # first, because it fails while the store is full
            log.warning("run %s waits for space: %s", run.name, space.DISK_FULL)
            self._await_space(run, watched)
            return
        done = watched.ingest.seen.committed.round if watched.ingest.seen.committed else 0
        progress_line = watched.ingest.seen.progress_line
        crashes = 1 if progress_line > watched.progress_line else watched.crashes + 1
        if crashes >= MAX_CRASHES:
            reason = f"crashed {crashes} times in round {done + 1}, last cause: {reason}"
            self._abort(run, watched, "fail", reason, Cause.UNAVAILABLE)
            return
        log.info("run %s was interrupted: %s", run.name, reason)
        self.transitions.move(run, "died", reason)
        # Count the crash only once it is stored. While writes fail, every tick finds the same crash again.
        watched.crashes = crashes
        watched.progress_line = progress_line
        delay_s = 0.0 if crashes == 1 else backoff_s(crashes - 2, FIRST_DELAY_S, LONGEST_DELAY_S)
        watched.restart_at_s = self.now() + delay_s

    def _await_space(self, run: Run, watched: _Watched) -> None:
        """Delay the restart of a run that lacks disk space, or fail it after ``round.wait_s`` without progress."""
        now_s, line = self.now(), watched.ingest.seen.progress_line
        if watched.full is None or watched.full[0] != line:
            watched.full = line, now_s
        waited_s = now_s - watched.full[1]
        if waited_s >= space.wait_s(run):
            reason = f"cannot write for {waited_s:.0f} s: {space.DISK_FULL}"
            self._abort(run, watched, "fail", reason, Cause.UNWRITABLE)
            return
        live.mark_full(self._journal(run), watched.full[1])
        if not space.is_full(self.home.path):
            watched.restart_at_s = now_s + min(space.LONGEST_RETRY_S, max(space.FIRST_RETRY_S, waited_s))

    def _end(self, run: Run, watched: _Watched) -> None:
        """Stop a run's ServerApp, and record the stop in the journal once the lock is free."""
        if run.flower_run is None and (unfinished := self._submissions.unfinished(run) if watched.app else []):
            self.transitions.set(run, flower_run=str(unfinished[0]))  # the controller crashed during submission
        if run.flower_run is not None and watched.asked_to_end != run.flower_run:
            with contextlib.suppress(InputError):  # already finished
                self._superlink().stop(int(run.flower_run))
            watched.asked_to_end = run.flower_run
        try:
            with Journal(self._journal(run)) as journal:
                if journal.state.ended is None:
                    journal.append(events.RunEnded(status="stopped", reason=run.reason or run.state))
        except BusyError:
            self._wait_for_journal(run, watched)
            return
        self._ingest(run, watched)
        self._abort(run, watched, "ended", run.reason)

    def _abort(
        self, run: Run, watched: _Watched, trigger: Literal["fail", "ended"], reason: str, cause: Cause | None = None
    ) -> None:
        """End a run that has not completed. Unless it is paused, register the model that a Flower app has stored."""
        journal, seen, registered = self._journal(run), watched.ingest.seen, []

        def register(session: Session, row: Run) -> None:
            if watched.app and seen.final_model and row.state != "paused":
                registered.append(models.register(session, row, journal, seen, now_s=self.now()))

        self.transitions.move(run, trigger, reason, cause=cause, then=register)
        for model in filter(None, registered):
            models.detach(model, journal)
            self.live.publish("model", str(model.number), project=run.project, run=run.name)

    def _complete(self, run: Run, watched: _Watched) -> None:
        journal, registered = self._journal(run), []

        def register(session: Session, row: Run) -> None:
            row.rounds_done = watched.ingest.seen.committed.round if watched.ingest.seen.committed else 0
            models.audit_vote(session, row, journal)
            registered.append(models.register(session, row, journal, watched.ingest.seen, now_s=self.now()))

        if watched.app:
            discard_replay(journal)  # first, because a completed run is never visited again
        if self.transitions.move(run, "complete", then=register) and registered[0] is not None:
            self.live.publish("model", str(registered[0].number), project=run.project, run=run.name)

    # ---- starting runs ----

    def _start_next(self) -> None:
        """Restart interrupted runs, then start queued runs while slots are free."""
        now_s = self.now()
        with self.store.read() as session:
            active = session.scalars(_ACTIVE_RUNS).all()
            free = max(0, self._max_concurrent_runs - len(active))
            queued = session.scalars(_QUEUED_RUNS) if free else ()
            waiting = {run.name: run for run in queued}
            entries = queue.queue_entries(waiting.values())
            used = queue.decayed(queue.uses(session, now_s), now_s) if entries else {}
        ordered = queue.order(entries, used, now_s, weights=self._weights)
        to_start = [run for run in active if run.state == "interrupted"]
        to_start += [waiting[entry.run] for entry in ordered[:free]]
        self._wake_up.retain(to_start)
        self._held.intersection_update(run.number for run in to_start)
        for run in to_start:
            if not run.has_journal:
                if not self._reconnection.holds(run, None):
                    self._apps.start(run)
                continue
            try:
                watched = self._watch(run)
                latest_s = now_s + max(LONGEST_DELAY_S, space.LONGEST_RETRY_S)
                watched.restart_at_s = min(watched.restart_at_s, latest_s)  # the clock may be set back
                if now_s >= watched.restart_at_s:
                    self._start(run, watched)
            except JournalError as err:
                self.transitions.move(run, "fail", err.message, cause=err.cause)

    def _start(self, run: Run, watched: _Watched) -> None:
        """Submit a run to SuperLink, once its journal's lock is free."""
        journal = self._journal(run)
        if journal_lock.is_held(journal):
            self._wait_for_journal(run, watched)
            return
        watched.busy_since_s = None
        if space.is_full(self.home.path):
            if run.state == "interrupted":
                self._await_space(run, watched)
            return
        live.unmark_full(journal)
        self._wake_up.announce(run, watched.app)  # before the first call of SuperLink, which waits for its start
        if run.number in self._held and self._reconnection.holds(run, watched.app):
            return  # without listing the runs at every tick, because Flower 1.42 then cleans up each finished one
        control = self._superlink()
        for flower_run in self._submissions.unfinished(run):  # Flower may still list the run as running or pending
            with contextlib.suppress(InputError):
                control.stop(flower_run)
        self._ingest(run, watched)
        end_event = watched.ingest.seen.ended
        if end_event and end_event.status == "completed":
            self._complete(run, watched)  # a ServerApp that was presumed dead finished the run
            return
        if disabled := watched.ingest.seen.resume_disabled:
            self._abort(run, watched, "fail", f"it cannot be resumed: {disabled}")
            return
        if self._reconnection.holds(run, watched.app):
            self._held.add(run.number)
            return
        self._suspended.prepare(run)
        self._ingest(run, watched)
        lives = run.lives if run.wait else run.lives + 1  # continuing after a wait is not a restart
        from_line = watched.ingest.lines
        is_starting = self.transitions.move(run, "start", lives=lives, from_line=from_line, flower_run=None, wait="")
        if not is_starting:
            return
        self._launches.begin(run)
        try:
            flower_run_id, digest = self._submissions.submit(run, watched.app)
        except _SUPERLINK_ERRORS as err:
            self._submissions.disconnect()
            self._handle_crash(run, watched, err.message)
            return
        except FLError as err:
            # Space may be free again by now, and a library may report a full disk as any kind of error.
            if isinstance(err, StorageError) or space.is_full(self.home.path):
                self._handle_crash(run, watched, err.message)
            else:
                self.transitions.move(run, "fail", err.message, cause=err.cause)
            return
        self.transitions.set(run, flower_run=str(flower_run_id), app_digest=digest)
        log.info("run %s was submitted to SuperLink as %d", run.name, flower_run_id, extra={"run_id": flower_run_id})

    def _wait_for_journal(self, run: Run, watched: _Watched) -> None:
        """Wait for a ServerApp to release the journal, and kill it after ``KILL_AFTER_S``."""
        if watched.busy_since_s is None or watched.busy_since_s > self.now():
            watched.busy_since_s = self.now()
        elif self.now() - watched.busy_since_s > KILL_AFTER_S:
            watched.busy_since_s = self.now()
            if journal_lock.kill_holder(self._journal(run)):
                log.warning("run %s: killed a ServerApp that did not exit", run.name)
                if run.state == "interrupted":  # a stopped run's ServerApp may merely be in a long step
                    hangs.record(self.home, Hang(hangs.SERVERAPP, KILL_AFTER_S))

    # ---- utilities ----

    def _watch(self, run: Run) -> _Watched:
        watched = self._watched.get(run.number)
        # The store differs if a commit succeeded but its response was lost, or if a failover lost recent commits.
        if watched is None or watched.ingest.lines != run.lines:
            config, journal = run.run_file, self._journal(run)
            ingest = Ingest(run.number, journal, run.lines, is_secure=bool(config.get("secagg")))
            answer = journal / RESULT if run.run_kind.is_query else None
            app = AppRun.load(journal) if run.is_app else None
            watched = self._watched[run.number] = _Watched(ingest, answer, app, inherited=run.flower_run)
        return watched

    def _ingest(self, run: Run, watched: _Watched) -> None:
        ingest = watched.ingest
        for records in ingest.batches():
            try:
                with self.store.write() as session:
                    if session.get_one(Run, run.number).lines != ingest.lines:
                        raise StorageError(f"the stored progress of run {run.name} changed; reading its journal again")
                    ingest.write(session, records)
            except BaseException:
                ingest.forget()
                raise
            ingest.done(records)
            publish_records(self.live, run.name, run.project, records, now_s=self.now())
            if self._traces:
                self._traces.send(run.name, run.project, records, ingest.seen)

    def _journal(self, run: Run) -> Path:
        return self.home.path.resolve() / "runs" / run.name

    def _warn_once(self, message: str) -> None:
        if message and message != self._last_warning:
            log.warning("%s", message)
        self._last_warning = message
