"""Finds, or removes, the reasons why a dataset would return wrong examples in a forked process."""

from __future__ import annotations

import collections
import contextlib
import enum
import fcntl
import io
import itertools
import os
import stat
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Any

from fl.system.machine import portable
from fl.tasks.user_code import code

MAX_HOLDERS = 200
"""The attributes of this many datasets and transforms are watched, the nearest first."""


class Obstacle(enum.Enum):
    """Why workers cannot load a dataset. The values leave the site."""

    NO_FORK = "worker processes cannot be started here"
    MEMORY = "the site's memory limit leaves no room for a worker"
    DIED = "a worker ran out of memory or crashed"
    STUCK = "a worker stopped responding"
    THREADS = "a worker would wait for threads that do not survive a fork, such as those of Polars or JAX"
    ERROR = "the dataset fails in a worker, as it does if it uses CUDA or a connection that was opened before"
    UNSENDABLE = "a batch cannot be pickled, or is not on the CPU"
    DATABASE = "the dataset holds an open SQLite connection"
    STATE = "the dataset changes as it is read, as with a counter or an iterator"


class WorkerError(Exception):
    """Workers cannot continue. ``detail`` may quote records, and is only for the site's log."""

    def __init__(self, obstacle: Obstacle, detail: str = "") -> None:
        super().__init__(obstacle, detail)
        self.obstacle = obstacle
        self.detail = detail


def detach_descriptors(excepted: Collection[int]) -> None:
    """Stop sharing file offsets and connections with the parent process.

    A readable file is opened again, read-only and at the same offset. Any use of a socket or a pipe then fails. Their
    numbers stay taken, because their Python objects would otherwise read whichever file is opened next.
    """
    untouched = {0, 1, 2, *excepted}
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(AttributeError, OSError, ValueError):
            untouched.add(stream.fileno())
    unusable = portable.open_unusable()
    for descriptor in set(map(int, os.listdir(portable.process_directory() / "fd"))) - untouched:
        try:
            mode = os.fstat(descriptor).st_mode
        except OSError:  # that of the listing
            continue
        if stat.S_ISSOCK(mode) or stat.S_ISFIFO(mode):
            os.dup2(unusable, descriptor, inheritable=False)
        elif stat.S_ISREG(mode) and fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE != os.O_WRONLY:
            try:
                _reopen(descriptor)
            except OSError:
                os.dup2(unusable, descriptor, inheritable=False)


def _reopen(descriptor: int) -> None:
    offset = os.lseek(descriptor, 0, os.SEEK_CUR)
    reopened = os.open(portable.descriptor_path(descriptor), os.O_RDONLY)
    os.lseek(reopened, offset, os.SEEK_SET)
    os.dup2(reopened, descriptor, inheritable=False)
    os.close(reopened)


def databases(objects: Iterable[Any]) -> set[Any]:
    """Return the SQLite connections and cursors among objects. SQLite forbids their use after a fork."""
    sqlite = sys.modules.get("sqlite3")
    kinds = (sqlite.Connection, sqlite.Cursor) if sqlite else ()
    return {value for value in objects if issubclass(type(value), kinds)}


class StateWatch:
    """Detects a dataset whose examples depend on what was read before, which differs from worker to worker.

    When an attribute changes for the first time, the batch is loaded again with the same seed. A cache, a transform's
    last angle or the offset after a ``seek`` then stays as it is, whereas a counter advances.
    """

    def __init__(self, objects: Iterable[Any]) -> None:
        self._holders = list(itertools.islice(filter(_is_watched, objects), MAX_HOLDERS))
        self._harmless: set[tuple[int, str]] = set()
        self._initial = self._snapshot()

    def check(self, load_again: Callable[[], object]) -> None:
        """Raise ``WorkerError`` if the last batch has advanced the dataset's state."""
        state = self._snapshot()
        changed = {key for key, value in state.items() if self._initial.get(key) != value}
        if changed <= self._harmless:
            return
        load_again()
        for (place, name), value in self._snapshot().items():
            if state.get((place, name)) != value:
                raise WorkerError(Obstacle.STATE, f"{type(self._holders[place]).__name__}.{name} changes")
        self._harmless |= changed

    def _snapshot(self) -> dict[tuple[int, str], object]:
        return {
            (place, name): _summary(value)
            for place, holder in enumerate(self._holders)
            for name, value in vars(holder).items()
        }


def _is_watched(value: Any) -> bool:
    from torch.utils.data import Dataset

    kind = type(value)
    if issubclass(kind, type):  # for a counter in a class attribute
        return code.is_custom(value.__module__) and hasattr(value, "__getitem__")
    if kind.__module__.partition(".")[0] in code.OWN_PACKAGES or not kind.__dictoffset__:
        return False
    return issubclass(kind, Dataset) or code.is_custom(kind.__module__)


def _summary(value: Any) -> object:
    """Return what is compared of an attribute. A position that cannot be read is unequal to everything."""
    if isinstance(value, int | float):
        return repr(value)  # NaN equals itself
    if isinstance(value, list | dict | set | collections.deque):
        return len(value)
    if isinstance(value, io.IOBase):
        with contextlib.suppress(OSError):
            return None if value.closed or not value.readable() else value.tell()
    return object() if isinstance(value, Iterator) else None
