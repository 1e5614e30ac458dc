"""Which runs refer to the files of a run or a model, and which models are ancestors of a promoted one."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Collection
from pathlib import Path

from sqlalchemy import or_, select
from sqlalchemy.orm import Session

from fl.errors import ConfigError
from fl.journal.checkpoint import model_path
from fl.runfile import RunConfig
from fl.system.files import state_directory
from server.home import Home
from server.scheduler.states import DELETED, FINISHED, TRANSITIONS
from server.store import erased_mark, model_parents
from server.store.model_files import deleted_origin_of, origin_of
from server.store.tables import Alias, Execution, Model, Pipeline, Rollout, Run, StageRun
from server.store.uploaded_files import project_of
from server.views.page import Visible


def paths_of_run(name: str, models: Collection[int] = ()) -> list[str]:
    """Return the strings, one of which a stored run config contains if it names a file of the run or its models."""
    return [json.dumps(f"/{name}/")[1:-1], *map(path_of_model, models)]


def path_of_model(number: int) -> str:
    """Return the end of the path of a model's file in the registry."""
    return f"models/{number}.safetensors"


class UnfinishedRuns:
    """The unfinished runs whose settings contain a path, and the runs of running pipelines; loaded once."""

    def __init__(self, session: Session) -> None:
        is_unfinished = Run.state.in_(sorted(TRANSITIONS.keys() - FINISHED))
        query = select(Run.name, Run.project, Run.config).where(is_unfinished, Run.config.contains("/"))
        self._rows = session.execute(query.order_by(Run.number)).all()
        stages = select(Run.name, Pipeline.project, Pipeline.name).select_from(StageRun).join(Run).join(Execution)
        self._stage_runs = session.execute(stages.join(Pipeline).where(Execution.state == "running")).all()

    def user_of(self, paths: Collection[str], visible: Visible = None) -> str:
        """Describe a run or pipeline that needs one of these paths, if any. An invisible one is not named."""
        for name, project, pipeline in self._stage_runs:  # a later stage reads the run's result or model
            if paths_of_run(name)[0] in paths:
                is_visible = visible is None or project in visible
                return f"the running pipeline {pipeline}" if is_visible else "a running pipeline of another project"
        for name, project, config in self._rows:
            if any(path in config for path in paths):
                is_visible = visible is None or project in visible
                return f"the unfinished run {name}" if is_visible else "an unfinished run of another project"
        return ""


def warm_started_runs(session: Session, paths: Collection[str]) -> list[str]:
    """Return the names of the existing training runs that name one of these paths."""
    names_a_path = or_(*(Run.config.contains(path, autoescape=True) for path in paths))
    return list(session.scalars(select(Run.name).where(Run.state != DELETED, Run.category == "training", names_a_path)))


def protected_models(session: Session) -> dict[int, str]:
    """Return the models that had an alias or a release, their ancestors and the erased models, each with the reason."""
    reasons = dict.fromkeys(session.scalars(select(Alias.model).distinct()), "it has or had an alias")
    reasons |= dict.fromkeys(session.scalars(select(Rollout.model).distinct()), "it was released")
    pending = [session.get_one(Model, number).run for number in reasons]
    seen = set(pending)
    while pending:
        origin = model_parents.parent_on_card(session, session.get_one(Run, pending.pop()))
        if origin and origin.model:
            reasons.setdefault(origin.model, "it is an ancestor of a model that has or had an alias or a release")
        if origin and origin.run.number not in seen:
            seen.add(origin.run.number)
            pending.append(origin.run.number)
    return reasons | {
        model.number: "its weights are erased, and its card stays" for model in erased_mark.models(session)
    }


def initial_model_of(run: Run) -> str:
    """Return the stored path of the model that a run started from; empty if there is none."""
    return model_parents.initial_path(run)


def follow_moved_models(session: Session, home: Home, config: RunConfig, base: Path, visible: Visible) -> RunConfig:
    """Replace the checkpoint paths of deleted runs by the paths of their registered models, which were kept."""

    def follow(path: str) -> str:
        origin = origin_of(session, path) if path.isprintable() else None
        if origin is None or origin.model is None or origin.run.state != DELETED:
            return path
        is_checkpoint = (base / path).resolve().is_relative_to(home.runs.resolve())
        is_visible = visible is None or origin.run.project in visible
        if is_visible and home.manages(base / path):
            erased_mark.check(session, origin.model)
        return str(home.models.resolve() / f"{origin.model}.safetensors") if is_checkpoint and is_visible else path

    if config.run.initial_model:
        run = dataclasses.replace(config.run, initial_model=follow(config.run.initial_model))
        config = dataclasses.replace(config, run=run)
    if config.measure and config.measure.models:
        measure = dataclasses.replace(config.measure, models=tuple(map(follow, config.measure.models)))
        config = dataclasses.replace(config, measure=measure)
    return config


def check_models_exist(session: Session, home: Home, run: Run) -> None:
    """Refuse a run that has yet to read a model that was deleted. Call this in the transaction that queues the run.

    Raises:
        ConfigError: If the model's file is gone or is about to be removed.
    """
    if not run.rounds_done:
        _check_not_erased(session, home, run)
    if run.rounds_done or model_path(home.runs / run.name, 0).exists():  # it has copied its initial model
        return
    for stored in filter(None, (initial_model_of(run), *(run.run_file.get("measure") or {}).get("models", ()))):
        path, origin = Path(state_directory.expand(stored, home.root)).resolve(), origin_of(session, stored)
        if project_of(home.models, path) and not path.is_file():
            raise ConfigError(f"the run needs the upload {path.name[:12]}, which was deleted", hint="submit it again")
        is_deleted_checkpoint = path.is_relative_to(home.runs.resolve()) and origin and origin.run.state == DELETED
        if is_deleted_checkpoint or (path.parent == home.models.resolve() and deleted_origin_of(session, stored)):
            raise ConfigError(
                f"the run needs {stored[:200]}, which was deleted",
                hint="submit it again, with a model of fl model list",
            )


def _check_not_erased(session: Session, home: Home, run: Run) -> None:
    for stored in filter(None, (initial_model_of(run), *(run.run_file.get("measure") or {}).get("models", ()))):
        origin = origin_of(session, stored)
        if origin and origin.model and home.manages(Path(state_directory.expand(stored, home.root))):
            erased_mark.check(session, origin.model)
    if digest := model_parents.initial_digest(session, run):
        # Only in the run's project, because a refusal would reveal another project's model.
        query = select(Model).join(Run, Run.number == Model.run).where(Run.project == run.project)
        identical = session.scalars(query.where(Model.digest == digest)).all()
        if identical and all(erased_mark.read(model.provenance) for model in identical):
            erased_mark.check(session, identical[0].number)
