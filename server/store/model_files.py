"""Identify the model behind a path in a run file: a registry copy (``models/3.safetensors``) or a run's checkpoint."""

from __future__ import annotations

import dataclasses
import re

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from server.store.tables import DeletedModel, Model, Run

# Only the end of a path is matched, because its beginning depends on where the state directory was.
_REGISTERED = re.compile(r"(?:^|/)models/([0-9]{1,9})\.safetensors$")
_CHECKPOINT = re.compile(r"([^/]+)/rounds/([0-9]{1,9})/model\.safetensors$")


@dataclasses.dataclass(frozen=True, slots=True)
class Origin:
    """The run and round that produced a model file."""

    run: Run
    round: int
    model: int | None
    """The number in the registry; ``None`` for a checkpoint that is not registered."""


def origin_of(session: Session, path: str) -> Origin | None:
    """Return the origin of a model file; ``None`` for a file from outside the centre's runs."""
    if (match := _REGISTERED.search(path)) and (model := session.get(Model, int(match[1]))):
        return Origin(session.get_one(Run, model.run), model.round, model.number)
    if (match := _CHECKPOINT.search(path)) and (run := session.scalar(select(Run).where(Run.name == match[1]))):
        return origin_in(session, run, int(match[2]))
    return None


def deleted_origin_of(session: Session, path: str) -> Origin | None:
    """Return the origin of the registry's copy of a model that was deleted."""
    if (match := _REGISTERED.search(path)) and (model := session.get(DeletedModel, int(match[1]))):
        return Origin(session.get_one(Run, model.run), model.round, None)
    return None


def origin_in(session: Session, run: Run, number: int) -> Origin:
    """Return the origin of the model of a run's round."""
    newest = select(func.max(Model.number)).where(Model.run == run.number, Model.round == number)
    return Origin(run, number, session.scalar(newest))
