"""Marks the directory of a run until the run is in the store.

A submission writes the journal first. Without the mark, the journal of a killed submission would look like one that
the store has lost, and would be imported as a run of the default project.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from fl.errors import JournalError
from fl.journal.event_log import _SUBMITTING, EVENTS, load_state


@contextlib.contextmanager
def marked(directory: Path) -> Iterator[None]:
    """Mark an empty directory. The mark stays if the block fails."""
    (directory / _SUBMITTING).touch()
    yield
    with contextlib.suppress(OSError):  # the run is queued, and retention removes the mark later
        unmark(directory)


def unmark(directory: Path) -> None:
    """Remove the mark, if there is one."""
    (directory / _SUBMITTING).unlink(missing_ok=True)


def is_marked(directory: Path) -> bool:
    """Return whether a directory has the mark, and its run has neither started nor ended.

    The mark of any other run is stale: its submitter was killed just after the run was stored.
    """
    if not (directory / _SUBMITTING).exists():
        return False
    if not (directory / EVENTS).exists():
        return True
    try:
        state = load_state(directory)
    except JournalError:  # the first line is written atomically, so the damage came later
        return False
    return not state.sessions and not state.ended
