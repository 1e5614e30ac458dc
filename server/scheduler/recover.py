"""Recover runs at startup: adopt journals that are missing from the store, and stop runs of an earlier ``fl up``."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

from sqlalchemy import select

from fl.errors import JournalError
from fl.journal import stored_paths
from fl.journal.app_run import BUNDLE, AppRun
from fl.journal.event_log import EVENTS, load_config, load_state
from server import submitting
from server.scheduler.ingest import MAX_INTEGER, ingest_all
from server.scheduler.models import register
from server.scheduler.states import ACTIVE
from server.scheduler.transitions import CONTROLLER_ACTOR
from server.store import Store, audit
from server.store.tables import Run


def adopt(store: Store, folder: Path, *, with_models: bool = True) -> list[str]:
    """Add each journal that has no row in the store, and ingest its rounds.

    An unfinished run is marked as stopped, not started, so that the operator decides whether to resume it.
    The journal of an incomplete submission is skipped. ``with_models`` registers the models of completed runs.

    Returns:
        The names of the runs that were adopted.
    """
    directories = sorted(folder.iterdir()) if folder.is_dir() else []
    # Before the store is read, because an API replica may complete a submission at any time.
    journals = [path for path in directories if (path / EVENTS).is_file() and not submitting.is_marked(path)]
    with store.read() as session:
        known = set(session.scalars(select(Run.name)))
    found = []
    for directory in journals:
        if directory.name in known:
            continue
        try:
            state, config = load_state(directory), load_config(directory)
        except JournalError:
            continue  # a corrupt journal is left untouched
        if state.created is None or state.created_at is None:
            continue
        ended_s = state.updated.timestamp() if state.updated else None
        status = state.status if state.status in ("completed", "failed", "stopped") else "stopped"
        with store.write() as session:
            row = Run(
                name=directory.name,
                title=state.created.run[:128],
                project="default",
                priority=0,
                kind="run",
                state=status,
                reason=state.ended.reason if state.ended else "its journal was imported from the runs directory",
                cause=(state.ended and state.ended.cause) or "",
                config=json.dumps(stored_paths.contract(config, folder.resolve().parent), sort_keys=True),
                submitted_by=CONTROLLER_ACTOR.who,
                submitted_s=state.created_at.timestamp(),
                start_s=0.0,
                changed_s=ended_s or state.created_at.timestamp(),
                finished_s=ended_s,
                rounds_wanted=min(state.planned_rounds, MAX_INTEGER),
                rounds_done=state.committed_rounds,
            )
            if app := AppRun.of(config):
                _describe_app(row, app, directory / BUNDLE)
            session.add(row)
            audit.append(session, CONTROLLER_ACTOR, "run.found", directory.name, after={"state": status})
        if with_models:
            _fill(store, row, directory)
        else:
            ingest_all(store, row, directory)
        found.append(directory.name)
    return found


def stop_unfinished(store: Store, reason: str, *, now_s: float) -> None:
    """Stop all queued and active runs, for ``fl up``, whose sites may have different data after each start.

    The operator decides whether a run may resume with the new data.
    """
    with store.write() as session:
        for run in session.scalars(select(Run).where(Run.state.in_(ACTIVE | {"queued"}))):
            audit.append(
                session, CONTROLLER_ACTOR, "run.stop", run.name, before={"state": run.state}, after={"state": "stopped"}
            )
            run.state, run.reason, run.changed_s, run.finished_s = "stopped", reason, now_s, now_s


def _describe_app(run: Run, app: AppRun, bundle: Path) -> None:
    run.kind, run.title, run.lines = "app", app.app[:128], 1
    run.config = json.dumps(app.run_config, sort_keys=True)
    run.app_digest = hashlib.sha256(bundle.read_bytes()).hexdigest() if bundle.is_file() else ""


def _fill(store: Store, run: Run, journal: Path) -> None:
    """Ingest a whole journal into the store."""
    seen = ingest_all(store, run, journal)
    with store.write() as session:
        row = session.get_one(Run, run.number)
        if run.state == "completed":
            register(session, row, journal, seen, now_s=run.changed_s)
        elif run.is_app:
            row.update_app_summary(resume_disabled="its journal was imported without its project, dataset and state ID")
