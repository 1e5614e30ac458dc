"""Deletes the uploaded files that no run, model or pipeline of their project names, and abandoned uploads."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Iterable
from pathlib import Path

from sqlalchemy import select
from sqlalchemy.orm import Session

from server.home import Home
from server.scheduler.states import DELETED
from server.store import Store, audit
from server.store.audit import Actor
from server.store.pipelines import UNFINISHED
from server.store.tables import Execution, Model, Pipeline, Run
from server.store.uploaded_files import DIGEST, DIRECTORY

MIN_AGE_S = 86_400
"""An unused file is kept for this long after its upload, so that a corrected submission need not send it again."""
MAX_MANIFEST_BYTES = 1 << 16
"""A JSON object up to this size keeps the files whose digests it contains."""


def delete_unused(store: Store, home: Home, actor: Actor, now_s: float) -> None:
    """Delete the unused files of all projects, and audit each deletion."""
    for directory in (home.models / DIRECTORY).glob("*/"):
        with store.read() as session:
            if not _unused(session, directory, now_s):
                continue
        with store.write() as session:  # again, because a submission may have named a file since
            for path in _unused(session, directory, now_s):
                if DIGEST.fullmatch(path.name):
                    facts = {"project": directory.name, "digest": path.name}
                    audit.append(session, actor, "file.delete", directory.name, before=facts, at_s=now_s)
                path.unlink(missing_ok=True)


def manifests_of(uploads: Iterable[Path]) -> list[str]:
    """Return the digests of the sent bases that contain one of these uploads."""
    return [path.name for file in uploads for path in file.parent.iterdir() if file.name in _listed_digests(path)]


def _unused(session: Session, directory: Path, now_s: float) -> list[Path]:
    old = []
    for path in sorted(directory.iterdir()):
        with contextlib.suppress(FileNotFoundError):  # a partial upload that has just completed
            if now_s - path.stat().st_mtime > MIN_AGE_S:
                old.append(path)
    if not old:
        return []
    named = _named_digests(session, directory.name)
    needed = named.union(*(_listed_digests(directory / digest) for digest in named))
    return [path for path in old if path.name not in needed]


def _named_digests(session: Session, project: str) -> set[str]:
    runs = select(Run.config).where(Run.project == project)
    pipelines = select(Pipeline.definition).where(Pipeline.project == project, Pipeline.deleted_s.is_(None))
    executions = select(Execution.definition).join(Pipeline, Pipeline.number == Execution.pipeline)
    executions = executions.where(Pipeline.project == project, Execution.state.in_(UNFINISHED))
    digests: set[str] = set()
    for query in (runs.where(Run.state != DELETED), pipelines, executions):
        for text in session.scalars(query):
            digests.update(DIGEST.findall(text))
    # The model of a deleted run still needs the files of its task, but not the weights that it started from.
    for text in session.scalars(runs.where(Run.state == DELETED, Run.number.in_(select(Model.run)))):
        tables = json.loads(text)
        if isinstance(tables.get("run"), dict):
            tables["run"].pop("initial_model", None)
        digests.update(DIGEST.findall(json.dumps(tables)))
    return digests


def _listed_digests(path: Path) -> list[str]:
    if not path.is_file() or path.stat().st_size > MAX_MANIFEST_BYTES:
        return []
    text = path.read_text(encoding="utf-8", errors="replace")
    return DIGEST.findall(text) if text.startswith("{") else []
