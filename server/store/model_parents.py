"""Finds the models that a run started from: by the digest of its initial model, or else by that file's path."""

from __future__ import annotations

import json
import re

from sqlalchemy import select, union
from sqlalchemy.orm import Session

from server.store.model_files import Origin, deleted_origin_of, origin_in, origin_of
from server.store.tables import Audit, Model, Round, Run
from server.store.uploaded_files import DIRECTORY

INITIAL_DIGEST = "initial_digest"
"""The key in ``Model.provenance``. Only the model of a run with an initial model has it."""

IS_WARM_STARTED = Run.config.contains('"initial_model": "', autoescape=True)

_UPLOAD = re.compile(rf"(?:^|/)models/{DIRECTORY}/[^/]+/([0-9a-f]{{64}})$")


def initial_path(run: Run) -> str:
    """Return the stored path of the model that a run started from; empty if there is none."""
    return str(run.run_file.get("run", {}).get("initial_model") or "")


def initial_digest(session: Session, run: Run) -> str:
    """Return the SHA-256 of an initial model from outside the registry and the journals; empty if it is unknown."""
    if match := _UPLOAD.search(initial_path(run)):
        return match[1]
    submission = session.scalar(select(Audit.after).where(Audit.action == "run.start", Audit.subject == run.name))
    if digest := json.loads(submission or "{}").get("initial_model", {}).get("sha256"):
        return str(digest)
    provenance = session.scalar(select(Model.provenance).where(Model.run == run.number).limit(1))
    return str(json.loads(provenance or "{}").get(INITIAL_DIGEST, ""))


def parents_of(session: Session, run: Run) -> list[Origin]:
    """Return the origins of a run's initial model in all projects. Repeated runs can produce the same file."""
    if not (path := initial_path(run)):
        return []
    if parents := _with_digest(session, run):
        return parents
    if origin := origin_of(session, path) or deleted_origin_of(session, path):
        return [origin]
    model = session.scalar(select(Model).where(Model.run == run.number).limit(1))
    if model and model.parent_run and model.parent_round is not None:  # the checkpoint's run was deleted since
        return [origin_in(session, session.get_one(Run, model.parent_run), model.parent_round)]
    return []


def parent_on_card(session: Session, run: Run) -> Origin | None:
    """Return a run's parent. A digest counts only in its own project, because uploading a file authorises nothing."""
    if not (path := initial_path(run)):
        return None
    own = [origin for origin in _with_digest(session, run) if origin.run.project == run.project]
    return own[0] if own else origin_of(session, path) or deleted_origin_of(session, path)


def _with_digest(session: Session, run: Run) -> list[Origin]:
    """Return the earlier runs' models and checkpoints that equal a run's initial model, the registered ones first."""
    if not (digest := initial_digest(session, run)):
        return []
    models = select(Model.run, Model.round).where(Model.digest == digest)
    checkpoints = select(Round.run, Round.number).where(Round.model_digest == digest)
    places = {(number, round_number) for number, round_number in session.execute(union(models, checkpoints))}
    deletions = select(Audit.before).where(Audit.action == "model.delete", Audit.before.contains(digest))
    for facts in map(json.loads, session.scalars(deletions).all()):
        places.add((session.scalars(select(Run.number).where(Run.name == facts["run"])).one(), facts["round"]))
    origins = [
        origin_in(session, session.get_one(Run, number), round_number)
        for number, round_number in sorted(places, reverse=True)
        if number < run.number
    ]
    return sorted(origins, key=lambda origin: origin.model is None)
