"""Finds the pipeline execution that started a run."""

from __future__ import annotations

import dataclasses

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.store.tables import Execution, Pipeline, StageRun


@dataclasses.dataclass(frozen=True, slots=True)
class RunOrigin:
    """The stage of an execution that a run belongs to."""

    project: str
    pipeline: str
    execution: int
    stage: str


def origin(session: Session, run: int) -> RunOrigin | None:
    """Return the origin of a run, by the run's number; ``None`` if no pipeline started it."""
    found = session.execute(
        select(Pipeline.project, Pipeline.name, Execution.number, StageRun.stage)
        .select_from(StageRun)
        .join(Execution, Execution.id == StageRun.execution)
        .join(Pipeline, Pipeline.number == Execution.pipeline)
        .where(StageRun.run == run)
    ).first()
    return RunOrigin(*found) if found else None
