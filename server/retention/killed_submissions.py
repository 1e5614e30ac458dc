"""Removes the directory of a run whose submitter was killed before the run was in the store.

The store does not know such a directory, and a repeated submission gets a new one.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from sqlalchemy import select

from fl.system.files.partial_files import ABANDONED_AFTER_S
from server import submitting
from server.home import Home
from server.store import Store
from server.store.tables import Run


def remove_directories(store: Store, home: Home, now_s: float) -> None:
    """Remove the abandoned directories, and the stale marks of stored runs."""
    with store.read() as session:
        known = set(session.scalars(select(Run.name)))
    for directory in home.runs.glob("*/"):
        if not submitting.RUN_NAME.fullmatch(directory.name):
            continue
        with contextlib.suppress(FileNotFoundError):  # a submission that fails removes its own directory
            if directory.name in known:
                submitting.unmark(directory)
            elif _is_abandoned(directory, now_s):
                submitting.remove_directory(directory)


def _is_abandoned(directory: Path, now_s: float) -> bool:
    if directory.is_symlink() or directory.stat().st_mtime >= now_s - ABANDONED_AFTER_S:
        return False
    return submitting.is_marked(directory) or not any(directory.iterdir())  # killed before it wrote the mark
