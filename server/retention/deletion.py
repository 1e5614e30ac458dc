"""Delete a run or a model.

A deletion has three steps, and a crash at any point leaves either the whole run or a deleted one:

1. ``retained_files`` copies what the registered models need.
2. One transaction checks the run again, marks it as deleted and writes the audit record.
3. ``purge`` removes the data. The control plane repeats this step until it is complete.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.errors import BusyError
from fl.journal.checkpoint import model_path
from fl.system.files.disk import size_bytes
from fl.system.files.file_errors import writing
from server.home import Home
from server.retention import references, reserve, retained_files
from server.retention.references import UnfinishedRuns
from server.scheduler import model_cards
from server.scheduler.states import DELETED, FINISHED
from server.store import Store, audit
from server.store.audit import Actor
from server.store.tables import DeletedModel, Model, Run
from server.views.page import NotFoundError, Visible, check_model_not_deleted, find_run, restrict_projects
from server.views.retention import Deletion
from server.views.run import contributing_sites


class Deleter:
    """Deletes the runs and models of the projects that a user can see.

    Args:
        store: The centre's database.
        home: The centre's state directory.
        keep_tag: The tag that protects a run and its models.
        visible: The user's projects.
        is_repeating: Whether the run was already deleted once, so that nothing protects it.
    """

    def __init__(
        self, store: Store, home: Home, keep_tag: str, visible: Visible = None, *, is_repeating: bool = False
    ) -> None:
        self._store, self._home, self._keep_tag, self._visible = store, home, keep_tag.lower(), visible
        self._is_repeating = is_repeating

    def plan_run(self, name: str) -> Deletion:
        """Return what deleting a run would do.

        Raises:
            NotFoundError: If there is no such run, or it is not visible.
            BusyError: If the run is unfinished, protected by its tag, or needed by an unfinished run.
        """
        with self._store.read() as session:
            run = self._deletable_run(session, name)
            models = models_of(session, run)
        return describe_run(self._home, run, models)

    def delete_run(self, actor: Actor, name: str, now_s: float) -> Deletion:
        """Mark a run as deleted, after keeping its models. The caller then purges it. Errors as for ``plan_run``.

        Raises:
            StorageError: If the models cannot be kept. The run is then unchanged.
        """
        with self._store.read() as session:
            run = self._deletable_run(session, name)
            models = models_of(session, run)
            children = references.warm_started_runs(session, references.paths_of_run(run.name))
        deletion = describe_run(self._home, run, models)
        with self._writing():
            if not deletion.was_deleted:
                retained_files.keep_models(self._home, run.name, models)
                retained_files.keep_lineage(self._home, children)
        with self._store.write() as session:
            run = self._deletable_run(session, run.name)
            run.is_purged = False
            if run.state == DELETED:
                return deletion
            if not {model.number for model in models_of(session, run)} <= set(deletion.kept_models):
                raise BusyError(f"run {run.name} registered a model just now", hint="repeat the command")
            model_cards.record(session, run, self._home.runs / run.name)
            facts = {"project": run.project, "freed_bytes": deletion.freed_bytes, "kept_models": deletion.kept_models}
            sites = contributing_sites.of_run(session, self._home, run).audit_facts()
            before, after = {"state": run.state}, {"state": DELETED, **facts, **sites}
            audit.append(session, actor, "run.delete", run.name, before=before, after=after, at_s=now_s)
            run.state, run.changed_s, run.deleted_by = DELETED, now_s, actor.who[:64]
        return deletion

    def plan_model(self, number: int) -> Deletion:
        """Return what deleting a model would do.

        Raises:
            NotFoundError: If there is no such model, or it is not visible.
            BusyError: If the model or a descendant had an alias or a release, its run is protected by its tag, or
                an unfinished run needs it.
        """
        with self._store.read() as session:
            return describe_model(self._home, *self._deletable_model(session, number))

    def delete_model(self, actor: Actor, number: int, now_s: float) -> tuple[Deletion, str]:
        """Remove a model from the registry. Errors as for ``plan_model``.

        Returns:
            The deletion, and the name of the model's run, which the caller then purges.
        """
        with self._store.read() as session:
            self._deletable_model(session, number)
            children = references.warm_started_runs(session, [references.path_of_model(number)])
        with self._writing():
            retained_files.keep_lineage(self._home, children)
        with self._store.write() as session:
            model, run = self._deletable_model(session, number)
            deletion = describe_model(self._home, model, run)
            facts = {"project": run.project, "run": run.name, "round": model.round, "digest": model.digest}
            audit.append(session, actor, "model.delete", str(number), before=facts, at_s=now_s)
            by = actor.who[:64]
            session.add(DeletedModel(number=number, run=run.number, round=model.round, deleted_s=now_s, deleted_by=by))
            session.delete(model)
            run.is_purged = False
        return deletion, run.name

    def _deletable_run(self, session: Session, name: str) -> Run:
        run = find_run(session, name, self._visible, with_deleted=True)
        if run.state == DELETED or self._is_repeating:
            return run
        subject = f"run {run.name} cannot be deleted"
        if run.state not in FINISHED:
            raise BusyError(f"{subject}: it is {run.state}", hint=f"fl run stop {run.name}")
        self._check_tag(run, f"{subject}: it")
        paths = references.paths_of_run(run.name, [model.number for model in models_of(session, run)])
        self._check_unused(session, paths, subject)
        return run

    def _deletable_model(self, session: Session, number: int) -> tuple[Model, Run]:
        query = select(Model, Run).join(Run, Run.number == Model.run).where(Model.number == number)
        found = session.execute(restrict_projects(query, self._visible)).first()
        if found is None:
            check_model_not_deleted(session, number, self._visible)
            raise NotFoundError(f"no model {number}", hint="fl model list")
        (model, run), subject = found, f"model {number} cannot be deleted"
        if reason := references.protected_models(session).get(number):
            hint = f"fl run delete frees all but a run's models; an admin can erase weights: fl model erase {number}"
            raise BusyError(f"{subject}: {reason}", hint=hint)
        self._check_tag(run, f"{subject}: its run")
        self._check_unused(session, references.paths_of_run(run.name, [number]), subject)
        return model, run

    def _check_tag(self, run: Run, subject: str) -> None:
        if run.state != DELETED and self._keep_tag in run.tag_list:
            hint = f"fl run tag {run.name} --remove {self._keep_tag}"
            raise BusyError(f"{subject} has the tag {self._keep_tag}", hint=hint)

    def _check_unused(self, session: Session, paths: Sequence[str], subject: str) -> None:
        if user := UnfinishedRuns(session).user_of(paths, self._visible):
            raise BusyError(f"{subject}: {user} depends on it", hint="wait until it has finished")

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        reserve.release_if_full(self._home)
        with writing(self._home.models):
            yield


def describe_run(home: Home, run: Run, models: Sequence[Model]) -> Deletion:
    """Describe the deletion of a run that has these models."""
    journal = home.runs / run.name
    moved = [model for model in models if not retained_files.model_copy(home, model.number).is_file()]
    retained = [
        *(model_path(journal, model.round) for model in moved),
        *(retained_files.code_files(journal) if models else ()),
    ]
    removed = (journal, home.restored_logs / run.name, home.path / "files" / (run.flower_run or "none"))
    return Deletion(
        kind="run",
        name=run.name,
        project=run.project,
        finished_s=run.finished_s or run.changed_s,
        freed_bytes=max(sum(map(size_bytes, removed)) - sum(map(size_bytes, retained)), 0),
        kept_models=tuple(model.number for model in models),
        was_deleted=run.state == DELETED,
    )


def describe_model(home: Home, model: Model, run: Run) -> Deletion:
    """Describe the deletion of a model. If its run still exists, the checkpoint stays in the run's directory."""
    return Deletion(
        kind="model",
        name=str(model.number),
        project=run.project,
        finished_s=model.created_s,
        freed_bytes=sum(map(size_bytes, retained_files.model_files(home, model.number))),
    )


def models_of(session: Session, run: Run) -> Sequence[Model]:
    return session.scalars(select(Model).where(Model.run == run.number).order_by(Model.number)).all()
