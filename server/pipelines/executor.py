"""The pipeline executor: a reconciliation step that the run controller's loop calls after each of its own ticks.

A tick finds its work with one indexed query, whatever the number of idle pipelines, and then:

1. starts the executions that are due (``schedules``);
2. stops the unfinished runs of executions that have ended;
3. ends the executions whose model was released or superseded (``releases``);
4. advances the executions whose runs have finished (``stages``).

Invariants:

* Each step is one transaction, which includes the runs that it submits. No state that matters is only in memory, so
  the control plane can be killed at any time.
* A tick starts no further step after ``TIME_SLICE_S``, so that a burst of pipelines does not stall the runs.
* An error in one execution fails only that execution.
"""

from __future__ import annotations

import functools
import logging
import time
from collections.abc import Callable

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import FLError, StorageError
from server.actions import recovery
from server.events.hub import EventHub
from server.pipelines import releases, schedules
from server.pipelines.stages import Stages
from server.pipelines.submissions import AccessLostError, Submitter
from server.registry.registrar import Registrar
from server.scheduler.states import DELETED, FINISHED, TRANSITIONS
from server.store import pipelines
from server.store.pipelines import EXECUTOR
from server.store.tables import Execution, Pipeline, Run, StageRun

log = logging.getLogger(__name__)

TIME_SLICE_S = 0.008
BATCH_SIZE = 20
"""Maximum number of due pipelines that a transaction loads."""
RETRY_S, MAX_RETRIES = 5.0, 60
"""A step that cannot write is retried, and fails its execution after five minutes."""
HOLD_POLL_S = 2.0
PURGE_EVERY_S = 3600.0

_AWAITED = select(StageRun.execution).join(Run, Run.number == StageRun.run).where(StageRun.is_awaited == True)  # noqa: E712  # uses the index
_READY = (
    select(Execution.id)
    .where(
        Execution.state == "running",
        Execution.id.not_in(_AWAITED.where(Run.state != "completed"))
        | Execution.id.in_(_AWAITED.where(Run.state.in_((*sorted(FINISHED - {"completed"}), DELETED)))),
    )
    .order_by(Execution.changed_s, Execution.id)
)
"""The running executions whose runs have all completed, or one of whose runs never will."""
_ABANDONED = _AWAITED.join(Execution).where(Execution.state != "running").distinct()
_WAITING = select(Execution.id).where(Execution.state == "waiting_for_release")
_HAS_WORK = select(*(query.order_by(None).exists() for query in (schedules.DUE, _ABANDONED, _READY, _WAITING)))
"""The only statement of an idle tick."""
_DUE_BATCH = schedules.DUE.limit(BATCH_SIZE)
_STOPPABLE = frozenset(state for state, triggers in TRANSITIONS.items() if "stop" in triggers)


