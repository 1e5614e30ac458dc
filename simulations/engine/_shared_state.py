"""Warns when simulated sites change variables or files that they share, and that deployed sites would not.

The task's state is compared before and after the first calls of two sites, in the rounds 1, 2, 4, 8 and so on. A
variable that is only filled on first use is usually a cache, and counts only if another site then fails.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

from fl.tasks.base import Site, Task
from simulations.engine import _isolation
from simulations.engine._variables import Variables

log = logging.getLogger(__name__)

WATCHED_SITES = 2
WATCHED_CALLS = 3
SHARED = "which simulated sites share, unlike deployed ones"


class SharedStateWatch:
    """A hook for ``around_sites``. It warns of one variable and one file at most.

    Args:
        task: Returns the sites' current task.
        folders: The shared directories to watch.
        warn: Records a warning of the run.
    """

    def __init__(self, task: Callable[[], Task], folders: set[Path], warn: Callable[[str], None]) -> None:
        self._task = task
        self._folders = folders
        self._record = warn
        self._pid = os.getpid()
        self._calls: defaultdict[int, Counter[str]] = defaultdict(Counter)
        self._changed_by_site: dict[str, str] = {}
        self._has_named_variable = False

    def __call__(self, site: Site) -> contextlib.AbstractContextManager[None]:
        """Return the context for one call of a site."""
        if type(site.round) is not int or site.round.bit_count() != 1:
            return contextlib.nullcontext()
        calls = self._calls[site.round]
        is_watched = site.id in calls or len(calls) < WATCHED_SITES
        if not is_watched or calls[site.id] == WATCHED_CALLS:
            return contextlib.nullcontext()
        calls[site.id] += 1
        return self._comparing(site)

    @contextlib.contextmanager
    def _comparing(self, site: Site) -> Iterator[None]:
        variables = Variables(self._task())
        stamps = self._stamps()
        earlier = next((name for other, name in self._changed_by_site.items() if other != site.id), None)
        try:
            yield
        except Exception:
            self._name_variable(earlier)
            raise
        if earlier:
            self._name_variable(variables.changed(thorough=True, allow_new=True))
        if name := variables.changed(thorough=True):
            self._changed_by_site[site.id] = name
        written = (path for path, _ in self._stamps() - stamps if site.id not in path)
        self._name_file(min(written, default=None))

    def _stamps(self) -> set[tuple[str, int]]:
        """Return the files' relative paths and modification times, without those of logs and of the user's editor."""
        stamps = set()
        for folder in self._folders:
            for entry in _isolation.entries_below(folder):
                with contextlib.suppress(OSError):
                    if entry.is_file() and not entry.name.endswith((".py", ".ipynb", ".log", ".out")):
                        stamps.add((entry.path.removeprefix(f"{folder}/"), entry.stat().st_mtime_ns))
        return stamps

    def _name_variable(self, name: str | None) -> None:
        if name and not self._has_named_variable:
            self._has_named_variable = True
            self._warn(f"the task changes {name}, {SHARED}; if training depends on it, keep it in site.state")

    def _name_file(self, path: str | None) -> None:
        if path:
            self._folders = set()
            fix = "use a relative path" if _isolation.has_directories() else "set engine.isolate_sites and [code]"
            self._warn(f"the task writes {path}, {SHARED}; if it also reads that file, {fix}, or use site.state")

    def _warn(self, warning: str) -> None:
        if os.getpid() == self._pid:
            self._record(warning)
        else:  # a worker must not write to the journal
            log.warning("%s", warning)
