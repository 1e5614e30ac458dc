"""Rebuild the summaries that earlier releases stored, or did not store, so that their runs' conditions are correct."""

from __future__ import annotations

import json
import logging
import threading
from pathlib import Path

from sqlalchemy import select

from fl.errors import JournalError, StorageError
from fl.journal.event_log import load_state
from fl.report.summary import summarise
from server.scheduler.states import FINISHED
from server.store import Store
from server.store.tables import Run

log = logging.getLogger(__name__)

NEWEST_KEY = '"missing_sites": '
"""Occurs in the JSON of every summary of this release."""


def is_current(summary: str) -> bool:
    """Return whether a stored summary was made by this release."""
    return NEWEST_KEY in summary


def rebuild(store: Store, runs_directory: Path, stopped: threading.Event) -> None:
    """Rebuild the outdated summaries of inactive runs from their journals, newest first, until ``stopped`` is set.

    Ingestion does the same for an active run. A run whose journal is gone or damaged keeps its summary.
    """
    is_outdated = Run.state.in_(FINISHED | {"paused"}) & ~Run.summary.contains(NEWEST_KEY, autoescape=True)
    try:
        with store.read() as session:
            outdated = select(Run.name).where(is_outdated, Run.lines > 0)
            names = session.scalars(outdated.order_by(Run.number.desc())).all()
        for name in names:
            if stopped.is_set():
                return
            try:
                state = load_state(runs_directory / name)
            except JournalError:
                continue
            with store.write() as session:
                if run := session.scalar(select(Run).where(Run.name == name, is_outdated)):
                    summary = summarise(state, run.run_file, runs_directory / name)
                    run.summary = json.dumps(run.app_summary | summary.as_dict())
    except StorageError as err:
        log.warning("the summaries of older runs are updated at the next start: %s", err.message)
