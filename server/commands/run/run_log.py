"""``fl run log`` without a running control plane: reads the stored log."""

from __future__ import annotations

import sys
from pathlib import Path

from fl.config import unknown
from fl.errors import InputError
from fl.journal import run_log
from fl.journal.event_log import Reader
from fl.system.files.file_errors import reading
from fl.system.logs import log_rotation
from server import run_logs
from server.commands.connect import CENTRE
from server.home import Home
from server.views.run.run_log import as_text, readable


def print_stored(home: Path, name: str, *, timestamps: bool, everything: bool) -> None:
    """Print a run's log. ``home`` is the state directory of a centre or of ``fl up``.

    Raises:
        InputError: If there is no such run, or it has no log.
    """
    centre = Home(home / CENTRE if Home(home / CENTRE).runs.is_symlink() else home)
    if name not in (names := run_logs.run_names(centre)):
        raise unknown("run", name, names)
    if not (lines := run_logs.read(centre, name)):
        raise InputError(f"run {name} has no log", hint=f"fl run show {name}")
    text = as_text(lines, timestamps=timestamps)
    sys.stdout.write(text if everything else readable(text))


def print_journal(directory: Path, *, timestamps: bool, everything: bool) -> None:
    """Print the log that a journal holds. A simulation has no ServerApp, so its events take the log's place."""
    with reading(directory):
        lines = run_log.read([path for path in log_rotation.files(run_log.path_of(directory)) if path.is_file()], 0)
    lines = lines or [
        run_log.Line(round(record.time.timestamp() * 1e6), repr(record.event)) for record in Reader(directory).more()
    ]
    text = as_text(lines, timestamps=timestamps)
    sys.stdout.write(text if everything else readable(text))
