"""Whether a run lacks disk space at the centre or at a site, for the run controller and the views.

The centre's space is read from its file systems, because on a full disk the store may be unable to record it.
"""

from __future__ import annotations

from pathlib import Path

from sqlalchemy import ColumnElement

from fl.link.waits import Wait
from fl.system.files import disk
from server.store.tables import Run, Site

DISK_FULL = "the centre's disk is full"
FIRST_RETRY_S, LONGEST_RETRY_S = 2.0, 60.0
"""Limits of the delay before a run tries again, on a disk that has some space but had too little."""


def is_full(state_directory: Path) -> bool:
    """Return whether a file system is full that every run writes to."""
    return any(disk.is_full(state_directory / name) for name in ("runs", "files", "superlink"))


def is_site_full() -> ColumnElement[bool]:
    """Select the sites that have reported a full disk, which are offline for runs."""
    return Site.report.contains(f'"wait":"{Wait.SPACE}"', autoescape=True)


def wait_s(run: Run) -> float:
    """Return how long a run waits for space: ``round.wait_s``, whose default also applies to a Flower app."""
    from fl.runfile.timeouts import OFFLINE_WAIT_S  # imported late: clients do not need it

    return float(run.run_file.get("round", {}).get("wait_s", OFFLINE_WAIT_S))
