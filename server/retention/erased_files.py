"""The files of erased models that are still on disk. Files that are named by their digest can have other owners."""

from __future__ import annotations

from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.home import Home
from server.store import erased_mark
from server.store.tables import Model, Rollout
from server.store.uploaded_files import DIRECTORY


def to_remove(session: Session, home: Home, model: Model) -> list[Path]:
    """Return the remaining copies of a model if it was erased."""
    present = [home.path / name for name in erased_mark.files(model) if (home.path / name).exists()]
    retained = shared(session, home, model) if present else {}
    return [path for path in present if path not in retained]


def shared(session: Session, home: Home, model: Model) -> dict[Path, int]:
    """Return the uploads and release files that also belong to a model that is not erased, with its number."""
    owners: dict[Path, int] = {}
    for twin in session.scalars(select(Model).where(Model.digest == model.digest, Model.number != model.number)):
        if not erased_mark.read(twin.provenance):
            owners |= dict.fromkeys((home.models / DIRECTORY).glob(f"*/{model.digest}"), twin.number)
    digests = session.scalars(select(Rollout.digest).where(Rollout.model == model.number)).all()
    others = select(Rollout, Model).join(Model).where(Rollout.digest.in_(digests), Model.number != model.number)
    for release, owner in session.execute(others):
        if not erased_mark.read(owner.provenance):
            owners[home.artifact(release.project, release.digest)] = owner.number
    return owners
