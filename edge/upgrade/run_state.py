"""Renames the rounding errors and private answers of 0.1.0 into ``site-state/``, where their runs continue with them.

A rename needs no copy, and a copy would outlive the state's lifetime. If both places have a file, the site has run
releases on either side of the change, and only the newer file is still needed.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable
from pathlib import Path

from edge.home import Home
from edge.owner import datasets
from edge.runner.state.site_state import UNNAMED_DATASET
from edge.upgrade import remains
from fl.protocol.study import DEFAULT_DATASET
from fl.system.files import open_atomic, sync_directory
from fl.system.files.file_errors import writing
from fl.worker import error_feedback
from fl.worker.state_store import ANSWER, KEY


def upgrade(home: Home, say: Callable[[str], None]) -> None:
    """Move the files, and delete their directories.

    Raises:
        FLError: If the datasets file is invalid, or a file cannot be moved.
    """
    # Runs of 0.1.0 name no dataset.
    store = home.site_state / (UNNAMED_DATASET if datasets.declared(home) is None else DEFAULT_DATASET)
    errors = remains.rounding_errors(home)
    answers = remains.private_answers(home)
    with writing(home.site_state):
        for run in sorted(errors.glob("*")):
            _move_rounding_errors(run, store / run.name)
        for answer in sorted(answers.glob("*")):
            if KEY.fullmatch(f"{answer.name}/{ANSWER}"):  # not the remains of a killed write
                _move(answer, store / answer.name / ANSWER)  # it had no lifetime, which therefore starts now
        for directory in (errors, answers):
            if directory.is_dir():
                shutil.rmtree(directory)
    say(f"moved the stored state of runs to {store}")


def _move_rounding_errors(source: Path, target: Path) -> None:
    for path in sorted(source.glob("*")):
        if error_feedback.FILE.fullmatch(path.name):
            _move(path, target / path.name)
    # The directory's time decides when its files expire. ``source`` stays until the end, so a kill cannot skip this.
    if times_ns := [path.stat().st_mtime_ns for path in target.glob("*")]:
        os.utime(target, ns=(max(times_ns), max(times_ns)))


def _move(source: Path, target: Path) -> None:
    modified_ns = source.stat().st_mtime_ns
    if target.exists() and target.stat().st_mtime_ns > modified_ns:
        return
    for directory in reversed(target.parents[:3]):
        directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(directory.parent)
    try:
        source.replace(target)
    except OSError as err:
        if err.errno != errno.EXDEV:
            raise
        with source.open("rb") as content, open_atomic(target, mode=0o600) as copy:  # ``runs/`` has its own volume
            shutil.copyfileobj(content, copy)
        os.utime(target, ns=(modified_ns, modified_ns))
    sync_directory(target.parent)
