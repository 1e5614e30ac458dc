"""Watches the user's own directories, which simulated sites share, for files that carry a training's state.

A task in memory works in the user's directory, and any task can use an absolute path. Those files are never deleted.
The directories are compared before and after the first calls of two sites, in the rounds 1, 2, 4, 8 and so on.
"""

from __future__ import annotations

import contextlib
import contextvars
import functools
import logging
import os
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from fl.errors import FaultError
from fl.tasks.base import Site
from fl.tasks.runtime import scratch
from simulations.engine import isolation

log = logging.getLogger(__name__)

WATCHED_SITES = 2
WATCHED_CALLS = 3

_read: contextvars.ContextVar[dict[str, int] | None] = contextvars.ContextVar("files read", default=None)
"""By real path, the modification time of a file when the current call first read it."""


class SharedFilesWatch:
    """A hook for ``around_sites``. It refuses a training that resumes from a file, and warns of one other file at most.

    Args:
        folders: The shared directories.
        warn: Records a warning of the run.
        refuses: Whether the run asks for isolated sites.
    """

    def __init__(self, folders: set[Path], warn: Callable[[str], None], *, refuses: bool) -> None:
        self._folders = {folder.resolve() for folder in folders}
        self._record = warn
        self._refuses = refuses
        self._pid = os.getpid()
        self._calls: defaultdict[int, Counter[str]] = defaultdict(Counter)
        self._has_warned = False
        _install_audit_hook()

    def __call__(self, site: Site) -> contextlib.AbstractContextManager[None]:
        """Return the context for one call of a site."""
        if type(site.round) is not int or site.round.bit_count() != 1 or _read.get() is not None:
            return contextlib.nullcontext()
        calls = self._calls[site.round]
        is_watched = site.id in calls or len(calls) < WATCHED_SITES
        if not is_watched or calls[site.id] == WATCHED_CALLS:
            return contextlib.nullcontext()
        calls[site.id] += 1
        return self._comparing(site)

    @contextlib.contextmanager
    def _comparing(self, site: Site) -> Iterator[None]:
        before = self._times()
        read: dict[str, int] = {}
        token = _read.set(read)
        try:
            yield
        finally:
            _read.reset(token)
        written = sorted(path for path, time_ns in self._times().items() if before.get(path) != time_ns)
        resumed = [path for path in written if path in before and read.get(path) == before[path]]
        if resumed and self._refuses:
            raise FaultError(
                f"the task reads and rewrites {self._name(resumed[0])}, which a deployed site would not find",
                hint="keep its content in site.state; if it is only a log, append to it",
                public=True,
            )
        shared = [name for name in map(self._name, written) if site.id not in name]
        if shared and not self._has_warned:
            self._has_warned = True
            self._warn(
                f"the task writes {shared[0]}, which simulated sites share, unlike deployed ones; "
                "if it also reads that file, use site.state"
            )

    def _times(self) -> dict[str, int]:
        """Return the files' modification times, without those of logs and of the user's editor."""
        times_ns = {}
        for folder in self._folders:
            for entry in isolation.entries_below(folder):
                with contextlib.suppress(OSError):
                    if entry.is_file() and not entry.name.endswith((".py", ".ipynb", ".log", ".out")):
                        times_ns[entry.path] = entry.stat().st_mtime_ns
        return times_ns

    def _name(self, path: str) -> str:
        return min((path.removeprefix(f"{folder}/") for folder in self._folders), key=len)

    def _warn(self, warning: str) -> None:
        if os.getpid() == self._pid:
            self._record(warning)
        else:  # a worker must not write to the journal
            log.warning("%s", warning)


@functools.cache  # Python cannot remove one
def _install_audit_hook() -> None:
    sys.addaudithook(_note_reading)


def _note_reading(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "open" or (read := _read.get()) is None or scratch.is_loading():
        return
    path, _, flags = arguments
    if not isinstance(path, int) and not flags & (os.O_WRONLY | os.O_TRUNC | os.O_APPEND):
        with contextlib.suppress(OSError, ValueError):
            read.setdefault(os.path.realpath(os.fsdecode(path)), os.stat(path).st_mtime_ns)
