"""End the executions that wait for a release: the promoted model was released, or can no longer be.

The centre has no signing key, so a release is made elsewhere (``fl pipeline release`` or ``fl model release``).
"""

from __future__ import annotations

import dataclasses
import json

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from server.store import pipelines
from server.store.tables import Alias, Execution, Pipeline, Rollout
from server.views.model.models import aliases

_IS_WAITING = Execution.state == "waiting_for_release"
_LATEST_CHANGES = select(
    select(func.max(Execution.changed_s)).where(_IS_WAITING).scalar_subquery(),
    select(func.count()).where(_IS_WAITING).scalar_subquery(),
    select(func.max(Alias.number)).scalar_subquery(),
    select(func.max(Rollout.id)).scalar_subquery(),
    select(func.max(Pipeline.deleted_s)).scalar_subquery(),
)


@dataclasses.dataclass(frozen=True, slots=True)
class ExecutionOutcome:
    """How a waiting execution ends."""

    execution: int
    state: str
    reason: str
    release: int | None = None


def version(session: Session) -> tuple[object, ...]:
    """Return a value that changes whenever ``outcomes`` may."""
    return tuple(session.execute(_LATEST_CHANGES).one())


def outcomes(session: Session) -> list[ExecutionOutcome]:
    """Return the outcome of each waiting execution that has one."""
    waiting = select(Execution.id, Execution.model, Execution.definition, Pipeline.project, Pipeline.deleted_s)
    rollouts = select(Rollout.project, Rollout.alias, Rollout.model, Rollout.number)
    rollouts = rollouts.where(Rollout.model.in_(select(Execution.model).where(_IS_WAITING)))
    released = {(project, alias, model): number for project, alias, model, number in session.execute(rollouts)}
    current = {(alias.project, alias.name): alias.model for alias in aliases(session)}
    found = []
    for key, model, definition, project, deleted_s in session.execute(waiting.join(Pipeline).where(_IS_WAITING)):
        alias = json.loads(definition)["promote"]
        if number := released.get((project, alias, model or 0)):
            found.append(ExecutionOutcome(key, "succeeded", f"model {model} is release {number} of {alias}", number))
        elif (successor := current.get((project, alias))) != model:
            reason = f"superseded: {alias} moved to model {successor} before model {model} was released"
            found.append(ExecutionOutcome(key, "cancelled", reason))
        elif deleted_s is not None:
            found.append(
                ExecutionOutcome(key, "cancelled", f"the pipeline was deleted before model {model} was released")
            )
    return found


def finish(session: Session, outcome: ExecutionOutcome, now_s: float) -> Execution:
    """Apply an outcome, unless the execution has ended meanwhile."""
    execution = session.get_one(Execution, outcome.execution)
    if execution.state == "waiting_for_release":
        execution.release = outcome.release
        pipelines.finish_execution(session, execution, outcome.state, outcome.reason, now_s=now_s)
    return execution
