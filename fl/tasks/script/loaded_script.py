"""Decides whether a script's process serves the next request too.

A site's task process has one script, which stays if that process does. A simulation places each site in a directory
of its own, and holds their processes in its own ``Processes``.
"""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import dataclasses
import logging
import math
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

from fl.system.current_task import task_process
from fl.system.current_task.task_times import timed
from fl.tasks.runtime.file_changes import WatchedFiles, metadata_digest
from fl.tasks.script.command import Launch
from fl.tasks.script.parents import Parents
from fl.tasks.script.process import ScriptProcess

log = logging.getLogger(__name__)


@dataclasses.dataclass(frozen=True, slots=True)
class _Entry:
    process: ScriptProcess
    files: WatchedFiles | None


class Processes:
    """The processes that wait for a request, by working directory. Threads may use different directories at once.

    Args:
        capacity: How many may wait. Sites take turns, so evicting the oldest would start each site again in each round.
        has_room: Whether the newest waiting process may remain, given its id and how many others are starting.
        parents: Fork the processes; without them, each is a new interpreter.
    """

    def __init__(
        self,
        capacity: float = math.inf,
        *,
        has_room: Callable[[int, int], bool] = lambda *_: True,
        parents: Parents | None = None,
    ) -> None:
        self._capacity = capacity
        self._has_room = has_room
        self._parents = parents
        self._waiting: dict[Path, _Entry] = {}
        self._working: set[ScriptProcess] = set()
        self._lock = threading.Lock()

    @contextlib.contextmanager
    def lending(
        self, launch: Launch, place: Place, data: Path | None, *, is_new: bool, may_pause: bool = False
    ) -> Iterator[ScriptProcess]:
        """Yield the script's process. With ``is_new``, it still has the model that the script built.

        With ``may_pause``, it may wait in a call of ``pooled`` instead of its loop.
        """
        if place.assign_gpus:
            launch = place.assign_gpus(launch)
        entry = self._take(launch, is_new=is_new)
        if entry is None:
            files = WatchedFiles(data) if data and place.may_stay else None
            entry = _Entry(ScriptProcess(launch, place.log, self._parents), files)
            entry.process.data_version = metadata_digest(data) if data else ""
        with self._lock:
            self._working.add(entry.process)
        stays = False
        try:
            self._make_room()
            if not entry.process.is_ready:
                with timed("loading"):
                    entry.process.launch = launch
                    entry.process.start(may_pause=may_pause)
            yield entry.process
            stays = place.may_stay
        finally:
            with self._lock:
                self._working.remove(entry.process)
                stays = stays and len(self._waiting) < self._capacity
                if stays:
                    self._waiting[launch.directory] = entry
            if not stays:
                entry.process.close()

    def _take(self, launch: Launch, *, is_new: bool) -> _Entry | None:
        with self._lock:
            entry = self._waiting.pop(launch.directory, None)
        if entry is None:
            return None
        process = entry.process
        is_usable = process.is_running and process.launch == launch and not (is_new and process.has_global_model)
        is_usable = is_usable and process.calls.agree_with(launch.pooled)
        if is_usable and entry.files and (path := entry.files.changed()):
            log.info("starting the script again, because %s has changed", path)
            is_usable = False
        if is_usable:
            return entry
        process.close()
        return None

    def _make_room(self) -> None:
        """End waiting processes while room is short, and first the one whose next request is the furthest away."""
        while True:
            with self._lock:
                newest = next(reversed(self._waiting.values()), None)
                num_starting = sum(not process.is_ready for process in self._working)
                if newest is None or self._has_room(newest.process.pid, num_starting):
                    return
                self._waiting.popitem()
            newest.process.close()

    def is_waiting(self, directory: Path) -> bool:
        """Return whether a process waits in this directory."""
        with self._lock:
            return directory in self._waiting

    def interrupt(self) -> None:
        """Kill the scripts that other threads wait for."""
        if self._parents:
            self._parents.interrupt()
        with self._lock:
            for process in self._working:
                process.kill()

    def end(self, directory: Path) -> None:
        """End the process that waits in this directory, if there is one."""
        with self._lock:
            entry = self._waiting.pop(directory, None)
        if entry:
            entry.process.close()

    def close(self) -> None:
        """End the waiting processes, and their parents."""
        while self._waiting:
            self._waiting.popitem()[1].process.close()
        if self._parents:
            self._parents.close()


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class Place:
    """Where a site's script runs."""

    processes: Processes
    directory: Path
    """A copy of the project, and the script's working directory."""
    may_stay: bool
    log: Path | None = None
    assign_gpus: Callable[[Launch], Launch] | None = None
    """Limits a launch to the site's GPUs, where sites share a computer."""


_own = Processes(capacity=1)
atexit.register(_own.close)
_place: contextvars.ContextVar[Place | None] = contextvars.ContextVar("script's place", default=None)


def place_of(project: Path) -> Place:
    """Return the current site's place; by default that of a task process whose project is in this directory."""
    return _place.get() or Place(processes=_own, directory=project, may_stay=task_process.current().may_stay)


@contextlib.contextmanager
def for_one_request(project: Path) -> Iterator[None]:
    """Let one process serve all orders of the block, even if it may not stay for the next request."""
    place = place_of(project)
    try:
        with placed(dataclasses.replace(place, may_stay=True)):
            yield
    finally:
        if not place.may_stay:
            place.processes.end(place.directory)


@contextlib.contextmanager
def placed(place: Place) -> Iterator[None]:
    """Run the scripts of the block in another place."""
    token = _place.set(place)
    try:
        yield
    finally:
        _place.reset(token)
