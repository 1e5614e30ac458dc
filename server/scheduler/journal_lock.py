"""Use a journal's lock as the run controller's liveness check for a ServerApp. Flower takes a minute to notice."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path

import psutil

from fl.system.files import Lock


def is_held(journal: Path) -> bool:
    """Return whether a process currently holds this journal's lock."""
    return Lock(journal / "lock").is_held()


def kill_holder(journal: Path) -> bool:
    """Kill the process that holds this journal, if it is on this machine and really has the lock file open.

    Returns:
        Whether SIGKILL was sent.
    """
    lock = (journal / "lock").resolve()
    try:
        pid = int(lock.read_text())
        opened = [Path(file.path) for file in psutil.Process(pid).open_files()]
    except (OSError, ValueError, psutil.Error):
        return False
    if pid == os.getpid() or lock not in opened:
        return False
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)
        return True
    return False
