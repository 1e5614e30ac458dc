"""Completes, once, what earlier releases left in a centre's store and state directory.

These steps need journals and other files, which the process that migrates the schema may lack, as during a restore.
A revision therefore only lists them in the table ``backfills``, and the control plane works through that list.
So they follow the copy of the store, never run beside an older centre or in an API replica, and are part of a backup.

A step on a run deletes its row in the transaction of its changes. A step on files is idempotent, discards nothing, and
deletes its row afterwards. A kill at any point is therefore harmless. A step whose journal is missing does what it can,
and is repeated at the first start that finds the journal, which may be copied back long after a restore.
"""

from __future__ import annotations

import json
import logging
import math
import re
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from sqlalchemy import delete, select
from sqlalchemy.orm import Session, load_only

from fl.errors import JournalError, StorageError
from fl.journal import run_log
from fl.journal.event_log import EVENTS, load_state
from fl.journal.state import RunState
from fl.report.summary import summarise
from fl.system.files import sync_directory
from fl.system.files.file_errors import writing
from fl.system.files.partial_files import remove_abandoned
from server import run_logs, submitting
from server.home import Home
from server.scheduler import model_cards
from server.scheduler.states import ACTIVE, DELETED
from server.store.database import Store
from server.store.migrations import guarantees
from server.store.tables import Backfill, Model, Run

log = logging.getLogger(__name__)

_BEFORE_FIRST_EVENT = re.compile(r"rounds|config\.json|environment\.json|\..+\.part")
"""What ``Journal.create`` writes before ``events.jsonl``."""


def run_before_scheduler(store: Store, home: Home) -> None:
    """Run the steps whose results runs and users rely on. After a failed write, the next start continues."""
    for step, work in _ON_FILES.items():
        try:
            if _due(store, [step]) and work(store, home):
                with store.write() as session:
                    session.execute(delete(Backfill).where(Backfill.step == step))
        except StorageError as err:
            _postpone(err)
    _run_on_runs(store, home, ("card", "parent", "results"), threading.Event())
    _run_on_runs(store, home, ("privacy",), threading.Event())  # after every model has its parent


def run_in_background(store: Store, home: Home, stopped: threading.Event) -> None:
    """Rebuild summaries until ``stopped`` is set. This reads the journal of every run, which may take minutes."""
    _run_on_runs(store, home, ("summary",), stopped)


def _due(store: Store, steps: Iterable[str]) -> list[tuple[Backfill, Run | None]]:
    """Return the rows of these steps, each with its run, newest first."""
    query = select(Backfill, Run).outerjoin(Run, Run.number == Backfill.run)
    query = query.options(load_only(Run.name, Run.state, Run.lines))
    with store.read() as session:
        found = session.execute(query.where(Backfill.step.in_(steps)).order_by(Backfill.run.desc(), Backfill.step))
        return [(row, run) for row, run in found]


def _postpone(err: StorageError) -> None:
    log.warning("the upgrade of the stored runs continues at the next start: %s", err.message)


# ---- steps on one run ----


def _run_on_runs(store: Store, home: Home, steps: Iterable[str], stopped: threading.Event) -> None:
    try:
        for row, run in _due(store, steps):
            if stopped.is_set():
                return
            assert run is not None  # even a deleted run keeps its row
            journal = home.runs / run.name
            if not row.awaits_journal or run.state == DELETED or (journal / EVENTS).exists():
                _run_on_run(store, home, row, journal, run.lines)
    except StorageError as err:
        _postpone(err)


def _run_on_run(store: Store, home: Home, due: Backfill, journal: Path, ingested_lines: int) -> None:
    try:
        state = load_state(journal)  # before the transaction, which blocks other writers
    except JournalError:
        state = None
    with store.write() as session:
        row, run = session.get_one(Backfill, (due.step, due.run)), session.get_one(Run, due.run)
        if row.step == "summary":
            if run.state in ACTIVE | {"queued"} or run.lines != ingested_lines:  # ingestion may be ahead of ``state``
                return
            _rebuild_summary(run, journal, state)
        elif row.step == "privacy":
            guarantees.record(session, home, run, state)
        elif row.step == "card":
            _complete_cards(session, run, journal)
        else:
            model_cards.record(session, run, journal)
        if state is None and run.state != DELETED:
            row.awaits_journal = True
        else:
            session.delete(row)


def _rebuild_summary(run: Run, journal: Path, state: RunState | None) -> None:
    """Add the missing sites and the caveats, so that the run's condition is correct."""
    if state is not None:
        run.summary = json.dumps(json.loads(run.summary or "{}") | summarise(state, run.run_file, journal).as_dict())


def _complete_cards(session: Session, run: Run, journal: Path) -> None:
    """Record the provenance of a run's models. What they already have stays, such as the mark of an erasure."""
    models = session.scalars(select(Model).where(Model.run == run.number)).all()
    known = [{key: value for key, value in json.loads(model.provenance or "{}").items() if value} for model in models]
    for model in models:
        model.provenance = ""
    session.flush()
    model_cards.record(session, run, journal)
    for model, facts in zip(models, known, strict=True):
        model.provenance = json.dumps(json.loads(model.provenance) | facts)


# ---- steps on the state directory, which return whether they are complete ----


def _make_links_relative(_store: Store, home: Home) -> bool:
    """Replace the absolute links from Flower runs to their files, so that the state directory can be moved."""
    if home.run_folders.is_dir():
        with writing(home.run_folders):
            for link in sorted(home.run_folders.iterdir()):
                if link.is_symlink() and (target := link.readlink()).is_absolute():
                    part = link.with_suffix(".part")
                    part.unlink(missing_ok=True)
                    part.symlink_to(Path("..", "..", *target.parts[-3:]))
                    part.replace(link)
            sync_directory(home.run_folders)
    return True


def _copy_logs(store: Store, home: Home) -> bool:
    """Copy the runs' logs from SuperLink's database, where they also stay, to their journals."""
    remove_abandoned(home.runs, [f"*/{run_log.DIRECTORY}"], math.inf)  # of this step, if it was killed
    without_journal = run_logs.import_from_superlink(home)
    with store.read() as session:
        return set(session.scalars(select(Run.name).where(Run.state != DELETED))).isdisjoint(without_journal)


def _mark_killed_submissions(store: Store, home: Home) -> bool:
    """Mark the directories that a submitter left before their first event, so that retention removes them."""
    with store.read() as session:
        known = set(session.scalars(select(Run.name)))
    with writing(home.runs):
        for directory in sorted(home.runs.glob("*/")):
            if directory.name in known or directory.is_symlink() or not submitting.RUN_NAME.fullmatch(directory.name):
                continue
            # Any other content may be a damaged journal.
            if all(_BEFORE_FIRST_EVENT.fullmatch(str(path.relative_to(directory))) for path in directory.rglob("*")):
                submitting.mark(directory)
                sync_directory(directory)
    return True


_ON_FILES: Mapping[str, Callable[[Store, Home], bool]] = {
    "links": _make_links_relative,
    "logs": _copy_logs,
    "submissions": _mark_killed_submissions,
}
