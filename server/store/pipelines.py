"""State changes of pipelines and executions, shared by the operator actions and the executor (``server.pipelines``).

Each function takes a write transaction, and appends its audit row to it. The audit subject is ``PROJECT/NAME``.
"""

from __future__ import annotations

import json
from typing import Any

from sqlalchemy import Select, bindparam, delete, select
from sqlalchemy.orm import Session

from fl.errors import BusyError
from fl.projects import uploads
from fl.system.files import state_directory
from server.store import audit
from server.store.audit import Actor
from server.store.tables import Execution, Pipeline, StageRun

STAGES = ("data_check", "train", "gate", "promote", "release")
UNFINISHED = ("running", "waiting_for_release")
STATES = (*UNFINISHED, "succeeded", "rejected", "skipped", "failed", "cancelled")

EXECUTOR = Actor(who="fl", via="controller")

MAX_FAILURES = 3
"""A pipeline is suspended after this many consecutive failed executions."""

HISTORY_LIMIT = 200
"""Number of executions that are kept for each pipeline. An idempotency key expires with its execution."""

DELETED_HISTORY_S = 30 * 86_400.0
"""How long the executions of a deleted pipeline are kept."""

_LATEST_IN_STATE = (
    select(Execution)
    .where(Execution.pipeline == bindparam("pipeline"), Execution.state == bindparam("state"))
    .order_by(Execution.number.desc())
    .limit(1)
)


def find(session: Session, project: str, name: str, *, include_deleted: bool = False) -> Pipeline | None:
    """Return a project's pipeline."""
    row = session.scalar(select(Pipeline).where(Pipeline.project == project, Pipeline.name == name))
    return row if row is not None and (include_deleted or row.deleted_s is None) else None


def execution_in_state(session: Session, pipeline: Pipeline, state: str) -> Execution | None:
    """Return a pipeline's latest execution in a state. At most one is in each of the ``UNFINISHED`` states."""
    return session.scalar(_LATEST_IN_STATE, {"pipeline": pipeline.number, "state": state})


def start_execution(
    session: Session,
    pipeline: Pipeline,
    actor: Actor,
    *,
    now_s: float,
    scheduled_s: float | None = None,
    idempotency_key: str | None = None,
    force: bool = False,
) -> tuple[Execution, bool]:
    """Create an execution with a snapshot of the pipeline. The executor starts its first stage at the next tick.

    Args:
        session: A write transaction.
        pipeline: The pipeline, loaded in ``session``.
        actor: Who triggers the execution. Its stages run as the pipeline's author.
        now_s: Unix time in seconds.
        scheduled_s: The scheduled time, if the schedule triggers the execution.
        idempotency_key: The caller's key, of at most 255 characters.
        force: Whether to continue even if the data check finds too little new data.

    Returns:
        The execution, and whether it is new. It is not if the scheduled time or the key was used before.

    Raises:
        BusyError: If the pipeline is suspended, or one of its executions is running.
    """
    for column, value in ((Execution.scheduled_s, scheduled_s), (Execution.idempotency_key, idempotency_key)):
        if value is None:
            continue
        if earlier := session.scalar(select(Execution).where(Execution.pipeline == pipeline.number, column == value)):
            return earlier, False
    if pipeline.is_suspended:
        raise BusyError(
            f"pipeline {pipeline.name} is suspended: {pipeline.suspended_reason}",
            hint=f"fl pipeline resume {pipeline.name}",
        )
    if running := execution_in_state(session, pipeline, "running"):
        raise BusyError(
            f"execution {running.number} of pipeline {pipeline.name} is still running",
            hint=f"wait for it, or run: fl pipeline cancel {pipeline.name}",
        )
    pipeline.executions += 1
    execution = Execution(
        pipeline=pipeline.number,
        number=pipeline.executions,
        scheduled_s=scheduled_s,
        idempotency_key=idempotency_key,
        triggered_by=actor.who,
        is_forced=force,
        definition=pipeline.definition,
        generation=pipeline.generation,
        revision=pipeline.revision,
        author=pipeline.author,
        author_via=pipeline.author_via,
        state="running",
        created_s=now_s,
        changed_s=now_s,
    )
    session.add(execution)
    details = {"generation": pipeline.generation, "scheduled_s": scheduled_s, "force": force}
    record(session, actor, "pipeline.trigger", pipeline, now_s, execution=execution.number, **details)
    return execution, True


