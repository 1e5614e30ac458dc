"""Marks the directory of a run until the run is in the store.

A submission writes the journal first. Without the mark, the journal of a killed submission would look like one that
the store has lost, and would be imported as a run of the default project.
"""

from __future__ import annotations

import contextlib
import re
import shutil
from pathlib import Path

from sqlalchemy import event
from sqlalchemy.orm import Session

from fl.errors import JournalError
from fl.journal.event_log import EVENTS, SUBMITTING, load_state

RUN_NAME = re.compile(r"\d{8}-\d{6}-.*")
"""The name of a directory that a submission has created."""


def mark(directory: Path) -> None:
    """Mark a new directory, before its journal is written."""
    (directory / SUBMITTING).touch()


def unmark_after_commit(session: Session, directory: Path) -> None:
    """Remove the mark once the transaction is committed. That of a pipeline lasts longer than the submission."""

    def remove(_: Session) -> None:
        with contextlib.suppress(OSError):  # the run is queued, and retention removes the mark later
            unmark(directory)

    event.listen(session, "after_commit", remove)


def unmark(directory: Path) -> None:
    """Remove the mark, if there is one."""
    (directory / SUBMITTING).unlink(missing_ok=True)


def is_marked(directory: Path) -> bool:
    """Return whether a directory has the mark, and its run has neither started nor ended.

    The mark of any other run is stale: its submitter was killed just after the run was stored.
    """
    if not (directory / SUBMITTING).exists():
        return False
    if not (directory / EVENTS).exists():
        return True
    try:
        state = load_state(directory)
    except JournalError:  # the first line is written atomically, so the damage came later
        return False
    return not state.sessions and not state.ended


def remove_directory(directory: Path) -> None:
    """Remove the directory of a run that was not stored. The events go first, so that no unmarked journal is left."""
    with contextlib.suppress(OSError):
        (directory / EVENTS).unlink(missing_ok=True)
        shutil.rmtree(directory)
