"""Pipelines with their conditions, and the history of their executions."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping, Sequence
from typing import Any, Literal

from sqlalchemy import ColumnElement, func, select, true
from sqlalchemy.orm import Session

from fl.errors import ConfigError, InputError
from fl.projects import uploads
from server.settings.pipeline import stored_values
from server.store.pipelines import EXECUTOR, STATES, UNFINISHED
from server.store.tables import Execution, Pipeline, Run, StageRun
from server.views.page import NotFoundError, Page, Visible, check_limit, number_of
from server.views.rows import from_row


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class StageRunRow:
    """A run that a stage started."""

    stage: str
    run: str
    state: str
    """The run's state; ``deleted`` once retention has removed it."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ExecutionRow:
    """One execution of a pipeline."""

    project: str
    pipeline: str
    number: int
    state: str
    """``running``, ``waiting_for_release``, ``succeeded``, ``rejected``, ``skipped``, ``failed`` or ``cancelled``."""
    stage: str
    """The current or last stage; empty before the first."""
    reason: str
    triggered_by: str
    """A user, or ``fl`` for the schedule."""
    scheduled_s: float | None
    author: str
    """The user with whose permissions the stages run."""
    generation: int
    revision: str
    model: int | None
    """The model that was trained or evaluated."""
    previous_model: int | None
    """The model that the promoted alias pointed to before."""
    release: int | None
    metrics: dict[str, float | None]
    """The model's metrics in the gate's evaluation."""
    runs: tuple[StageRunRow, ...]
    created_s: float
    finished_s: float | None


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ExecutionDetail:
    """An execution with its snapshot of the definition, and the results of its checks."""

    row: ExecutionRow
    definition: dict[str, Any]
    data_check: Any
    """The data check's result; ``None`` until there is one."""
    verdict: Any
    """The gate's result; ``None`` until there is one."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """One aspect of a pipeline's status, in the form of a Kubernetes condition."""

    type: Literal["Ready", "Stalled", "Suspended", "Running", "Outdated"]
    status: Literal["True", "False"]
    reason: str
    message: str = ""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PipelineRow:
    """A pipeline in a list."""

    project: str
    name: str
    description: str
    schedule: str | None
    time_zone: str
    next_s: float | None
    """The next scheduled time; ``None`` without a schedule and while suspended."""
    generation: int
    """Incremented whenever the definition changes."""
    source: str
    revision: str
    author: str
    is_suspended: bool
    suspended_by: str
    """A user, or ``fl`` if the centre suspended the pipeline."""
    suspended_reason: str
    failures: int
    """Number of consecutive failed executions."""
    conditions: tuple[Condition, ...]
    last: ExecutionRow | None
    """The latest execution, which may still be running."""
    created_s: float
    changed_s: float


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class PipelineDetail:
    """A pipeline with its definition."""

    row: PipelineRow
    definition: dict[str, Any]
    """The pipeline file with its run file and gate inline."""


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """A key whose value an apply changes; ``None`` means unset."""

    key: str
    before: Any
    after: Any


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """The effect of an apply on one pipeline."""

    name: str
    action: Literal["create", "update", "unchanged", "delete"]
    generation: int
    differences: tuple[Difference, ...] = ()
    epsilon: float | None = None
    """With ``[privacy]``, an upper bound on the ε that an execution spends at each site if its gate runs once."""
    warnings: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Applied:
    """The result of an apply."""

    project: str
    source: str
    revision: str
    dry_run: bool
    changes: tuple[Change, ...]