def finish_execution(
    session: Session,
    execution: Execution,
    state: str,
    reason: str,
    actor: Actor = EXECUTOR,
    *,
    now_s: float,
    suspends: bool = False,
) -> None:
    """End an execution, and record ``pipeline.STATE``. The executor then stops the runs that it left unfinished.

    ``MAX_FAILURES`` consecutive failures suspend the pipeline. Skipped and cancelled executions do not interrupt such
    a sequence, because they do not show that the later stages work. ``suspends`` marks a failure that would recur, and
    so suspends the pipeline at once.

    Raises:
        BusyError: If the execution has already ended.
    """
    pipeline = session.get_one(Pipeline, execution.pipeline)
    if execution.state not in UNFINISHED:
        raise BusyError(f"execution {execution.number} of pipeline {pipeline.name} has ended: {execution.state}")
    if execution.state == "running" and state in ("succeeded", "rejected"):
        pipeline.failures = 0
    execution.state, execution.reason = state, state_directory.abbreviate(reason)
    execution.changed_s = execution.finished_s = now_s
    execution.definition = json.dumps(uploads.with_code_digests(execution.definition), sort_keys=True)
    details = {"execution": execution.number, "stage": execution.stage, "model": execution.model}
    record(session, actor, f"pipeline.{state}", pipeline, now_s, reason=execution.reason, **details)
    _trim_history(session, pipeline)
    if state == "failed":
        pipeline.failures += 1
        if suspends:
            suspend(session, pipeline, EXECUTOR, execution.reason, now_s=now_s)
        elif pipeline.failures >= MAX_FAILURES:
            cause = f"{pipeline.failures} executions failed in a row, last cause: {execution.reason}"
            suspend(session, pipeline, EXECUTOR, cause, now_s=now_s)


def suspend(session: Session, pipeline: Pipeline, actor: Actor, reason: str, *, now_s: float) -> None:
    """Disable a pipeline's schedule and triggers, unless they already are. A running execution continues."""
    if pipeline.is_suspended or pipeline.deleted_s is not None:
        return
    pipeline.suspended_by, pipeline.suspended_reason = actor.who, state_directory.abbreviate(reason)
    pipeline.next_s, pipeline.changed_s = None, now_s
    record(session, actor, "pipeline.suspend", pipeline, now_s, reason=pipeline.suspended_reason)


def resume(session: Session, pipeline: Pipeline, actor: Actor, *, next_s: float | None, now_s: float) -> None:
    """End a suspension. ``next_s`` is the first scheduled time after ``now_s``, so nothing is caught up."""
    if pipeline.is_suspended:
        pipeline.suspended_by, pipeline.suspended_reason, pipeline.failures = "", "", 0
        pipeline.next_s, pipeline.changed_s = next_s, now_s
        record(session, actor, "pipeline.resume", pipeline, now_s)


def record(session: Session, actor: Actor, action: str, pipeline: Pipeline, now_s: float, **details: Any) -> None:
    """Append an audit row about a pipeline."""
    after = {"project": pipeline.project, "pipeline": pipeline.name, **details}
    audit.append(session, actor, action, pipeline.subject, after=after, at_s=now_s)


def purge_deleted(session: Session, now_s: float) -> None:
    """Remove the pipelines that were deleted more than ``DELETED_HISTORY_S`` ago, and their executions."""
    is_idle = Pipeline.number.not_in(select(Execution.pipeline).where(Execution.state.in_(UNFINISHED)))
    expired = select(Pipeline).where(Pipeline.deleted_s < now_s - DELETED_HISTORY_S, is_idle)
    for pipeline in session.scalars(expired).all():
        _delete_executions(session, select(Execution.id).where(Execution.pipeline == pipeline.number))
        session.delete(pipeline)


def _trim_history(session: Session, pipeline: Pipeline) -> None:
    if pipeline.executions <= HISTORY_LIMIT:
        return
    old = select(Execution.id).where(
        Execution.pipeline == pipeline.number,
        Execution.number <= pipeline.executions - HISTORY_LIMIT,
        Execution.state.not_in(UNFINISHED),
    )
    _delete_executions(session, old)


def _delete_executions(session: Session, query: Select[int]) -> None:
    ids = session.scalars(query).all()
    session.execute(delete(StageRun).where(StageRun.execution.in_(ids)))
    session.execute(delete(Execution).where(Execution.id.in_(ids)))
