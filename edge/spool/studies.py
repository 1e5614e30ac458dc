"""Passes the centre's description of each Flower run from the link to the runner, as one file per run."""

from __future__ import annotations

import contextlib
import os
import time

from edge.home import Home
from fl.errors import RefusedError
from fl.protocol.study import Study
from fl.system.files import write_atomic

RETAINED_S = 90 * 86400
"""How long a description is kept after its run's last message."""


def store(home: Home, run_id: int, study: Study) -> None:
    """Store a run's description, before the runner creates the run's context.

    Raises:
        StorageError: If the write fails.
    """
    with contextlib.suppress(OSError):  # the write reports it
        home.studies.mkdir(mode=0o700, exist_ok=True)
        for old in home.studies.iterdir():
            if old.stat().st_mtime < time.time() - RETAINED_S:
                old.unlink()
    write_atomic(home.studies / f"{run_id}.json", study.to_json(), mode=0o600, sync=False)


def load(home: Home, run_id: int) -> Study:
    """Return a run's description; an empty one if no link has ever stored one.

    Raises:
        RefusedError: If it is lost, so that the run's dataset is unknown.
    """
    path = home.studies / f"{run_id}.json"
    try:
        study = Study.from_json(path.read_text(encoding="utf-8"))
    except (OSError, ValueError) as err:
        if not home.studies.exists():
            return Study()
        raise RefusedError("the site has lost the run's description", hint="pause and resume the run") from err
    with contextlib.suppress(OSError):
        os.utime(path)
    return study