def find_pipeline(
    session: Session, name: str, *, project: str = "", visible: Visible = None, include_deleted: bool = False
) -> Pipeline:
    """Return the pipeline of a name in a project or, without ``project``, in the only visible project that has it.

    Raises:
        NotFoundError: If it does not exist or is not visible; the two cases are indistinguishable.
        ConfigError: If several visible projects have it.
    """
    query = select(Pipeline).where(Pipeline.name == name, _in_scope(project, visible)).order_by(Pipeline.project)
    rows = session.scalars(query).all() if name.isprintable() else ()
    found = [row for row in rows if row.deleted_s is None] or (rows if include_deleted else [])
    if not found:
        raise NotFoundError(f"no pipeline {name[:63]}", hint="fl pipeline list")
    if len(found) > 1:
        raise ConfigError(
            f"the pipeline {name} exists in several projects: {', '.join(row.project for row in found)}",
            hint=f"name one: --project {found[0].project}, or ?project={found[0].project} in the API",
        )
    return found[0]


def pipelines(session: Session, *, project: str = "", visible: Visible = None) -> tuple[PipelineRow, ...]:
    """Return the pipelines, sorted by project and name."""
    return _pipeline_rows(session, Pipeline.deleted_s.is_(None) & _in_scope(project, visible))


def pipeline(session: Session, name: str, *, project: str = "", visible: Visible = None) -> PipelineDetail:
    """Return a pipeline with its definition; errors as for ``find_pipeline``."""
    found = find_pipeline(session, name, project=project, visible=visible)
    (row,) = _pipeline_rows(session, Pipeline.number == found.number)
    return PipelineDetail(row=row, definition=uploads.with_code_digests(found.definition))


def executions(
    session: Session,
    *,
    name: str = "",
    project: str = "",
    state: str = "",
    limit: int = 50,
    after: str = "",
    visible: Visible = None,
) -> Page[ExecutionRow]:
    """Return one page of the executions of one pipeline or of all, newest first. Deleted pipelines are included.

    Raises:
        InputError: If the state, limit or cursor is invalid; otherwise as for ``find_pipeline``.
    """
    wanted = _in_scope(project, visible)
    if name:
        found = find_pipeline(session, name, project=project, visible=visible, include_deleted=True)
        wanted = Execution.pipeline == found.number
    if state:
        if state not in STATES:
            raise InputError(f"unknown state {state[:40]!r}", hint=f"known: {', '.join(STATES)}")
        wanted &= Execution.state == state
    if (cursor := number_of(after)) is not None:
        wanted &= Execution.id < cursor
    query = select(Execution.id).join(Pipeline, Pipeline.number == Execution.pipeline).where(wanted)
    ids = session.scalars(query.order_by(Execution.id.desc()).limit(check_limit(limit) + 1)).all()
    rows = _execution_rows(session, Execution.id.in_(ids[:limit]))
    return Page(rows, str(ids[limit - 1]) if len(ids) > limit else None)


def execution(
    session: Session, name: str, number: int, *, project: str = "", visible: Visible = None
) -> ExecutionDetail:
    """Return an execution, even of a deleted pipeline.

    Raises:
        NotFoundError: If there is no such execution; otherwise as for ``find_pipeline``.
    """
    owner = find_pipeline(session, name, project=project, visible=visible, include_deleted=True)
    found = find_execution(session, owner, number)
    return ExecutionDetail(
        row=execution_row(session, found),
        definition=uploads.with_code_digests(found.definition),
        data_check=json.loads(found.data_check or "null"),
        verdict=json.loads(found.verdict or "null"),
    )


def find_execution(session: Session, owner: Pipeline, number: int) -> Execution:
    """Return a pipeline's execution; raises ``NotFoundError`` if it does not exist."""
    found = session.scalar(select(Execution).where(Execution.pipeline == owner.number, Execution.number == number))
    if found is None:
        raise NotFoundError(f"pipeline {owner.name} has no execution {number}", hint="fl pipeline history NAME")
    return found


def execution_row(session: Session, found: Execution) -> ExecutionRow:
    """Convert a stored execution."""
    return _execution_rows(session, Execution.id == found.id)[0]


def _in_scope(project: str, visible: Visible) -> ColumnElement[bool]:
    is_visible = true() if visible is None else Pipeline.project.in_(sorted(visible))
    return is_visible & (Pipeline.project == project) if project else is_visible


