"""How the runner's executor marks a task's process as a disposable one. Any other process skips a trial."""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator
from pathlib import Path


@dataclasses.dataclass(frozen=True, slots=True)
class Slot:
    """A process that ends after its request, and whose directories are then deleted."""

    work_dir: Path | None
    """Stands in for the run's work directory, if it has one."""


current: contextvars.ContextVar[Slot | None] = contextvars.ContextVar("trial's slot", default=None)


@contextlib.contextmanager
def offered(slot: Slot | None) -> Iterator[None]:
    """Enclose the request."""
    token = current.set(slot)
    try:
        yield
    finally:
        current.reset(token)
