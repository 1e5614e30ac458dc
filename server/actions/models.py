"""Model registry actions: point an alias such as ``production`` at a model, or roll the alias back."""

from __future__ import annotations

import shutil
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from fl.aggregation.data_checks import Lineage
from fl.config import names
from fl.errors import ConfigError
from fl.system.files import storage_error
from server.actions.context import ActionContext
from server.store import audit
from server.store.audit import Actor
from server.store.tables import Alias, Model, Run
from server.views.models import model_before, model_file


class ModelActions:
    """Actions on model aliases."""

    def __init__(self, context: ActionContext) -> None:
        self._context = context

    def set_alias(self, actor: Actor, name: str, model: int) -> None:
        """Point an alias at a model, and copy the model's file to ``models/`` in the state directory.

        Raises:
            ConfigError: If the model does not exist or the alias name is invalid.
            StorageError: If the file cannot be copied; the alias is then unchanged.
        """
        names.MODEL.check(name)
        with self._context.store.write() as session:
            row = session.get(Model, model)
            if row is None:
                raise ConfigError(f"no model {model}", hint="fl model list")
            run = session.get_one(Run, row.run)
            self._keep_file(model_file(self._context.home, row, run.name), model)
            before = _alias_target(session, name)
            session.add(Alias(name=name, model=model, by=actor.who, at_s=self._context.now()))
            audit.append(session, actor, "model.promote", name, before={"model": before}, after={"model": model})
            project = run.project
        self._context.publish("model", str(model), project, alias=name)

    def roll_back_alias(self, actor: Actor, name: str) -> None:
        """Point an alias at its previous model.

        Raises:
            ConfigError: If the alias does not exist or has no previous model.
        """
        with self._context.store.write() as session:
            current = _alias_target(session, name)
            if current is None:
                raise ConfigError(f"no alias {name[:63]}", hint="fl model list")
            before = model_before(session, name)
            if before is None:
                raise ConfigError(f"{name} has no version before model {current}", hint="fl model promote")
            session.add(Alias(name=name, model=before, by=actor.who, at_s=self._context.now()))
            audit.append(session, actor, "model.rollback", name, before={"model": current}, after={"model": before})
            project = session.get_one(Run, session.get_one(Model, before).run).project
        self._context.publish("model", str(before), project, alias=name)

    def _keep_file(self, source: Path, number: int) -> None:
        folder = self._context.home.models.resolve()
        target, part = folder / f"{number}.safetensors", folder / f".{number}.part"
        if source == target:
            return
        try:
            folder.mkdir(mode=0o700, exist_ok=True)
            shutil.copyfile(source, part)
            Lineage.of(source).save(target)
            part.replace(target)
        except OSError as err:
            part.unlink(missing_ok=True)
            raise storage_error(target, err) from err


def _alias_target(session: Session, name: str) -> int | None:
    return session.scalar(select(Alias.model).where(Alias.name == name).order_by(Alias.number.desc()).limit(1))
