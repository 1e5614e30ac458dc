"""Finds the log of a run's ServerApp. No process of the centre needs to run.

The log is in the run's journal (``fl.journal.run_log``). Two other places can have lines that the journal lacks:

* ``run-logs/NAME/``, where a restore puts the logs of the journals that were not in the backup;
* SuperLink's database, for a run without a stored log.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from fl.errors import StorageError
from fl.flower.wire import database
from fl.journal import run_log
from fl.journal.run_log import Line
from fl.system.files import state_directory
from fl.system.files.file_errors import reading
from fl.system.logs import log_rotation
from server.flower.runs import JOURNAL_KEY
from server.home import Home


def run_names(home: Home) -> list[str]:
    """Return the names of the runs that have a journal or a restored log."""
    return sorted({path.name for folder in (home.runs, home.restored_logs) for path in folder.glob("*/")})


def stored_files(home: Home, name: str) -> list[Path]:
    """Return the existing files of a run's log, newest first."""
    logs = (run_log.path_of(home.runs / name), home.restored_logs / name / run_log.FILE)
    return [path for newest in logs for path in log_rotation.files(newest) if path.is_file()]


def is_stored(home: Home, name: str) -> bool:
    """Return whether the files have all of a run's log, so that SuperLink's database is not needed."""
    return bool(stored_files(home, name))


def read(home: Home, name: str, *, after_us: int = 0, flower_runs: Sequence[int] | None = None) -> list[Line]:
    """Return the lines of all of a run's attempts.

    Args:
        home: The centre's state directory.
        name: The run's name.
        after_us: Return only lines after this Unix time in microseconds.
        flower_runs: The run's Flower run IDs, oldest first, if the caller has looked them up.

    Raises:
        StorageError: If the log cannot be read.
    """
    files = stored_files(home, name)
    with reading(f"the log of run {name}", StorageError):
        lines = run_log.read(files, after_us)
    if files:
        return lines
    attempts = flower_runs_by_name(home).get(name, []) if flower_runs is None else flower_runs
    return [line for line in _in_superlink(home, name, attempts) if line.at_us > after_us]


def import_from_superlink(home: Home) -> list[str]:
    """Copy the logs that only SuperLink has to their journals, and return the runs that have no directory for them.

    Raises:
        StorageError: If a log cannot be read or written.
    """
    without_directory = []
    for name, attempts in flower_runs_by_name(home).items():
        if not (home.runs / name).is_dir():
            without_directory.append(name)
        # In a noexec directory, the end of a stored log may have been written only to SuperLink.
        elif not is_stored(home, name) or os.statvfs(home.superlink).f_flag & os.ST_NOEXEC:
            lines = read(home, name, flower_runs=[])
            later = [line for line in _in_superlink(home, name, attempts) if not lines or line.at_us > lines[-1].at_us]
            run_log.replace(home.runs / name, lines + later)
    return without_directory


def flower_runs_by_name(home: Home) -> dict[str, list[int]]:
    """Return the Flower run IDs of each run in SuperLink's database, oldest first.

    Raises:
        StorageError: If the database cannot be read.
    """
    found: dict[str, list[int]] = {}
    for run_id, config in database.run_configs(home.superlink_database).items():
        link, journal = home.run_folders / str(run_id), Path(str(config.get(JOURNAL_KEY, "")))
        if link.is_symlink():  # checked first, because an app's run config may name any journal
            found.setdefault(link.readlink().parent.name, []).append(run_id)
        elif journal.parent.name == home.runs.name and journal.name != ".." and not link.exists():
            found.setdefault(journal.name, []).append(run_id)
    return found


def _in_superlink(home: Home, name: str, attempts: Sequence[int]) -> list[Line]:
    lines: list[Line] = []
    for attempt in attempts:
        chunks, rest = database.output(home.superlink_database, attempt), ""
        if lines and chunks:
            rest = run_log.RESTART_LINE.format(name=name) + "\n"
        for at_s, chunk in chunks:
            *texts, rest = (rest + chunk).split("\n")
            for text in texts:
                at_us = max(round(at_s * 10**6), lines[-1].at_us + 1 if lines else 0)
                lines.append(Line(at_us, state_directory.abbreviate(text, home.root)))
        if rest:
            at_us = max(round(chunks[-1][0] * 10**6), lines[-1].at_us + 1 if lines else 0)
            lines.append(Line(at_us, state_directory.abbreviate(rest, home.root)))
    return lines
