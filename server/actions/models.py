"""Model registry actions: point an alias such as ``production`` at a model, roll it back, or audit a download."""

from __future__ import annotations

import shutil
from pathlib import Path

from sqlalchemy.orm import Session

from fl.aggregation import ancestry
from fl.aggregation.data_checks import Lineage
from fl.config import names
from fl.errors import AliasMovedError, ConfigError
from fl.system.files import storage_error
from server.actions.context import ActionContext
from server.actions.releases import withdraw_model
from server.store import audit, erased_mark
from server.store.audit import Actor
from server.store.tables import Alias, Model, Run
from server.views.model.models import AliasRow, ModelRow, find_alias, is_global, model_file


class ModelActions:
    """Actions on models and their aliases."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def set_alias(self, actor: Actor, name: str, model: int, *, expected: int | None = None) -> None:
        """Call ``promote`` in a transaction of its own, and publish the change."""
        with self._context.store.write() as session:
            project = self.promote(session, actor, name, model, expected=expected)
        self._context.publish("model", str(model), project, alias=name)

    def promote(self, session: Session, actor: Actor, name: str, model: int, *, expected: int | None = None) -> str:
        """Point an alias of the model's project at the model, and copy its file to ``models/`` in the state directory.

        Args:
            session: A write transaction. After its commit, the caller publishes the change.
            actor: Who promotes the model.
            name: The alias.
            model: The model's number.
            expected: For compare-and-swap: the alias's current model, or 0 if the alias must not exist. If the alias
                already points at ``model``, nothing is done, so that a retry succeeds.

        Returns:
            The model's project.

        Raises:
            ConfigError: If the model does not exist or was erased, or the alias name is invalid.
            AliasMovedError: If the alias points at another model than expected. Nothing has been written then.
            StorageError: If the file cannot be copied; the alias is then unchanged.
        """
        names.MODEL.check(name)
        row = session.get(Model, model)
        if row is None:
            raise ConfigError(f"no model {model}", hint="fl model list")
        erased_mark.check(session, model)
        run = session.get_one(Run, row.run)
        current = find_alias(session, name, project=run.project)
        if expected is not None:
            found = current.model if current else 0
            if found == model:
                return run.project
            if found != expected:
                raise AliasMovedError.of(name, expected, found)
        self._keep_file(model_file(self._context.home, row, run.name), model)
        self._assign(session, actor, "model.promote", name, run.project, current, model)
        return run.project

    def roll_back_alias(self, actor: Actor, name: str, project: str = "") -> None:
        """Point an alias at its previous model, and withdraw the release of the model that it leaves.

        ``project`` is needed only if several projects have the alias.

        Raises:
            ConfigError: If the alias does not exist, is ambiguous or has no previous model with weights.
        """
        with self._context.store.write() as session:
            current = find_alias(session, name, project=project)
            if current is None:
                raise ConfigError(f"no alias {name[:63]}", hint="fl model list")
            if current.before is None:
                raise ConfigError(f"{name} has no version before model {current.model}", hint="fl model promote")
            erased_mark.check(session, current.before)
            project = session.get_one(Run, session.get_one(Model, current.before).run).project
            if project != current.project and find_alias(session, name, project=project):
                raise ConfigError(
                    f"the previous model of {name} belongs to the project {project}, which has its own {name}",
                    hint="fl model promote",
                )
            self._assign(session, actor, "model.rollback", name, project, current, current.before)
            withdraw_model(session, actor, current.project, name, current.model, self._context.now())
        self._context.publish("model", str(current.before), project, alias=name)

    def record_download(self, actor: Actor, model: ModelRow) -> None:
        """Audit a download. Call it before sending the first byte, so that no download is unrecorded.

        Raises:
            StorageError: If the store is unavailable or full.
        """
        facts = {"project": model.project, "run": model.run, "round": model.round, "digest": model.digest}
        with self._context.store.write() as session:
            audit.append(session, actor, "model.download", str(model.number), after=facts)
        self._context.live.publish("audit", str(model.number))

    def _assign(
        self, session: Session, actor: Actor, action: str, name: str, project: str, current: AliasRow | None, model: int
    ) -> None:
        before, was_global = (current.model, is_global(session, current)) if current else (None, False)
        session.add(Alias(name=name, model=model, by=actor.who, at_s=self._context.now(), is_global=was_global))
        audit.append(session, actor, action, name, before={"model": before}, after={"model": model, "project": project})

    def _keep_file(self, source: Path, number: int) -> None:
        folder = self._context.home.models.resolve()
        target, part = folder / f"{number}.safetensors", folder / f".{number}.part"
        if source == target:
            return
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            shutil.copyfile(source, part)
            Lineage.of(source).save(target)
            ancestry.keep(ancestry.of_model(source), target)
            part.replace(target)
        except OSError as err:
            part.unlink(missing_ok=True)
            raise storage_error(target, err) from err
