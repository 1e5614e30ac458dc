"""``fl run log`` without a running control plane: reads the stored log."""

from __future__ import annotations

import sys
from pathlib import Path

from fl.config import unknown
from fl.errors import InputError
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
