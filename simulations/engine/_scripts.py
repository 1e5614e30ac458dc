"""Simulates the sites of a script. Each has a process and a directory."""

from __future__ import annotations

import contextlib
from pathlib import Path

from fl.tasks._script import kept
from fl.tasks.base import Site

MAX_KEPT = 8
"""So many sites keep their process between requests. Each holds its data, and possibly GPU memory."""


class ScriptSites:
    """The processes of a run's sites.

    Args:
        may_stay: Whether a process may serve further requests.
    """

    def __init__(self, *, may_stay: bool) -> None:
        self.processes = kept.Processes(MAX_KEPT)
        self._may_stay = may_stay

    def placed(self, site: Site, directory: Path) -> contextlib.AbstractContextManager[None]:
        """Return the context in which a site's script uses this directory, and a log beside it."""
        log = directory.with_name(f"{site.id}.log")
        return kept.placed(kept.Place(processes=self.processes, directory=directory, may_stay=self._may_stay, log=log))