class Executor:
    """Starts and advances the executions of all pipelines.

    Args:
        registrar: The site registry, which also provides the store.
        live: The hub to publish live events to.
        poke: Wakes the loop immediately; called if a tick has submitted runs or left work undone.
        now: The clock, for tests.
    """

    def __init__(
        self,
        registrar: Registrar,
        live: EventHub,
        *,
        poke: Callable[[], None] = lambda: None,
        now: Callable[[], float] = time.time,
    ) -> None:
        self._registrar, self._store, self._poke, self._now = registrar, registrar.registry.store, poke, now
        self._submitter = Submitter(registrar, live, now)
        self._retries: dict[int, tuple[int, float]] = {}
        """The number of failed attempts and the time of the next one, by execution."""
        self._releases_version: object = None
        self._held_until_s, self._purge_at_s = 0.0, now() + PURGE_EVERY_S

    def recover(self) -> None:
        """Clean up after a crash. Call this once at startup, before journals are adopted."""
        self._submitter.remove_orphans()

    def tick(self) -> bool:
        """Do the pending work, up to the time slice, and return whether there was any.

        Raises:
            StorageError: If the store is unavailable. The next tick retries.
        """
        until = time.monotonic() + TIME_SLICE_S
        steps = self._pending_steps(until)
        if not steps or self._is_held():
            return False
        for step in steps:
            step()
            if time.monotonic() > until:
                break
        self._poke()
        return True

    def _pending_steps(self, until: float) -> list[Callable[[], None]]:
        now_s = self._now()
        if now_s >= self._purge_at_s:
            self._purge_at_s = now_s + PURGE_EVERY_S
            with self._store.write() as session:
                pipelines.purge_deleted(session, now_s)
        with self._store.read() as session:
            is_due, has_abandoned, has_ready, has_waiting = list(session.execute(_HAS_WORK, {"now_s": now_s}).one())
            if is_due:  # before all else, because only these steps have a deadline
                return [functools.partial(self._start_due, until)]
            steps = [(self._stop_runs, key) for key in session.scalars(_ABANDONED)] if has_abandoned else []
            ready = session.scalars(_READY).all() if has_ready else []
            outcomes = []
            if has_waiting and (version := releases.version(session)) != self._releases_version:
                outcomes = releases.outcomes(session)
                self._releases_version = None if outcomes else version
        self._retries = {key: self._retries[key] for key in self._retries.keys() & ready}
        steps += [(self._advance, key) for key in ready if self._retries.get(key, (0, now_s))[1] <= now_s]
        finishing = [functools.partial(self._finish_waiting, outcomes)] if outcomes else []
        return [*finishing, *(functools.partial(step, key) for step, key in steps)]

    def _is_held(self) -> bool:
        """Whether a restore awaits confirmation. It has disabled all users, who would seem to have lost access."""
        if self._now() < self._held_until_s:
            return True
        is_held = recovery.unconfirmed(self._registrar.registry, self._registrar.home) is not None
        self._held_until_s = self._now() + HOLD_POLL_S if is_held else 0.0
        return is_held

    def _start_due(self, until: float) -> None:
        with self._submitter.transaction() as session, session.no_autoflush:  # each audit row flushes
            for pipeline in session.scalars(_DUE_BATCH, {"now_s": self._now()}).all():
                self._submitter.publish(pipeline, schedules.start(session, pipeline, self._now()))
                if time.monotonic() > until:
                    break

    def _stop_runs(self, key: int) -> None:
        awaited = select(StageRun, Run).join(Run).where(StageRun.execution == key, StageRun.is_awaited)
        with self._submitter.transaction() as session:
            for stage_run, run in session.execute(awaited).all():
                stage_run.is_awaited = False
                if run.state in _STOPPABLE:
                    self._submitter.actions.runs.stop(EXECUTOR, run.name)

    def _finish_waiting(self, outcomes: list[releases.ExecutionOutcome]) -> None:
        with self._submitter.transaction() as session:
            for outcome in outcomes[:BATCH_SIZE]:
                self._publish(session, releases.finish(session, outcome, self._now()))

    def _advance(self, key: int) -> None:
        try:
            with self._submitter.transaction() as session:
                execution = session.get_one(Execution, key)
                if execution.state == "running":  # a user may have cancelled it just now
                    Stages(session, execution, self._submitter, self._now()).advance()
                    self._publish(session, execution)
        except StorageError as err:
            attempts = self._retries.get(key, (0, 0.0))[0] + 1
            self._retries[key] = (attempts, self._now() + RETRY_S)
            if attempts >= MAX_RETRIES:
                self._fail(key, err)
            elif attempts == 1:
                log.warning("a pipeline's stage cannot start, and will be retried: %s", err.message)
        except FLError as err:
            self._fail(key, err)
        except Exception:
            log.exception("unexpected error in a pipeline's execution")
            self._fail(key, FLError("unexpected error at the centre", hint="see the control plane's log"))

    def _fail(self, key: int, err: FLError) -> None:
        """Fail an execution whose step was rolled back."""
        reason, now_s = err.message + (f" ({err.hint})" if err.hint else ""), self._now()
        with self._submitter.transaction() as session:
            execution = session.get_one(Execution, key)
            if execution.state != "running":
                return
            pipeline = session.get_one(Pipeline, execution.pipeline)
            is_fatal = isinstance(err, AccessLostError) and pipeline.author == execution.author
            pipelines.finish_execution(session, execution, "failed", reason, now_s=now_s, suspends=is_fatal)
            self._publish(session, execution)

    def _publish(self, session: Session, execution: Execution) -> None:
        self._submitter.publish(session.get_one(Pipeline, execution.pipeline), execution)
