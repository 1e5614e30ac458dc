"""Transactions that change an execution and submit its runs together, so that no crash submits a run twice.

A run's journal is created before its row is committed. After a rollback or a crash the journal is an orphan, which is
recognised by its mark (``server.submitting``) and removed here.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable, Iterator
from typing import Any

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import RefusedError, StorageError
from fl.runfile import RunConfig
from server import submitting
from server.actions import Actions
from server.actions.pipelines import lost_access
from server.events.hub import EventHub, Topic
from server.registry.registrar import Registrar
from server.store.audit import Actor
from server.store.tables import Execution, Pipeline, Run, StageRun

TAG = "pipeline"
"""The tag of every run that a pipeline starts."""


class AccessLostError(RefusedError):
    """A pipeline's author may no longer start runs in its project."""


class _DeferredEvents(EventHub):
    """Holds live events back until their transaction is committed."""

    def __init__(self) -> None:
        super().__init__(buffer_size=1)
        self.pending: list[tuple[Topic, str, dict[str, Any]]] = []

    def publish(self, topic: Topic, name: str, *, project: str = "", **facts: Any) -> None:
        self.pending.append((topic, name, {"project": project, **facts}))


class Submitter:
    """Runs operator actions within the executor's transactions.

    Args:
        registrar: The site registry, which also provides the store.
        live: The hub that receives the events of committed transactions.
        now: The clock.
    """

    def __init__(self, registrar: Registrar, live: EventHub, now: Callable[[], float]) -> None:
        self._live, self._deferred = live, _DeferredEvents()
        self.actions = Actions(registrar, self._deferred, now=now)
        self._unconfirmed: list[str] = []
        """The runs that were submitted in a transaction that is not known to be committed."""

    @contextlib.contextmanager
    def transaction(self) -> Iterator[Session]:
        """Open a write transaction, which the actions join."""
        self._remove_rolled_back()
        self._deferred.pending.clear()
        try:
            with self.actions.store.write() as session:
                yield session
        except Exception:
            with contextlib.suppress(StorageError):  # the next transaction tries again
                self._remove_rolled_back()
            raise
        self._unconfirmed.clear()
        for topic, name, facts in self._deferred.pending:
            self._live.publish(topic, name, **facts)

    def publish(self, pipeline: Pipeline, execution: Execution | None = None) -> None:
        """Publish a change of a pipeline once the transaction is committed."""
        facts = {"execution": execution.number, "state": execution.state, "stage": execution.stage} if execution else {}
        self._deferred.publish("pipeline", pipeline.name, project=pipeline.project, **facts)
        self._deferred.publish("audit", pipeline.subject)

    def submit(self, session: Session, execution: Execution, config: RunConfig, role: str, **options: Any) -> None:
        """Queue a run of the execution's current stage as its author. ``options`` are those of ``RunActions.submit``.

        Raises:
            AccessLostError: If the author may no longer start runs in the project.
            FLError: If ``POST /runs`` would refuse the run.
        """
        pipeline = session.get_one(Pipeline, execution.pipeline)
        earlier_run = session.scalar(select(StageRun.run).where(StageRun.execution == execution.id).limit(1))
        name = self.actions.runs.submit(
            author_of(session, execution, pipeline.project),
            config.to_dict(),
            project=pipeline.project,
            is_continuation=earlier_run is not None,
            tags=(TAG,),
            note=f"Stage {execution.stage} of execution {execution.number} of pipeline {pipeline.name}",
            **options,
        )
        self._unconfirmed.append(name)
        number = session.scalars(select(Run.number).where(Run.name == name)).one()
        session.add(StageRun(run=number, execution=execution.id, stage=execution.stage, role=role))

    def remove_orphans(self) -> None:
        """Remove the journals of submissions that a crash interrupted. Call this at startup, before adopting any."""
        with self.actions.store.read() as session:
            if session.scalar(select(Execution.id).where(Execution.state == "running").limit(1)) is None:
                return
            known = set(session.scalars(select(Run.name)))
        for directory in self.actions.home.runs.glob("*/"):
            if directory.name not in known and submitting.is_marked(directory):
                submitting.remove_directory(directory)

    def _remove_rolled_back(self) -> None:
        """Ask the store which runs exist, because a commit may succeed although its response is lost."""
        if not self._unconfirmed:
            return
        with self.actions.store.read() as session:
            committed = set(session.scalars(select(Run.name).where(Run.name.in_(self._unconfirmed))))
        for name in set(self._unconfirmed) - committed:
            submitting.remove_directory(self.actions.home.runs / name)
        self._unconfirmed.clear()


def author_of(session: Session, execution: Execution, project: str) -> Actor:
    """Return the actor of an execution's stages, after the checks that the API applies to a request.

    Raises:
        AccessLostError: If the author is disabled, is no operator, is no member of the project, or may not submit the
            execution's code.
    """
    has_code = "code" in json.loads(execution.definition)
    if cause := lost_access(session, execution.author, execution.author_via, project, has_code=has_code):
        raise AccessLostError(
            f"the pipeline's author {execution.author} {cause}",
            hint="restore the access, or apply the pipeline as another user; then resume it",
        )
    return Actor(who=execution.author, via="cli" if execution.author_via == "cli" else "controller")
