"""What a site's runner tells the code in a task's process about that process."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import TypedDict

LOADER_NAME = "fl-loader"
"""A loader worker's process name. The runner kills these first when memory runs out, because the task can continue."""


class ScriptAccess(TypedDict):
    """The paths to which a script's process is confined, besides its temporary directory."""

    readable: list[str]
    writable: list[str]
    home: str


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TaskProcess:
    """The process of the current request. The defaults describe a simulation, a script or a plain SuperNode."""

    may_stay: bool = False
    """Whether the process may serve the next request of the same run and dataset, so that it can keep data."""
    cpus: int | None = None
    """The number of CPUs, if the owner has set one. The container's quota and the affinity apply as well."""
    memory_mib: int | None = None
    """The owner's limit for the process and its children. The container's limit applies as well."""
    cpu_s: int | None = None
    """The owner's limit on the processor time of a request."""
    working_copy: Path | None = None
    """The run's own copy of its project, if the task works in one."""
    script_access: ScriptAccess | None = None
    """``None`` if a script may reach all that this process can."""


_current = [TaskProcess()]  # not a context variable, because a task may load data in any thread


def current() -> TaskProcess:
    """Return the description of this process."""
    return _current[-1]


@contextlib.contextmanager
def described_as(process: TaskProcess) -> Iterator[None]:
    """Make ``current`` return ``process`` during the block."""
    _current.append(process)
    try:
        yield
    finally:
        _current.pop()
