"""The directory in which a site keeps its last slow replies, for runs that resume after a restart of the centre.

``kept-replies/<Flower run id>.<message type>/`` holds one reply. The runner writes and reuses it
(``edge.runner.state.stored_reply`` and ``stored_update``). The link deletes it when its run has ended, or after
``RETAINED_S``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import shutil
import time
from pathlib import Path

from edge.home import Home
from edge.spool import studies
from fl.errors import RefusedError

RETAINED_S = 8 * 86_400.0
"""The longest time that a round can stay open."""
MAX_STORED = 8


@dataclasses.dataclass(frozen=True, slots=True)
class Entry:
    """One stored reply."""

    path: Path
    run: str
    """The run's name, which survives a resume."""
    run_id: int
    message_type: str
    written_s: float

    def delete(self) -> None:
        """Delete its files."""
        shutil.rmtree(self.path, ignore_errors=True)


def path_of(home: Home, run_id: int, message_type: str) -> Path:
    """Return the directory of a reply."""
    return home.stored_replies / f"{run_id}.{message_type}"


def run_name(home: Home, run_id: int) -> str:
    """Return the name of a Flower run; empty if it is unknown."""
    try:
        return studies.load(home, run_id).run
    except RefusedError:
        return ""


def entries(home: Home) -> list[Entry]:
    """Return the stored replies, newest first."""
    found = []
    for path in home.stored_replies.glob("*.*"):
        with contextlib.suppress(OSError, ValueError):  # the other process has just deleted it
            run_id = int(path.stem)
            found.append(Entry(path, run_name(home, run_id), run_id, path.suffix[1:], path.stat().st_mtime))
    return sorted(found, key=lambda entry: -entry.written_s)


def erase_run(home: Home, run: str) -> None:
    """Delete all that is stored for a run, given its name."""
    for entry in entries(home):
        if entry.run == run:
            entry.delete()


def sweep(home: Home) -> None:
    """Delete the replies beyond the limits of age and number."""
    for position, entry in enumerate(entries(home)):
        if position >= MAX_STORED or entry.written_s < time.time() - RETAINED_S:
            entry.delete()