def _execution_rows(session: Session, wanted: ColumnElement[bool]) -> tuple[ExecutionRow, ...]:
    runs: dict[int, list[StageRunRow]] = {}
    stage_runs = (
        select(StageRun.execution, StageRun.stage, Run.name, Run.state)
        .join(Run, Run.number == StageRun.run)
        .join(Execution, Execution.id == StageRun.execution)
    )
    for execution_id, stage, run, state in session.execute(stage_runs.where(wanted).order_by(StageRun.run)):
        runs.setdefault(execution_id, []).append(StageRunRow(stage=stage, run=run, state=state))
    query = select(Execution, Pipeline.project, Pipeline.name).join(Pipeline, Pipeline.number == Execution.pipeline)
    return tuple(
        from_row(
            ExecutionRow,
            row,
            project=project,
            pipeline=name,
            metrics=json.loads(row.metrics),
            runs=tuple(runs.get(row.id, ())),
        )
        for row, project, name in session.execute(query.where(wanted).order_by(Execution.id.desc()))
    )


def _pipeline_rows(session: Session, wanted: ColumnElement[bool]) -> tuple[PipelineRow, ...]:
    latest = select(func.max(Execution.id)).join(Pipeline, Pipeline.number == Execution.pipeline).where(wanted)
    latest_ids = latest.group_by(Execution.pipeline).correlate(None)
    last = {(row.project, row.pipeline): row for row in _execution_rows(session, Execution.id.in_(latest_ids))}
    rows = session.scalars(select(Pipeline).where(wanted).order_by(Pipeline.project, Pipeline.name))
    return tuple(_pipeline_row(row, last.get((row.project, row.name))) for row in rows)


def _pipeline_row(row: Pipeline, last: ExecutionRow | None) -> PipelineRow:
    definition = json.loads(row.definition)
    return from_row(
        PipelineRow,
        row,
        description=definition.get("description", ""),
        schedule=definition.get("schedule"),
        time_zone=definition.get("time_zone", "UTC"),
        conditions=(*_conditions(row, last), *_outdated(definition)),
        last=last,
    )


def _conditions(row: Pipeline, last: ExecutionRow | None) -> Sequence[Condition]:
    """``Ready`` and ``Stalled`` follow kstatus. A rejected model is a result, so it leaves the pipeline ready."""
    is_stalled = row.suspended_by == EXECUTOR.who
    if is_stalled:
        ready = Condition(type="Ready", status="False", reason="SuspendedByCentre", message=row.suspended_reason)
    elif row.failures:
        message = last.reason if last and last.state == "failed" else ""
        ready = Condition(type="Ready", status="False", reason="ExecutionFailed", message=message)
    else:
        ready = Condition(type="Ready", status="True", reason="Applied")
    stalled = Condition(type="Stalled", status="False", reason="NotStalled")
    suspended = Condition(type="Suspended", status="False", reason="NotSuspended")
    running = Condition(type="Running", status="False", reason="Idle")
    if row.is_suspended:
        reason = "SuspendedByCentre" if is_stalled else "SuspendedByUser"
        suspended = Condition(type="Suspended", status="True", reason=reason, message=row.suspended_reason)
    if is_stalled:
        stalled = dataclasses.replace(suspended, type="Stalled")
    if last and last.state in UNFINISHED:
        reason = "ExecutionRunning" if last.state == "running" else "WaitingForRelease"
        running = Condition(type="Running", status="True", reason=reason, message=f"execution {last.number}")
    return ready, stalled, suspended, running


def _outdated(definition: Mapping[str, Any]) -> Sequence[Condition]:
    """Return the condition of a pipeline that keeps other values than the defaults; none for any other."""
    if not (values := stored_values(definition)):
        return ()
    message = f"{'; '.join(values)}; to adopt the defaults, apply its file again with fl pipeline apply"
    return (Condition(type="Outdated", status="True", reason="KeptValues", message=message),)
